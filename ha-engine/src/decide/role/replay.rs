//! Decides when WAL replay takes precedence over the queries on a standby.
//!
//! A promotion first replays all WAL, and a query can block replay for `max_standby_streaming_delay`, which may be unlimited. The agent
//! ends such a query only while the cluster cannot accept commits until that WAL is replayed.

use std::time::Duration;

use dcs_core::model::{Member, Role, Timeline};

use crate::decide::cycle::{Cycle, InterimUpstream};
use crate::decide::state::action::{ReplayPriority, Task};
use crate::decide::sync::electorate::Electorate;
use crate::settings::SyncMode;
use crate::types::observation::{Monitor, STREAMING, TaskKind};

/// An election that another member can win ends within this time, even if a poll times out.
const ELECTION_DURATION: Duration = Duration::from_secs(5);

/// Once the nudges of a disconnected standby are this far apart, the other standbys have had time to connect to a new primary.
const RECONNECTION_TIME: Duration = Duration::from_secs(4);

/// Gives replay precedence if a promotion or a new primary's first commit waits for it. Runs at the end of every cycle.
pub(crate) fn for_promotion(c: &mut Cycle<'_>) {
    if c.is_primary() {
        return;
    }
    if is_promoting(c) {
        c.chores.replay = Some(ReplayPriority::OncePromoting);
    } else if blocks_first_commit(c) || blocks_own_promotion(c) {
        c.chores.replay = Some(ReplayPriority::Now);
    }
}

/// Whether the server has accepted a promotion request, or a promotion task is running or starts in this cycle.
fn is_promoting(c: &Cycle<'_>) -> bool {
    if c.role() == Role::Promoted || matches!(c.task, Some(Task::Promote { .. })) {
        return true;
    }
    c.obs.task.as_ref().is_some_and(|task| matches!(task.kind, TaskKind::Promote { .. }))
}

/// Whether this lock holder's promotion waits for replay. The holder of an inherited lock is promoted only when it knows the end of its
/// WAL.
fn blocks_own_promotion(c: &Cycle<'_>) -> bool {
    if !c.lock_is_mine() || c.state.lock.lease.is_none() {
        return false;
    }
    may_promote(c) && replays_own_log(c)
}

/// Gives replay precedence after an election that this node has not won. The node's position may depend on its replay: a restarted standby
/// does not know the end of its WAL, and no standby fetches WAL from another before it has replayed its own.
pub(super) fn for_election(c: &mut Cycle<'_>) {
    if !may_promote(c) {
        return;
    }
    // Another member may still win without this node.
    if c.lock_free_for() < ELECTION_DURATION + c.cfg.primary_race_backoff() {
        return;
    }
    let catches_up = matches!(c.interim_upstream, Some(InterimUpstream::Standby(_)));
    let is_position_awaited = replays_own_log(c) && may_win_or_vote(c);
    if catches_up || is_position_awaited {
        c.chores.replay = Some(ReplayPriority::Now);
    }
}

fn may_win_or_vote(c: &Cycle<'_>) -> bool {
    match Electorate::of(&c.view, c.cfg) {
        Some(electorate) => electorate.includes(c.me()),
        None => !c.obs.tags.nofailover(),
    }
}

/// Whether a new primary in strict mode has no standby, and this standby cannot connect to it before it has replayed its backlog.
fn blocks_first_commit(c: &Cycle<'_>) -> bool {
    let is_strict = c.cfg.synchronous_mode != SyncMode::Off && c.cfg.synchronous_mode_strict;
    if !is_strict || !may_promote(c) {
        return false;
    }
    // This standby could not acknowledge commits anyway.
    if c.obs.tags.nosync() {
        return false;
    }
    let Some(own_timeline) = c.state.timelines.own else { return false };
    let Some(leader_timeline) = c.state.timelines.leader else { return false };
    // This standby has already replayed up to the leader's timeline.
    if own_timeline >= leader_timeline {
        return false;
    }
    if !have_others_had_time_to_connect(c) {
        return false;
    }
    !c.view.members.iter().any(|member| can_acknowledge_commits(member, leader_timeline))
}

/// Whether this standby has been disconnected from its running upstream for so long that the other standbys should have connected.
fn have_others_had_time_to_connect(c: &Cycle<'_>) -> bool {
    let Some(upstream) = &c.state.replication.upstream else { return false };
    upstream.nudge.is_some_and(|nudge| nudge.delay() >= RECONNECTION_TIME)
}

/// Whether `member` streams `timeline` and may become a synchronous standby.
fn can_acknowledge_commits(member: &Member, timeline: Timeline) -> bool {
    let record = &member.record;
    let streams_timeline = record.timeline == Some(timeline) && record.replication_state.as_deref() == Some(STREAMING);
    streams_timeline && !record.tags.nosync()
}

fn may_promote(c: &Cycle<'_>) -> bool {
    !c.paused() && c.cfg.standby_cluster.is_none()
}

fn replays_own_log(c: &Cycle<'_>) -> bool {
    matches!(&c.obs.server.monitor, Monitor::Standby(standby) if standby.replays_own_log)
}

#[cfg(test)]
mod tests {
    use dcs_core::model::{Revision, SyncRecord};
    use serde_json::json;

    use super::ReplayPriority::{Now, OncePromoting};
    use super::*;
    use crate::decide::tests::{Situation, global, standby_answer};

    fn restarted(mut situation: Situation) -> Situation {
        let Monitor::Standby(standby) = &mut situation.obs.server.monitor else { panic!("not a standby") };
        (standby.replays_own_log, standby.replication_state) = (true, None);
        situation
    }

    /// Returns a standby that loses the election to `b`, which has more WAL. The lock has been free for `seconds`. If `listed` is given,
    /// `/sync` lists that node and `b`.
    fn loser(seconds: u64, listed: Option<&str>) -> Situation {
        let mut situation = Situation::replica().peer("b", standby_answer(2000));
        situation.state.lock.free_since = Some(situation.now.saturating_sub(Duration::from_secs(seconds)));
        if let Some(listed) = listed {
            situation.cfg = global(json!({"synchronous_mode": true}));
            situation.view.sync.revision = Some(Revision::from(3_i64));
            situation.view.sync.record = SyncRecord { leader: Some("c".into()), standbys: vec!["b".into(), listed.into()], quorum: 0 };
        }
        situation
    }

    #[test]
    fn follower_ends_queries_only_if_strict_commits_wait_for_it() {
        for (is_strict, timeline, other_streams, expected) in
            [(true, 2, false, true), (false, 2, false, false), (true, 1, false, false), (true, 2, true, false)]
        {
            let mut situation = Situation::replica().led_by("b");
            situation.cfg = global(json!({"synchronous_mode": true, "synchronous_mode_strict": is_strict}));
            let Monitor::Standby(standby) = &mut situation.obs.server.monitor else { panic!("not a standby") };
            standby.replication_state = None;
            situation.view.members[1..].iter_mut().for_each(|member| member.record.timeline = Some(Timeline(timeline)));
            situation.view.members[2].record.replication_state = other_streams.then(|| STREAMING.to_owned());
            let mut ends_queries = Vec::new();
            for _ in 0..10 {
                let decision = situation.decide();
                ends_queries.push(decision.chores.replay == Some(Now));
                (situation.state, situation.now) = (decision.state, situation.now + Duration::from_secs(1));
            }
            assert_eq!((ends_queries[1], ends_queries[9]), (false, expected), "{is_strict} {timeline} {other_streams}");
        }
    }

    #[test]
    fn queries_are_ended_only_if_replay_delays_new_primary() {
        let mut requested = Situation::replica().led_by("a");
        requested.obs.server.role = Role::Promoted;
        let mut inherited = restarted(Situation::replica().led_by("a"));
        inherited.state.lock.is_verified = false;
        let promoting = TaskKind::Promote { pre_promote_pending: true };
        for (label, mut situation, expected) in [
            ("a replica", Situation::replica().led_by("b"), None),
            ("a restarted replica", restarted(Situation::replica().led_by("b")), None),
            ("the candidate of a switchover", Situation::replica().led_by("b").requested(Some("b"), Some("a")), None),
            ("the winner", Situation::replica(), Some(OncePromoting)),
            ("during pre_promote", Situation::replica().led_by("a").busy(promoting), Some(OncePromoting)),
            ("a promotion that outlasts its task or its agent", requested, Some(OncePromoting)),
            ("an inherited lock", inherited, Some(Now)),
            ("a losing standby that knows its position", loser(60, None), None),
            ("a short election", restarted(loser(1, None)), None),
            ("a long election", restarted(loser(60, None)), Some(Now)),
            ("a long election that needs its vote", restarted(loser(60, Some("a"))), Some(Now)),
            ("a long election that does not need its vote", restarted(loser(60, Some("d"))), None),
            ("nofailover", restarted(loser(60, None)).tagged("nofailover", json!(true)), None),
            ("maintenance mode", restarted(loser(60, None)).paused(), None),
        ] {
            assert_eq!(situation.decide_after_reservation().chores.replay, expected, "{label}");
        }
    }
}
