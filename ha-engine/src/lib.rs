#![doc = include_str!("../README.md")]

mod cancel;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod decide;
pub mod driver;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod endpoint;
mod handle;
pub mod health;
pub mod journal;
pub mod ports;
pub mod postgres;
mod primary_work;
pub mod settings;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod timings;
pub mod watchdog;

pub use crate::cancel::{Cancel, CancelSource};
pub use crate::handle::{Command, EngineGone, EngineHandle, NoWord, RestartAnswer, RestartRequest, Snapshot};
pub use crate::primary_work::NotPrimary;
