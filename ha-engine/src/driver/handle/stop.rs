//! Stops PostgreSQL on request, while the engine keeps running.

use tokio::sync::oneshot;

use super::EngineHandle;

/// Why PostgreSQL has not stopped cleanly.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StopError {
    /// The request was refused, and nothing has changed.
    #[error("{0}")]
    Refused(String),
    /// The shutdown failed. The server may or may not be running.
    #[error("{0}")]
    Failed(String),
}

pub(crate) type StopReply = oneshot::Sender<Result<(), StopError>>;

impl EngineHandle {
    /// Shuts PostgreSQL down cleanly, without a time limit. It stays down until a restart or the end of maintenance mode.
    ///
    /// # Errors
    ///
    /// The cluster is not in maintenance mode, another task is running, or the shutdown has failed.
    ///
    /// # Cancel safety
    ///
    /// The shutdown continues. Another call waits for the same shutdown.
    #[doc(hidden)]
    pub async fn stop_postgres(&self) -> Result<(), StopError> {
        let (reply, outcome) = oneshot::channel();
        self.stops.send(reply).await.map_err(|_| StopError::Failed(super::EngineGone.to_string()))?;
        outcome.await.map_err(|_| StopError::Failed("the stop was interrupted".to_owned()))?
    }
}
