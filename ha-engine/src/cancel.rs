//! Cancellation of long-running work.

use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use tokio::sync::watch;

/// The requested level of cancellation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Level {
    Continue,
    /// Stop, unless an interruption would do damage.
    WindDown,
    Stop,
}

/// A cancellation token. Clones share the flag.
#[derive(Clone, Debug)]
pub struct Cancel {
    level: watch::Receiver<Level>,
    /// The lowest level that cancels the work.
    threshold: Level,
    extra_condition: Option<Condition>,
}

/// An additional condition that cancels the work.
#[derive(Clone)]
struct Condition(Arc<AssertUnwindSafe<Box<dyn Fn() -> bool + Send + Sync>>>);

impl fmt::Debug for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Condition")
    }
}

/// The handle that cancels its tokens. Dropping it without cancelling lets the work finish.
#[derive(Debug)]
pub struct CancelSource(watch::Sender<Level>);

impl CancelSource {
    /// Creates a source that is not cancelled.
    pub fn new() -> Self {
        Self(watch::Sender::new(Level::Continue))
    }

    /// Returns a token that observes this source.
    pub fn token(&self) -> Cancel {
        Cancel { level: self.0.subscribe(), threshold: Level::WindDown, extra_condition: None }
    }

    /// Cancels all tokens of this source. Idempotent.
    pub fn cancel(&self) {
        self.0.send_replace(Level::Stop);
    }

    /// Cancels all work except uninterruptible work, which stops only for [`CancelSource::cancel`].
    pub fn wind_down(&self) {
        self.0.send_modify(|level| *level = Level::WindDown.max(*level));
    }
}

impl Default for CancelSource {
    fn default() -> Self {
        Self::new()
    }
}

impl Cancel {
    /// Returns a token that is never cancelled.
    pub fn never() -> Self {
        CancelSource::new().token()
    }

    /// Returns a copy of this token that ignores a wind-down, for uninterruptible work.
    pub fn outright(&self) -> Self {
        Self { threshold: Level::Stop, ..self.clone() }
    }

    /// Returns a copy of this token whose [`is_cancelled`](Self::is_cancelled) is also true while `condition` holds. The work evaluates
    /// the condition itself, so the result does not depend on which task runs first after the process was frozen.
    pub(crate) fn or_when(&self, condition: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self { extra_condition: Some(Condition(Arc::new(AssertUnwindSafe(Box::new(condition))))), ..self.clone() }
    }

    /// Whether the work has been cancelled.
    pub fn is_cancelled(&self) -> bool {
        let is_requested = *self.level.borrow() >= self.threshold;
        is_requested || self.extra_condition.as_ref().is_some_and(|Condition(holds)| (holds.0)())
    }

    /// Waits for the cancellation. Cancel safe.
    pub async fn cancelled(&self) {
        let (mut level, threshold) = (self.level.clone(), self.threshold);
        if level.wait_for(|level| *level >= threshold).await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::CancelSource;

    #[test]
    fn outright_token_ignores_wind_down() {
        let source = CancelSource::new();
        let (normal, outright) = (source.token(), source.token().outright());
        let cancelled = || (normal.is_cancelled(), outright.is_cancelled());
        assert_eq!(cancelled(), (false, false));
        source.wind_down();
        assert_eq!(cancelled(), (true, false));
        source.cancel();
        source.wind_down();
        assert_eq!(cancelled(), (true, true));
    }
}
