//! Counts failed bootstraps. The agent exits after each, and its supervisor may restart it at once.

use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime};

use super::{Marker, modified};

const FIRST_PAUSE: Duration = Duration::from_secs(5);

/// It is short, because an operator who has corrected the cause waits for it too.
const LONGEST_PAUSE: Duration = Duration::from_secs(60);

/// An older failure no longer counts.
const MEMORY: Duration = Duration::from_secs(60 * 60);

pub(crate) fn add(data_dir: &Path) -> io::Result<()> {
    let earlier = read(data_dir, SystemTime::now()).map_or(0, |(count, _)| count);
    Marker::Failures.write(data_dir, &earlier.saturating_add(1).to_string())
}

/// What is left at `now` of the pause after the last failure.
pub(crate) fn remaining_pause(data_dir: &Path, now: SystemTime) -> Duration {
    let Some((count, age)) = read(data_dir, now) else { return Duration::ZERO };
    let pause = FIRST_PAUSE.saturating_mul(2_u32.saturating_pow(count.saturating_sub(1)));
    pause.min(LONGEST_PAUSE).saturating_sub(age)
}

/// The number of failures, and the age of the last.
fn read(data_dir: &Path, now: SystemTime) -> Option<(u32, Duration)> {
    let count = Marker::Failures.read(data_dir).ok()?.trim().parse().ok()?;
    let age = now.duration_since(modified(&Marker::Failures.path(data_dir))?).unwrap_or_default();
    (age < MEMORY).then_some((count, age))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_doubles_up_to_a_minute_and_passes() {
        let root = tempfile::tempdir().unwrap();
        let data_dir = root.path().join("data");
        assert_eq!(remaining_pause(&data_dir, SystemTime::now()), Duration::ZERO);
        for seconds in [5, 10, 20, 40, 60, 60] {
            add(&data_dir).unwrap();
            let failed_at = modified(&Marker::Failures.path(&data_dir)).unwrap();
            let pause = Duration::from_secs(seconds);
            assert_eq!([failed_at, failed_at + pause].map(|now| remaining_pause(&data_dir, now)), [pause, Duration::ZERO]);
        }
    }
}
