//! Monitors the progress of a checkpoint or a restartpoint. A fixed timeout would not work: the duration depends on the dirty buffers.

use std::time::Duration;

use anyhow::{Result, bail};
use tokio::time::{Instant, sleep};

use crate::ports::Postgres;
use crate::stall::Stall;

/// How long the checkpointer may be idle. The coordinator waits longer than this for a standby.
const IDLE_TIMEOUT: Duration = Duration::from_secs(45);

/// How long the checkpointer may be busy without writing a page, as in `fsync`. A hung disk looks the same.
const BUSY_TIMEOUT: Duration = Duration::from_secs(180);

const PAGE_SIZE: u64 = 8192;
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs `work`, and fails if the checkpointer stalls. `work` waits for the checkpointer and must be safe to drop. `report` receives a new
/// text whenever there is progress.
pub(in crate::admin) async fn while_progressing<T>(
    postgres: &dyn Postgres,
    report: impl Fn(String),
    work: impl Future<Output = T>,
) -> Result<T> {
    let watch = async {
        let mut watch = Watch::new();
        while !watch.poll(postgres, &report).await {}
    };
    tokio::select! {
        biased;
        done = work => Ok(done),
        () = watch => bail!("its checkpoint makes no progress; check its disk"),
    }
}

/// Runs `work` and reports the checkpointer's progress, but ignores a stall. `work` must have its own timeout.
pub(in crate::admin) async fn reporting<T>(postgres: &dyn Postgres, report: impl Fn(String), work: impl Future<Output = T>) -> T {
    let watch = async {
        let mut watch = Watch::new();
        loop {
            watch.poll(postgres, &report).await;
        }
    };
    tokio::select! {
        biased;
        done = work => done,
        never = watch => never,
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Status {
    Progress,
    Unchanged,
    Stalled,
}

struct Watch {
    began: Instant,
    last: Option<u64>,
    /// The counter's value when it last advanced by at least a page.
    written: u64,
    idle: Stall<u64>,
    busy: Stall<u64>,
}

impl Watch {
    fn new() -> Self {
        Self { began: Instant::now(), last: None, written: 0, idle: Stall::default(), busy: Stall::default() }
    }

    /// Returns whether the checkpointer has stalled. A checkpointer that cannot be observed never counts as stalled.
    async fn poll(&mut self, postgres: &dyn Postgres, report: &impl Fn(String)) -> bool {
        sleep(POLL_INTERVAL).await;
        let Some(reading) = postgres.checkpoint_progress().await else { return false };
        let status = self.observe(reading);
        if status == Status::Progress {
            report(format!("writing buffers to disk for {} s", self.began.elapsed().as_secs()));
        }
        status == Status::Stalled
    }

    fn observe(&mut self, reading: u64) -> Status {
        if reading.abs_diff(self.written) >= PAGE_SIZE {
            self.written = reading;
        }
        let is_idle = self.idle.unchanged_for(reading) >= IDLE_TIMEOUT;
        let writes_nothing = self.busy.unchanged_for(self.written) >= BUSY_TIMEOUT;
        if is_idle || writes_nothing {
            return Status::Stalled;
        }
        if self.last.replace(reading) == Some(reading) { Status::Unchanged } else { Status::Progress }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The checkpointer writes a page every 30 s for ten minutes, and then is idle or hangs in the kernel.
    #[tokio::test(start_paused = true)]
    async fn checkpoint_stalls_only_without_progress() {
        for (is_in_kernel, limit) in [(false, IDLE_TIMEOUT), (true, BUSY_TIMEOUT)] {
            let mut watch = Watch::new();
            let began = Instant::now();
            let reading = |second: u64| second.min(600) / 30 * PAGE_SIZE + u64::from(is_in_kernel && second > 600) * (second % 2);
            while watch.observe(reading(began.elapsed().as_secs())) != Status::Stalled {
                sleep(POLL_INTERVAL).await;
            }
            assert_eq!(began.elapsed(), Duration::from_secs(600) + limit);
        }
    }
}
