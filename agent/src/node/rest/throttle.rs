//! Limits how often requests can trigger expensive work.

use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

/// Shares one result among requests. Runs of the work never overlap, and start at most once per period, even if requests are cancelled.
#[derive(Debug)]
pub(super) struct Throttle<T> {
    period: Duration,
    state: Mutex<State<T>>,
}

#[derive(Debug)]
struct State<T> {
    /// When the last run started.
    began: Instant,
    /// When the work may start again.
    next: Instant,
    /// The result of the last run, if it completed.
    result: Option<T>,
}

impl<T: Clone> Throttle<T> {
    pub(super) fn new(period: Duration) -> Self {
        let now = Instant::now();
        Self { period, state: Mutex::new(State { began: now, next: now, result: None }) }
    }

    /// Returns the last result if it is younger than the period, and otherwise runs `work`.
    pub(super) async fn get(&self, work: impl Future<Output = T>) -> T {
        self.reuse_or_run(|state| Instant::now() < state.next, work).await
    }

    /// Returns the result of a run that started after this call.
    pub(super) async fn get_fresh(&self, work: impl Future<Output = T>) -> T {
        let called = Instant::now();
        self.reuse_or_run(|state| state.began > called, work).await
    }

    async fn reuse_or_run(&self, is_reusable: impl FnOnce(&State<T>) -> bool, work: impl Future<Output = T>) -> T {
        let mut state = self.state.lock().await;
        if let Some(result) = state.result.clone().filter(|_| is_reusable(&state)) {
            return result;
        }
        tokio::time::sleep_until(state.next).await;
        let began = Instant::now();
        *state = State { began, next: began + self.period, result: None };
        let result = work.await;
        *state = State { began, next: Instant::now() + self.period, result: Some(result.clone()) };
        result
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn concurrent_and_cancelled_requests_cause_no_extra_runs() {
        let (throttle, runs) = (Throttle::new(Duration::from_secs(1)), Cell::new(0));
        let work = async || {
            runs.set(runs.get() + 1);
            tokio::time::sleep(Duration::from_secs(3)).await;
            runs.get()
        };
        assert_eq!(futures::future::join_all((0..100).map(|_| throttle.get(work()))).await, [1; 100]);
        // The cached result expires after 1 s. The cancelled requests then span 3.5 s and start one run per second, four in total.
        tokio::time::sleep(Duration::from_secs(1)).await;
        for _ in 0..350 {
            tokio::time::timeout(Duration::from_millis(10), throttle.get(work())).await.unwrap_err();
        }
        assert_eq!(runs.get(), 5);
    }

    #[tokio::test(start_paused = true)]
    async fn fresh_requests_share_the_next_run() {
        let (throttle, start) = (Throttle::new(Duration::from_secs(1)), Instant::now());
        let work = async || {
            let began = start.elapsed().as_secs();
            tokio::time::sleep(Duration::from_secs(3)).await;
            began
        };
        let late = async || {
            tokio::time::sleep(Duration::from_secs(1)).await;
            throttle.get_fresh(work()).await
        };
        assert_eq!(tokio::join!(throttle.get_fresh(work()), late(), late()), (0, 4, 4));
        assert_eq!(throttle.get_fresh(work()).await, 8);
    }
}
