//! Runs a host's work only while this node is the primary.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use dcs_core::model::Announcement;
use dcs_core::{Deadline, Moment};
use tokio::sync::{Mutex, watch};

use super::{EngineGone, EngineHandle};
use crate::driver::Fence;

/// How often a clock without an alarm is read. Timers do not advance while the machine is suspended.
const CLOCK_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// This node is not, or is no longer, the primary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, thiserror::Error)]
#[error("this node is not the primary")]
#[non_exhaustive]
pub struct NotPrimary;

/// Links the engine with the work that [`EngineHandle::while_primary`] runs.
#[derive(Clone, Debug, Default)]
pub(crate) struct PrimaryWork {
    /// A counter that advances when a leadership term ends. Each piece of work holds one receiver.
    leadership: watch::Sender<u64>,
    /// The last leadership term that obtained a fencing token, and that token.
    pub(super) token: Arc<Mutex<Option<(u64, u64)>>>,
    /// The highest token that this node has seen. It is kept when the store is restored or wiped.
    highest: Arc<AtomicU64>,
}

impl PrimaryWork {
    /// Cancels all current work.
    pub(crate) fn cancel(&self) {
        self.leadership.send_modify(|leadership| *leadership += 1);
    }

    /// Records the token of `announcement`, and returns the highest token seen so far.
    pub(crate) fn record_token(&self, announcement: Option<Announcement>) -> u64 {
        let token = announcement.map_or(0, |announcement| announcement.token);
        self.highest.fetch_max(token, Ordering::Relaxed).max(token)
    }

    pub(super) fn leadership(&self) -> u64 {
        *self.leadership.borrow()
    }

    pub(crate) fn is_running(&self) -> bool {
        !self.leadership.is_closed()
    }

    /// Waits until all work has been dropped. Returns `false` if `deadline` comes first.
    pub(crate) async fn ended(&self, deadline: Deadline) -> bool {
        deadline.bound("work in `while_primary`", self.leadership.closed()).await.is_ok()
    }
}

impl EngineHandle {
    /// Runs `work` while the local PostgreSQL is the primary. Drops it as soon as PostgreSQL stops or restarts, when the lock is lost, or
    /// a second before the lease expires.
    ///
    /// **The engine releases the lock only after `work` has been dropped**, so it does not overlap with work on the next primary, unless
    /// the lock is deleted from the store. Work that blocks its thread cannot be dropped; the engine then waits until its lease ends, and
    /// no longer. `work` is responsible for ending the tasks that it has spawned.
    ///
    /// # Errors
    ///
    /// This node is not the primary, or stopped being the primary before `work` had finished.
    pub async fn while_primary<T>(&self, work: impl Future<Output = T>) -> Result<T, NotPrimary> {
        // The receiver is created before the first check, and dropped after `work`.
        let mut cancelled = self.work.leadership.subscribe();
        let mut work = std::pin::pin!(work);
        // The check comes before every poll, so work that was starved does not resume after the lease.
        let checked = std::future::poll_fn(|context| {
            if self.may_work() { work.as_mut().poll(context).map(Ok) } else { std::task::Poll::Ready(Err(NotPrimary)) }
        });
        tokio::select! {
            biased;
            _ = cancelled.changed() => Err(NotPrimary),
            done = checked => done,
            () = self.until_demoted() => Err(NotPrimary),
        }
    }

    /// Waits until [`EngineHandle::while_primary`] would run work.
    ///
    /// # Errors
    ///
    /// The engine has exited.
    pub async fn until_primary(&self) -> Result<(), EngineGone> {
        let mut snapshots = self.subscribe();
        while !self.may_work() {
            snapshots.changed().await.map_err(|_| EngineGone)?;
        }
        Ok(())
    }

    /// Completes when work must end. It wakes only for a new snapshot, a change of the server's state, and the end of the lease.
    async fn until_demoted(&self) {
        let (mut snapshots, mut states) = (self.subscribe(), self.postgres.subscribe());
        loop {
            snapshots.mark_unchanged();
            states.mark_unchanged();
            let Some(until) = self.work_until() else { return };
            let due = self.clock.alarm(until).unwrap_or_else(|| Box::pin(tokio::time::sleep(CLOCK_POLL_INTERVAL)));
            tokio::select! {
                biased;
                Ok(()) = snapshots.changed() => {}
                Ok(()) = states.changed() => {}
                () = self.mailbox.closed() => {}
                () = due => {}
            }
        }
    }

    fn may_work(&self) -> bool {
        self.work_until().is_some()
    }

    /// Returns the time at which work must end, or `None` if no work may run now.
    fn work_until(&self) -> Option<Moment> {
        let until = Fence::stop_at(self.primary_lease()?);
        (!self.mailbox.is_closed() && self.clock.now() < until).then_some(until)
    }
}
