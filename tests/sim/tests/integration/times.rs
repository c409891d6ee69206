//! Recovery times after a single fault, in every mode and at several offsets within a loop period.

use std::time::Duration;

use simulation::{Change, Fault, FaultKind, MODES, Mode, Outcome, Scenario, Target, run};

/// The timing of [`Scenario::with`], in seconds.
const TTL: u64 = 30;
const LOOP_WAIT: u64 = 10;

/// How long a fault lasts, in seconds.
const LASTS: u64 = 45;

/// Injects the fault `kind` with `before` applied, and asserts that `event` occurs within `bound` seconds of the fault's start.
fn within(bound: u64, event: fn(&Outcome) -> Vec<Duration>, modes: &[Mode], before: Option<Change>, kind: FaultKind) {
    for (mode, seed) in modes.iter().flat_map(|mode| (0..3).map(move |seed| (*mode, seed))) {
        let fault = Fault { at: Duration::from_millis(11_000 + 3_700 * seed), lasts: Duration::from_secs(LASTS), kind };
        let before = before.map(|change| Fault { at: Duration::ZERO, kind: FaultKind::Configured(change), ..fault });
        let scenario = Scenario { seed, ..Scenario::with(mode, before.into_iter().chain([fault]).collect()) };
        let outcome = run(&scenario, true);
        // Commits that were in flight may still be acknowledged.
        let began = outcome.complete_at + fault.at;
        let took = event(&outcome).into_iter().find(|at| *at > began + Duration::from_millis(50)).map(|at| at - began);
        let in_time = took.is_some_and(|took| took <= Duration::from_secs(bound));
        assert!(in_time && outcome.violations.is_empty(), "{}\n{scenario}\ntook {took:?}", outcome.history.join("\n"));
    }
}

fn promotion(outcome: &Outcome) -> Vec<Duration> {
    outcome.promotions.iter().map(|(at, ..)| *at).collect()
}

fn commit(outcome: &Outcome) -> Vec<Duration> {
    outcome.acknowledged.clone()
}

/// Must hold: LIV1
#[test]
fn dead_leader_is_replaced_within_five_seconds_of_lock_expiry() {
    within(TTL + 5, promotion, &MODES, None, FaultKind::MachineDies(Target::Leader));
}

/// Must hold: LIV2
#[test]
fn stopped_leader_is_replaced_within_five_seconds() {
    within(5, promotion, &MODES, None, FaultKind::AgentEnds(Target::Leader));
}

/// Must hold: LIV3
#[test]
fn crashed_primary_resumes_commits_within_loop_wait() {
    within(LOOP_WAIT, commit, &MODES, None, FaultKind::PostgresDies(Target::Leader));
}

/// With `primary_start_timeout: 0`, the bound is `loop_wait` plus five seconds.
/// Must hold: LIV4
#[test]
fn crashed_primary_fails_over_promptly_with_zero_start_timeout() {
    within(LOOP_WAIT + 5, promotion, &MODES, Some(Change::StartTimeout(0)), FaultKind::PostgresDies(Target::Leader));
}

/// Must hold: LIV5
#[test]
fn commits_resume_within_three_seconds_of_standby_loss() {
    within(3, commit, &[Mode::On, Mode::Strict, Mode::Quorum], None, FaultKind::NoStart(Target::Synchronous));
}

/// Must hold: LIV9
#[test]
fn leader_is_elected_within_two_cycles_of_store_recovery() {
    within(LASTS + 2 * LOOP_WAIT, promotion, &MODES, None, FaultKind::StoreSilent);
}
