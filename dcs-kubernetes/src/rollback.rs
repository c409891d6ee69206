//! Detects that the API server's etcd was restored or wiped.
//!
//! Lists and reads are sent without a `resourceVersion`, so the API server serves them with strong consistency. A version lower than one
//! seen before is therefore evidence of a rollback.

use dcs_core::rollback::Baseline;

use crate::cache::Kind;
use crate::object::{List, Object};
use crate::shared::Shared;

impl Shared {
    /// Returns the baseline for a list or read. Call this before sending the request.
    pub(crate) fn baseline(&self, kind: Kind) -> Baseline {
        self.detector.baseline(prefix(kind))
    }

    /// Checks a list and records it. Returns `false` if a rollback was detected since `baseline`; the caller then lists again.
    pub(crate) fn accept_list(&self, kind: Kind, baseline: &Baseline, list: &List) -> bool {
        if let Some(now) = number(&list.metadata.resource_version) {
            let versions: Vec<_> = list.items.iter().flatten().filter_map(|object| version(kind, object)).collect();
            let versions = || versions.iter().map(|(key, version)| (key.as_str(), *version));
            let seen = baseline.highest();
            let went_back = (now < seen).then(|| format!("the resourceVersion went back from {seen} to {now}"));
            match went_back.or_else(|| baseline.contradiction(versions())) {
                Some(evidence) => self.roll_back(baseline, &evidence),
                None => self.detector.record(baseline, now, versions()),
            }
        }
        self.detector.count() == baseline.rollbacks()
    }

    /// Checks an object that was read by name, and records it. It may lack the labels, so its absence from a list is no evidence.
    pub(crate) fn check_object(&self, baseline: &Baseline, object: &Object) {
        let Some((key, now)) = version(Kind::Objects, object) else { return };
        match baseline.revision_of(&key) {
            Some(seen) if now < seen => self.roll_back(baseline, &format!("the resourceVersion of {key} went back from {seen} to {now}")),
            _ => self.detector.record_change(baseline.rollbacks(), &key, now),
        }
    }

    /// Records an object from a write response or watch event. `rollbacks` is the rollback count when the write or watch began.
    pub(crate) fn record_change(&self, rollbacks: u64, kind: Kind, object: &Object) {
        if let Some((key, version)) = version(kind, object) {
            self.detector.record_change(rollbacks, &key, version);
        }
    }

    fn roll_back(&self, baseline: &Baseline, evidence: &str) {
        if self.detector.report(baseline.rollbacks(), evidence) {
            self.cache.invalidate();
            self.relist.send_modify(|times| *times += 1);
        }
    }
}

const fn prefix(kind: Kind) -> &'static str {
    match kind {
        Kind::Objects => "object/",
        Kind::Pods => "pod/",
    }
}

/// Returns the object's key in the rollback detector, and its numeric resource version.
fn version(kind: Kind, object: &Object) -> Option<(String, u64)> {
    Some((format!("{}{}", prefix(kind), object.metadata.name), number(&object.metadata.resource_version)?))
}

fn number(version: &str) -> Option<u64> {
    version.parse().ok()
}
