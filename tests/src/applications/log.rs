//! What an application has printed. Pure.

use std::time::Duration;

/// One transaction.
#[derive(Clone, Debug)]
pub(super) struct Attempt {
    pub(super) is_committed: bool,
    pub(super) worker: usize,
    pub(super) number: u64,
    /// The Unix time of its end.
    pub(super) at: Duration,
    line: String,
}

/// What an event has cost an application.
#[derive(Clone, Debug)]
pub struct Impact {
    /// The longest time between two commits of any one worker.
    pub stall: Duration,
    /// The errors of the failed transactions.
    pub failures: Vec<String>,
}

/// Skips the driver's own messages, and a last line that is still being written.
pub(super) fn parse(output: &str) -> Vec<Attempt> {
    let attempt = |line: &str| {
        let mut words = line.strip_suffix('\n')?.split(' ');
        let is_committed = words.next().filter(|word| ["committed", "failed"].contains(word))? == "committed";
        let (worker, number, at) = (words.next()?.parse().ok()?, words.next()?.parse().ok()?, words.next()?.parse().ok()?);
        Some(Attempt { is_committed, worker, number, at: Duration::from_millis(at), line: line.trim().to_owned() })
    };
    output.split_inclusive('\n').filter_map(attempt).collect()
}

/// The times of one worker's commits.
pub(super) fn commits_of(attempts: &[Attempt], worker: usize) -> impl Iterator<Item = Duration> {
    attempts.iter().filter(move |attempt| attempt.is_committed && attempt.worker == worker).map(|attempt| attempt.at)
}

pub(super) fn impact_since(attempts: &[Attempt], workers: usize, since: Duration) -> Impact {
    let longest_gap = |worker| {
        let commits = Vec::from_iter(commits_of(attempts, worker));
        commits.array_windows().filter(|[_, next]| *next >= since).map(|[last, next]| next.saturating_sub(*last)).max()
    };
    let failed = attempts.iter().filter(|attempt| !attempt.is_committed && attempt.at >= since);
    Impact { stall: (0..workers).filter_map(longest_gap).max().unwrap_or_default(), failures: failed.map(|it| it.line.clone()).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slowest_worker_determines_the_stall() {
        let output = "failed 0 0 5 early\ncommitted 0 1 900\ncommitted 1 0 950\na warning\nfailed 1 1 1500 lost\n\
                      committed 0 2 2000\ncommitted 1 2 9950\ncommitted 0 3 2100\ncommitted 0 4 99";
        let impact = impact_since(&parse(output), 2, Duration::from_secs(1));
        assert_eq!((impact.stall, impact.failures), (Duration::from_secs(9), vec!["failed 1 1 1500 lost".to_owned()]));
    }
}
