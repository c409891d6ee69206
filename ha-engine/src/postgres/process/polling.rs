//! The polling interval for a server operation that clients are waiting for.

use std::time::Duration;

const SHORTEST: Duration = Duration::from_millis(1);
const LONGEST: Duration = Duration::from_millis(50);

/// Returns the pause before the next poll of an operation that has taken `elapsed` so far. Polling delays it by about 5% at most.
pub(crate) fn pause_after(elapsed: Duration) -> Duration {
    (elapsed / 20).clamp(SHORTEST, LONGEST)
}
