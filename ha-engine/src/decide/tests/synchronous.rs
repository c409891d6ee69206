//! Synchronous modes within a decision: the passes of the primary.

mod candidates;
mod elections;
mod fetch;
mod first_checkpoint;
mod manual_promotions;

use SyncWord::{Async, Sync};
use dcs_core::model::{Lsn, MemberName, Revision, Role, ServerState, SyncRecord, SyncState};
use serde_json::{Value, json};

use super::{Situation, global, member, says};
use crate::decide::state::action::{Ask, Command, Decision};
use crate::types::severity::Severity;
use crate::types::sync_sample::{SyncSample, SyncWord, Walsender};

const PROMOTED: &str = "promoted self to leader by acquiring session lock";
const POSTPONED: &str = "Postponing promotion because synchronous replication state was updated by somebody else";

fn in_mode(mut situation: Situation, mode: Value, strict: bool) -> Situation {
    situation.cfg = global(json!({"synchronous_mode": mode, "synchronous_mode_strict": strict}));
    situation
}

/// `/sync` as leader, quorum and standbys.
fn key(mut situation: Situation, leader: &str, quorum: u64, standbys: &[&str]) -> Situation {
    situation.view.sync.revision = Some(Revision::from(3_i64));
    situation.view.sync.record = SyncRecord {
        leader: Some(MemberName::from(leader)),
        standbys: standbys.iter().map(|name| MemberName::from(*name)).collect(),
        quorum,
    };
    situation
}

/// The leader `a`, with this text, and with those who stream up to a position.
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

/// The changes that were asked for, in order: `/sync` as `leader/quorum/standbys`, the text as it is.
fn changes(situation: &Situation) -> Vec<String> {
    let shown = |ask: &Ask| match ask {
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
    situation.asked.iter().filter_map(shown).collect()
}

fn decided(situation: &mut Situation) -> Decision {
    (situation.state.sync.decides_names, situation.state.sync.confirmed) = (true, true);
    situation.decide()
}

#[test]
fn switching_on_ends_with_a_proven_standby_in_the_key() {
    let mut situation = leader(json!(true), "", &[("b", Async, 1000), ("c", Async, 900)]);
    let decision = decided(&mut situation);
    assert_eq!(changes(&situation), ["a/0/", "'b'", "a/0/b"]);
    for line in
        ["Enabled synchronous replication", "Assigning synchronous standby status to ['b']", "Synchronous standby status assigned to ['b']"]
    {
        assert!(says(&decision, Severity::Info, line), "{line}");
    }
    assert_eq!(decision.commands.iter().filter(|command| **command == Command::WriteWalRecord).count(), 1);
    assert!(decision.sync_watch.is_some());
}

#[test]
fn slow_store_does_not_starve_the_choice_of_standbys() {
    let mut situation = key(leader(json!(true), "b", &[("c", Async, 1000)]), "a", 0, &["b"]);
    situation.cfg.loop_wait = situation.now.saturating_since(situation.obs.cycle_started) / 2;
    decided(&mut situation);
    assert_eq!(changes(&situation), ["a/0/", "'c'", "a/0/c"]);
}

#[test]
fn a_standby_behind_the_barrier_is_awaited_and_not_listed() {
    let mut situation = key(leader(json!(true), "", &[("b", Async, 999)]), "a", 0, &[]);
    let decision = decided(&mut situation);
    assert_eq!(changes(&situation), ["'b'"]);
    // It has come so far: the next pass knows the barrier.
    situation.state = decision.state;
    situation.asked.clear();
    let mut sample = situation.obs.synchronous.clone().expect("sampled");
    sample.names = "b".to_owned();
    sample.flushed = Lsn(5000);
    (sample.walsenders[0].sync, sample.walsenders[0].flushed) = (Sync, Some(Lsn(1000)));
    situation.obs.synchronous = Some(sample);
    decided(&mut situation);
    assert_eq!(changes(&situation), ["a/0/b"]);
}

#[test]
fn hard_case_63_a_lost_standby_leaves_the_key_first_and_another_enters_it_last() {
    let mut situation = key(leader(json!(true), "b", &[("c", Async, 1000)]), "a", 0, &["b"]);
    decided(&mut situation);
    assert_eq!(changes(&situation), ["a/0/", "'c'", "a/0/c"]);
}

#[test]
fn hard_case_66_what_was_changed_by_hand_is_repaired_by_what_is_proven() {
    let mut text = key(leader(json!(true), "", &[("b", Async, 1000)]), "a", 0, &["b"]);
    decided(&mut text);
    assert_eq!(changes(&text), ["a/0/", "'b'", "a/0/b"], "commits did not wait for b: it is listed again when it has them");
    let mut listed = key(leader(json!(true), "b", &[("b", Sync, 1000), ("c", Async, 10)]), "a", 0, &["b", "c"]);
    decided(&mut listed);
    assert_eq!(changes(&listed), ["a/0/b"], "nobody ever waited for c");
}

#[test]
fn hard_case_67_names_that_nobody_answers_to_are_taken_out_of_the_text() {
    let mut situation = key(leader(json!(true), "2 (b,c)", &[("b", Sync, 1000)]), "a", 0, &["b"]);
    decided(&mut situation);
    assert_eq!(changes(&situation), ["'b'"]);
}

/// A member that was renamed in pause, while its server went on.
#[test]
fn hard_case_69_a_key_that_names_another_leader_is_taken_over() {
    let mut situation = key(leader(json!(true), "b", &[("b", Sync, 1000)]), "former", 0, &["b"]);
    decided(&mut situation);
    assert_eq!(changes(&situation), ["a/0/", "a/0/b"]);
}

/// Must hold: SAF10
#[test]
fn a_refused_write_ends_the_pass() {
    let mut situation = key(leader(json!(true), "b", &[("c", Async, 1000)]), "a", 0, &["b"]);
    situation.written = false;
    let decision = decided(&mut situation);
    assert_eq!(changes(&situation), ["a/0/"]);
    assert!(says(&decision, Severity::Warning, "Updating sync state failed"));
}

#[test]
fn text_that_cannot_be_set_ends_the_pass_before_anybody_is_listed() {
    let mut situation = key(leader(json!(true), "", &[("b", Async, 1000)]), "a", 0, &[]);
    situation.names_settable = false;
    decided(&mut situation);
    assert_eq!(changes(&situation), ["'b'"]);
}

#[test]
fn a_standby_that_gives_up_its_duty_is_replaced() {
    let mut situation = key(leader(json!(true), "b", &[("b", Sync, 1000), ("c", Async, 1000)]), "a", 0, &["b"]);
    let b = situation.view.members.iter_mut().find(|member| member.name == "b").expect("b is a member");
    b.record.tags.0.insert("nosync".to_owned(), json!(true));
    decided(&mut situation);
    assert_eq!(changes(&situation), ["a/0/", "'c'", "a/0/c"]);
}

#[test]
fn a_quorum_is_reached_from_nothing_from_the_named_mode_and_from_an_older_quorum() {
    let both = [("b", Async, 1000), ("c", Async, 1000)];
    let mut fresh = leader(json!("quorum"), "", &both);
    let decision = decided(&mut fresh);
    assert_eq!(changes(&fresh), ["a/0/", "'ANY 1 (b,c)'", "a/1/bc"]);
    assert!(says(&decision, Severity::Info, "Setting leader to a, quorum to 1 of 2 (b, c)"));
    assert!(says(&decision, Severity::Info, "Setting synchronous replication to 1 of 2 (b, c)"));

    let mut named = key(leader(json!("quorum"), "b", &both), "a", 0, &["b"]);
    decided(&mut named);
    assert_eq!(changes(&named), ["'ANY 1 (b)'", "a/1/bc", "'ANY 1 (b,c)'"]);

    let mut smaller = key(leader(json!("quorum"), "ANY 1 (b,c)", &[("c", SyncWord::Quorum, 1000)]), "a", 1, &["b", "c"]);
    decided(&mut smaller);
    assert_eq!(changes(&smaller), ["'ANY 1 (c)'", "a/0/c"]);
}

/// Must hold: X6
#[test]
fn hard_case_72_after_quorum_mode_a_listed_standby_has_to_prove_itself() {
    let mut situation =
        key(leader(json!(true), "ANY 1 (b,c)", &[("b", SyncWord::Quorum, 999), ("c", SyncWord::Quorum, 100)]), "a", 1, &["b", "c"]);
    decided(&mut situation);
    assert_eq!(changes(&situation), ["a/0/", "'b'"], "b is behind the barrier");
}

#[test]
fn after_a_promotion_voters_have_a_moment_to_connect() {
    let mut situation = key(leader(json!("quorum"), "ANY 1 (b,c)", &[]), "a", 1, &["b", "c"]);
    let decision = decided(&mut situation);
    assert_eq!(changes(&situation), Vec::<String>::new());
    assert_eq!(decision.wake_at, Some(situation.now + situation.cfg.loop_wait));
    situation.state = decision.state;
    situation.now = situation.now + situation.cfg.loop_wait;
    situation.obs.cycle_started = situation.now;
    decided(&mut situation);
    assert_eq!(changes(&situation), ["a/0/", "''"]);
}

#[test]
fn only_strict_mode_warns_of_missing_standbys_in_patronis_words_and_only_once() {
    let line = "No active replication connections from Patroni members and synchronous_mode_strict is requested";
    for strict in [true, false] {
        for mut situation in [key(leader(json!(true), "b", &[]), "a", 0, &["b"]), key(leader(json!("quorum"), "", &[]), "a", 0, &[])] {
            situation.cfg.synchronous_mode_strict = strict;
            let decision = decided(&mut situation);
            assert_eq!(says(&decision, Severity::Warning, line), strict);
            situation.state = decision.state;
            assert!(!says(&decided(&mut situation), Severity::Warning, line));
        }
    }
}

/// Must hold: case 62, SAF11
#[test]
fn strict_mode_waits_for_the_listed_standby_or_else_for_the_placeholder() {
    let mut listed = key(leader(json!(true), "b", &[]), "a", 0, &["b"]);
    listed.cfg.synchronous_mode_strict = true;
    decided(&mut listed);
    assert!(changes(&listed).is_empty());

    let mut on = key(leader(json!(true), "*", &[]), "a", 0, &["b"]);
    on.cfg.synchronous_mode_strict = true;
    let decision = decided(&mut on);
    assert_eq!(changes(&on), ["a/0/", "'__patroni_strict_sync_replica_placeholder__'"]);
    assert!(says(&decision, Severity::Warning, "No standbys available!"));

    let mut quorum = key(leader(json!("quorum"), "", &[]), "a", 0, &[]);
    quorum.cfg.synchronous_mode_strict = true;
    let decision = decided(&mut quorum);
    assert_eq!(changes(&quorum), ["'ANY 1 (__patroni_strict_sync_replica_placeholder__)'"]);
    let line = "Replication factor 2 requested, but 0 synchronous standbys available. Commits will be delayed.";
    assert!(says(&decision, Severity::Warning, line));

    let mut relaxed = key(leader(json!("quorum"), "ANY 1 (*)", &[]), "a", 0, &[]);
    decided(&mut relaxed);
    assert_eq!(changes(&relaxed), ["''"], "alone and not strict: commits go on");
}

/// Must hold: case 80
#[test]
fn switching_off_clears_the_key_first_and_gives_the_configured_text_back() {
    let mut situation = key(leader(json!(false), "b", &[("b", Sync, 1000)]), "a", 0, &["b"]);
    let decision = decided(&mut situation);
    assert_eq!(changes(&situation), ["delete", "configured"]);
    assert!(says(&decision, Severity::Info, "Disabled synchronous replication"));
    assert!(!decision.state.sync.decides_names);

    let mut restarted = key(leader(json!(false), "b", &[("b", Sync, 1000)]), "a", 0, &["b"]);
    restarted.decide();
    assert_eq!(changes(&restarted), ["delete", "configured"], "the previous agent set the names");

    let mut refused = key(leader(json!(false), "b", &[("b", Sync, 1000)]), "a", 0, &["b"]);
    refused.written = false;
    decided(&mut refused);
    assert_eq!(changes(&refused), ["delete"], "as long as somebody may go by the key");
}

#[test]
fn an_agent_that_was_restarted_keeps_what_is_in_force() {
    let mut situation = key(leader(json!(true), "b", &[("b", Sync, 10)]), "a", 0, &["b"]);
    let decision = situation.decide();
    assert_eq!(changes(&situation), ["'b'", "a/0/b"], "it takes over the decision, and confirms the key");
    assert!(decision.state.sync.decides_names && decision.state.sync.confirmed);
}

/// A write of unknown outcome may arrive later, over what was decided meanwhile on a view without it.
/// Must hold: X22
#[test]
fn after_a_write_of_unknown_outcome_the_key_is_confirmed_before_anything_is_changed() {
    let lost = || key(leader(json!(true), "b", &[("c", Async, 1000)]), "a", 0, &["b"]);
    let mut unknown = lost();
    (unknown.written, unknown.unknown) = (false, true);
    let decision = decided(&mut unknown);
    assert_eq!(changes(&unknown), ["a/0/"]);
    assert!(!decision.state.sync.confirmed);

    // The next view does not show it.
    let mut next = lost();
    next.state = decision.state;
    next.decide();
    assert_eq!(changes(&next), ["a/0/b", "a/0/", "'c'", "a/0/c"]);

    let mut again = lost();
    again.state.sync.decides_names = true;
    (again.written, again.unknown) = (false, true);
    let decision = again.decide();
    assert_eq!(changes(&again), ["a/0/b"], "nothing is built on what is not confirmed");
    assert!(says(&decision, Severity::Warning, "Updating sync state failed"));

    let mut refused = lost();
    refused.written = false;
    assert!(decided(&mut refused).state.sync.confirmed, "a refused write never arrives");
}

#[test]
fn text_that_could_not_be_given_back_is_given_back_by_the_next_pass_and_before_a_promotion() {
    let mut situation = key(leader(json!(false), "b", &[("b", Sync, 1000)]), "a", 0, &[]);
    situation.view.sync = SyncState::default();
    situation.names_settable = false;
    let decision = decided(&mut situation);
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
fn a_pass_ends_with_its_period_and_the_next_one_goes_on() {
    let overdue = |mut situation: Situation| {
        situation.now = situation.obs.cycle_started + situation.cfg.loop_wait;
        decided(&mut situation);
        changes(&situation)
    };
    let standby_lost = key(leader(json!(true), "b", &[("c", Async, 1000)]), "a", 0, &["b"]);
    assert_eq!(overdue(standby_lost), Vec::<String>::new(), "the lock comes first");
    let named = key(leader(json!(true), "", &[("b", Async, 1000)]), "a", 0, &[]);
    assert_eq!(overdue(named), Vec::<String>::new());
    let mut promotion = key(in_mode(Situation::replica(), json!(true), false), "b", 0, &["a"]);
    promotion.now = promotion.obs.cycle_started + promotion.cfg.loop_wait;
    assert_eq!(promotion.line(), PROMOTED, "what a promotion waits for is no pass");
}

/// The crashed primary's agent has restarted and not set `synchronous_standby_names` yet. `/sync` lists `b`.
#[test]
fn a_crashed_primary_is_started_as_one_only_by_an_agent_that_knows_whom_commits_wait_for() {
    let crashed = || {
        let mut situation = key(in_mode(Situation::stopped(Role::Primary), json!(true), false), "a", 0, &["b"]).led_by("a");
        situation.obs.server.state = ServerState::Running;
        situation.obs.rewind_policy.can_rewind = false;
        situation.control_state("in production")
    };
    let mut knows = crashed();
    knows.state.sync.decides_names = true;
    assert_eq!(knows.line(), "starting primary after failure");
    assert_eq!(crashed().line(), "starting as readonly because i had the session lock");
    let mut off = crashed();
    off.cfg = global(json!({}));
    assert_eq!(off.line(), "starting primary after failure");
}

#[test]
fn without_an_answer_of_the_server_nothing_is_changed() {
    let mut situation = key(leader(json!(true), "b", &[]), "a", 0, &["b"]);
    situation.obs.synchronous = None;
    decided(&mut situation);
    assert_eq!(changes(&situation), Vec::<String>::new());
}

/// Must hold: P17-8
#[test]
fn hard_case_68_a_stranger_with_the_name_of_the_leader_is_never_chosen() {
    let mut situation = key(leader(json!(true), "", &[("a", Async, 1000)]), "a", 0, &[]);
    situation.view.members = vec![member("a")];
    decided(&mut situation);
    assert_eq!(changes(&situation), Vec::<String>::new());
}

/// Must hold: SAF9
#[test]
fn a_manually_promoted_leader_holds_commits_until_the_key_names_it() {
    let hold = format!("'{}'", crate::types::sync_names::PLACEHOLDER);
    let promoted = || key(leader(json!(true), "", &[]), "b", 0, &["c"]).paused();
    let mut refused = promoted();
    refused.written = false;
    refused.decide();
    assert_eq!(changes(&refused), [&hold, "a/0/"]);

    let mut written = promoted();
    written.decide();
    assert_eq!(changes(&written), [&hold, "a/0/", "''"]);

    let mut former_leader = key(leader(json!(true), "", &[]), "a", 0, &["c"]);
    former_leader.state.replication.was_paused_standby = Situation::replica().paused().decide().state.replication.was_paused_standby;
    former_leader.decide();
    assert_eq!(changes(&former_leader), [&hold, "a/0/", "''"], "c lacks the commits since the promotion");
}

/// The agent has restarted since the promotion, so it has never seen this server as a standby.
/// Must hold: SAF9
#[test]
fn in_quorum_mode_held_commits_are_released_only_after_the_key_names_the_leader() {
    let mut situation = key(leader(json!("quorum"), "", &[("c", Async, 1000)]), "b", 1, &["a", "c"]);
    situation.decide();
    let hold = format!("'ANY 1 ({})'", crate::types::sync_names::PLACEHOLDER);
    assert_eq!(changes(&situation)[..2], [&hold, "a/0/"]);
}
