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
use serde_json::Value;

use super::{eligibility, history};
use crate::decide::cycle::{Cycle, Outcome};
use crate::decide::journal::{Record, Rule};
use crate::decide::limits::PREPARE_AGAIN;
use crate::decide::peers::{self, is_ours, target};
use crate::decide::publication::EMPTY_DATA;
use crate::decide::state::action::{Command, DemoteKind};
use crate::decide::state::memory::State;
use crate::decide::state::rollback::{Rollback, TAG, cluster_timeline, stored_timeline};
use crate::settings::SyncMode;
use crate::types::observation::{Monitor, PeerAnswer, PeerStatus};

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
pub(crate) fn may_reclaim(own: Option<Timeline>, view: &ClusterView, holder: &[(MemberName, PeerAnswer)]) -> bool {
    let Some(own) = own else { return false };
    let has_succeeded = |(_, answer): &(MemberName, PeerAnswer)| matches!(answer, PeerAnswer::Status(status) if !status.in_recovery && status.timeline.is_none_or(|theirs| theirs >= own));
    cluster_timeline(view).is_none_or(|stored| stored <= own) && !holder.iter().any(has_succeeded)
}

/// Whether this node or any member has seen a rollback that no leader has resolved. A member's answer shows that before its key does.
pub(crate) fn is_suspected(c: &Cycle<'_>) -> bool {
    let published = c.view.members.iter().filter(|member| member.name != *c.me()).map(|member| &member.record.tags);
    let answered = c.answers.polled().filter_map(|(_, answer)| match answer {
        PeerAnswer::Status(status) if is_ours(c, status) => Some(&status.tags),
        _ => None,
    });
    let is_announced = published.chain(answered).any(|tags| tags.0.get(TAG) == Some(&Value::Bool(true)));
    c.cfg.standby_cluster.is_none() && (c.state.rollback.is_open() || is_announced)
}

/// Whether a standby that an election on timeline `own` does not count may be about to report a rollback: it is on a newer timeline that
/// `/history` lacks. A manual promotion looks the same, so it gets only one `ttl` to read the store.
pub(super) fn may_report_soon(c: &Cycle<'_>, status: &PeerStatus, own: Timeline) -> bool {
    status.in_recovery && status.timeline > Some(own.max(history::published(c))) && eligibility::is_in_first_ttl(c)
}

/// Whether the leader from before a rollback may still accept writes.
pub(crate) fn former_lease_may_run(c: &Cycle<'_>) -> bool {
    let Rollback { lease_until, former_leader, .. } = &c.state.rollback;
    lease_until.is_some_and(|until| c.now.moment < until) && former_leader.as_ref() != Some(c.me())
}

/// Whether a standby must leave the free lock alone because the former leader may still accept writes.
pub(crate) fn waits_for_former_lease(c: &mut Cycle<'_>) -> bool {
    let waits = former_lease_may_run(c);
    if waits {
        let what = "this node does not take the free leader lock yet: the lease from before the store rollback may still be running";
        c.note(Record::new(Rule::RacePromised, what));
    }
    waits
}

/// The answers of all known members. An answer for another cluster counts as none.
fn ask_members<'a>(c: &Cycle<'a>) -> Outcome<Vec<(MemberName, Option<&'a PeerStatus>)>> {
    let mut members = peers::known_members(c);
    peers::add_remembered(c, &mut members);
    let targets: Vec<_> = members.iter().filter_map(target).collect();
    let status = |answer: &'a PeerAnswer| match answer {
        PeerAnswer::Status(status) if is_ours(c, status) => Some(status),
        _ => None,
    };
    Ok(c.poll(&targets)?.iter().map(|(name, answer)| (name.clone(), status(answer))).collect())
}

/// Why this standby must not be promoted: a member is a primary, or has WAL that this node lacks.
fn superseded(c: &Cycle<'_>, members: &[(MemberName, Option<&PeerStatus>)]) -> Outcome<Option<(Rule, String)>> {
    let Monitor::Standby(standby) = &c.obs.server.monitor else {
        return Ok(Some((Rule::RaceNoPosition, "it does not know its own WAL position".to_owned())));
    };
    let (own, lsn) = (c.timeline_of(standby)?, standby.received.max(standby.replayed));
    Ok(members.iter().find_map(|(name, status)| {
        let status = (*status)?;
        let timelines = status.timeline.zip(own);
        if status.is_or_becomes_primary() {
            Some((Rule::RacePrimaryAlive, format!("{name} answers that it is a primary")))
        } else if timelines.is_some_and(|(theirs, own)| theirs > own) {
            Some((Rule::RaceOldTimeline, format!("{name} is on a newer timeline")))
        } else {
            let ahead = timelines.is_none_or(|(theirs, own)| theirs == own) && status.position > lsn;
            ahead.then(|| (Rule::RaceBehind, format!("{name} has more WAL")))
        }
    }))
}

/// The election in a synchronous mode while `/sync` cannot be trusted. Any member may have been the synchronous standby, so
/// the winner must be level with all of them. That includes the former leader, which may have had no synchronous standby.
pub(crate) fn is_most_advanced(c: &mut Cycle<'_>) -> Outcome<bool> {
    let mut members = ask_members(c)?;
    // A node that `/sync` names counts even if its address is unknown.
    for listed in c.view.sync.record.standbys.iter().chain(&c.view.sync.record.leader) {
        if !members.iter().map(|(name, _)| name).chain([c.me()]).any(|name| name.same_as_standby(listed.as_str())) {
            members.push((listed.clone(), None));
        }
    }
    members.retain(|(name, status)| status.is_some() || !is_empty(c, name));
    let in_doubt = |status: &Option<&PeerStatus>| status.is_none_or(|status| status.in_recovery && status.position.is_zero());
    members.sort_by(|one, other| one.0.cmp(&other.0));
    let silent = members.iter().find(|(_, status)| in_doubt(status)).map(|(name, _)| format!("{name} does not report its WAL position"));
    let Some((rule, why)) = superseded(c, &members)?.or(silent.map(|why| (Rule::RaceNoQuorum, why))) else { return Ok(true) };
    c.warn(format!("not taking the leader lock after a store rollback: {why}. A manual failover overrides this"));
    eligibility::stay_out(c, rule, &format!("the store was rolled back, and {why}"))
}

/// Whether a member has no data, and so no commit to contribute. A restored member key, which may say so wrongly, expires within one `ttl`.
fn is_empty(c: &Cycle<'_>, name: &MemberName) -> bool {
    let may_be_restored = eligibility::is_in_first_ttl(c) || c.state.rollback.detected_at.is_some_and(|at| c.now.moment < at + c.cfg.ttl);
    let record = c.view.member(name).map(|member| &member.record).filter(|_| !may_be_restored);
    record.is_some_and(|record| record.other.contains_key(EMPTY_DATA))
}

/// Checks a lock that names this node but that this process did not win: a former agent left it, or a rollback restored it. Returns
/// a status line if the lock is released or the check has to wait.
pub(crate) fn check_inherited_lock(c: &mut Cycle<'_>) -> Outcome<Option<String>> {
    if c.state.lock.is_verified || c.paused() {
        return Ok(None);
    }
    let suspected = is_suspected(c);
    let refusal = match &c.obs.server.monitor {
        Monitor::Primary(_) if !suspected => None,
        Monitor::Primary(own) => {
            let newer = |status: &PeerStatus| status.timeline.is_some_and(|theirs| theirs > own.timeline);
            if let Some((name, _)) = ask_members(c)?.into_iter().find(|(_, status)| status.is_some_and(newer)) {
                c.demote(DemoteKind::Immediate);
                return Ok(Some(
                    c.noted(Rule::DemoteNoLock, format!("demoting self: the store was rolled back, and {name} is on a newer timeline")),
                ));
            }
            None
        }
        _ if c.obs.server.is_or_becomes_primary() => return Ok(None),
        _ if former_lease_may_run(c) => Some("the lease from before the store rollback may still be running".to_owned()),
        Monitor::Standby(standby) if !standby.replays_own_log => match suspected && c.cfg.synchronous_mode != SyncMode::Off {
            true => Some("the store was rolled back".to_owned()),
            false if lags_another_leader(c) => Some("it lags the last leader by more than maximum_lag_on_failover".to_owned()),
            false => superseded(c, &ask_members(c)?)?.map(|(_, why)| why),
        },
        _ => {
            c.wake_at(c.now.moment + PREPARE_AGAIN);
            return Ok(Some(c.noted(Rule::PromotePostponed, "postponing the promotion until this node knows its WAL position")));
        }
    };
    let Some(why) = refusal else {
        c.state.lock.is_verified = true;
        return Ok(None);
    };
    let line = format!("releasing a leader lock that this agent did not win: {why}");
    c.warn(line.clone());
    c.release_lock();
    c.wake_at(c.now.moment);
    Ok(Some(c.noted(Rule::PromotePostponed, line)))
}

/// Whether this standby is too far behind another node, which may have led between the election and a delayed lock request. In the
/// synchronous modes `/sync` shows that. `/history` names no leader for the first timeline.
fn lags_another_leader(c: &Cycle<'_>) -> bool {
    let last = c.view.history.as_ref().and_then(|history| history.lines.last()?.new_leader.as_deref());
    c.cfg.synchronous_mode == SyncMode::Off
        && !c.state.sync.appointed
        && last.is_none_or(|leader| *c.me() != leader)
        && c.obs.server.monitor.lsn().is_some_and(|own| eligibility::lags(c, own))
}

/// The candidate of a restored failover request clears it, so that no member defers to this node and the operator can repeat it.
pub(crate) fn withdraw_restored_failover(c: &mut Cycle<'_>) -> Outcome<()> {
    if c.restored_request().is_some_and(|request| request.leader.is_none() && request.candidate.as_ref() == Some(c.me())) {
        let line = "manual failover: dropping a request that may predate the store rollback; repeat it if it still applies";
        c.warn(line);
        c.note(Record::new(Rule::RequestStale, line));
        c.clean_failover(true)?;
    }
    Ok(())
}

/// Whether a standby that has seen a rollback may follow a switchover request, which a backup may have preserved.
pub(crate) fn may_trust_switchover(c: &mut Cycle<'_>) -> Outcome<bool> {
    if !c.state.rollback.is_open() {
        return Ok(true);
    }
    let Some((rule, why)) = superseded(c, &ask_members(c)?)? else { return Ok(true) };
    eligibility::stay_out(c, rule, &format!("the store was rolled back, and {why}"))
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
    let repaired = !leader.record.tags.0.contains_key(TAG) && (has_written || had_time);
    let was_leader = rollback.former_leader.as_ref() == Some(&leader.name) && rollback.lost_timeline(&c.view).is_none();
    if !repaired || !(was_leader || streams_on.is_some()) {
        return Ok(());
    }
    let confirms = |(_, answer): &(MemberName, PeerAnswer)| matches!(answer, PeerAnswer::Status(status) if !status.in_recovery && (was_leader || status.timeline == streams_on));
    if c.poll(target(leader).as_slice())?.iter().any(confirms) {
        c.state.rollback.resolve(if was_leader { rollback.witness.timeline } else { stored });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decide::state::rollback::{Marker, Witness};
    use crate::decide::state::stray::Stray;

    #[test]
    fn a_store_marker_is_read_back_and_a_damaged_one_is_refused() {
        let witness = Witness { timeline: Some(Timeline(7)), rolled_back: true };
        let stray = Stray { lacks_commits: true, unelected_timeline: Some(Timeline(8)) };
        let marker = Marker {
            witness,
            writer: "http://a/patroni".to_owned(),
            members: [("b".to_owned(), "http://b/patroni".to_owned())].into(),
            stray,
        };
        for (text, expected) in [
            (marker.to_text(), Some(marker.clone())),
            (Marker::default().to_text(), Some(Marker::default())),
            (
                "\u{feff}{\"timeline\": 7, \"rolled_back\": true, \"later\": 1}\r\n".to_owned(),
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
            witness: Witness { timeline: Some(Timeline(7)), rolled_back: true },
            writer: "http://a".to_owned(),
            members: [("b".to_owned(), "http://b".to_owned())].into(),
            stray: Stray { lacks_commits: true, unelected_timeline: Some(Timeline(8)) },
        };
        assert_eq!(Marker::parse(text), Some(expected));
    }
}
