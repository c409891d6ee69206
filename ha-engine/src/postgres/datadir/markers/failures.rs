//! Counts failed bootstraps. The agent exits after each failure, and its supervisor may restart it immediately.

use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime};

use super::{Marker, modified};

const INITIAL_BACKOFF: Duration = Duration::from_secs(5);

/// The maximum backoff. It is short, because it also delays an operator who has corrected the cause.
const MAX_BACKOFF: Duration = Duration::from_secs(60);

/// The age at which a failure no longer counts.
const FAILURE_EXPIRY: Duration = Duration::from_secs(60 * 60);

pub(crate) fn add(data_dir: &Path) -> io::Result<()> {
    let earlier = read(data_dir, SystemTime::now()).map_or(0, |(count, _)| count);
    Marker::Failures.write(data_dir, &earlier.saturating_add(1).to_string())
}

/// Returns the backoff that remains at `now` after the last failure.
pub(crate) fn remaining_backoff(data_dir: &Path, now: SystemTime) -> Duration {
    let Some((count, age)) = read(data_dir, now) else { return Duration::ZERO };
    let backoff = INITIAL_BACKOFF.saturating_mul(2_u32.saturating_pow(count.saturating_sub(1)));
    backoff.min(MAX_BACKOFF).saturating_sub(age)
}

/// Returns the number of failures, and the age of the last one.
fn read(data_dir: &Path, now: SystemTime) -> Option<(u32, Duration)> {
    let count = Marker::Failures.read(data_dir).ok()?.trim().parse().ok()?;
    let age = now.duration_since(modified(&Marker::Failures.path(data_dir))?).unwrap_or_default();
    (age < FAILURE_EXPIRY).then_some((count, age))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_up_to_one_minute_and_expires() {
        let root = tempfile::tempdir().unwrap();
        let data_dir = root.path().join("data");
        assert_eq!(remaining_backoff(&data_dir, SystemTime::now()), Duration::ZERO);
        for seconds in [5, 10, 20, 40, 60, 60] {
            add(&data_dir).unwrap();
            let failed_at = modified(&Marker::Failures.path(&data_dir)).unwrap();
            let backoff = Duration::from_secs(seconds);
            assert_eq!([failed_at, failed_at + backoff].map(|now| remaining_backoff(&data_dir, now)), [backoff, Duration::ZERO]);
        }
    }
}
