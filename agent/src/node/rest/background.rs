//! Refreshes a cached result in the background, but only as long as requests keep reading it.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;

/// A result that requests read without waiting. Dropping it cancels the refresh.
#[derive(Debug)]
pub(super) struct Background<T> {
    period: Duration,
    result: Arc<Mutex<Option<Arc<T>>>>,
    refresh: Mutex<Refresh>,
}

#[derive(Debug)]
struct Refresh {
    /// The earliest start of the next refresh.
    next: Instant,
    task: JoinSet<()>,
}

impl<T: Send + Sync + 'static> Background<T> {
    pub(super) fn new(period: Duration) -> Self {
        Self { period, result: Arc::default(), refresh: Mutex::new(Refresh { next: Instant::now(), task: JoinSet::new() }) }
    }

    /// Returns the last result. Starts `work` if the previous run began at least a period ago, and cancels that run if it is unfinished.
    pub(super) fn get(&self, work: impl Future<Output = T> + Send + 'static) -> Option<Arc<T>> {
        let mut refresh = self.refresh.lock().unwrap_or_else(PoisonError::into_inner);
        if Instant::now() >= refresh.next {
            *refresh = Refresh { next: Instant::now() + self.period, task: JoinSet::new() };
            let result = Arc::clone(&self.result);
            refresh.task.spawn(async move {
                let fresh = Arc::new(work.await);
                *result.lock().unwrap_or_else(PoisonError::into_inner) = Some(fresh);
            });
        }
        self.result.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn requests_never_wait_and_start_one_run_per_period() {
        let background = Background::new(Duration::from_secs(60));
        let began = Instant::now();
        // Each row has the time of a request and the start time of the run whose result it receives. A run takes 5 s.
        for (second, expected) in [(0, None), (1, None), (6, Some(0)), (59, Some(0)), (600, Some(0)), (606, Some(600))] {
            tokio::time::sleep_until(began + Duration::from_secs(second)).await;
            let result = background.get(async move {
                sleep(Duration::from_secs(5)).await;
                second
            });
            assert_eq!(result.as_deref().copied(), expected, "{second}");
        }
    }
}
