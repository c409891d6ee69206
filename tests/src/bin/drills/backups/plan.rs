//! The seeded order of the steps in one run.

use std::fmt;

use fastrand::Rng;

const STEPS_PER_RUN: usize = 6;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Failover,
    Switchover,
    /// A restore to one of the recorded times. The earliest has the index 0.
    Restore {
        target: usize,
    },
    Upgrade,
    Backup,
    KillDuringBackup,
    Rehearsal,
    Outage(DuringOutage),
}

/// What happens while the repository is unavailable. The other steps need the repository.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DuringOutage {
    Writes,
    Failover,
    Switchover,
}

pub(super) fn steps(seed: u64) -> Vec<Step> {
    let mut random = Rng::with_seed(seed);
    let mut steps = Vec::new();
    // A run records one time before each step.
    let mut recorded_times = 1;
    while steps.len() < STEPS_PER_RUN {
        let step = match random.u8(..12) {
            0 => Step::Failover,
            1 => Step::Switchover,
            2..=4 => Step::Restore { target: random.usize(..recorded_times) },
            5 if steps.contains(&Step::Upgrade) => continue,
            5 => Step::Upgrade,
            6 => Step::Backup,
            7 => Step::KillDuringBackup,
            8 => Step::Rehearsal,
            9 => Step::Outage(DuringOutage::Writes),
            10 => Step::Outage(DuringOutage::Failover),
            _ => Step::Outage(DuringOutage::Switchover),
        };
        let remaining_times = match step {
            Step::Restore { target } => target + 1,
            Step::Upgrade => 0,
            _ => recorded_times,
        };
        recorded_times = remaining_times + 1;
        steps.push(step);
    }
    steps
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Failover => f.write_str("failover"),
            Self::Switchover => f.write_str("switchover"),
            Self::Restore { target } => write!(f, "restore to recorded time {}", target + 1),
            Self::Upgrade => f.write_str("major upgrade"),
            Self::Backup => f.write_str("requested backup"),
            Self::KillDuringBackup => f.write_str("kill of the primary's agent during a backup"),
            Self::Rehearsal => f.write_str("rehearsal"),
            Self::Outage(DuringOutage::Writes) => f.write_str("writes during a repository outage"),
            Self::Outage(DuringOutage::Failover) => f.write_str("failover during a repository outage"),
            Self::Outage(DuringOutage::Switchover) => f.write_str("switchover during a repository outage"),
        }
    }
}
