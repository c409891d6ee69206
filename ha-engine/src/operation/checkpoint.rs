//! Judges a checkpoint or a restartpoint by its progress. It takes as long as the dirty buffers require.

use std::time::Duration;

use anyhow::{Result, bail};
use tokio::time::{Instant, sleep};

use crate::ports::Postgres;
use crate::stall::Stall;

/// How long the checkpointer may be idle. The coordinator waits longer than this for a standby.
const IDLE: Duration = Duration::from_secs(45);

/// How long it may be busy without writing a page, as in `fsync`. A disk that hangs looks the same.
const BUSY: Duration = Duration::from_secs(180);

const PAGE: u64 = 8192;
const POLL: Duration = Duration::from_secs(1);

/// Runs `work`, which waits for the checkpointer and must be safe to drop. `report` gets a new text after each progress.
pub(super) async fn while_progressing<T>(postgres: &dyn Postgres, report: impl Fn(String), work: impl Future<Output = T>) -> Result<T> {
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

/// The same for `work` that has its own limit.
pub(super) async fn reporting<T>(postgres: &dyn Postgres, report: impl Fn(String), work: impl Future<Output = T>) -> T {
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
enum Verdict {
    Progress,
    Unchanged,
    Stalled,
}

struct Watch {
    began: Instant,
    last: Option<u64>,
    /// The reading after the last page.
    written: u64,
    idle: Stall<u64>,
    busy: Stall<u64>,
}

impl Watch {
    fn new() -> Self {
        Self { began: Instant::now(), last: None, written: 0, idle: Stall::new(IDLE), busy: Stall::new(BUSY) }
    }

    /// Returns whether the checkpointer has stalled. One that cannot be observed never does.
    async fn poll(&mut self, postgres: &dyn Postgres, report: &impl Fn(String)) -> bool {
        sleep(POLL).await;
        let Some(reading) = postgres.checkpoint_progress().await else { return false };
        let verdict = self.judge(reading);
        if verdict == Verdict::Progress {
            report(format!("writing buffers to disk for {} s", self.began.elapsed().as_secs()));
        }
        verdict == Verdict::Stalled
    }

    fn judge(&mut self, reading: u64) -> Verdict {
        if reading.abs_diff(self.written) >= PAGE {
            self.written = reading;
        }
        let is_idle = self.idle.has_stalled(reading);
        let writes_nothing = self.busy.has_stalled(self.written);
        if is_idle || writes_nothing {
            return Verdict::Stalled;
        }
        if self.last.replace(reading) == Some(reading) { Verdict::Unchanged } else { Verdict::Progress }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The checkpointer writes a page every 30 s for ten minutes, and then is idle or hangs in the kernel.
    #[tokio::test(start_paused = true)]
    async fn only_a_checkpoint_without_progress_stalls() {
        for (is_in_kernel, limit) in [(false, IDLE), (true, BUSY)] {
            let mut watch = Watch::new();
            let began = Instant::now();
            let reading = |second: u64| second.min(600) / 30 * PAGE + u64::from(is_in_kernel && second > 600) * (second % 2);
            while watch.judge(reading(began.elapsed().as_secs())) != Verdict::Stalled {
                sleep(POLL).await;
            }
            assert_eq!(began.elapsed(), Duration::from_secs(600) + limit);
        }
    }
}
