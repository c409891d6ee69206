//! Which nodes `/sync` allows to take over, and what must be in place before a promotion.

use dcs_core::model::{Lsn, MemberName, Revision, Role, SyncState, Timeline};
use serde_json::{Value, json};

use super::{POSTPONED, PROMOTED, changes, in_mode, leader, with_sync_key};
use crate::decide::state::action::{Ask, Command, DemoteKind, Task};
use crate::decide::tests::{Situation, global, has_log_line, standby_answer};
use crate::types::observation::{Monitor, PeerAnswer, Postmaster, PrimaryMonitor};
use crate::types::severity::Severity;

/// `synchronous_standby_names` during a promotion in quorum mode. The voters are added once the primary has confirmed its lock.
const NO_VOTER: &str = "'ANY 1 (__patroni_strict_sync_replica_placeholder__)'";

const RESERVING: &str = "postponing promotion until the store shows the timeline number that it reserves";
const NOT_HEALTHIEST: &str = "following a different leader because i am not the healthiest node";

/// Must hold: X21
#[test]
fn election_result_is_void_if_sync_key_has_changed() {
    let elected = || with_sync_key(in_mode(Situation::replica(), json!(true), false), "b", 0, &["a"]);
    let changed = |mut situation: Situation| {
        let mut view = situation.view.clone();
        view.sync.revision = Some(Revision::from(4_i64));
        view.sync.record.standbys.clear();
        situation.reloaded = Some(view);
        situation
    };
    let mut outdated = changed(elected());
    let decision = outdated.decide();
    assert_eq!((decision.message.as_str(), decision.task), (POSTPONED, None));
    assert!(decision.commands.contains(&Command::ReleaseLock(None)) && decision.state.lock.lease.is_none());
    assert_eq!((decision.wake_at, changes(&outdated)), (Some(outdated.now), Vec::<String>::new()));

    let mut appointed = changed(elected()).requested(None, Some("a"));
    assert_eq!(appointed.status_line(), PROMOTED, "a manual failover overrides /sync");
    assert_eq!(changed(elected().requested(Some("b"), Some("a"))).status_line(), POSTPONED, "a switchover must not lose commits");
    let mut off = changed(elected());
    off.cfg = global(json!({}));
    assert_eq!(off.status_line(), PROMOTED, "/sync is ignored while synchronous mode is off");
}

/// The agent hung between the election and the acquisition, and `c` led meanwhile.
/// Must hold: X21
#[test]
fn request_is_void_after_another_node_was_promoted() {
    for leader in [None, Some("b")] {
        let mut late = with_sync_key(in_mode(Situation::replica(), json!(true), false), "b", 0, &["a"]).requested(leader, Some("a"));
        let mut view = late.view.clone();
        (view.sync.revision, view.sync.record.leader) = (Some(Revision::from(4_i64)), Some(MemberName::from("c")));
        (view.sync.record.standbys, view.failover) = (Vec::new(), None);
        late.reloaded = Some(view);
        let decision = late.decide();
        assert_eq!((decision.message.as_str(), decision.task), (POSTPONED, None), "{leader:?}");
        assert!(decision.commands.contains(&Command::ReleaseLock(None)) && !decision.state.sync.appointed);
    }
}

/// A previous agent took the lock, and exited before it wrote `/sync`.
/// Must hold: X21
#[test]
fn inherited_lock_is_released_if_sync_key_names_other_leader() {
    let holder = |leader: &str| with_sync_key(in_mode(Situation::replica(), json!(true), false), leader, 0, &["a"]).led_by("a");
    let decision = holder("b").decide();
    assert_eq!((decision.message.as_str(), decision.task), (POSTPONED, None));
    assert!(decision.commands.contains(&Command::ReleaseLock(None)));
    assert_eq!(holder("A").decide_after_reservation().message, "promoted self to leader because I had the session lock");
    let mut primary = with_sync_key(in_mode(Situation::primary(), json!(true), false), "b", 0, &["a"]).led_by("a");
    assert!(!primary.decide().commands.contains(&Command::ReleaseLock(None)), "a primary keeps the lock and takes over /sync");
}

/// Must hold: X21
#[test]
fn failed_sync_key_write_before_promotion_releases_lock() {
    for unknown in [false, true] {
        for held in [false, true] {
            let mut situation = with_sync_key(in_mode(Situation::replica(), json!(true), false), "b", 0, &["a"]);
            if held {
                situation = situation.led_by("a");
            }
            (situation.writes_succeed, situation.write_outcome_unknown) = (false, unknown);
            let decision = situation.decide();
            assert_eq!((decision.message.as_str(), decision.task), (POSTPONED, None));
            assert!(decision.commands.contains(&Command::ReleaseLock(None)), "unknown: {unknown}, held: {held}");
        }
    }
    let mut appointed = with_sync_key(in_mode(Situation::replica(), json!(true), false), "b", 0, &["c"]).requested(None, Some("a"));
    appointed.writes_succeed = false;
    let decision = appointed.decide();
    assert_eq!(decision.message, POSTPONED);
    assert!(!decision.commands.contains(&Command::ReleaseLock(None)), "the candidate of a manual failover keeps the lock");
    // The next cycle retries the write, although the request has been cleared.
    let mut next = with_sync_key(in_mode(Situation::replica(), json!(true), false), "b", 0, &["c"]).led_by("a");
    (next.state, next.writes_succeed) = (decision.state, false);
    assert!(!next.decide().commands.contains(&Command::ReleaseLock(None)));
}

/// Must hold: X24
#[test]
fn standby_takes_lock_only_after_flushing_received_wal() {
    let received = |mode| {
        let mut situation = with_sync_key(in_mode(Situation::replica(), mode, false), "b", 0, &["a"]);
        if let Monitor::Standby(standby) = &mut situation.obs.server.monitor {
            (standby.received, standby.flushed) = (Lsn(1100), Lsn(1050));
        }
        situation
    };
    for mode in [json!(true), json!("quorum")] {
        let mut situation = received(mode);
        let decision = situation.decide();
        assert!(decision.task.is_none() && situation.asked.is_empty());
        let soon = situation.now + std::time::Duration::from_secs(1);
        assert!(decision.wake_at.is_some_and(|at| at < soon), "the flush is checked again within a second");
        if let Monitor::Standby(standby) = &mut situation.obs.server.monitor {
            standby.flushed = Lsn(1100);
        }
        assert_eq!(situation.status_line(), PROMOTED);
    }
    let mut off = received(json!(true));
    off.cfg = global(json!({}));
    assert_eq!(off.status_line(), PROMOTED, "an asynchronous election does not wait for the flush");
    // The node must not poll five times a second while the primary is busy.
    assert_eq!(received(json!(true)).paused().status_line(), "no action. I am (a)", "maintenance mode has no automatic promotion");
    let mut named = received(json!(true)).paused().requested(None, Some("a"));
    assert_eq!(named.status_line(), "not taking part in the leader race yet: received WAL is not flushed to disk");
}

/// `/history` alone is not enough, because it is written last.
/// Must hold: X21
#[test]
fn primary_does_not_take_lock_if_sync_key_names_later_leader() {
    let primary = |leader: &str| with_sync_key(in_mode(Situation::primary(), json!(true), false), leader, 0, &["a"]);
    let decision = primary("b").decide();
    assert_eq!(decision.message, "demoting self because i am not the healthiest node");
    assert!(decision.commands.contains(&Command::Demote(DemoteKind::ImmediateNoLock)));
    assert!(has_log_line(&decision, Severity::Warning, "the /sync key names b as a later leader"));
    assert_eq!(primary("A").status_line(), "acquired session lock as a leader");
    assert_eq!(in_mode(Situation::primary(), json!("quorum"), false).status_line(), "acquired session lock as a leader", "/sync is empty");
    let mut promoted = primary("b").paused();
    promoted.obs.server.monitor = Monitor::Primary(PrimaryMonitor { timeline: Timeline(2), lsn: Lsn(1000) });
    assert_eq!(promoted.status_line(), "acquired session lock as a leader", "an operator has promoted this node");
    assert_eq!(primary("b").paused().status_line(), "continue to run as primary without lock", "b may have begun timeline 2");

    // `/sync` named this node when the election began, and has changed since.
    let mut late = primary("a");
    let mut view = late.view.clone();
    view.sync.revision = Some(Revision::from(4_i64));
    view.sync.record.leader = Some(MemberName::from("b"));
    late.reloaded = Some(view);
    let decision = late.decide();
    assert!(decision.commands.contains(&Command::Demote(DemoteKind::Immediate)), "{}", decision.message);
}

/// Must hold: X5
#[test]
fn promotion_waits_until_sync_key_and_standby_names_are_set() {
    let mut on = with_sync_key(in_mode(Situation::replica(), json!(true), false), "b", 0, &["a"]);
    let decision = on.decide();
    assert_eq!(decision.message, PROMOTED);
    assert!(matches!(decision.task, Some(Task::Promote { .. })));
    assert_eq!(changes(&on), ["a/0/", "''"]);

    let mut quorum =
        with_sync_key(in_mode(Situation::replica(), json!("quorum"), false), "b", 1, &["a", "c"]).peer("c", standby_answer(1000));
    assert_eq!(quorum.status_line(), PROMOTED);
    assert_eq!(changes(&quorum), ["a/1/bc", NO_VOTER]);

    let mut refused = with_sync_key(in_mode(Situation::replica(), json!(true), false), "b", 0, &["a"]);
    refused.writes_succeed = false;
    let decision = refused.decide();
    assert_eq!((decision.message.as_str(), decision.task), (POSTPONED, None));
    assert_eq!(changes(&refused), ["a/0/"]);

    let mut again =
        with_sync_key(in_mode(Situation::replica(), json!("quorum"), false), "a", 1, &["b", "c"]).peer("c", standby_answer(1000));
    assert_eq!(again.status_line(), RESERVING);
    assert_eq!(changes(&again), ["a/1/bc", NO_VOTER], "/sync is written although it already has this value");

    let mut unsettable =
        with_sync_key(in_mode(Situation::replica(), json!("quorum"), false), "b", 1, &["a", "c"]).peer("c", standby_answer(1000));
    unsettable.names_settable = false;
    let decision = unsettable.decide();
    assert_eq!((decision.message.as_str(), decision.task), (POSTPONED, None));
}

/// Must hold: case 70
#[test]
fn only_nodes_listed_in_sync_key_take_lock() {
    let mut listed = with_sync_key(in_mode(Situation::replica(), json!(true), false), "b", 0, &["a"]);
    assert_eq!(listed.status_line(), PROMOTED);
    let mut outsider = with_sync_key(in_mode(Situation::replica(), json!(true), false), "b", 0, &["c"]);
    let decision = outsider.decide();
    assert_eq!(decision.message, NOT_HEALTHIEST);
    assert!(has_log_line(&decision, Severity::Info, "not listed in the /sync key"));
    let mut not_in_use = in_mode(Situation::replica(), json!(true), false);
    assert_eq!(not_in_use.status_line(), PROMOTED, "an empty /sync does not restrict the election");
}

/// `a` lost its data and was re-cloned. `b` failed before it could remove `a` from `/sync`.
/// Must hold: X27
#[test]
fn recloned_node_cannot_win_with_its_old_listing() {
    let recloned = |mode: Value, leader: &str, quorum| {
        let mut situation = with_sync_key(in_mode(Situation::replica(), mode, false), leader, quorum, &["a", "c"]);
        situation.obs.server.copied = true;
        situation
    };
    for leader in ["b", "a"] {
        let decision = recloned(json!(true), leader, 0).decide();
        assert_eq!(decision.message, NOT_HEALTHIEST);
        assert!(has_log_line(&decision, Severity::Info, "this node was re-cloned after the /sync key listed it"));
        assert_eq!(recloned(json!(true), leader, 0).requested(Some("b"), Some("a")).status_line(), NOT_HEALTHIEST);
        let mut appointed = recloned(json!(true), leader, 0).requested(None, Some("a"));
        assert_eq!(appointed.decide_after_reservation().message, PROMOTED, "a manual failover may lose commits");
        let claimed = appointed.asked.iter().position(|ask| *ask == Ask::ClaimData);
        let written = appointed.asked.iter().position(|ask| matches!(ask, Ask::WriteSync(..)));
        assert!(claimed.is_some() && claimed < written, "the data is claimed before /sync is written: {:?}", appointed.asked);
    }
    assert_eq!(recloned(json!("quorum"), "b", 1).peer("c", standby_answer(900)).status_line(), NOT_HEALTHIEST, "a clone is not a voter");
    assert_eq!(
        recloned(json!("quorum"), "b", 0).peer("c", standby_answer(900)).status_line(),
        PROMOTED,
        "c has every commit and votes for a"
    );
    assert_eq!(recloned(json!("quorum"), "a", 0).status_line(), NOT_HEALTHIEST, "a clone does not count as the leader in /sync");
    assert_eq!(recloned(json!(true), "b", 0).led_by("a").status_line(), POSTPONED, "a clone is not promoted even if it holds the lock");
}

/// `/sync` still lists the node, because `b` has not noticed the clone. The node must reach a position that `b` reported after the clone.
/// Must hold: X27
#[test]
fn listing_of_recloned_node_applies_once_it_catches_up() {
    let listed = || {
        let mut situation = with_sync_key(in_mode(Situation::replica(), json!(true), false), "b", 0, &["a"]);
        situation.obs.server.copied = true;
        situation
    };
    let mut follower = listed().led_by("b");
    follower.leader_position = Some((Timeline(1), Lsn(1001)));
    let with_goal = follower.decide();
    assert!(!with_goal.state.replication.sync_applies && !follower.asked.contains(&Ask::ClaimData));

    let race = |timeline, position: u64, started_at| {
        let mut situation = listed();
        situation.state = with_goal.state.clone();
        situation.obs.server.postmaster = Postmaster::Running { pid: 42, started_at };
        if let Monitor::Standby(standby) = &mut situation.obs.server.monitor {
            (standby.flushed, standby.received, standby.replayed) = (Lsn(position), Lsn(position), Lsn(1000));
            standby.received_timeline = Some(Timeline(timeline));
        }
        situation.status_line()
    };
    assert_eq!(race(1, 1001, 1), PROMOTED);
    assert_eq!(race(1, 1000, 1), NOT_HEALTHIEST);
    assert_eq!(race(2, 1001, 1), NOT_HEALTHIEST, "the position is on another timeline");
    assert_eq!(race(1, 1001, 2), NOT_HEALTHIEST, "the server has restarted, perhaps on another clone");

    let mut unlisted = listed().led_by("b");
    unlisted.view.sync = SyncState::default();
    assert!(unlisted.decide().state.replication.sync_applies, "any later listing is proven with the current data");
}

#[test]
fn unlisted_member_blocks_election_only_as_primary() {
    let listed = || with_sync_key(in_mode(Situation::replica(), json!(true), false), "b", 0, &["a"]);
    assert_eq!(listed().peer("c", standby_answer(9999)).after_fetch().status_line(), PROMOTED);
    let mut alive = listed().peer("c", standby_answer(1));
    if let Some(PeerAnswer::Status(status)) = alive.peers.get_mut("c") {
        status.in_recovery = false;
    }
    assert_eq!(alive.status_line(), NOT_HEALTHIEST, "a running primary blocks the election (X3)");
}

#[test]
fn only_former_leader_may_be_ahead_of_winner() {
    let mut leader_ahead =
        with_sync_key(in_mode(Situation::replica(), json!(true), false), "b", 0, &["a"]).peer("b", standby_answer(2000)).after_fetch();
    let decision = leader_ahead.decide();
    assert_eq!(decision.message, PROMOTED);
    assert!(has_log_line(&decision, Severity::Info, "Ignoring the former leader being ahead of us"));
    let mut standby_ahead =
        with_sync_key(in_mode(Situation::replica(), json!(true), false), "b", 0, &["a", "c"]).peer("c", standby_answer(1001));
    assert_eq!(standby_ahead.status_line(), NOT_HEALTHIEST);
}

/// Must hold: case 26
#[test]
fn priority_counts_for_standby_but_not_for_former_leader() {
    let with_priority = |name: &str| {
        let mut situation =
            with_sync_key(in_mode(Situation::replica(), json!(true), false), "b", 0, &["a", "c"]).peer(name, standby_answer(1000));
        if let Some(PeerAnswer::Status(status)) = situation.peers.get_mut(name) {
            status.tags.0.insert("failover_priority".to_owned(), json!(5));
        }
        situation
    };
    assert_eq!(with_priority("b").status_line(), PROMOTED);
    assert_eq!(with_priority("c").status_line(), NOT_HEALTHIEST);
}

#[test]
fn quorum_election_requires_enough_votes() {
    let voter = |quorum| with_sync_key(in_mode(Situation::replica(), json!("quorum"), false), "b", quorum, &["a", "c"]);
    let mut elected = voter(1).peer("c", standby_answer(900));
    let decision = elected.decide();
    assert_eq!(decision.message, PROMOTED);
    assert!(has_log_line(&decision, Severity::Info, "Got quorum vote from c"));
    assert_eq!(voter(1).status_line(), NOT_HEALTHIEST, "no voter responds");
    assert_eq!(
        voter(1).peer("b", standby_answer(2000)).status_line(),
        NOT_HEALTHIEST,
        "a leader that is ahead does not vote for this node"
    );
    assert_eq!(voter(0).status_line(), PROMOTED, "with quorum 0, every listed node has every commit");
    let again = || with_sync_key(in_mode(Situation::replica(), json!("quorum"), false), "a", 1, &["b", "c"]);
    assert_eq!(again().decide_after_reservation().message, PROMOTED, "the leader in /sync has every commit");
    let succeeded = || again().history(&[(1, 900)]);
    assert_eq!(succeeded().status_line(), NOT_HEALTHIEST, "a Patroni node was promoted since, and failed before it wrote /sync");
    assert_eq!(succeeded().peer("c", standby_answer(900)).status_line(), PROMOTED, "the vote of c proves that no commit is missing");
}

/// Must hold: case 75
#[test]
fn unlisted_node_needs_one_more_vote_in_quorum_mode() {
    let outsider = |quorum| with_sync_key(in_mode(Situation::replica(), json!("quorum"), false), "b", quorum, &["c"]);
    assert_eq!(outsider(0).status_line(), NOT_HEALTHIEST);
    let mut elected = outsider(0).peer("c", standby_answer(1000));
    assert_eq!(elected.status_line(), PROMOTED);
    assert_eq!(changes(&elected), ["a/0/bc", NO_VOTER]);
}

/// The mode has changed from `quorum` to `on`.
#[test]
fn votes_are_required_until_quorum_sync_key_is_rewritten() {
    let mut situation = with_sync_key(in_mode(Situation::replica(), json!(true), false), "b", 1, &["a", "c"]);
    assert_eq!(situation.status_line(), NOT_HEALTHIEST, "c may have commits that this node does not have");
}

/// Must hold: X8
#[test]
fn damaged_sync_key_allows_only_manual_failover() {
    let damaged = || {
        let mut situation = in_mode(Situation::replica(), json!(true), false);
        situation.view.sync.revision = Some(Revision::from(3_i64));
        situation.view.sync.damaged = true;
        situation
    };
    let decision = damaged().decide();
    assert_eq!(decision.message, NOT_HEALTHIEST);
    assert!(has_log_line(&decision, Severity::Warning, "/sync key is damaged"));
    assert_eq!(damaged().requested(None, Some("a")).status_line(), PROMOTED);
    let mut holder = damaged().led_by("a");
    assert_eq!(holder.decide_after_reservation().message, "promoted self to leader because I had the session lock");
    let mut off = damaged();
    off.cfg = global(json!({}));
    assert_eq!(off.status_line(), PROMOTED, "/sync is ignored while synchronous mode is off");
}

#[test]
fn cached_asynchronous_config_does_not_override_sync_key() {
    let without_config = |situation: Situation| {
        let mut situation = with_sync_key(situation, "b", 0, &["a"]);
        situation.view.config = None;
        situation
    };
    let decision = without_config(Situation::replica()).decide();
    assert_eq!(decision.message, NOT_HEALTHIEST);
    assert!(has_log_line(&decision, Severity::Warning, "no dynamic configuration"));
    assert_eq!(without_config(Situation::replica()).requested(Some("b"), Some("a")).status_line(), NOT_HEALTHIEST);
    assert_eq!(
        without_config(Situation::replica()).requested(None, Some("a")).status_line(),
        PROMOTED,
        "a manual failover may lose commits"
    );
    assert_eq!(without_config(in_mode(Situation::replica(), json!(true), false)).status_line(), PROMOTED);
}

/// Must hold: case 79
#[test]
fn only_listed_nodes_can_win_switchover() {
    let outsider = |leader: Option<&str>, candidate: Option<&str>| {
        with_sync_key(in_mode(Situation::replica(), json!(true), false), "b", 0, &["c"]).requested(leader, candidate)
    };
    assert_eq!(outsider(Some("b"), None).status_line(), NOT_HEALTHIEST, "an unlisted node cannot win a switchover");
    assert_eq!(outsider(Some("b"), Some("a")).status_line(), NOT_HEALTHIEST, "an unlisted candidate cannot win a switchover");
    assert_eq!(outsider(None, Some("a")).status_line(), PROMOTED, "a manual failover may lose commits");
    assert_eq!(outsider(None, Some("c")).status_line(), NOT_HEALTHIEST, "an unlisted node cannot win a failover to another node");
    let mut listed = with_sync_key(in_mode(Situation::replica(), json!(true), false), "b", 0, &["a"]).requested(Some("b"), None);
    listed.peers.insert("c".to_owned(), standby_answer(9999));
    assert_eq!(listed.after_fetch().status_line(), PROMOTED, "c is not listed");
}

/// Only `c` acknowledged commits while `a` was partitioned.
#[test]
fn quorum_switchover_candidate_needs_votes_if_leader_is_gone() {
    let voter = |end: u64, candidate: &str| {
        let mut situation = with_sync_key(in_mode(Situation::replica(), json!("quorum"), false), "b", 1, &["a", "c"]);
        situation.view.status.last_lsn = Lsn(end);
        // The old leader is gone. Otherwise it would take the lock back.
        situation.view.members.retain(|member| member.name != "b");
        situation.requested(Some("b"), Some(candidate))
    };
    assert_eq!(voter(1000, "a").status_line(), NOT_HEALTHIEST, "the position in the store may be out of date");
    assert_eq!(voter(1001, "a").status_line(), NOT_HEALTHIEST, "no voter responds");
    assert_eq!(voter(1001, "a").peer("c", standby_answer(1001)).status_line(), NOT_HEALTHIEST);
    assert_eq!(voter(1001, "a").peer("c", standby_answer(1000)).status_line(), PROMOTED, "the vote of c proves that no commit is missing");
    assert_eq!(voter(1000, "c").peer("c", standby_answer(1000)).status_line(), NOT_HEALTHIEST, "c is the requested candidate");
    assert_eq!(voter(1000, "c").peer("c", standby_answer(999)).status_line(), PROMOTED, "c is behind, and votes for this node");
}

/// Must hold: case 76
#[test]
fn leader_steps_down_only_if_listed_node_can_take_over() {
    let leading = |standbys: &[&str], quorum, mode: Value| {
        let mut situation = with_sync_key(leader(mode, "", &[]), "a", quorum, standbys).requested(Some("a"), None);
        situation.peers.insert("c".to_owned(), standby_answer(1000));
        situation
    };
    assert_eq!(leading(&["c"], 0, json!(true)).status_line(), "switchover: demoting myself");
    let decision = leading(&["b"], 0, json!(true)).decide();
    assert!(has_log_line(&decision, Severity::Warning, "no healthy members found"), "only c is healthy, and it is not listed");

    let mut with_candidate = leading(&["b"], 0, json!(true)).requested(Some("a"), Some("c"));
    with_candidate.view.members[2].record.tags.0.insert("nosync".to_owned(), true.into());
    let line = "Switchover candidate=c does not match with sync_standbys=b";
    assert!(has_log_line(&with_candidate.decide(), Severity::Warning, line));
    assert_eq!(leading(&["b"], 0, json!(true)).requested(None, Some("c")).status_line(), "manual failover: demoting myself");

    let decision = leading(&["b", "c"], 1, json!("quorum")).decide();
    assert!(has_log_line(&decision, Severity::Info, "Quorum requirement 1 can not be reached"));
    let mut both = leading(&["b", "c"], 1, json!("quorum"));
    both.peers.insert("b".to_owned(), standby_answer(1000));
    assert_eq!(both.status_line(), "switchover: demoting myself");
    assert_eq!(leading(&["b", "c"], 1, json!("quorum")).requested(Some("a"), Some("c")).status_line(), "switchover: demoting myself");
}

/// The leader may have failed before it could hand over.
/// Must hold: X31
#[test]
fn switchover_candidate_needs_votes_even_while_paused() {
    for paused in [false, true] {
        let promotes = |voters: &[&str], position_of_c| {
            let mut situation =
                with_sync_key(in_mode(Situation::replica(), json!("quorum"), false), "b", 1, voters).requested(Some("b"), Some("a"));
            situation.cfg.pause = paused;
            matches!(situation.peer("c", standby_answer(position_of_c)).decide().task, Some(Task::Promote { .. }))
        };
        assert_eq!([promotes(&["a", "c"], 1000), promotes(&["a", "c"], 1001), promotes(&["c", "d"], 1000)], [true, false, false]);
    }
}

/// Must hold: X31
#[test]
fn voter_does_not_defer_to_switchover_candidate_with_less_wal() {
    let line = |position_of_c| {
        let voter = with_sync_key(in_mode(Situation::replica(), json!("quorum"), false), "b", 1, &["a", "c"]);
        voter.requested(Some("b"), Some("c")).peer("c", standby_answer(position_of_c)).status_line()
    };
    assert_eq!([line(1000), line(999)], [NOT_HEALTHIEST, PROMOTED]);
}

/// `b` was promoted after the request, and failed before it could clear the request.
/// Must hold: X21
#[test]
fn leader_in_stale_switchover_request_must_win_election() {
    let former = with_sync_key(in_mode(Situation::replica(), json!("quorum"), false), "b", 1, &["a", "c"]).requested(Some("a"), None);
    assert_eq!(former.peer("c", standby_answer(1001)).status_line(), NOT_HEALTHIEST);
}

/// `/sync` shows that the unreachable `c` was elected after the last promotion in `/history`.
/// Must hold: X28
#[test]
fn promotion_skips_timeline_of_unreachable_elected_node() {
    let taken = |elected: &str| {
        let mut situation = with_sync_key(in_mode(Situation::replica(), json!(true), false), elected, 0, &["a"]).history(&[(1, 900)]);
        situation.view.history.iter_mut().flat_map(|history| &mut history.lines).for_each(|line| line.new_leader = Some("b".to_owned()));
        situation.decide_after_reservation().task
    };
    assert_eq!([taken("b"), taken("c")], [2, 3].map(|timeline| Some(Task::Promote { taken: Some(Timeline(timeline)) })));
}

/// `/history` does not exist. A node that knows the first primary infers that the unreachable leader in `/sync` may have begun timeline 2.
/// Must hold: X28
#[test]
fn promotion_without_history_skips_timeline_of_first_successor() {
    let taken = |before: Situation| {
        let [mut before, mut standby] =
            [before, Situation::replica()].map(|it| with_sync_key(in_mode(it, json!(true), true), "c", 0, &["a"]));
        (before.view.history, standby.view.history, before.writes_succeed) = (None, None, false);
        let seen = before.decide().state.timelines;
        (standby.state.timelines.pending_promotion, standby.state.timelines.last_primary) = (seen.pending_promotion, seen.last_primary);
        standby.decide_after_reservation().task
    };
    assert_eq!(taken(Situation::stopped(Role::Primary)), Some(Task::Promote { taken: Some(Timeline(2)) }));
    assert_ne!(taken(Situation::replica()), Some(Task::Promote { taken: Some(Timeline(2)) }));
    let mut witness = Situation::replica();
    witness.state.timelines.last_primary = Some(("b".into(), Timeline(1)));
    assert_eq!(taken(witness), Some(Task::Promote { taken: Some(Timeline(2)) }));
}

/// Must hold: X31
#[test]
fn candidate_without_votes_withdraws_switchover_after_ttl() {
    let mut candidate =
        with_sync_key(in_mode(Situation::replica(), json!("quorum"), false), "b", 1, &["a", "c"]).requested(Some("b"), Some("a"));
    candidate.state.lock.free_since = Some(candidate.now);
    let mut withdraws_after = |wait, stalled: bool| {
        candidate.now = candidate.now + wait;
        if !stalled {
            candidate.obs.cycle_started = candidate.now;
        }
        candidate.asked.clear();
        candidate.decide();
        candidate.asked.iter().any(|ask| matches!(ask, Ask::WriteFailover(request, Some(_)) if request.is_empty()))
    };
    assert_eq!([29, 1].map(std::time::Duration::from_secs).map(|wait| withdraws_after(wait, false)), [false, true]);
    assert!(!withdraws_after(std::time::Duration::from_secs(10), true), "the view is older than `retry_timeout`");

    candidate.obs.cycle_started = candidate.now;
    candidate.reloaded = Some(Situation::replica().led_by("c").requested(Some("b"), Some("a")).view);
    candidate.decide();
    assert!(!candidate.asked.iter().any(|ask| matches!(ask, Ask::WriteFailover(..))), "the lock was taken during the poll");
}

/// Must hold: SAF9
#[test]
fn manually_promoted_node_is_barred_once_another_node_held_lock() {
    let listed = |situation| with_sync_key(in_mode(situation, json!(true), false), "b", 0, &["a"]);
    for is_bypassed in [false, true] {
        let mut promoted = listed(Situation::primary());
        promoted.obs.server.monitor = Monitor::Primary(PrimaryMonitor { timeline: Timeline(2), lsn: Lsn(1000) });
        let mut timelines = promoted.decide().state.timelines;
        if is_bypassed {
            let mut demoted = listed(Situation::stopped(Role::Demoted)).led_by("b");
            demoted.view.members.iter_mut().for_each(|member| member.record.timeline = None);
            demoted.state.timelines = timelines;
            timelines = demoted.decide().state.timelines;
        }
        let mut standby = listed(Situation::replica());
        if let Monitor::Standby(monitor) = &mut standby.obs.server.monitor {
            monitor.replication_state = None;
        }
        standby.state.timelines = timelines;
        standby.decide();
        assert_eq!(standby.asked.contains(&Ask::AcquireLock), !is_bypassed);
    }
}

/// Must hold: X31, SAF17
#[test]
fn paused_time_does_not_count_towards_switchover_timeout() {
    let mut candidate =
        with_sync_key(in_mode(Situation::replica(), json!("quorum"), false), "b", 1, &["a", "c"]).requested(Some("b"), Some("a"));
    (candidate.state.lock.free_since, candidate.state.cluster.was_paused) = (Some(dcs_core::Moment::ZERO), true);
    assert_eq!(candidate.status_line(), NOT_HEALTHIEST);
    assert!(!candidate.asked.iter().any(|ask| matches!(ask, Ask::WriteFailover(..))));
}

/// Synchronous mode was just turned off, and `c` may not have seen that change yet.
/// Must hold: SAF6
#[test]
fn election_waits_one_cycle_for_withheld_position() {
    let line = |free_for| {
        let mut situation = with_sync_key(Situation::replica(), "b", 0, &["c"]).peer("c", standby_answer(0));
        situation.state.lock.free_since = Some(situation.now.saturating_sub(std::time::Duration::from_secs(free_for)));
        situation.status_line()
    };
    assert_eq!([19, 20].map(line), [NOT_HEALTHIEST, PROMOTED]);
}

/// The store was restored while `a` was down. `c` has followed a later leader, and has not updated its member key yet.
/// Must hold: X30, SAF7
#[test]
fn unlisted_member_blocks_election_after_store_restore() {
    let wins = |timeline, has_noticed: bool, free_for| {
        let PeerAnswer::Status(mut status) = standby_answer(2000) else { unreachable!() };
        status.timeline = Some(Timeline(timeline));
        status.tags.0.extend(has_noticed.then(|| ("store_rollback".to_owned(), json!(true))));
        let former = with_sync_key(in_mode(Situation::replica(), json!(true), false), "a", 0, &["b"]);
        let mut former = former.peer("c", PeerAnswer::Status(status)).after_fetch();
        former.state.lock.free_since = Some(former.now.saturating_sub(std::time::Duration::from_secs(free_for)));
        former.decide();
        former.asked.contains(&Ask::AcquireLock)
    };
    assert_eq!([wins(1, true, 30), wins(2, true, 30), wins(2, false, 29)], [false; 3]);
    assert_eq!([wins(1, false, 0), wins(2, false, 30)], [true; 2]);
}

/// Other members infer a new timeline only if the leader in `/sync` is not the last leader in `/history`.
/// Must hold: SAF9
#[test]
fn winner_reserves_timeline_that_others_cannot_infer() {
    for (last_promoted, own_timeline, waits) in [("b", 2, false), ("a", 2, true), ("b", 3, true)] {
        let mut situation = with_sync_key(in_mode(Situation::replica(), json!(true), true), "a", 0, &["b"]).history(&[(1, 900)]);
        situation.view.history.as_mut().expect("a history").lines[0].new_leader = Some(last_promoted.to_owned());
        situation.own_timeline = Some(Timeline(own_timeline));
        situation.state.timelines.own = situation.own_timeline;
        assert_eq!(situation.status_line(), if waits { RESERVING } else { PROMOTED }, "{last_promoted}, {own_timeline}");
    }
}
