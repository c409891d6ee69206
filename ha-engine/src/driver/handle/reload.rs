//! A reload that reports its failure.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;

use super::{EngineGone, EngineHandle};

/// Why a reload failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReloadError {
    /// The new settings were not applied, or not all of them. Holds the place and the problem.
    #[error("{0}")]
    Rejected(String),
    /// The engine has exited.
    #[error(transparent)]
    Gone(#[from] EngineGone),
}

/// The program around an engine. It is dropped with the last handle that has it.
#[doc(hidden)]
#[async_trait]
pub trait Supervisor: Send + Sync + fmt::Debug {
    /// Waits until the components outside the engine have followed its last reload.
    async fn reloaded(&self) -> Result<(), ReloadError>;
}

impl EngineHandle {
    /// This handle, with `supervisor` as a part of its reloads.
    #[doc(hidden)]
    #[must_use]
    pub fn supervised_by(self, supervisor: Arc<dyn Supervisor>) -> Self {
        Self { supervisor: Some(supervisor), ..self }
    }

    /// Like [`EngineHandle::reload`], but reports a failure. With an agent's handle this includes the REST API and the store's
    /// credentials. Values that only PostgreSQL rejects appear in its own log.
    ///
    /// # Errors
    ///
    /// See [`ReloadError`].
    pub async fn try_reload(&self) -> Result<(), ReloadError> {
        self.reload().await?;
        self.last_reload.borrow().clone().map_or(Ok(()), Err)?;
        match &self.supervisor {
            Some(supervisor) => supervisor.reloaded().await,
            None => Ok(()),
        }
    }
}
