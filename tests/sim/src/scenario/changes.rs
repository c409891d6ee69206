//! The configuration changes that a simulated operator makes, and the store keys that the operator tampers with.

use fastrand::Rng;
use serde_json::{Map, Value, json};

use super::Mode;

/// A change to the dynamic configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    Ttl(u64),
    Mode(Mode),
    /// `synchronous_node_count`
    Count(u32),
    Failsafe(bool),
    LeaseGuard(bool),
    /// `primary_start_timeout`, in seconds
    StartTimeout(u64),
}

impl Change {
    pub(crate) fn random(rng: &mut Rng) -> Self {
        match rng.u8(0..7) {
            0 => Self::Ttl([20, 25, 45, 60][rng.usize(..4)]),
            1 | 2 => Self::Mode(crate::MODES[rng.usize(..4)]),
            3 => Self::Count(rng.u32(1..=3)),
            4 => Self::Failsafe(rng.bool()),
            5 => Self::StartTimeout([0, 15][rng.usize(..2)]),
            _ => Self::LeaseGuard(rng.bool()),
        }
    }

    /// Returns the name of the affected setting. Two changes to the same setting must not overlap.
    pub(crate) const fn setting(self) -> &'static str {
        match self {
            Self::Ttl(_) => "ttl",
            Self::Mode(_) => "synchronous_mode",
            Self::Count(_) => "synchronous_node_count",
            Self::Failsafe(_) => "failsafe_mode",
            Self::LeaseGuard(_) => "quorate",
            Self::StartTimeout(_) => "primary_start_timeout",
        }
    }

    pub(crate) fn patch(self) -> Map<String, Value> {
        match self {
            Self::Mode(mode) => mode.settings(),
            _ => Map::from_iter([(
                self.setting().to_owned(),
                match self {
                    Self::Ttl(seconds) | Self::StartTimeout(seconds) => json!(seconds),
                    Self::Count(count) => json!(count),
                    Self::LeaseGuard(on) => json!({"lease_guard": on}),
                    Self::Failsafe(on) => json!(on),
                    Self::Mode(_) => Value::Null,
                },
            )]),
        }
    }
}

/// A key in the store. `Members` covers all member keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreKey {
    Leader,
    Members,
    Config,
    Initialize,
    Sync,
    History,
    Status,
    Failsafe,
}

impl StoreKey {
    pub(crate) fn random(rng: &mut Rng) -> Self {
        use StoreKey::{Config, Failsafe, History, Initialize, Leader, Members, Status, Sync};
        [Leader, Members, Config, Initialize, Sync, History, Status, Failsafe][rng.usize(..8)]
    }

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Members => "members/",
            Self::Config => "config",
            Self::Initialize => "initialize",
            Self::Sync => "sync",
            Self::History => "history",
            Self::Status => "status",
            Self::Failsafe => "failsafe",
        }
    }
}
