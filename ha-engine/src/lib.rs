#![doc = include_str!("../README.md")]
#![cfg_attr(
    not(feature = "admin"),
    allow(dead_code, unreachable_pub, unused_imports, reason = "only `admin` uses or exports some shared items")
)]

#[cfg(feature = "admin")]
pub mod admin;
mod cancel;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod decide;
pub mod driver;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod endpoint;
pub mod health;
pub mod journal;
pub mod ports;
pub mod postgres;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod routers;
pub mod settings;
mod stall;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod timings;
mod types;
pub mod watchdog;

pub use crate::cancel::{Cancel, CancelSource};
pub use crate::driver::handle::fencing_token::WorkError;
pub use crate::driver::handle::primary_work::NotPrimary;
pub use crate::driver::handle::reload::{ReloadError, Supervisor, UnappliedConfig};
#[doc(hidden)]
pub use crate::driver::handle::stop::StopError;
pub use crate::driver::handle::{Command, EngineGone, EngineHandle, FailsafeRefusal, RestartAnswer, Snapshot};
#[doc(inline)]
pub use crate::routers::Drained;
#[doc(hidden)]
pub use crate::stall::Stall;
pub use crate::types::reinitialize::ReinitializeRefusal;
pub use crate::types::restart::{RestartRequest, ScheduledRestart};
#[doc(hidden)]
pub use crate::types::size::size;
