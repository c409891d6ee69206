//! Fencing tokens for work on the primary. They use the same counter in the store as the tokens of an election.

use std::time::Duration;

use dcs_core::model::Announcement;
use dcs_core::{Deadline, Error};

use super::EngineHandle;
use super::primary_work::NotPrimary;

/// The interval between attempts to obtain a token.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Why [`EngineHandle::while_primary_with_token`] did not finish its work.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WorkError {
    /// This node is not, or is no longer, the primary.
    #[error(transparent)]
    NotPrimary(#[from] NotPrimary),
    /// The store denies access, has no fencing tokens, or holds a malformed one. The work has not started.
    #[error(transparent)]
    Store(#[from] Error),
}

impl EngineHandle {
    /// Like [`EngineHandle::while_primary`], but also passes `work` a fencing token. All work in one leadership term gets the same token,
    /// and each later term of the cluster gets a higher one. The first call in a term waits for the store.
    ///
    /// # Errors
    ///
    /// See [`WorkError`].
    pub async fn while_primary_with_token<T, F: Future<Output = T>>(&self, work: impl FnOnce(u64) -> F) -> Result<T, WorkError> {
        self.while_primary(async { Ok(work(self.fencing_token().await?).await) }).await?
    }

    async fn fencing_token(&self) -> Result<u64, Error> {
        let leadership = self.work.leadership();
        let mut last = self.work.token.lock().await;
        loop {
            if let Some((_, token)) = last.filter(|(taken_in, _)| *taken_in == leadership) {
                return Ok(token);
            }
            match self.take_token().await {
                Ok(Some(token)) => *last = Some((leadership, token)),
                Err(error) if error.is_permanent() => return Err(error),
                Ok(None) | Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Claims the next token after one that was read while this node held the lock. The store refuses the claim if a successor has taken
    /// that token, so a node that stalls here cannot obtain a higher token than its successor.
    async fn take_token(&self) -> Result<Option<u64>, Error> {
        let deadline = Deadline::after(self.snapshot().settings.global.retry_timeout);
        self.load_view(deadline).await?;
        // Read the token before checking the lock: a concurrent load can replace it with a successor's token.
        let token = self.work.record_token(self.dcs.announcement()).saturating_add(1);
        if self.load_view(deadline).await?.leader_name() != Some(&self.me) {
            return Ok(None);
        }
        let announcement = Announcement::new(token, self.me.clone(), "");
        Ok(self.dcs.announce(&announcement, deadline).await?.then(|| {
            self.work.record_token(Some(announcement));
            token
        }))
    }
}
