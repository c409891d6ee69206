//! Retries with exponential backoff, within one deadline.

use std::fmt;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use crate::{Deadline, Error, ErrorKind, Fate};

const FIRST_PAUSE: Duration = Duration::from_millis(100);
/// The maximum pause, before jitter is added.
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// Keeps clients that failed together from retrying together.
const MAX_JITTER: Duration = Duration::from_millis(800);

/// Pauses that double from 100 ms to 1 s, plus random jitter.
#[derive(Debug)]
pub struct Backoff {
    pause: Duration,
    spread: u32,
}

impl Backoff {
    /// Jitter adds at most `spread` times the pause, and never more than 800 ms.
    pub const fn new(spread: u32) -> Self {
        Self { pause: FIRST_PAUSE, spread }
    }

    /// The next pause.
    pub fn next(&mut self, jitter: &Jitter) -> Duration {
        let pause = self.pause + jitter.upto(self.pause.saturating_mul(self.spread).min(MAX_JITTER));
        self.pause = (self.pause * 2).min(MAX_PAUSE);
        pause
    }
}

/// The source of randomness for backoff.
#[derive(Default)]
pub struct Jitter(Mutex<fastrand::Rng>);

impl Jitter {
    /// Reproducible jitter, for tests and simulations.
    pub fn with_seed(seed: u64) -> Self {
        Self(Mutex::new(fastrand::Rng::with_seed(seed)))
    }

    /// A random duration of at most `most`.
    pub fn upto(&self, most: Duration) -> Duration {
        most.mul_f64(self.0.lock().unwrap_or_else(PoisonError::into_inner).f64())
    }
}

impl fmt::Debug for Jitter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Jitter").finish_non_exhaustive()
    }
}

/// The retry state of one operation.
#[derive(Debug)]
pub struct Tries<'a> {
    store: &'static str,
    operation: &'static str,
    deadline: Deadline,
    jitter: &'a Jitter,
    backoff: Backoff,
    /// An earlier attempt may have been applied, or may still be.
    unknown: bool,
    /// An earlier attempt has failed.
    failed: bool,
    /// An earlier attempt already failed with `HandleGone`.
    handle_gone: bool,
    /// The error of the previous attempt. The wrapper keeps `Tries` unwind safe.
    previous: AssertUnwindSafe<Option<Error>>,
}

impl<'a> Tries<'a> {
    /// Starts tracking the attempts of `operation` in `store`. No attempt begins after `deadline`.
    pub fn new(store: &'static str, operation: &'static str, deadline: Deadline, jitter: &'a Jitter) -> Self {
        let previous = AssertUnwindSafe(None);
        Self { store, operation, deadline, jitter, backoff: Backoff::new(1), unknown: false, failed: false, handle_gone: false, previous }
    }

    /// Whether an earlier attempt may have been applied. If so, a failed condition may be caused by our own write.
    pub fn may_have_been_applied(&self) -> bool {
        self.unknown
    }

    /// Whether an earlier attempt has failed, regardless of its fate.
    pub(crate) fn have_failed(&self) -> bool {
        self.failed
    }

    /// Runs one attempt, bounded by the deadline.
    ///
    /// # Errors
    ///
    /// The attempt's own error, or a timeout with an unknown fate.
    pub async fn run<T>(&self, attempt: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        match self.deadline.bound(self.operation, attempt).await {
            Ok(outcome) => outcome,
            Err(expired) => Err(self.error(ErrorKind::Unavailable, Fate::Unknown).because(expired)),
        }
    }

    /// Pauses before the next attempt. Gives up if the error is permanent or no time is left for a retry.
    ///
    /// # Errors
    ///
    /// Returns `error` on giving up. Its fate is unknown if an earlier attempt may have been applied.
    pub async fn after(&mut self, error: Error) -> Result<(), Error> {
        self.failed = true;
        self.unknown |= error.fate == Fate::Unknown;
        let pause = match error.kind {
            ErrorKind::Denied | ErrorKind::Malformed | ErrorKind::Misconfigured => return Err(self.last(error)),
            ErrorKind::HandleGone if !self.handle_gone => {
                self.handle_gone = true;
                return Ok(());
            }
            ErrorKind::HandleGone | ErrorKind::Unavailable => self.backoff.next(self.jitter),
        };
        self.sleep(error, pause).await
    }

    /// Like [`Tries::after`], but retries an error of any kind. `pause` is the delay that the server requested; without it, the normal
    /// backoff applies.
    ///
    /// # Errors
    ///
    /// No time is left for another attempt. If the last attempt got no response and the one before was denied, the error is that denial.
    /// If the deadline interrupted the last attempt, the error keeps the cause of the one before it.
    pub async fn again(&mut self, error: Error, pause: Option<Duration>) -> Result<(), Error> {
        self.unknown |= error.fate == Fate::Unknown;
        let pause = pause.unwrap_or_else(|| self.backoff.next(self.jitter));
        self.sleep(error, pause).await
    }

    async fn sleep(&mut self, error: Error, pause: Duration) -> Result<(), Error> {
        let previous = self.previous.take();
        if pause >= self.deadline.remaining() {
            // The deadline can cut the last attempt short. That timeout would hide wrong credentials or the cause of an outage.
            let explains = |previous: &Error| match previous.kind {
                ErrorKind::Denied => true,
                kind => kind == ErrorKind::Unavailable && self.deadline.has_passed(),
            };
            let previous = previous.filter(|previous| error.kind == ErrorKind::Unavailable && explains(previous));
            return Err(self.last(previous.unwrap_or(error)));
        }
        tracing::debug!(error = error.chain(), ?pause, "{} failed; trying again", self.operation);
        *self.previous = Some(error);
        tokio::time::sleep(pause).await;
        Ok(())
    }

    /// The error for an attempt that got no response and whose outcome cannot be determined.
    pub fn undecided(&self) -> Error {
        self.error(ErrorKind::Unavailable, Fate::Unknown)
            .because("an attempt got no answer, and its effect cannot be told apart from another client's")
    }

    fn last(&self, mut error: Error) -> Error {
        if self.unknown {
            error.fate = Fate::Unknown;
        }
        error
    }

    fn error(&self, kind: ErrorKind, fate: Fate) -> Error {
        Error::new(self.store, self.operation, kind, fate)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the final error after attempts that fail immediately with `kinds`, followed by one that the deadline interrupts.
    async fn final_error(kinds: &[ErrorKind]) -> Error {
        let jitter = Jitter::with_seed(1);
        let mut tries = Tries::new("store", "renew", Deadline::after(Duration::from_secs(10)), &jitter);
        for &kind in kinds {
            tries.again(tries.error(kind, Fate::NotApplied).because("the answer"), None).await.unwrap();
        }
        let timeout = tries.run(std::future::pending::<Result<(), Error>>()).await.unwrap_err();
        tries.after(timeout).await.unwrap_err()
    }

    #[tokio::test(start_paused = true)]
    async fn final_timeout_does_not_hide_a_denial() {
        let error = final_error(&[ErrorKind::Unavailable, ErrorKind::Denied]).await;
        assert_eq!((error.kind, error.fate), (ErrorKind::Denied, Fate::Unknown));
        assert!(error.chain().ends_with("the answer"), "{}", error.chain());
    }

    #[tokio::test(start_paused = true)]
    async fn final_timeout_does_not_hide_outage_cause() {
        let error = final_error(&[ErrorKind::Unavailable]).await;
        assert_eq!((error.kind, error.fate), (ErrorKind::Unavailable, Fate::Unknown));
        assert!(error.chain().ends_with("the answer"), "{}", error.chain());
    }

    #[tokio::test(start_paused = true)]
    async fn outage_after_denial_is_reported_as_outage() {
        for kinds in [&[][..], &[ErrorKind::Denied, ErrorKind::Unavailable]] {
            assert_eq!(final_error(kinds).await.kind, ErrorKind::Unavailable, "{kinds:?}");
        }
    }
}
