//! Starts an agent's lease guard, which runs the host's own executable in a second process.

use std::path::PathBuf;
use std::sync::Arc;

use dcs_core::Clock;
use ha_engine::ports::{LeaseGuard, NoLeaseGuard};
use ha_engine::postgres::lease_guard::{self, GuardCleanup, GuardProcess};
use ha_engine::settings::{EffectiveSettings, LeaseGuardMode};

/// Runs the lease guard and exits, if an agent has started this process as its guard. Otherwise returns immediately.
///
/// A program that uses [`AgentBuilder::lease_guard`](crate::AgentBuilder::lease_guard) calls this first in `main`, before it starts a
/// thread or a runtime.
pub fn run_lease_guard_if_requested() {
    let Some((generation, data_dir)) = requested() else { return };
    let outcome = lease_guard::run(generation, data_dir);
    if let Err(error) = &outcome {
        eprintln!("cannot run the lease guard, which only the agent should start: {error}");
    }
    std::process::exit(outcome.is_err().into());
}

/// Returns the generation and the data directory from the arguments, if this process was started as a lease guard.
pub(super) fn requested() -> Option<(u64, PathBuf)> {
    match std::env::args_os().collect::<Vec<_>>().as_slice() {
        [_, role, generation, data_dir] if role == lease_guard::ROLE => Some((generation.to_str()?.parse().ok()?, data_dir.into())),
        _ => None,
    }
}

/// Starts the lease guard, or defers that until it is enabled. The agent continues if this fails.
pub(super) async fn start(settings: &EffectiveSettings, clock: &dyn Clock) -> Option<GuardProcess> {
    let guard = match GuardProcess::new(&settings.postgresql.data_dir, clock) {
        Ok(guard) => guard,
        Err(error) => {
            tracing::error!("cannot set up the lease guard, running without one: {error}");
            return None;
        }
    };
    if settings.global.lease_guard != LeaseGuardMode::Off {
        let starting = guard.clone();
        let started = tokio::task::spawn_blocking(move || starting.start()).await;
        if let Err(error) = started.unwrap_or_else(|error| Err(std::io::Error::other(error))) {
            tracing::error!("cannot start the lease guard: {error}");
        }
    }
    Some(guard)
}

/// Returns a stand-in for an agent without a lease guard. It keeps a previous agent's guard from stopping the adopted server.
pub(super) fn guard_cleanup(settings: &EffectiveSettings, clock: &dyn Clock) -> Arc<dyn LeaseGuard> {
    match GuardCleanup::new(&settings.postgresql.data_dir, clock) {
        Ok(cleanup) => Arc::new(cleanup),
        Err(error) => {
            tracing::warn!("cannot take over from a lease guard that a previous agent may have left running: {error}");
            Arc::new(NoLeaseGuard)
        }
    }
}
