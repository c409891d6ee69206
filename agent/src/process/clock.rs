//! The boot clock with an alarm, so that the fence sleeps until its deadline instead of polling.

use std::os::fd::AsFd as _;

use dcs_core::{BootClock, Clock, Moment};
use futures::future::BoxFuture;
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// [`BootClock`] with a kernel timer. It needs a runtime with I/O.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AlarmClock;

impl Clock for AlarmClock {
    fn now(&self) -> Moment {
        BootClock.now()
    }

    fn wall(&self) -> jiff::Timestamp {
        BootClock.wall()
    }

    fn alarm(&self, at: Moment) -> Option<BoxFuture<'static, ()>> {
        let timer = TimerFd::new(ClockId::CLOCK_BOOTTIME, TimerFlags::TFD_NONBLOCK | TimerFlags::TFD_CLOEXEC).ok()?;
        // A time of zero would disarm the timer.
        let time = Some(at.since_origin()).filter(|time| !time.is_zero())?;
        timer.set(Expiration::OneShot(time.into()), TimerSetTimeFlags::TFD_TIMER_ABSTIME).ok()?;
        #[expect(deprecated, reason = "unsound for types that may replace their descriptor, which `OwnedFd` does not")]
        let timer = AsyncFd::with_interest(timer.as_fd().try_clone_to_owned().ok()?, Interest::READABLE).ok()?;
        Some(Box::pin(async move { drop(timer.readable().await) }))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn alarm_fires_on_time_or_immediately_if_overdue() {
        let at = AlarmClock.now() + Duration::from_millis(20);
        for _ in 0..2 {
            tokio::time::timeout(Duration::from_secs(60), AlarmClock.alarm(at).unwrap()).await.unwrap();
            assert!(AlarmClock.now() >= at);
        }
    }
}
