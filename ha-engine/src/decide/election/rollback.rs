//! Rules for a store that was rolled back: restored from a backup, wiped or rebuilt.
//!
//! Such a store can name a former leader, list former synchronous standbys and lack the latest timelines. A node learns of it
//! from the store client, or because `/history` is older than what the node has seen before. Until a primary has confirmed
//! its lock:
//!
//! - no standby takes a free lock while the former leader's lease may still run;
//! - in the synchronous modes, an election needs an answer from every member that is known or named in `/sync`;
//! - no node is rewound or reinitialized automatically.

use dcs_core::model::{ClusterView, MemberName, Role, Timeline};

use crate::decide::cycle::{Cycle, Outcome};
use crate::decide::journal::Rule;
use crate::decide::limits::PREPARE_AGAIN;
use crate::decide::peers::{self, target};
use crate::decide::publication::EMPTY_DATA;
use crate::decide::state::action::Command;
use crate::decide::state::memory::State;
use crate::decide::state::rollback::{Rollback, cluster_timeline, stored_timeline};
use crate::decide::state::standing::{PeerReport, ROLLBACK_TAG, Standing};
use crate::settings::SyncMode;
use crate::types::observation::{Monitor, PeerStatus};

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
/// answer of the member that the lock names. The primary yields if there is any sign of a later promotion.
pub(crate) fn may_reclaim(own: Option<Timeline>, view: &ClusterView, holder: &[PeerReport]) -> bool {
    let Some(own) = own else { return false };
    let has_succeeded = |status: &PeerStatus| !status.in_recovery && status.timeline.is_none_or(|theirs| theirs >= own);
    cluster_timeline(view).is_none_or(|stored| stored <= own) && !holder.iter().flat_map(|report| &report.status).any(has_succeeded)
}

/// Whether this node or any member has seen a rollback that no leader has resolved. A member's answer shows that before its key does.
pub(crate) fn is_suspected(c: &Cycle<'_>) -> bool {
    let answered = c.answers.polled().filter(|report| peers::status(c, report).is_some());
    c.cfg.standby_cluster.is_none() && (c.state.rollback.is_open() || is_announced(&c.view, Some(c.me()), answered))
}

/// Whether a member other than `except` announces a rollback in its key or in its report.
pub(crate) fn is_announced<'r>(view: &ClusterView, except: Option<&MemberName>, reports: impl Iterator<Item = &'r PeerReport>) -> bool {
    let published =
        view.members.iter().filter(|member| Some(&member.name) != except).map(|member| Standing::from_tags(&member.record.tags));
    published.chain(reports.map(|report| report.standing)).any(|standing| standing.store_rollback)
}

/// Whether the leader from before a rollback may still accept writes.
pub(crate) fn former_lease_may_run(c: &Cycle<'_>) -> bool {
    let Rollback { lease_until, former_leader, .. } = &c.state.rollback;
    lease_until.is_some_and(|until| c.now.moment < until) && former_leader.as_ref() != Some(c.me())
}

/// Whether a member has no data, and so no commit to contribute. A restored member key, which may say so wrongly, expires within one `ttl`.
pub(super) fn is_empty(c: &Cycle<'_>, name: &MemberName) -> bool {
    let may_be_restored = c.is_in_first_ttl() || c.state.rollback.detected_at.is_some_and(|at| c.now.moment < at + c.cfg.ttl);
    let record = c.view.member(name).map(|member| &member.record).filter(|_| !may_be_restored);
    record.is_some_and(|record| record.other.contains_key(EMPTY_DATA))
}

/// The candidate of a restored failover request clears it, so that no member defers to this node and the operator can repeat it.
pub(crate) fn withdraw_restored_failover(c: &mut Cycle<'_>) -> Outcome<()> {
    if c.restored_request().is_some_and(|request| request.leader.is_none() && request.candidate.as_ref() == Some(c.me())) {
        c.warned(
            Rule::RequestStale,
            "manual failover: dropping a request that may predate the store rollback; repeat it if it still applies",
        );
        c.clean_failover(true)?;
    }
    Ok(())
}

/// The primary holds a checked lock. It resolves a rollback once it has replaced the restored `/sync` and `/history`.
pub(crate) fn witness_as_leader(c: &mut Cycle<'_>) {
    let Some(own) = primary_timeline(&c.obs.server.monitor) else { return };
    let (rollback, stored) = (&mut c.state.rollback, stored_timeline(&c.view));
    rollback.keeps_wal = false;
    let sync_is_current = !rollback.sync_is_stale || c.cfg.synchronous_mode == SyncMode::Off;
    let rewrites_history = c.commands.iter().any(|command| matches!(command, Command::WriteHistory(_)));
    if !rewrites_history && sync_is_current && stored <= Some(own) {
        rollback.resolve(stored);
    } else if rollback.is_open() {
        // The next view shows what was written.
        c.wake_at(c.now.moment + PREPARE_AGAIN);
    }
}

/// A standby notes the timeline that it streams on. After a reported rollback, it first needs a lock holder that is a live
/// primary, has repaired the store, and is either the leader from before or on this node's timeline.
pub(crate) fn witness_as_follower(c: &mut Cycle<'_>) -> Outcome<()> {
    let Some(leader) = c.view.leader_member().filter(|_| c.cfg.standby_cluster.is_none()) else { return Ok(()) };
    let (rollback, stored) = (&c.state.rollback, stored_timeline(&c.view));
    let streams_on = match &c.obs.server.monitor {
        Monitor::Standby(standby) if standby.replication_state.is_some() && !c.state.repair.rewind.is_open() => {
            standby.received_timeline.or(c.state.timelines.cached_own)
        }
        _ => None,
    };
    let (Some(detected_at), true) = (rollback.detected_at, rollback.witness.rolled_back) else {
        let is_current = streams_on.is_some() && streams_on >= stored && streams_on == leader.record.timeline;
        // The operator has replaced the data with those of a leader on an older timeline.
        let has_older_leader = is_current && streams_on < rollback.witness.timeline;
        if rollback.lost_timeline(&c.view).is_none() || has_older_leader {
            let timeline = if has_older_leader || (is_current && stored.is_some()) { stored } else { rollback.witness.timeline };
            c.state.rollback.resolve(timeline);
        }
        return Ok(());
    };
    // The leader announces a rollback until it has repaired the store. A restored member key predates that.
    let has_written = c.view.sync.revision != rollback.restored_sync && c.view.sync.record.leader.as_ref() == Some(&leader.name);
    let had_time = c.now.moment >= detected_at + c.cfg.loop_wait + c.cfg.retry_timeout;
    let repaired = !leader.record.tags.0.contains_key(ROLLBACK_TAG) && (has_written || had_time);
    let was_leader = rollback.former_leader.as_ref() == Some(&leader.name) && rollback.lost_timeline(&c.view).is_none();
    if !repaired || !(was_leader || streams_on.is_some()) {
        return Ok(());
    }
    let confirms = |status: &PeerStatus| !status.in_recovery && (was_leader || status.timeline == streams_on);
    if c.poll(target(leader).as_slice())?.iter().flat_map(|report| &report.status).any(confirms) {
        c.state.rollback.resolve(if was_leader { rollback.witness.timeline } else { stored });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decide::state::rollback::{Marker, Witness};
    use crate::decide::state::stray::Stray;
    use crate::decide::state::wal;

    #[test]
    fn a_store_marker_is_read_back_and_a_damaged_one_is_refused() {
        let witness = Witness { timeline: Some(Timeline(7)), rolled_back: true };
        let stray = Stray { lacks_commits: true, unelected_timeline: Some(Timeline(8)), is_manual: true };
        let marker = Marker {
            led_as: Some("a".into()),
            witness,
            writer: "http://a/patroni".to_owned(),
            members: [("b".to_owned(), "http://b/patroni".to_owned())].into(),
            stray,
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
            (String::new(), None),
            ("{\"timeline\": 7".to_owned(), None),
            ("{\"timeline\": -1, \"rolled_back\": false}".to_owned(), None),
            ("{\"timeline\": 4294967296, \"rolled_back\": false}".to_owned(), None),
        ] {
            assert_eq!(Marker::parse(&text), expected, "{text}");
        }
    }

    #[test]
    fn a_store_marker_in_the_released_format_is_read() {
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
