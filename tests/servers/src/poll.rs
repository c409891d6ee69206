//! Polls until a condition holds.

use std::time::Duration;

use tokio::time::Instant;

/// Calls `probe` repeatedly until it succeeds, and returns its value.
///
/// # Panics
///
/// `probe` does not succeed within `timeout`. The message includes its last error.
pub async fn eventually<T, F, Fut>(what: &str, timeout: Duration, mut probe: F) -> T
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Result<T, String>>,
{
    let started = Instant::now();
    loop {
        match probe().await {
            Ok(value) => return value,
            Err(seen) if started.elapsed() >= timeout => panic!("{what}: not within {timeout:?}; last seen: {seen}"),
            Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
}
