//! Cancellation of long-running work.

use std::fmt;
use std::sync::Arc;

use tokio_util::sync::CancellationToken;

/// A cancellation token. Clones share the flag.
#[derive(Clone, Debug)]
pub struct Cancel {
    token: CancellationToken,
    /// The token that a wind-down does not cancel.
    outright: CancellationToken,
    extra_condition: Option<Condition>,
}

/// An additional condition that cancels the work.
#[derive(Clone)]
struct Condition(Arc<dyn Fn() -> bool + Send + Sync>);

impl fmt::Debug for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Condition")
    }
}

/// The handle that cancels its tokens. Dropping it without cancelling lets the work finish.
#[derive(Debug)]
pub struct CancelSource(Cancel);

impl CancelSource {
    /// Creates a source that is not cancelled.
    pub fn new() -> Self {
        let outright = CancellationToken::new();
        Self(Cancel { token: outright.child_token(), outright, extra_condition: None })
    }

    /// Returns a token that observes this source.
    pub fn token(&self) -> Cancel {
        self.0.clone()
    }

    /// Cancels all tokens of this source. Idempotent.
    pub fn cancel(&self) {
        self.0.outright.cancel();
    }

    /// Cancels all work except uninterruptible work, which stops only for [`CancelSource::cancel`].
    pub fn wind_down(&self) {
        self.0.token.cancel();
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
        Self { token: self.outright.clone(), ..self.clone() }
    }

    /// Returns a copy of this token whose [`is_cancelled`](Self::is_cancelled) is also true while `condition` holds. The work evaluates
    /// the condition itself, so the result does not depend on which task runs first after the process was frozen.
    pub(crate) fn or_when(&self, condition: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self { extra_condition: Some(Condition(Arc::new(condition))), ..self.clone() }
    }

    /// Whether the work has been cancelled.
    pub fn is_cancelled(&self) -> bool {
        self.token.is_cancelled() || self.extra_condition.as_ref().is_some_and(|Condition(holds)| holds())
    }

    /// Waits for the cancellation. Cancel safe.
    pub async fn cancelled(&self) {
        self.token.cancelled().await;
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
