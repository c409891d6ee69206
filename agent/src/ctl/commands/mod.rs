//! One module per command, each with `Options` and `run`.

pub(crate) mod backup;
pub(crate) mod check;
pub mod cluster_role;
pub mod dsn;
pub mod edit_config;
pub mod failover;
pub mod flush;
mod handover;
pub mod history;
pub mod list;
pub(crate) mod operation;
pub mod pause;
pub mod query;
#[cfg(feature = "raft")]
pub mod raft;
pub mod reinit;
pub mod reload;
pub mod remove;
pub mod restart;
pub mod show_config;
pub(crate) mod stop_start;
pub mod switchover;
pub(crate) mod upgrade_agent;
pub mod version;
pub mod why;

use std::fmt::Display;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::context::Context;
use crate::console::failure::Failure;
use crate::control::Error;
use crate::control::session::Wait;

/// Sleeps until the interval `every` has passed since `started`.
async fn next_round(started: Instant, every: Duration) {
    // An interval that overflows the clock counts as one day.
    sleep_until(started.checked_add(every).unwrap_or_else(|| started + Duration::from_secs(86_400))).await;
}

/// Polls `condition` until it succeeds. After `limit`, returns its last error.
async fn await_condition<T>(limit: Duration, mut condition: impl AsyncFnMut() -> Result<T, String>) -> Result<T, String> {
    let wait = Wait::new(limit);
    loop {
        match condition().await {
            Err(reason) => wait.sleep_or_fail(reason).await.map_err(|error| error.message)?,
            done => return done,
        }
    }
}

/// Formats an agent's error response.
fn rejection(action: &str, member: &str, error: &Error) -> String {
    format!("Failed: {action} for member {member}, status code={}, ({})", error.status.unwrap_or_default(), error.message)
}

/// Prints per-member failures and records that one occurred, so that the command can continue with the other members and fail at the end.
#[derive(Debug, Default)]
struct MemberFailures(bool);

impl MemberFailures {
    /// Prints `reason`, and makes the command fail at the end.
    fn fail(&mut self, context: &mut Context, action: &str, member: &str, reason: &dyn Display) -> Result<(), Failure> {
        self.0 = true;
        context.console.line(format!("Failed: {action} for member {member}, {reason}"))
    }

    /// Prints `error`. A rejection by the agent fails the command only in strict mode.
    fn report(&mut self, context: &mut Context, action: &str, member: &str, error: &Error) -> Result<(), Failure> {
        match error.status {
            Some(_) => context.console.refusal(rejection(action, member, error)),
            None => self.fail(context, action, member, error),
        }
    }

    fn outcome(self) -> Result<(), Failure> {
        if self.0 { Err(Failure::Told) } else { Ok(()) }
    }
}
