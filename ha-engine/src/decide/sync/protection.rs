//! Reports a primary that acknowledges commits without a standby, although a synchronous mode is on.

use dcs_core::Moment;
use dcs_core::model::SyncRecord;

use crate::decide::cycle::Cycle;
use crate::decide::journal::Rule;
use crate::decide::state::memory::Protection;
use crate::types::sync_names::StandbyNames;
use crate::types::sync_sample::SyncSample;

/// Logs when commits stop or resume waiting for a standby. Runs after each pass. `primary_since` is when this server was first seen as
/// the primary.
pub(super) fn report(c: &mut Cycle<'_>, record: &SyncRecord, sample: &SyncSample, primary_since: Moment) {
    let before = c.state.replication.protection;
    if c.cfg.synchronous_node_count == 0 {
        c.state.replication.protection = Protection::Unknown;
        return;
    }
    if do_commits_wait(before, record, sample) {
        c.state.replication.protection = Protection::Standbys;
        if before == (Protection::Alone { is_reported: true }) {
            c.info("commits wait for a synchronous standby again");
        }
        return;
    }
    // Standbys need time to connect to a new primary.
    let is_unexpected = before == Protection::Standbys || c.obs.cycle_started >= primary_since + c.cfg.ttl;
    let was_reported = before == Protection::Alone { is_reported: true };
    if is_unexpected && !was_reported {
        let message = "no synchronous standby is available: new commits exist only on this primary, and there is no automatic failover";
        c.warn_status(Rule::SyncRefused, message);
    }
    c.state.replication.protection = Protection::Alone { is_reported: is_unexpected || was_reported };
}

fn do_commits_wait(before: Protection, record: &SyncRecord, sample: &SyncSample) -> bool {
    if StandbyNames::parse(&sample.names).is_ok_and(|names| names.names.is_empty() && !names.everybody) {
        return false;
    }
    // The first non-empty setting takes effect only when the checkpointer has loaded it.
    before == Protection::Standbys || sample.settled || !record.standbys.is_empty()
}
