//! Cancellation of long-running work.

use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use tokio::sync::watch;

/// The requested level of cancellation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Wish {
    GoOn,
    /// Stop, unless an interruption would do damage.
    WindDown,
    End,
}

/// A cancellation token. Clones share the flag.
#[derive(Clone, Debug)]
pub struct Cancel {
    wish: watch::Receiver<Wish>,
    /// The lowest level that cancels the work.
    heeds: Wish,
    also: Option<Condition>,
}

/// A second reason to cancel.
#[derive(Clone)]
struct Condition(Arc<AssertUnwindSafe<Box<dyn Fn() -> bool + Send + Sync>>>);

impl fmt::Debug for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Condition")
    }
}

/// The side that cancels. Dropping it without cancelling lets the work finish.
#[derive(Debug)]
pub struct CancelSource(watch::Sender<Wish>);

impl CancelSource {
    /// A new flag, not cancelled.
    pub fn new() -> Self {
        Self(watch::Sender::new(Wish::GoOn))
    }

    /// A token that observes this source.
    pub fn token(&self) -> Cancel {
        Cancel { wish: self.0.subscribe(), heeds: Wish::WindDown, also: None }
    }

    /// Cancels. Idempotent.
    pub fn cancel(&self) {
        self.0.send_replace(Wish::End);
    }

    /// Cancels all work except what must not be interrupted, which stops only for [`CancelSource::cancel`].
    pub fn wind_down(&self) {
        self.0.send_modify(|wish| *wish = Wish::WindDown.max(*wish));
    }
}

impl Default for CancelSource {
    fn default() -> Self {
        Self::new()
    }
}

impl Cancel {
    /// A token that is never cancelled.
    pub fn never() -> Self {
        CancelSource::new().token()
    }

    /// The same token for work that must not be interrupted by a wind-down.
    pub fn outright(&self) -> Self {
        Self { heeds: Wish::End, ..self.clone() }
    }

    /// The same flag, which [`is_cancelled`](Self::is_cancelled) also reports while `condition` holds. The work evaluates the
    /// condition itself, so the answer does not depend on which task runs first after the process was frozen.
    pub(crate) fn or_when(&self, condition: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self { also: Some(Condition(Arc::new(AssertUnwindSafe(Box::new(condition))))), ..self.clone() }
    }

    /// Whether it was cancelled.
    pub fn is_cancelled(&self) -> bool {
        let wished = *self.wish.borrow() >= self.heeds;
        wished || self.also.as_ref().is_some_and(|Condition(holds)| (holds.0)())
    }

    /// Waits for the cancellation. Cancel safe.
    pub async fn cancelled(&self) {
        let (mut wish, heeds) = (self.wish.clone(), self.heeds);
        if wish.wait_for(|wish| *wish >= heeds).await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::CancelSource;

    #[test]
    fn what_must_not_be_left_half_done_heeds_only_an_outright_cancellation() {
        let source = CancelSource::new();
        let (usual, outright) = (source.token(), source.token().outright());
        let cancelled = || (usual.is_cancelled(), outright.is_cancelled());
        assert_eq!(cancelled(), (false, false));
        source.wind_down();
        assert_eq!(cancelled(), (true, false));
        source.cancel();
        source.wind_down();
        assert_eq!(cancelled(), (true, true));
    }
}
