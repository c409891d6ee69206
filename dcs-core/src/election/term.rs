//! One leadership, from its acquisition to its end.
//!
//! ```text
//!   sent_at                       stop_at        valid_until
//!   ───┼──────────────────────────────┼───────────────┼────►
//!      │ the leadership is valid      │ the work has  │ others
//!      │ and each renewal moves this ►│ to stop       │ may lead
//! ```
//!
//! The first task to check the state after `stop_at` ends the term. The renewing task and the working task share that state, so they agree.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};

use crate::{Clock, Error, LeaderLease, Moment};

/// The maximum sleep between checks of the lease clock, which unlike tokio's timers keeps running during suspend.
const CLOCK_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum size of a published value, in bytes. Escaped as JSON, it still fits in a Kubernetes annotation.
const MAX_VALUE: usize = 16 << 10;

pub(super) fn oversized(value: &str) -> Option<String> {
    (value.len() > MAX_VALUE).then(|| format!("the value has {} bytes; at most {MAX_VALUE} are allowed", value.len()))
}

/// Why a leadership ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Lost {
    /// The lease is about to end, and could not be renewed in time.
    #[error("the leader lock could not be renewed in time")]
    NotRenewed,
    /// The lock was deleted, expired early or belongs to a PostgreSQL cluster. Also after `Election::leave` and `Store::close`.
    #[error("the leader lock was taken over or deleted")]
    TakenAway,
}

/// Why [`Leadership::set_value`] failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum UpdateError {
    /// The value is too long, or the election publishes no values.
    #[error("{0}")]
    Invalid(String),
    /// The leadership is over.
    #[error(transparent)]
    Lost(#[from] Lost),
    /// The write failed. The leadership continues.
    #[error(transparent)]
    Store(#[from] Error),
}

/// A request to publish another value. The reply is whether the stored token was still that of this leadership.
pub(super) struct Update {
    pub(super) value: String,
    pub(super) reply: oneshot::Sender<Result<bool, Error>>,
}

pub(super) type Updates = mpsc::Receiver<Update>;

/// State shared by the working task and the renewing task.
pub(super) struct Term {
    clock: Arc<dyn Clock>,
    margin: Duration,
    state: watch::Sender<State>,
}

#[derive(Clone, Copy)]
struct State {
    lease: LeaderLease,
    over: Option<Lost>,
    /// The work has stopped, although the lease may still be valid.
    resigned: bool,
    /// The leadership was dropped.
    dropped: bool,
}

impl State {
    /// The time from which no new work may start.
    fn stop_at(&self, margin: Duration) -> Moment {
        let length = self.lease.valid_until() - self.lease.sent_at();
        self.lease.valid_until().saturating_sub(margin.min(length / 2))
    }

    /// Whether the term has ended.
    fn is_over(&self) -> bool {
        self.over.is_some() || self.resigned || self.dropped
    }
}

impl Term {
    /// The term that begins with `lease`; `None` if it has already ended.
    pub(super) fn begin(clock: Arc<dyn Clock>, lease: LeaderLease, margin: Duration) -> Option<Arc<Self>> {
        let state = State { lease, over: None, resigned: false, dropped: false };
        let term = Self { clock, margin, state: watch::Sender::new(state) };
        (!term.is_over()).then(|| Arc::new(term))
    }

    /// The current state, after checking the clock.
    fn current_state(&self) -> State {
        self.state.send_if_modified(|state| {
            let runs_out = !state.is_over() && self.clock.now() >= state.stop_at(self.margin);
            if runs_out {
                state.over = Some(Lost::NotRenewed);
            }
            runs_out
        });
        *self.state.borrow()
    }

    /// Applies a renewal, even a shorter one: the lock may now be bound to another handle. Has no effect after the term has ended.
    pub(super) fn extend(&self, lease: LeaderLease) {
        self.current_state();
        self.state.send_if_modified(|state| {
            let latest = state.lease.latest(lease);
            !state.is_over() && std::mem::replace(&mut state.lease, latest) != latest
        });
    }

    /// Ends the term before its lease does.
    pub(super) fn revoke(&self) {
        self.state.send_if_modified(|state| {
            let ends = !state.is_over();
            if ends {
                state.over = Some(Lost::TakenAway);
            }
            ends
        });
    }

    /// When the request that proved the current lease was sent.
    pub(super) fn proved_at(&self) -> Moment {
        self.state.borrow().lease.sent_at()
    }

    /// The time remaining until the term ends, unless it is renewed.
    pub(super) fn remaining(&self) -> Duration {
        self.state.borrow().stop_at(self.margin).saturating_since(self.clock.now())
    }

    /// Whether the term has ended.
    pub(super) fn is_over(&self) -> bool {
        self.current_state().is_over()
    }

    /// Whether no work can still rely on the term: it was resigned, or the lease has ended.
    pub(super) fn is_vacant(&self) -> bool {
        let state = self.current_state();
        state.resigned || !state.lease.is_valid(self.clock.now())
    }

    /// Completes when the term has ended.
    pub(super) async fn over(&self) {
        self.until(|state| state.is_over(), |state| state.stop_at(self.margin)).await;
    }

    /// Completes when no work can still rely on the term.
    pub(super) async fn vacant(&self) {
        self.until(|state| state.resigned, |state| state.lease.valid_until()).await;
    }

    /// Completes when `done` holds, or when the clock reaches the moment that `at` returns.
    async fn until(&self, done: impl Fn(&State) -> bool, at: impl Fn(&State) -> Moment) {
        let mut changes = self.state.subscribe();
        loop {
            changes.mark_unchanged();
            let state = self.current_state();
            let left = at(&state).saturating_since(self.clock.now());
            if done(&state) || left.is_zero() {
                return;
            }
            tokio::select! {
                biased;
                // Cannot fail, because `self` owns the sender.
                _ = changes.changed() => {}
                () = tokio::time::sleep(left.min(CLOCK_POLL_INTERVAL)) => {}
            }
        }
    }
}

/// Proof of being the leader, renewed in the background as long as it is held.
///
/// Dropping it stops the renewals. The work may still be running, so others can lead only once the lease expires, up to a ttl later.
/// [`Leadership::resign`] releases the lock at once.
pub struct Leadership {
    term: Arc<Term>,
    token: Option<u64>,
    updates: mpsc::Sender<Update>,
    /// The result of releasing the lock.
    released: oneshot::Receiver<Result<(), Error>>,
    /// The caller has received this leadership and may act on it.
    delivered: bool,
}

impl Leadership {
    /// A leadership not yet delivered to the caller. If it is dropped before delivery, it is resigned.
    pub(super) fn new(term: Arc<Term>, token: Option<u64>, released: oneshot::Receiver<Result<(), Error>>) -> (Self, Updates) {
        let (updates, received) = mpsc::channel(1);
        (Self { term, token, updates, released, delivered: false }, received)
    }

    /// Marks the leadership as delivered to the caller.
    pub(super) fn mark_delivered(mut self) -> Self {
        self.delivered = true;
        self
    }

    /// The current lease. Call this before each action. Pass the lease to the code that acts so that it can check the clock again, or pass
    /// its end to a receiver that can reject late requests.
    ///
    /// # Errors
    ///
    /// The leadership has ended permanently. Running work must finish before the last lease ends.
    pub fn lease(&self) -> Result<LeaderLease, Lost> {
        let state = self.term.current_state();
        state.over.map_or(Ok(state.lease), Err)
    }

    /// A number that is higher for every later leadership of this election. Send it with each write, and have the receiver refuse a
    /// token below the highest that it has seen. `None` only for an election from [`Election::start`](super::Election::start).
    ///
    /// The counter is kept in the store. After a restore or a wipe, a leader continues from the highest token that it has seen itself or
    /// that the store still holds, so **a candidate that started later may repeat a token**. Raise the stored token first.
    pub fn fencing_token(&self) -> Option<u64> {
        self.token
    }

    /// Replaces the [published value](super::ElectionBuilder::value), also for this candidate's later leaderships. The token stays.
    ///
    /// # Errors
    ///
    /// See [`UpdateError`].
    ///
    /// # Cancel safety
    ///
    /// The value may still be published after the future is dropped.
    pub async fn set_value(&self, value: impl Into<String>) -> Result<(), UpdateError> {
        let value = value.into();
        let unsupported = || "`Election::start` publishes no value; use `Election::builder`".to_owned();
        if let Some(problem) = oversized(&value).or_else(|| self.token.is_none().then(unsupported)) {
            return Err(UpdateError::Invalid(problem));
        }
        let (reply, outcome) = oneshot::channel();
        let written = async {
            self.updates.send(Update { value, reply }).await.ok()?;
            outcome.await.ok()
        };
        if self.hold(written).await?.transpose()? == Some(true) {
            return Ok(());
        }
        self.term.revoke();
        Err(Lost::TakenAway.into())
    }

    /// Completes when the leadership ends: one margin before the lease does, or as soon as the store reports the lock lost.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future loses nothing.
    pub async fn lost(&self) -> Lost {
        self.term.over().await;
        // If no reason was recorded, the term must have ended by the clock.
        self.term.current_state().over.unwrap_or(Lost::NotRenewed)
    }

    /// Runs `work` while the leadership lasts, and drops it at its current await point if the leadership ends first. `work` must not block
    /// the thread, and must stop any tasks that it spawned.
    ///
    /// # Errors
    ///
    /// The leadership was lost before the work had ended.
    pub async fn hold<T>(&self, work: impl Future<Output = T>) -> Result<T, Lost> {
        tokio::select! {
            biased;
            lost = self.lost() => Err(lost),
            done = work => Ok(done),
        }
    }

    /// Releases the lock, so that another candidate can lead at once. All work as leader must have ended. This candidate's next campaign
    /// waits a second to let the others go first.
    ///
    /// # Errors
    ///
    /// The lock may still exist. The release is retried in the background until the lock expires.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not undo the resignation.
    pub async fn resign(mut self) -> Result<(), Error> {
        self.term.state.send_modify(|state| state.resigned = true);
        // If the task is gone, nothing renews the lock either.
        (&mut self.released).await.unwrap_or(Ok(()))
    }
}

impl Drop for Leadership {
    fn drop(&mut self) {
        self.term.state.send_modify(|state| {
            state.dropped = true;
            state.resigned |= !self.delivered;
        });
    }
}

impl fmt::Debug for Leadership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Leadership").field("lease", &self.lease()).finish_non_exhaustive()
    }
}

#[cfg(all(test, feature = "memory"))]
mod tests {
    use super::*;
    use crate::TokioClock;

    const TTL: Duration = Duration::from_secs(20);
    const MARGIN: Duration = Duration::from_secs(2);

    fn term() -> (Arc<dyn Clock>, Arc<Term>, Leadership) {
        let clock: Arc<dyn Clock> = Arc::new(TokioClock::default());
        let lease = LeaderLease::granted(clock.now(), TTL);
        let term = Term::begin(Arc::clone(&clock), lease, MARGIN).expect("a fresh lease");
        let leadership = Leadership::new(Arc::clone(&term), None, oneshot::channel().1).0.mark_delivered();
        (clock, term, leadership)
    }

    #[tokio::test(start_paused = true)]
    async fn late_renewal_does_not_revive_the_term() {
        for late in [Duration::ZERO, MARGIN / 2, TTL] {
            let (clock, term, leadership) = term();
            tokio::time::advance(TTL - MARGIN + late).await;
            // The clock has not been checked since, and the new lease is valid.
            term.extend(LeaderLease::granted(clock.now(), TTL));
            assert_eq!(leadership.lease(), Err(Lost::NotRenewed), "{late:?} after it was over");
            assert_eq!(leadership.lost().await, Lost::NotRenewed);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn older_lease_does_not_shorten_newer_lease() {
        let (clock, term, leadership) = term();
        let older = leadership.lease();
        tokio::time::advance(TTL / 2).await;
        let newer = LeaderLease::granted(clock.now(), TTL);
        term.extend(newer);
        term.extend(older.expect("it was good"));
        assert_eq!(leadership.lease(), Ok(newer));
    }

    #[tokio::test(start_paused = true)]
    async fn first_loss_reason_is_kept() {
        let (_, term, leadership) = term();
        term.revoke();
        tokio::time::advance(TTL * 2).await;
        assert_eq!(leadership.lost().await, Lost::TakenAway);
        assert!(term.is_over() && term.is_vacant());
    }

    #[tokio::test(start_paused = true)]
    async fn lease_already_within_margin_starts_no_term() {
        let clock: Arc<dyn Clock> = Arc::new(TokioClock::default());
        let lease = LeaderLease::granted(clock.now(), TTL);
        tokio::time::advance(TTL - MARGIN).await;
        assert!(Term::begin(clock, lease, MARGIN).is_none());
    }

    /// A leadership that was delivered and then dropped blocks others until its lease ends.
    #[tokio::test(start_paused = true)]
    async fn only_undelivered_leadership_resigns_on_drop() {
        let (_, seen, leadership) = term();
        drop(leadership);
        assert!(seen.is_over() && !seen.is_vacant(), "whoever had it may still be working");
        // This leadership is sent to the caller, but never received.
        let (_, unseen, mut leadership) = term();
        leadership.delivered = false;
        let (reply, outcome) = oneshot::channel();
        assert!(reply.send(leadership).is_ok());
        assert!(!unseen.is_over());
        drop(outcome);
        assert!(unseen.is_vacant());
    }
}
