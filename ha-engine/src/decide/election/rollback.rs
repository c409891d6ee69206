//! Rules for a store that was rolled back: restored from a backup, wiped or rebuilt.
//!
//! Such a store can name a former leader, list former synchronous standbys and lack the latest timelines. A node detects the rollback
//! through the store client, or because `/history` is older than what the node has seen before. Until a primary has confirmed its lock:
//!
//! - no standby takes a free lock while the former leader's lease may still run;
//! - in the synchronous modes, an election needs a response from every member that is known or named in `/sync`;
//! - no node is rewound or reinitialized automatically.

use dcs_core::Moment;
use dcs_core::model::{ClusterView, Member, MemberName, Role, Timeline};

use crate::decide::cycle::{Cycle, Outcome};
use crate::decide::journal::Rule;
use crate::decide::limits::PREPARE_RETRY_INTERVAL;
use crate::decide::peers::{self, target};
use crate::decide::publication::EMPTY_DATA;
use crate::decide::state::action::Command;
use crate::decide::state::memory::State;
use crate::decide::state::rollback::{Rollback, stated_timeline, stored_timeline};
use crate::decide::state::standing::{PeerReport, ROLLBACK_TAG, Standing};
use crate::settings::SyncMode;
use crate::types::observation::Monitor;

pub(crate) fn primary_timeline(monitor: &Monitor) -> Option<Timeline> {
    match monitor {
        Monitor::Primary(primary) => Some(primary.timeline),
        _ => None,
    }
}

/// Whether a rollback has just taken the lock from this primary, so that it should try [`may_reclaim`].
pub(crate) fn has_lost_lock(state: &State, role: Role, view: &ClusterView, me: &MemberName) -> bool {
    state.rollback.just_detected && role == Role::Primary && view.leader_name() != Some(me)
}

/// Whether a primary on timeline `own`, whose lease is unexpired, may take the lock in a rolled-back `view`. `holder` is the
/// response of the member that the lock names. The primary yields if there is any sign of a later promotion.
pub(crate) fn may_reclaim(own: Option<Timeline>, view: &ClusterView, holder: &[PeerReport]) -> bool {
    let Some(own) = own else { return false };
    if stated_timeline(view) > Some(own) {
        return false;
    }
    for report in holder {
        let Some(status) = &report.status else { continue };
        let is_older = status.timeline.is_some() && status.timeline < Some(own);
        if !status.in_recovery && !is_older {
            return false;
        }
    }
    true
}

/// Whether this node or any member has seen a rollback that no leader has resolved. A member's response shows that before its key does.
pub(crate) fn is_suspected(c: &Cycle<'_>) -> bool {
    if c.cfg.standby_cluster.is_some() {
        return false;
    }
    let responses = c.answers.polled().filter(|report| peers::status(c, report).is_some());
    c.state.rollback.is_open() || is_announced(&c.view, Some(c.me()), responses)
}

/// Whether a member other than `except` announces a rollback in its key or in its report.
pub(crate) fn is_announced<'r>(view: &ClusterView, except: Option<&MemberName>, reports: impl Iterator<Item = &'r PeerReport>) -> bool {
    for member in &view.members {
        if Some(&member.name) != except && Standing::from_tags(&member.record.tags).store_rollback {
            return true;
        }
    }
    reports.into_iter().any(|report| report.standing.store_rollback)
}

/// Whether the leader from before a rollback may still accept writes.
pub(crate) fn former_lease_may_be_valid(c: &Cycle<'_>) -> bool {
    let Rollback { lease_until, former_leader, .. } = &c.state.rollback;
    lease_until.is_some_and(|until| c.now.moment < until) && former_leader.as_ref() != Some(c.me())
}

/// Whether a member has no data, and therefore no commits. A restored member key may report that wrongly, but expires within one `ttl`.
pub(super) fn is_empty(c: &Cycle<'_>, name: &MemberName) -> bool {
    let may_be_restored = c.is_in_first_ttl() || c.state.rollback.detected_at.is_some_and(|at| c.now.moment < at + c.cfg.ttl);
    !may_be_restored && c.view.member(name).is_some_and(|member| member.record.other.contains_key(EMPTY_DATA))
}

/// Clears a restored failover request that names this node, so that no member defers to this node and the operator can repeat the request.
pub(crate) fn withdraw_restored_failover(c: &mut Cycle<'_>) -> Outcome<()> {
    if c.restored_request().is_some_and(|request| request.leader.is_none() && request.candidate.as_ref() == Some(c.me())) {
        c.warn_status(
            Rule::RequestStale,
            "manual failover: dropping a request that may predate the store rollback; repeat it if it still applies",
        );
        c.clean_failover(true)?;
    }
    Ok(())
}

/// Updates the rollback state of a primary with a verified lock. Resolves a rollback once the restored `/sync` and `/history` are replaced.
pub(crate) fn update_witness_as_leader(c: &mut Cycle<'_>) {
    let Some(own) = primary_timeline(&c.obs.server.monitor) else { return };
    let stored = stored_timeline(&c.view);
    let rollback = &mut c.state.rollback;
    rollback.keeps_wal = false;
    let sync_is_current = !rollback.sync_is_stale || c.cfg.synchronous_mode == SyncMode::Off;
    let rewrites_history = c.commands.iter().any(|command| matches!(command, Command::WriteHistory(_)));
    let history_is_current = !rewrites_history && stored <= Some(own);
    if history_is_current && sync_is_current {
        rollback.resolve(stored);
    } else if rollback.is_open() {
        // The next read of the store will show these writes.
        c.wake_at(c.now.moment + PREPARE_RETRY_INTERVAL);
    }
}

/// Records the timeline on which this standby streams. After a reported rollback, this first requires a lock holder that is a live primary,
/// has repaired the store, and either led before the rollback or is on this node's timeline.
pub(crate) fn update_witness_as_follower(c: &mut Cycle<'_>) -> Outcome<()> {
    if c.cfg.standby_cluster.is_some() {
        return Ok(());
    }
    let Some(leader) = c.view.leader_member() else { return Ok(()) };
    let rollback = &c.state.rollback;
    let (Some(detected_at), true) = (rollback.detected_at, rollback.witness.rolled_back) else {
        witness_timeline(c, leader.record.timeline);
        return Ok(());
    };
    if !has_repaired_store(c, leader, detected_at) {
        return Ok(());
    }
    let streams_on = streamed_timeline(c);
    let was_leader = rollback.former_leader.as_ref() == Some(&leader.name) && rollback.lost_timeline(&c.view).is_none();
    if !was_leader && streams_on.is_none() {
        return Ok(());
    }
    let [PeerReport { status: Some(status), .. }] = c.poll(target(leader).as_slice())? else { return Ok(()) };
    if status.in_recovery {
        return Ok(());
    }
    if was_leader {
        c.state.rollback.resolve(rollback.witness.timeline);
    } else if status.timeline == streams_on {
        c.state.rollback.resolve(stored_timeline(&c.view));
    }
    Ok(())
}

/// Returns the timeline on which this standby receives WAL, unless a divergence check is pending.
fn streamed_timeline(c: &Cycle<'_>) -> Option<Timeline> {
    let Monitor::Standby(standby) = &c.obs.server.monitor else { return None };
    if standby.replication_state.is_none() || c.state.repair.rewind.is_open() {
        return None;
    }
    standby.received_timeline.or(c.state.timelines.cached_own)
}

/// Records the stored timeline once this standby follows the leader on it. Used while no rollback is reported.
fn witness_timeline(c: &mut Cycle<'_>, leader_timeline: Option<Timeline>) {
    let streams_on = streamed_timeline(c);
    let stored = stored_timeline(&c.view);
    let rollback = &mut c.state.rollback;
    let follows_leader = streams_on.is_some() && streams_on == leader_timeline;
    let is_current = follows_leader && streams_on >= stored;
    // The operator has replaced the data directory with a copy from a leader on an older timeline.
    if is_current && streams_on < rollback.witness.timeline {
        return rollback.resolve(stored);
    }
    if rollback.lost_timeline(&c.view).is_some() {
        return;
    }
    rollback.resolve(if is_current && stored.is_some() { stored } else { rollback.witness.timeline });
}

/// Whether `leader` has repaired the store. A leader announces the rollback until it has.
fn has_repaired_store(c: &Cycle<'_>, leader: &Member, detected_at: Moment) -> bool {
    if leader.record.tags.0.contains_key(ROLLBACK_TAG) {
        return false;
    }
    // A restored member key predates the announcement.
    let sync = &c.view.sync;
    let has_written = sync.revision != c.state.rollback.restored_sync && sync.record.leader.as_ref() == Some(&leader.name);
    has_written || c.now.moment >= detected_at + c.cfg.loop_wait + c.cfg.retry_timeout
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decide::state::rollback::{Marker, Witness};
    use crate::decide::state::stray::{FollowerRecord, ManualPromotion, Stray};
    use crate::decide::state::wal;

    #[test]
    fn store_marker_round_trips_and_damaged_one_is_rejected() {
        let witness = Witness { timeline: Some(Timeline(7)), rolled_back: true };
        let stray = Stray { lacks_commits: true, unelected_timeline: Some(Timeline(8)), is_manual: true };
        let marker = Marker {
            has_legacy_promise_flag: false,
            led_as: Some("a".into()),
            witness,
            writer: "http://a/patroni".to_owned(),
            members: [("b".to_owned(), "http://b/patroni".to_owned())].into(),
            stray,
            manual: ManualPromotion { timeline: Some(Timeline(5)), has_left_fork: true },
            follower: Some(FollowerRecord { timeline: Some(Timeline(6)), is_fork: true }),
            keeps_wal: true,
            archive: wal::read_progress(&serde_json::json!({"next": 9, "gap": [3, 5], "own_since": 7, "handed_over": true})),
            logical_slots: ["orders".to_owned()].into(),
        };
        assert_eq!(marker.archive.as_ref().map(|archive| (archive.gap.is_some(), archive.own_since)), Some((true, Some(Timeline(7)))));
        for (text, expected) in [
            (marker.to_text(), Some(marker.clone())),
            (Marker::default().to_text(), Some(Marker::default())),
            (
                "\u{feff}{\"timeline\": 7, \"rolled_back\": true, \"later\": 1, \"archive\": [], \"logical_slots\": 1}\r\n".to_owned(),
                Some(Marker { witness, ..Marker::default() }),
            ),
            (
                r#"{"timeline": 1, "rolled_back": false, "unpromised": true, "exited_as": "a"}"#.to_owned(),
                Some(Marker { has_legacy_promise_flag: true, ..Marker::default() }),
            ),
            (String::new(), None),
            ("{\"timeline\": 7".to_owned(), None),
            ("{\"timeline\": -1, \"rolled_back\": false}".to_owned(), None),
            ("{\"timeline\": 4294967296, \"rolled_back\": false}".to_owned(), None),
        ] {
            assert_eq!(Marker::parse(&text), expected, "{text}");
        }
    }

    #[test]
    fn store_marker_in_the_released_format_is_parsed() {
        let text =
            r#"{"timeline":7,"rolled_back":true,"writer":"http://a","members":{"b":"http://b"},"stray":true,"unelected_timeline":8}"#;
        let expected = Marker {
            led_as: None,
            witness: Witness { timeline: Some(Timeline(7)), rolled_back: true },
            writer: "http://a".to_owned(),
            members: [("b".to_owned(), "http://b".to_owned())].into(),
            stray: Stray { lacks_commits: true, unelected_timeline: Some(Timeline(8)), is_manual: false },
            ..Marker::default()
        };
        assert_eq!(Marker::parse(text), Some(expected));
    }
}
