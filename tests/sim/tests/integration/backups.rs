//! The backup schedule under faults. A backup is due every minute.

use simulation::Event::*;
use simulation::FaultKind::*;
use simulation::Transition::*;
use simulation::{Exemption, Mode, Outcome};

use crate::script::{A, B, Script};

fn with_backups(mode: Mode) -> Script {
    Script::new(mode).with(|it| it.setup.backups = true)
}

fn successes(outcome: &Outcome) -> u64 {
    outcome.events.iter().filter(|(_, event)| matches!(event, Did(_, BackedUp))).count() as u64
}

/// Must hold: SAF29, LIV13
#[test]
fn each_due_time_gets_one_backup_across_changes_of_the_leader() {
    for fault in [SwitchoverTo(B), MachineDies(A), AgentEnds(A), CutFromStore(A)] {
        let outcome =
            with_backups(Mode::On).at(95, 150, fault).shows(&[Did("a", BackedUp), Began(fault), Commits("b"), Did("b", BackedUp)]);
        let due_times = outcome.took.as_secs() / 60;
        assert!((2..=due_times + 1).contains(&successes(&outcome)), "{fault:?}: {} of {due_times}", successes(&outcome));
    }
}

/// Must hold: LIV13
#[test]
fn backup_that_fails_under_a_wrong_clock_suspends_no_later_one() {
    let jump = ClockJumps(A, 3_000);
    let script = with_backups(Mode::Async).at(100, 8, jump).at(102, 0, PostgresDies(A));
    script.shows(&[Began(jump), Ended(jump), Did("a", BackedUp)]);
}

/// The store fails as the backup ends. The primary is demoted, and leads again within the same minute.
/// Must hold: SAF29
#[test]
fn success_is_recorded_after_a_demotion() {
    let script = with_backups(Mode::Async).with(|it| it.timing = [40, 5, 3]).on(90, BackedUp, 14, StoreRefuses);
    let outcome = script.shows(&[Began(StoreRefuses), Did("a", StopBegun), Ended(StoreRefuses), Commits("a")]);
    assert!(!outcome.exemptions.contains(&Exemption::BackupUnrecorded), "{}", outcome.history.join("\n"));
}
