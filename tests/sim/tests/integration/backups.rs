//! The backup schedule under faults. A backup is due every minute.

use simulation::Event::*;
use simulation::FaultKind::*;
use simulation::{Mode, Outcome};

use crate::script::{A, B, Script};

fn with_backups(mode: Mode) -> Script {
    Script::new(mode).with(|it| it.setup.backups = true)
}

fn successes(outcome: &Outcome) -> u64 {
    outcome.events.iter().filter(|(_, event)| matches!(event, BackedUp(_))).count() as u64
}

/// Must hold: SAF29, LIV13
#[test]
fn each_due_time_gets_one_backup_across_changes_of_the_leader() {
    for fault in [SwitchoverTo(B), MachineDies(A), AgentEnds(A), CutFromStore(A)] {
        let outcome = with_backups(Mode::On).at(95, 150, fault).shows(&[BackedUp("a"), Began(fault), Commits("b"), BackedUp("b")]);
        let due_times = outcome.took.as_secs() / 60;
        assert!((2..=due_times + 1).contains(&successes(&outcome)), "{fault:?}: {} of {due_times}", successes(&outcome));
    }
}

/// Must hold: LIV13
#[test]
fn backup_that_fails_under_a_wrong_clock_suspends_no_later_one() {
    let jump = ClockJumps(A, 3_000);
    let script = with_backups(Mode::Async).at(100, 8, jump).at(102, 0, PostgresDies(A));
    script.shows(&[Began(jump), Ended(jump), BackedUp("a")]);
}
