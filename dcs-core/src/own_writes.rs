//! Tracks this client's writes in flight.
//!
//! A watch event can arrive before the response to the write that caused it, and would wake the writer needlessly. So events for such keys
//! are held until the response arrives. Stores with a separate watch stream use this in
//! [`wait_for_changes`](crate::KeyValueStore::wait_for_changes).

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

use crate::{Changes, Deadline};

/// The keys being written, counted once per write.
#[derive(Debug, Default)]
pub struct OwnWrites {
    keys: Mutex<HashMap<String, usize>>,
    ended: Notify,
}

/// A guard for one write. Create it before sending, and drop it on the response or on cancellation.
#[derive(Debug)]
pub struct OwnWrite<'a> {
    writes: &'a OwnWrites,
    key: String,
}

impl OwnWrites {
    /// Registers a write of `key` that is about to be sent.
    #[must_use = "the write ends when this is dropped"]
    pub fn begin(&self, key: &str) -> OwnWrite<'_> {
        *self.keys().entry(key.to_owned()).or_default() += 1;
        OwnWrite { writes: self, key: key.to_owned() }
    }

    /// Waits until no key in `changes` has a write in flight, or the deadline passes. Returns `false` if there was nothing to
    /// wait for.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn settle(&self, changes: &Changes, deadline: Deadline) -> bool {
        let mut waited = false;
        loop {
            let ended = self.ended.notified();
            tokio::pin!(ended);
            // Registers the waiter before the check, so that no write completion is missed.
            ended.as_mut().enable();
            let pending = {
                let keys = self.keys();
                changes.keys.iter().any(|change| keys.contains_key(&change.key))
            };
            if !pending || deadline.bound("the end of a write", ended).await.is_err() {
                return waited;
            }
            waited = true;
        }
    }

    fn keys(&self) -> MutexGuard<'_, HashMap<String, usize>> {
        self.keys.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for OwnWrite<'_> {
    fn drop(&mut self) {
        let mut keys = self.writes.keys();
        if let Some(count) = keys.get_mut(&self.key) {
            *count -= 1;
            if *count == 0 {
                keys.remove(&self.key);
            }
        }
        drop(keys);
        self.writes.ended.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{Change, ChangeKind};

    #[tokio::test]
    async fn watch_event_waits_for_own_write_response() {
        let writes = OwnWrites::default();
        let changes = Changes {
            keys: vec![Change { key: "/a".to_owned(), kind: ChangeKind::Changed, revision: None, entry: None }],
            ..Changes::default()
        };
        let soon = || Deadline::after(Duration::from_secs(5));
        assert!(!writes.settle(&changes, soon()).await);
        let other = writes.begin("/b");
        assert!(!writes.settle(&changes, soon()).await);

        let (first, second) = (writes.begin("/a"), writes.begin("/a"));
        let short = Deadline::after(Duration::from_millis(20));
        writes.settle(&changes, short).await;
        assert!(short.has_passed());
        drop(first);
        let end = async {
            tokio::task::yield_now().await;
            drop(second);
        };
        let (waited, ()) = tokio::join!(writes.settle(&changes, soon()), end);
        assert!(waited);
        drop(other);
        assert!(writes.keys().is_empty());
    }
}
