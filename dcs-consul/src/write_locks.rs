//! Serializes this client's writes to each key, even if their callers are cancelled.
//!
//! Consul may apply a cancelled write after a later request. So a write continues without its caller until it completes or times out, and
//! the next read or write of that key waits for it. This orders the requests of one client only.

use std::collections::HashMap;
use std::future::Future;
use std::sync::{Arc, Mutex, PoisonError};

use dcs_core::Deadline;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::error::Failure;

/// A write lock for each key that was ever written. Entries are never removed, because a member writes only about a dozen keys.
#[derive(Debug, Default)]
pub(crate) struct WriteLocks(Mutex<HashMap<String, Arc<Semaphore>>>);

impl WriteLocks {
    /// Waits until no write of `key` is in flight, and returns the key's lock.
    pub(crate) async fn wait(&self, key: &str, deadline: Deadline) -> Result<OwnedSemaphorePermit, Failure> {
        let semaphore = {
            let mut locks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            Arc::clone(locks.entry(key.to_owned()).or_insert_with(|| Arc::new(Semaphore::new(1))))
        };
        let permit = deadline.bound("an earlier write of the same key", semaphore.acquire_owned()).await;
        let permit = permit.map_err(Failure::never_sent)?;
        permit.map_err(Failure::never_sent)
    }

    /// Runs `write` while holding the lock for `key`.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future before the lock is acquired cancels the write; after that, the write continues in the background.
    pub(crate) async fn write<T, F>(&self, key: &str, deadline: Deadline, write: F) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, Failure>> + Send + 'static,
        T: Send + 'static,
    {
        let permit = self.wait(key, deadline).await?;
        let writing = tokio::spawn(async move {
            let outcome = write.await;
            drop(permit);
            outcome
        });
        writing.await.map_err(Failure::timeout)?
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use dcs_core::Fate;
    use tokio::sync::oneshot;

    use super::*;

    fn soon() -> Deadline {
        Deadline::after(Duration::from_secs(5))
    }

    #[tokio::test]
    async fn cancelled_write_blocks_the_key_until_it_completes() {
        let locks = WriteLocks::default();
        let (sender, response) = oneshot::channel();
        let first = locks.write("/a", soon(), async { response.await.map_err(Failure::timeout) });
        let gone = tokio::time::timeout(Duration::from_millis(10), first).await;
        assert!(gone.is_err(), "it has no answer yet");

        drop(locks.wait("/b", soon()).await.unwrap());
        let short = Deadline::after(Duration::from_millis(10));
        let failure = locks.write("/a", short, async { Ok(()) }).await.unwrap_err();
        assert_eq!(failure.fate, Fate::NotApplied);
        sender.send(()).unwrap();
        drop(locks.wait("/a", soon()).await.unwrap());
        locks.write("/a", soon(), async { Ok(()) }).await.unwrap();
    }
}
