//! How soon a cluster goes on after one fault, in every mode and wherever in a period it comes.

use std::time::Duration;

use simulation::{Change, Fault, MODES, Mode, Outcome, Scenario, What, Whom, run};

/// Those of [`Scenario::with`], in seconds.
const TTL: u64 = 30;
const LOOP_WAIT: u64 = 10;

/// How long a fault lasts, in seconds.
const LASTS: u64 = 45;

/// Plays `what`, with `before` in force, and demands that `event` follows its beginning within `bound` seconds.
fn within(bound: u64, event: fn(&Outcome) -> Vec<Duration>, modes: &[Mode], before: Option<Change>, what: What) {
    for (mode, seed) in modes.iter().flat_map(|mode| (0..3).map(move |seed| (*mode, seed))) {
        let fault = Fault { at: Duration::from_millis(11_000 + 3_700 * seed), lasts: Duration::from_secs(LASTS), what };
        let before = before.map(|change| Fault { at: Duration::ZERO, what: What::Configured(change), ..fault });
        let scenario = Scenario { seed, ..Scenario::with(mode, before.into_iter().chain([fault]).collect()) };
        let outcome = run(&scenario, true);
        // What was under way may still be acknowledged.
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
fn a_dead_leader_is_replaced_five_seconds_after_its_lock_has_expired() {
    within(TTL + 5, promotion, &MODES, None, What::MachineDies(Whom::Leader));
}

/// Must hold: LIV2
#[test]
fn a_leader_that_leaves_is_replaced_within_five_seconds() {
    within(5, promotion, &MODES, None, What::AgentEnds(Whom::Leader));
}

/// Must hold: LIV3
#[test]
fn a_crashed_primary_takes_commits_again_within_a_period() {
    within(LOOP_WAIT, commit, &MODES, None, What::PostgresDies(Whom::Leader));
}

/// Must hold: LIV4
#[test]
fn a_crashed_primary_without_time_to_start_is_replaced_within_a_period_and_five_seconds() {
    within(LOOP_WAIT + 5, promotion, &MODES, Some(Change::StartTimeout(0)), What::PostgresDies(Whom::Leader));
}

/// Must hold: LIV5
#[test]
fn commits_go_on_three_seconds_after_a_synchronous_standby_has_gone() {
    within(3, commit, &[Mode::On, Mode::Strict, Mode::Quorum], None, What::NoStart(Whom::Synchronous));
}

/// Must hold: LIV9
#[test]
fn somebody_leads_two_periods_after_the_store_is_back() {
    within(LASTS + 2 * LOOP_WAIT, promotion, &MODES, None, What::StoreSilent);
}
