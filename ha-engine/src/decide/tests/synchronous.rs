//! Synchronous modes: the passes in which the primary updates `/sync` and `synchronous_standby_names`.

mod candidates;
mod elections;
mod fetch;
mod first_checkpoint;
mod manual_promotions;

use SyncWord::{Async, Sync};
use dcs_core::model::{Lsn, MemberName, Revision, Role, ServerState, SyncRecord, SyncState};
use serde_json::{Value, json};

use super::{Situation, global, has_log_line, member};
use crate::decide::state::action::{Ask, Command, Decision};
use crate::types::severity::Severity;
use crate::types::sync_sample::{SyncSample, SyncWord, Walsender};

const PROMOTED: &str = "promoted self to leader by acquiring session lock";
const POSTPONED: &str = "Postponing promotion because synchronous replication state was updated by somebody else";

fn in_mode(mut situation: Situation, mode: Value, strict: bool) -> Situation {
    situation.cfg = global(json!({"synchronous_mode": mode, "synchronous_mode_strict": strict}));
    situation
}

/// Sets the leader, quorum and standbys of `/sync`.
fn with_sync_key(mut situation: Situation, leader: &str, quorum: u64, standbys: &[&str]) -> Situation {
    situation.view.sync.revision = Some(Revision::from(3_i64));
    situation.view.sync.record = SyncRecord {
        leader: Some(MemberName::from(leader)),
        standbys: standbys.iter().map(|name| MemberName::from(*name)).collect(),
        quorum,
    };
    situation
}

/// Returns the leader `a` with `text` as `synchronous_standby_names`. `streaming` has each standby's name, sync state and position.
fn leader(mode: Value, text: &str, streaming: &[(&str, SyncWord, u64)]) -> Situation {
    let mut situation = in_mode(Situation::primary().led_by("a"), mode, false);
    let walsender = |(name, sync, position): &(&str, SyncWord, u64)| Walsender {
        application_name: (*name).to_owned(),
        sync: *sync,
        written: Some(Lsn(*position)),
        flushed: Some(Lsn(*position)),
        replayed: Some(Lsn(*position)),
    };
    situation.obs.synchronous = Some(SyncSample {
        names: text.to_owned(),
        settled: true,
        flushed: Lsn(1000),
        walsenders: streaming.iter().map(walsender).collect(),
        ..SyncSample::default()
    });
    situation
}

/// Returns the requested changes in order: `/sync` as `leader/quorum/standbys`, and `synchronous_standby_names` in quotes.
fn changes(situation: &Situation) -> Vec<String> {
    let describe = |ask: &Ask| match ask {
        Ask::WriteSync(record, _) => {
            let standbys: Vec<&str> = record.standbys.iter().map(MemberName::as_str).collect();
            let leader = record.leader.as_ref().map_or("-", MemberName::as_str);
            Some(format!("{leader}/{}/{}", record.quorum, standbys.join("")))
        }
        Ask::SetSynchronousNames { text, .. } => Some(format!("'{text}'")),
        Ask::DeleteSync(_) => Some("delete".to_owned()),
        Ask::UseConfiguredNames => Some("configured".to_owned()),
        _ => None,
    };
    situation.asked.iter().filter_map(describe).collect()
}

/// Decides as an agent that already manages `synchronous_standby_names` and has confirmed `/sync`.
fn decide_confirmed(situation: &mut Situation) -> Decision {
    (situation.state.sync.decides_names, situation.state.sync.confirmed) = (true, true);
    situation.decide()
}

#[test]
fn enabling_synchronous_mode_lists_caught_up_standby() {
    let mut situation = leader(json!(true), "", &[("b", Async, 1000), ("c", Async, 900)]);
    let decision = decide_confirmed(&mut situation);
    assert_eq!(changes(&situation), ["a/0/", "'b'", "a/0/b"]);
    for line in
        ["Enabled synchronous replication", "Assigning synchronous standby status to ['b']", "Synchronous standby status assigned to ['b']"]
    {
        assert!(has_log_line(&decision, Severity::Info, line), "{line}");
    }
    assert_eq!(decision.commands.iter().filter(|command| **command == Command::WriteWalRecord).count(), 1);
    assert!(decision.sync_watch.is_some());
}

#[test]
fn slow_store_does_not_starve_standby_selection() {
    let mut situation = with_sync_key(leader(json!(true), "b", &[("c", Async, 1000)]), "a", 0, &["b"]);
    situation.cfg.loop_wait = situation.now.saturating_since(situation.obs.cycle_started) / 2;
    decide_confirmed(&mut situation);
    assert_eq!(changes(&situation), ["a/0/", "'c'", "a/0/c"]);
}

#[test]
fn standby_is_listed_only_after_reaching_barrier() {
    let mut situation = with_sync_key(leader(json!(true), "", &[("b", Async, 999)]), "a", 0, &[]);
    let decision = decide_confirmed(&mut situation);
    assert_eq!(changes(&situation), ["'b'"]);
    // `b` reaches the barrier. The next pass uses the remembered barrier, although the primary has written more WAL.
    situation.state = decision.state;
    situation.asked.clear();
    let mut sample = situation.obs.synchronous.clone().expect("the leader has a sample");
    sample.names = "b".to_owned();
    sample.flushed = Lsn(5000);
    (sample.walsenders[0].sync, sample.walsenders[0].flushed) = (Sync, Some(Lsn(1000)));
    situation.obs.synchronous = Some(sample);
    decide_confirmed(&mut situation);
    assert_eq!(changes(&situation), ["a/0/b"]);
}

/// The lost standby is removed from `/sync` first, and its replacement is added last.
/// Must hold: case 63
#[test]
fn lost_standby_is_replaced_in_safe_order() {
    let mut situation = with_sync_key(leader(json!(true), "b", &[("c", Async, 1000)]), "a", 0, &["b"]);
    decide_confirmed(&mut situation);
    assert_eq!(changes(&situation), ["a/0/", "'c'", "a/0/c"]);
}

/// `/sync` keeps only the standbys that are proven to have every commit.
/// Must hold: case 66
#[test]
fn manual_changes_to_names_or_sync_key_are_repaired() {
    let mut edited_names = with_sync_key(leader(json!(true), "", &[("b", Async, 1000)]), "a", 0, &["b"]);
    decide_confirmed(&mut edited_names);
    assert_eq!(changes(&edited_names), ["a/0/", "'b'", "a/0/b"], "commits did not wait for b, so it is listed again once it has them");
    let mut edited_key = with_sync_key(leader(json!(true), "b", &[("b", Sync, 1000), ("c", Async, 10)]), "a", 0, &["b", "c"]);
    decide_confirmed(&mut edited_key);
    assert_eq!(changes(&edited_key), ["a/0/b"], "commits never waited for c");
}

/// Must hold: case 67
#[test]
fn disconnected_standby_is_removed_from_standby_names() {
    let mut situation = with_sync_key(leader(json!(true), "2 (b,c)", &[("b", Sync, 1000)]), "a", 0, &["b"]);
    decide_confirmed(&mut situation);
    assert_eq!(changes(&situation), ["'b'"]);
}

/// The leader was renamed in maintenance mode, while its server kept running.
/// Must hold: case 69
#[test]
fn leader_takes_over_sync_key_naming_another_leader() {
    let mut situation = with_sync_key(leader(json!(true), "b", &[("b", Sync, 1000)]), "former", 0, &["b"]);
    decide_confirmed(&mut situation);
    assert_eq!(changes(&situation), ["a/0/", "a/0/b"]);
}

/// Must hold: SAF10
#[test]
fn refused_sync_key_write_prevents_further_changes() {
    let mut situation = with_sync_key(leader(json!(true), "b", &[("c", Async, 1000)]), "a", 0, &["b"]);
    situation.writes_succeed = false;
    let decision = decide_confirmed(&mut situation);
    assert_eq!(changes(&situation), ["a/0/"]);
    assert!(has_log_line(&decision, Severity::Warning, "Updating sync state failed"));
}

#[test]
fn standby_is_not_listed_if_standby_names_cannot_be_set() {
    let mut situation = with_sync_key(leader(json!(true), "", &[("b", Async, 1000)]), "a", 0, &[]);
    situation.names_settable = false;
    decide_confirmed(&mut situation);
    assert_eq!(changes(&situation), ["'b'"]);
}

#[test]
fn synchronous_standby_tagged_nosync_is_replaced() {
    let mut situation = with_sync_key(leader(json!(true), "b", &[("b", Sync, 1000), ("c", Async, 1000)]), "a", 0, &["b"]);
    let b = situation.view.members.iter_mut().find(|member| member.name == "b").expect("b is a member");
    b.record.tags.0.insert("nosync".to_owned(), json!(true));
    decide_confirmed(&mut situation);
    assert_eq!(changes(&situation), ["a/0/", "'c'", "a/0/c"]);
}

/// The initial states are no synchronous standby, `synchronous_mode: on`, and a quorum that has lost a standby.
#[test]
fn quorum_mode_converges_from_different_initial_states() {
    let both = [("b", Async, 1000), ("c", Async, 1000)];
    let mut fresh = leader(json!("quorum"), "", &both);
    let decision = decide_confirmed(&mut fresh);
    assert_eq!(changes(&fresh), ["a/0/", "'ANY 1 (b,c)'", "a/1/bc"]);
    assert!(has_log_line(&decision, Severity::Info, "Setting leader to a, quorum to 1 of 2 (b, c)"));
    assert!(has_log_line(&decision, Severity::Info, "Setting synchronous replication to 1 of 2 (b, c)"));

    let mut named = with_sync_key(leader(json!("quorum"), "b", &both), "a", 0, &["b"]);
    decide_confirmed(&mut named);
    assert_eq!(changes(&named), ["'ANY 1 (b)'", "a/1/bc", "'ANY 1 (b,c)'"]);

    let mut smaller = with_sync_key(leader(json!("quorum"), "ANY 1 (b,c)", &[("c", SyncWord::Quorum, 1000)]), "a", 1, &["b", "c"]);
    decide_confirmed(&mut smaller);
    assert_eq!(changes(&smaller), ["'ANY 1 (c)'", "a/0/c"]);
}

/// Must hold: X6, case 72
#[test]
fn standby_listed_in_quorum_mode_must_catch_up_in_on_mode() {
    let mut situation = with_sync_key(
        leader(json!(true), "ANY 1 (b,c)", &[("b", SyncWord::Quorum, 999), ("c", SyncWord::Quorum, 100)]),
        "a",
        1,
        &["b", "c"],
    );
    decide_confirmed(&mut situation);
    assert_eq!(changes(&situation), ["a/0/", "'b'"], "b is behind the barrier");
}

#[test]
fn voters_get_one_cycle_to_connect_after_promotion() {
    let mut situation = with_sync_key(leader(json!("quorum"), "ANY 1 (b,c)", &[]), "a", 1, &["b", "c"]);
    let decision = decide_confirmed(&mut situation);
    assert_eq!(changes(&situation), Vec::<String>::new());
    assert_eq!(decision.wake_at, Some(situation.now + situation.cfg.loop_wait));
    situation.state = decision.state;
    situation.now = situation.now + situation.cfg.loop_wait;
    situation.obs.cycle_started = situation.now;
    decide_confirmed(&mut situation);
    assert_eq!(changes(&situation), ["a/0/", "''"]);
}

/// The warning has Patroni's wording.
#[test]
fn only_strict_mode_warns_once_about_missing_standbys() {
    let line = "No active replication connections from Patroni members and synchronous_mode_strict is requested";
    for strict in [true, false] {
        for mut situation in
            [with_sync_key(leader(json!(true), "b", &[]), "a", 0, &["b"]), with_sync_key(leader(json!("quorum"), "", &[]), "a", 0, &[])]
        {
            situation.cfg.synchronous_mode_strict = strict;
            let decision = decide_confirmed(&mut situation);
            assert_eq!(has_log_line(&decision, Severity::Warning, line), strict);
            situation.state = decision.state;
            assert!(!has_log_line(&decide_confirmed(&mut situation), Severity::Warning, line));
        }
    }
}

/// Must hold: case 62, SAF11
#[test]
fn strict_mode_waits_for_listed_standby_or_placeholder() {
    let mut listed = with_sync_key(leader(json!(true), "b", &[]), "a", 0, &["b"]);
    listed.cfg.synchronous_mode_strict = true;
    decide_confirmed(&mut listed);
    assert!(changes(&listed).is_empty());

    let mut on = with_sync_key(leader(json!(true), "*", &[]), "a", 0, &["b"]);
    on.cfg.synchronous_mode_strict = true;
    let decision = decide_confirmed(&mut on);
    assert_eq!(changes(&on), ["a/0/", "'__patroni_strict_sync_replica_placeholder__'"]);
    assert!(has_log_line(&decision, Severity::Warning, "No standbys available!"));

    let mut quorum = with_sync_key(leader(json!("quorum"), "", &[]), "a", 0, &[]);
    quorum.cfg.synchronous_mode_strict = true;
    let decision = decide_confirmed(&mut quorum);
    assert_eq!(changes(&quorum), ["'ANY 1 (__patroni_strict_sync_replica_placeholder__)'"]);
    let line = "Replication factor 2 requested, but 0 synchronous standbys available. Commits will be delayed.";
    assert!(has_log_line(&decision, Severity::Warning, line));

    let mut relaxed = with_sync_key(leader(json!("quorum"), "ANY 1 (*)", &[]), "a", 0, &[]);
    decide_confirmed(&mut relaxed);
    assert_eq!(changes(&relaxed), ["''"], "without strict mode, commits continue without a standby");
}

/// Must hold: case 80
#[test]
fn disabling_synchronous_mode_deletes_key_then_restores_names() {
    let mut situation = with_sync_key(leader(json!(false), "b", &[("b", Sync, 1000)]), "a", 0, &["b"]);
    let decision = decide_confirmed(&mut situation);
    assert_eq!(changes(&situation), ["delete", "configured"]);
    assert!(has_log_line(&decision, Severity::Info, "Disabled synchronous replication"));
    assert!(!decision.state.sync.decides_names);

    let mut restarted = with_sync_key(leader(json!(false), "b", &[("b", Sync, 1000)]), "a", 0, &["b"]);
    restarted.decide();
    assert_eq!(changes(&restarted), ["delete", "configured"], "the previous agent set the names");

    let mut refused = with_sync_key(leader(json!(false), "b", &[("b", Sync, 1000)]), "a", 0, &["b"]);
    refused.writes_succeed = false;
    decide_confirmed(&mut refused);
    assert_eq!(changes(&refused), ["delete"], "the names are kept while an election may still rely on /sync");
}

#[test]
fn restarted_agent_keeps_current_synchronous_standby() {
    let mut situation = with_sync_key(leader(json!(true), "b", &[("b", Sync, 10)]), "a", 0, &["b"]);
    let decision = situation.decide();
    assert_eq!(changes(&situation), ["'b'", "a/0/b"], "the agent sets the same names again, and confirms /sync");
    assert!(decision.state.sync.decides_names && decision.state.sync.confirmed);
}

/// A write with an unknown outcome may be applied later, and overwrite changes that were decided on a view without it.
/// Must hold: X22
#[test]
fn sync_key_is_confirmed_after_write_with_unknown_outcome() {
    let standby_lost = || with_sync_key(leader(json!(true), "b", &[("c", Async, 1000)]), "a", 0, &["b"]);
    let mut unknown = standby_lost();
    (unknown.writes_succeed, unknown.write_outcome_unknown) = (false, true);
    let decision = decide_confirmed(&mut unknown);
    assert_eq!(changes(&unknown), ["a/0/"]);
    assert!(!decision.state.sync.confirmed);

    // The next view does not show the write.
    let mut next = standby_lost();
    next.state = decision.state;
    next.decide();
    assert_eq!(changes(&next), ["a/0/b", "a/0/", "'c'", "a/0/c"]);

    let mut again = standby_lost();
    again.state.sync.decides_names = true;
    (again.writes_succeed, again.write_outcome_unknown) = (false, true);
    let decision = again.decide();
    assert_eq!(changes(&again), ["a/0/b"], "no change is made until /sync is confirmed");
    assert!(has_log_line(&decision, Severity::Warning, "Updating sync state failed"));

    let mut refused = standby_lost();
    refused.writes_succeed = false;
    assert!(decide_confirmed(&mut refused).state.sync.confirmed, "a refused write is never applied later");
}

/// The agent retries in the next pass, and postpones a promotion until the configured names are restored.
#[test]
fn failed_restore_of_configured_names_is_retried() {
    let mut situation = with_sync_key(leader(json!(false), "b", &[("b", Sync, 1000)]), "a", 0, &[]);
    situation.view.sync = SyncState::default();
    situation.names_settable = false;
    let decision = decide_confirmed(&mut situation);
    assert_eq!(changes(&situation), ["configured"]);
    assert!(decision.state.sync.decides_names);
    situation.state = decision.state;
    situation.names_settable = true;
    assert!(!situation.decide().state.sync.decides_names);

    let mut standby = Situation::replica();
    standby.state.sync.decides_names = true;
    standby.names_settable = false;
    let decision = standby.decide();
    assert_eq!((decision.message.as_str(), decision.task), (POSTPONED, None));
    assert!(decision.wake_at.is_some_and(|at| at < standby.now + standby.cfg.loop_wait));
}

#[test]
fn overdue_cycle_skips_standby_changes_but_not_promotion() {
    let overdue = |mut situation: Situation| {
        situation.now = situation.obs.cycle_started + situation.cfg.loop_wait;
        decide_confirmed(&mut situation);
        changes(&situation)
    };
    let standby_lost = with_sync_key(leader(json!(true), "b", &[("c", Async, 1000)]), "a", 0, &["b"]);
    assert_eq!(overdue(standby_lost), Vec::<String>::new(), "renewing the lock takes precedence");
    let named = with_sync_key(leader(json!(true), "", &[("b", Async, 1000)]), "a", 0, &[]);
    assert_eq!(overdue(named), Vec::<String>::new());
    let mut promotion = with_sync_key(in_mode(Situation::replica(), json!(true), false), "b", 0, &["a"]);
    promotion.now = promotion.obs.cycle_started + promotion.cfg.loop_wait;
    assert_eq!(promotion.status_line(), PROMOTED, "the time limit does not apply to the changes that a promotion needs");
}

/// The crashed primary's agent has restarted and not set `synchronous_standby_names` yet. `/sync` lists `b`.
#[test]
fn crashed_primary_starts_read_only_until_agent_has_set_names() {
    let crashed = || {
        let mut situation = with_sync_key(in_mode(Situation::stopped(Role::Primary), json!(true), false), "a", 0, &["b"]).led_by("a");
        situation.obs.server.state = ServerState::Running;
        situation.obs.rewind_policy.can_rewind = false;
        situation.control_state("in production")
    };
    let mut names_set = crashed();
    names_set.state.sync.decides_names = true;
    assert_eq!(names_set.status_line(), "starting primary after failure");
    assert_eq!(crashed().status_line(), "starting as readonly because i had the session lock");
    let mut off = crashed();
    off.cfg = global(json!({}));
    assert_eq!(off.status_line(), "starting primary after failure");
}

#[test]
fn synchronous_state_is_unchanged_without_server_sample() {
    let mut situation = with_sync_key(leader(json!(true), "b", &[]), "a", 0, &["b"]);
    situation.obs.synchronous = None;
    decide_confirmed(&mut situation);
    assert_eq!(changes(&situation), Vec::<String>::new());
}

/// Must hold: P17-8, case 68
#[test]
fn receiver_with_leader_name_is_never_synchronous() {
    let mut situation = with_sync_key(leader(json!(true), "", &[("a", Async, 1000)]), "a", 0, &[]);
    situation.view.members = vec![member("a")];
    decide_confirmed(&mut situation);
    assert_eq!(changes(&situation), Vec::<String>::new());
}

/// Must hold: SAF9
#[test]
fn manually_promoted_leader_blocks_commits_until_in_sync_key() {
    let hold = format!("'{}'", crate::types::sync_names::PLACEHOLDER);
    let promoted = || with_sync_key(leader(json!(true), "", &[]), "b", 0, &["c"]).paused();
    let mut refused = promoted();
    refused.writes_succeed = false;
    refused.decide();
    assert_eq!(changes(&refused), [&hold, "a/0/"]);

    let mut written = promoted();
    written.decide();
    assert_eq!(changes(&written), [&hold, "a/0/", "''"]);

    let mut former_leader = with_sync_key(leader(json!(true), "", &[]), "a", 0, &["c"]);
    former_leader.state.replication.was_paused_standby = Situation::replica().paused().decide().state.replication.was_paused_standby;
    former_leader.decide();
    assert_eq!(changes(&former_leader), [&hold, "a/0/", "''"], "c lacks the commits since the promotion");
}

/// The agent has restarted since the promotion, so it has never seen this server as a standby.
/// Must hold: SAF9
#[test]
fn quorum_leader_blocks_commits_until_sync_key_names_it() {
    let mut situation = with_sync_key(leader(json!("quorum"), "", &[("c", Async, 1000)]), "b", 1, &["a", "c"]);
    situation.decide();
    let hold = format!("'ANY 1 ({})'", crate::types::sync_names::PLACEHOLDER);
    assert_eq!(changes(&situation)[..2], [&hold, "a/0/"]);
}
