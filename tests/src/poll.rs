//! Polls until a condition holds.
//!
//! Waits are level-triggered and bounded: the probe is repeated until it succeeds, and a timeout reports the last observed state.

use std::time::Duration;

use anyhow::{Result, anyhow};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, timeout_at};

use crate::slow;

/// The default timeout for a wait. It is generous enough that a passing test never approaches it, even on a busy machine.
///
/// Slow mode extends every limit of at least this length. A shorter limit is a bound that a test asserts, and stays.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(90);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Calls `probe` until it succeeds, for at most `limit`.
///
/// An error from the probe means "not yet", and its message describes the observed state.
///
/// # Errors
///
/// On timeout. The message contains `what` and the probe's last error.
pub async fn until<T>(what: &str, limit: Duration, probe: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    every(POLL_INTERVAL, what, limit, probe).await
}

/// Like [`until`], with an explicit pause between probes, for waits whose duration is measured.
///
/// # Errors
///
/// As [`until`].
pub async fn every<T>(pause: Duration, what: &str, limit: Duration, mut probe: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let limit = if limit >= WAIT_TIMEOUT { slow::extended(limit) } else { limit };
    let deadline = Instant::now() + limit;
    let mut last_error = anyhow!("nothing: the first look did not end");
    loop {
        match timeout_at(deadline, probe()).await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(error)) => last_error = error,
            Err(_) => {}
        }
        if Instant::now() + pause >= deadline {
            return Err(anyhow!("waited {limit:?} in vain for this: {what}\n  last seen: {last_error:#}"));
        }
        sleep(pause).await;
    }
}

/// Waits until this process receives Ctrl+C or SIGTERM.
///
/// # Errors
///
/// If the signal handlers cannot be installed.
pub async fn interrupted() -> Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        interrupted = tokio::signal::ctrl_c() => interrupted.map_err(Into::into),
        _ = terminate.recv() => Ok(()),
    }
}
