//! Waits for relevant changes.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::KeyValueDcs;
use super::cache::{Relevance, Watcher};
use crate::keys::Key;
use crate::{Change, ChangeKind, Changes, Consistency, Deadline, Error, Interest, KeyValueStore, Wake};

/// The pause after a failed watch, so that an unreachable store causes a timeout instead of a busy loop.
pub(super) const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(1);
/// The pause after a watch that returned no relevant key and no reason for returning.
pub(super) const PAUSE_AFTER_EMPTY_POLL: Duration = Duration::from_millis(200);

/// The outcome of polling the watch once.
enum PollOutcome {
    /// A relevant key may have changed.
    Relevant,
    /// The changes were irrelevant, or predate a rollback. More may be pending, so poll again immediately.
    Irrelevant,
    /// The watch identified no changed key.
    Empty,
}

impl KeyValueDcs {
    pub(super) async fn wait_for(&self, interest: Interest, timeout: Duration) -> Wake {
        let longer = if interest.status { self.store.capabilities().follower_delay } else { Duration::ZERO };
        let deadline = Deadline::after(timeout + longer);
        tokio::select! {
            // A pending wake-up takes precedence.
            biased;
            () = self.wake.notified() => Wake::Changed,
            wake = self.watch(interest, deadline) => wake,
        }
    }

    async fn watch(&self, interest: Interest, deadline: Deadline) -> Wake {
        while !deadline.has_passed() {
            if self.cache().take_rollback() {
                return Wake::Changed;
            }
            // Without a load, or a load since the last rollback, there is no position to watch from.
            if self.cache().cursor().is_none() {
                sleep_until(deadline.instant()).await;
                break;
            }
            let pause = match deadline.bound("wait for a change", self.poll_watch(interest, deadline)).await {
                Ok(Ok(PollOutcome::Relevant)) => return Wake::Changed,
                Ok(Ok(PollOutcome::Irrelevant)) => continue,
                Ok(Ok(PollOutcome::Empty)) => PAUSE_AFTER_EMPTY_POLL,
                Ok(Err(error)) => {
                    tracing::debug!(error = error.chain(), "the watch failed; retrying");
                    PAUSE_AFTER_FAILURE
                }
                Err(_) => break,
            };
            sleep_until(deadline.instant().min(Instant::now() + pause)).await;
        }
        Wake::TimedOut
    }

    async fn poll_watch(&self, interest: Interest, deadline: Deadline) -> Result<PollOutcome, Error> {
        let watcher = Watcher { path: &self.path, name: &self.name, interest };
        let (rollbacks, after) = (self.store.rollbacks(), self.cache().cursor().unwrap_or_default());
        let Changes { keys, unnamed, cursor } = self.store.wait_for_changes(self.path.prefix(), after, deadline).await?;
        if self.store.rollbacks() != rollbacks {
            return Ok(PollOutcome::Irrelevant);
        }
        if unnamed || self.may_be_own_renewal(&keys) {
            // The events do not show what has changed. Comparing a fresh read with the cache finds the changes that still have an effect.
            let now = self.store.read(self.path.prefix(), Consistency::Relaxed, deadline).await?;
            let mut cache = self.cache();
            if cache.rollbacks() != rollbacks {
                return Ok(PollOutcome::Irrelevant);
            }
            let relevant = cache.differs(&now, &watcher);
            cache.advance_cursor(cursor.max(now.cursor));
            return Ok(if relevant { PollOutcome::Relevant } else { PollOutcome::Empty });
        }
        let relevance = self.cache().relevance(&keys, &watcher);
        let relevant = match relevance {
            Relevance::Relevant => true,
            Relevance::NeedsRead(keys) => self.any_state_changed(keys, deadline).await?,
            Relevance::Irrelevant => false,
        };
        let mut cache = self.cache();
        // Report each change only once. If the next load fails, a later load still shows the change, and the caller must not be
        // woken repeatedly by a change that it cannot read.
        if cache.rollbacks() == rollbacks {
            cache.advance_cursor(cursor);
        }
        Ok(match (relevant, keys.is_empty()) {
            (true, _) => PollOutcome::Relevant,
            (false, false) => PollOutcome::Irrelevant,
            (false, true) => PollOutcome::Empty,
        })
    }

    /// Whether `changes` may report a renewal of this member's own lock without a revision that identifies it. A leader that woke up
    /// for each of those would renew in a busy loop.
    fn may_be_own_renewal(&self, changes: &[Change]) -> bool {
        let lock = self.key(Key::Leader);
        let is_anonymous_write = |change: &Change| change.key == lock && change.kind != ChangeKind::Deleted && change.revision.is_none();
        self.store.capabilities().liveness_per_key && changes.iter().any(is_anonymous_write)
    }

    /// Whether one of these members has changed its state since the last load. For watches that report only key names: one small read is
    /// cheaper than a cycle of the caller for every position update.
    async fn any_state_changed(&self, keys: BTreeSet<String>, deadline: Deadline) -> Result<bool, Error> {
        for key in keys {
            let now = self.store.get(&key, deadline).await?;
            if now.is_some_and(|entry| self.cache().has_state_changed(&entry)) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
