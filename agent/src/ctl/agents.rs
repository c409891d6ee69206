//! The interface through which commands call the agents' REST APIs.

pub use crate::control::agents::{Agents, Answer, Unreachable, url};
