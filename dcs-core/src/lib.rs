#![doc = include_str!("../README.md")]

pub mod adapter;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod answer;
pub mod clock;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod codec;
#[cfg(feature = "conformance")]
pub mod conformance;
mod dcs;
mod deadline;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod durable;
pub mod election;
mod error;
#[cfg(feature = "memory")]
pub mod fault;
pub mod forks;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod host_port;
pub mod keys;
mod kv;
mod lease;
#[cfg(feature = "memory")]
pub mod memory;
pub mod model;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod names;
pub mod options;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod own_writes;
pub mod registry;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod rollback;
mod seats;
#[cfg(feature = "tls")]
pub mod tls;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod tries;
mod watch;

#[cfg(feature = "memory")]
pub use crate::clock::TokioClock;
pub use crate::clock::{BootClock, Clock, Moment};
pub use crate::dcs::{Acquisition, Dcs, InitializeWrite, Renewal, Timing, Touched, Write};
pub use crate::deadline::{Deadline, DeadlineExpired};
pub use crate::error::{BoxError, Error, ErrorKind, Fate, chain};
pub use crate::kv::*;
pub use crate::lease::LeaderLease;
pub use crate::watch::{Interest, MemberInterest, Wake};
