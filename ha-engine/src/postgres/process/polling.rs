//! The polling interval for a step of the server that clients wait for.

use std::time::Duration;

const SHORTEST: Duration = Duration::from_millis(1);
const LONGEST: Duration = Duration::from_millis(50);

/// The pause before the next poll of a step that has taken `elapsed` so far. Polling adds about 5% to the step at most.
pub(crate) fn pause_after(elapsed: Duration) -> Duration {
    (elapsed / 20).clamp(SHORTEST, LONGEST)
}
