//! The default rollback detector, for clients that do not [detect rollbacks themselves](KeyValueStore::detects_rollbacks).
//!
//! A read is compared with what the client had seen before it sent that read. There are two signs of a rollback:
//!
//! 1. The cursor has decreased.
//! 2. A key's revision has decreased. This still shows after other clients have advanced the cursor again. The contract does not order
//!    revisions, so this sign counts only on a store whose revisions have proved to be cursor positions.
//!
//! A lagging server shows the same signs, so only a linearizable read is evidence. A relaxed read that shows one is repeated.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use super::lock;
use crate::model::Revision;
use crate::rollback::{Baseline, Detector, revisions};
use crate::{Consistency, Deadline, Error, KeyValueStore, Snapshot};

/// The rollbacks of one client, as the client or the default detector counts them.
pub(super) struct Rollbacks(Option<DefaultDetector>);

impl Rollbacks {
    pub(super) fn of(client: &dyn KeyValueStore) -> Self {
        Self((!client.detects_rollbacks()).then(|| DefaultDetector::new(client)))
    }

    pub(super) fn count(&self, client: &dyn KeyValueStore) -> u64 {
        match &self.0 {
            Some(detector) => detector.count(client),
            None => client.rollbacks(),
        }
    }

    /// Reads `prefix`. If the snapshot shows a rollback, the count has grown when this returns.
    pub(super) async fn read(
        &self,
        client: &dyn KeyValueStore,
        prefix: &str,
        consistency: Consistency,
        deadline: Deadline,
    ) -> Result<Snapshot, Error> {
        match &self.0 {
            Some(detector) => detector.read(client, prefix, consistency, deadline).await,
            None => client.read(prefix, consistency, deadline).await,
        }
    }

    /// Brings the count up to date for the keys under `prefix`.
    pub(super) async fn check(&self, client: &dyn KeyValueStore, prefix: &str, deadline: Deadline) -> Result<(), Error> {
        client.check_for_rollback(prefix, deadline).await?;
        if let Some(detector) = &self.0 {
            detector.read(client, prefix, Consistency::Linearizable, deadline).await?;
        }
        Ok(())
    }

    /// Records an acknowledged write. `rollbacks` is the count from before it was sent.
    pub(super) fn record_write(&self, rollbacks: u64, key: &str, revision: &Revision) {
        if let (Some(detector), Ok(revision)) = (&self.0, revision.as_str().parse()) {
            detector.seen.record_change(rollbacks, key, revision);
        }
    }
}

struct DefaultDetector {
    seen: Detector,
    /// Whether a key's revision is the cursor position of its last change.
    revisions_are_positions: AtomicBool,
    /// The last value of the client's own count. A client may count rollbacks without declaring it, as an older wrapper does.
    counted_by_client: Mutex<u64>,
}

impl DefaultDetector {
    fn new(client: &dyn KeyValueStore) -> Self {
        Self {
            seen: Detector::new(client.name()),
            revisions_are_positions: AtomicBool::new(false),
            counted_by_client: Mutex::new(client.rollbacks()),
        }
    }

    /// Includes the rollbacks that the client has counted itself.
    fn count(&self, client: &dyn KeyValueStore) -> u64 {
        let mut counted = lock(&self.counted_by_client);
        let now = client.rollbacks();
        if now > *counted {
            *counted = now;
            self.seen.report(self.seen.count(), "the backend has detected it");
        }
        self.seen.count()
    }

    async fn read(
        &self,
        client: &dyn KeyValueStore,
        prefix: &str,
        consistency: Consistency,
        deadline: Deadline,
    ) -> Result<Snapshot, Error> {
        let baseline = self.seen.baseline(prefix);
        let mut snapshot = client.read(prefix, consistency, deadline).await?;
        if consistency == Consistency::Relaxed && self.sign_of_rollback(&baseline, &snapshot).is_some() {
            snapshot = client.read(prefix, Consistency::Linearizable, deadline).await?;
        }
        if self.count(client) != baseline.rollbacks() {
            // The rollback is already counted, and the snapshot may be from either side of it.
            return Ok(snapshot);
        }
        if let Some(evidence) = self.sign_of_rollback(&baseline, &snapshot) {
            self.seen.report(baseline.rollbacks(), &evidence);
            return Ok(snapshot);
        }
        if let Some(are_positions) = are_revisions_positions(&baseline, &snapshot) {
            self.revisions_are_positions.store(are_positions, Ordering::Relaxed);
        }
        self.seen.record(&baseline, snapshot.cursor.0, revisions(&snapshot.entries));
        Ok(snapshot)
    }

    /// Describes how `snapshot` is older than `baseline`.
    fn sign_of_rollback(&self, baseline: &Baseline, snapshot: &Snapshot) -> Option<String> {
        if snapshot.cursor.0 < baseline.position() {
            return Some(format!("its cursor went back from {} to {}", baseline.position(), snapshot.cursor.0));
        }
        if !self.revisions_are_positions.load(Ordering::Relaxed) {
            return None;
        }
        revisions(&snapshot.entries).find_map(|(key, now)| {
            let before = baseline.revision_of(key)?;
            // A write can commit after one with a higher revision, but not at a position that an earlier read has covered.
            let is_from_the_past = now < before && now <= baseline.position();
            is_from_the_past.then(|| format!("{key} went back from revision {before} to {now}"))
        })
    }
}

/// Whether the revisions are cursor positions: a key that changed between two reads then has a revision between their cursors. A hash
/// or a per-key version does not. `None` if this read shows neither.
fn are_revisions_positions(baseline: &Baseline, snapshot: &Snapshot) -> Option<bool> {
    let previous_cursor = baseline.position();
    if previous_cursor == 0 {
        return None;
    }
    let mut are_positions = None;
    for (key, revision) in revisions(&snapshot.entries) {
        let has_changed = baseline.revision_of(key) != Some(revision);
        if has_changed && revision <= previous_cursor {
            return Some(false);
        }
        if previous_cursor < revision && revision <= snapshot.cursor.0 {
            are_positions = Some(true);
        }
    }
    are_positions
}
