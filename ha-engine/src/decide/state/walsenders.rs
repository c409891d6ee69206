//! Tracks the primary's replication connections: which ones are trusted, and which have stalled.

use std::collections::BTreeMap;
use std::time::Duration;

use dcs_core::Moment;
use dcs_core::model::{Lsn, MemberName};

use crate::types::server::ReplicationConnection;
use crate::types::sync_names::Names;
use crate::types::sync_sample::{CommitLevel, SyncSample, Walsender};

/// The field of a primary's member key that maps members to the reason why they cannot be synchronous standbys.
#[doc(hidden)]
pub const SYNC_EXCLUDED: &str = "sync_excluded";

/// The primary's replication connections, and the members that cannot be synchronous standbys.
#[derive(Clone, Debug, Default)]
pub(crate) struct Receivers {
    /// The connections as last read.
    pub(crate) connections: Vec<ReplicationConnection>,
    /// By PID, the reason why a WAL sender does not serve the member that it names. A verdict lasts as long as the connection.
    pub(crate) foreign: BTreeMap<i32, &'static str>,
    /// The standby names that are currently not trusted.
    pub(crate) distrusted: Names,
    /// The members whose names cannot be an `application_name`.
    pub(crate) unusable: Names,
    /// The content of [`SYNC_EXCLUDED`].
    pub(crate) excluded: BTreeMap<MemberName, &'static str>,
    /// Whether the last pass of strict mode found no eligible standby.
    pub(crate) none_eligible: bool,
}

/// Returns the reason why the standby `name` cannot be trusted, based on `sample` alone.
pub(crate) fn distrust_reason(sample: &SyncSample, name: &str) -> Option<&'static str> {
    let mut senders = sample.walsenders.iter().filter(|sender| sender.application_name.to_lowercase() == name.to_lowercase());
    let first = senders.next()?;
    if senders.next().is_some() {
        return Some("several replication connections use this name");
    }
    (first.flushed.is_some() && first.replayed.is_none()).then_some("the connection does not replay WAL, so it is not a standby")
}

/// Returns the position used to detect a stall. Replay does not count, even under `remote_apply`: a query conflict can block it on a
/// healthy standby that has every commit.
fn received(sender: &Walsender, sample: &SyncSample) -> Option<Lsn> {
    if sample.level == CommitLevel::Write { sender.written } else { sender.flushed }
}

/// For each standby that is behind while commits wait: its position, and the time when it got there. Names are in lower case.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Waits(BTreeMap<String, (Lsn, Moment)>);

impl Waits {
    pub(crate) fn observe(&mut self, sample: &SyncSample, now: Moment) {
        let before = std::mem::take(&mut self.0);
        for sender in sample.walsenders.iter().filter(|_| sample.commits_wait) {
            let Some(position) = received(sender, sample).filter(|position| *position < sample.flushed) else { continue };
            let name = sender.application_name.to_lowercase();
            let since = before.get(&name).filter(|(known, _)| *known == position).map_or(now, |(_, since)| *since);
            self.0.insert(name, (position, since));
        }
    }

    /// Returns the `eligible` standbys that have stalled. `fallback_limit` is the timeout if no other standby is further ahead.
    pub(crate) fn stalled(&self, sample: &SyncSample, eligible: &Names, fallback_limit: Option<Duration>, now: Moment) -> Names {
        let waited = |name: &str| self.0.get(&name.to_lowercase()).map(|(position, since)| (*position, now.saturating_since(*since)));
        let is_ahead = |name: &str, position: Lsn| {
            let is_advancing = waited(name).is_none_or(|(_, waited)| waited < STALL_TIMEOUT_WITH_REPLACEMENT);
            is_advancing && sample.walsender(name).is_some_and(|sender| received(sender, sample) > Some(position))
        };
        let has_stalled = |name: &str| {
            waited(name).is_some_and(|(position, waited)| {
                let limit = if eligible.iter().any(|other| is_ahead(other.as_str(), position)) {
                    Some(STALL_TIMEOUT_WITH_REPLACEMENT)
                } else {
                    fallback_limit
                };
                limit.is_some_and(|limit| waited >= limit)
            })
        };
        eligible.iter().filter(|name| has_stalled(name.as_str())).cloned().collect()
    }
}

/// The primary's record of stalled standbys.
#[derive(Clone, Debug, Default)]
pub(crate) struct Stalls {
    pub(crate) waits: Waits,
    /// The stalled standbys, each with the position that it must reach before it is eligible again.
    pub(crate) barred: BTreeMap<String, Lsn>,
}

impl Stalls {
    pub(crate) fn bars(&self, name: &str) -> bool {
        self.barred.contains_key(&name.to_lowercase())
    }
}

/// How long commits wait for a standby that makes no progress while another one does.
const STALL_TIMEOUT_WITH_REPLACEMENT: Duration = Duration::from_secs(2);
