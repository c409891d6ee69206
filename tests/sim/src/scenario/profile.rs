//! The configurations that random histories run with.

use fastrand::Rng;

use super::setup::Setup;
use super::{Mode, Scenario};

/// A family of settings. The replication mode and the tags are chosen separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Profile {
    /// Patroni's defaults: a diverged node is neither rewound nor reinitialized.
    Defaults,
    /// `packaging/patroni.yml`: the defaults with `use_pg_rewind`.
    Sample,
    /// The sample settings with `ttl` 5, plus the scenario's optional features.
    Fast,
    /// What `quorate init` writes for Raft and etcd.
    Init,
}

impl Profile {
    /// Picks a random profile. `None` keeps the scenario's own settings, which include automatic reinitialization.
    pub(crate) fn random(rng: &mut Rng) -> Option<Self> {
        match rng.u8(0..8) {
            0 | 1 => Some(Self::Defaults),
            2 => Some(Self::Sample),
            3 => Some(Self::Fast),
            4 => Some(Self::Init),
            _ => None,
        }
    }

    /// Returns `scenario` with this profile's settings.
    pub fn apply(self, scenario: Scenario) -> Scenario {
        let scenario = Scenario { use_pg_rewind: self != Self::Defaults, reinitializes: false, maximum_lag: 1 << 20, ..scenario };
        if self == Self::Fast {
            return Scenario { timing: [5, 1, 2], ..scenario };
        }
        let setup = Setup { lease_guard: true, tags: scenario.setup.tags.clone(), ..Setup::default() };
        if self == Self::Init {
            let count = if scenario.mode == Mode::Quorum { (scenario.nodes - 1) / 2 } else { 1 };
            let setup = Setup { failsafe: true, watchdog: scenario.setup.watchdog, ..setup };
            return Scenario { timing: [10, 2, 4], count: u32::try_from(count).unwrap_or(1), is_from_init: true, setup, ..scenario };
        }
        Scenario { timing: [30, 10, 10], count: 1, setup, ..scenario }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_profile_matches_the_shipped_configuration() {
        let file = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../packaging/patroni.yml")).expect("the file exists");
        let lines = file.lines().filter_map(|line| line.split('#').next()).filter(|line| !line.trim().is_empty());
        let section = lines.skip_while(|line| line.trim() != "dcs:").skip(1).take_while(|line| line.starts_with("    "));
        let shipped: Vec<_> = section.filter_map(|line| line.trim().split_once(": ")).collect();
        let scenario = Profile::Sample.apply(Scenario::with(Mode::On, Vec::new()));
        let mut simulated = scenario.document();
        simulated.insert("use_pg_rewind".to_owned(), scenario.use_pg_rewind.into());
        assert!(!shipped.is_empty());
        for (name, value) in shipped {
            assert_eq!(simulated.get(name).map(ToString::to_string).as_deref(), Some(value), "{name}");
        }
    }
}
