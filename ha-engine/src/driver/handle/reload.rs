//! Reports the outcome of a reload, and of a new dynamic configuration.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use dcs_core::model::Revision;

use super::{EngineGone, EngineHandle};

/// Why a reload failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReloadError {
    /// Some or all of the new settings were not applied. Contains the location and a description of the problem.
    #[error("{0}")]
    Rejected(String),
    /// The engine has exited.
    #[error(transparent)]
    Gone(#[from] EngineGone),
}

/// A revision of the dynamic configuration that the engine has read, and is not about to apply.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct UnappliedConfig {
    /// The revision.
    pub revision: Revision,
    /// Whether it cannot be used. Otherwise it is deferred until an upgrade or a restore has ended.
    pub is_rejected: bool,
}

/// The program that hosts an engine. It is dropped with the last handle that refers to it.
#[doc(hidden)]
#[async_trait]
pub trait Supervisor: Send + Sync + fmt::Debug {
    /// Waits until the components outside the engine have applied the engine's last reload.
    async fn reloaded(&self) -> Result<(), ReloadError>;
}

impl EngineHandle {
    /// Returns this handle with `supervisor` attached, so that `try_reload` also waits for the supervisor.
    #[doc(hidden)]
    #[must_use]
    pub fn supervised_by(self, supervisor: Arc<dyn Supervisor>) -> Self {
        Self { supervisor: Some(supervisor), ..self }
    }

    /// Returns the revision of the stored dynamic configuration, if the engine has rejected or deferred it.
    #[doc(hidden)]
    pub fn unapplied_config(&self) -> Option<UnappliedConfig> {
        self.unapplied_config.borrow().clone()
    }

    /// Wakes the engine, and waits until the member key shows the node's current state or the engine has exited. Cancel safe.
    #[doc(hidden)]
    pub async fn publish_member_key(&self) {
        let now = self.clock.now();
        let mut as_of = self.member_key_as_of.clone();
        as_of.mark_unchanged();
        self.wake();
        // A write that was already in flight has older content, so wait for a later one.
        while as_of.changed().await.is_ok() && *as_of.borrow() < Some(now) {}
    }

    /// Like [`EngineHandle::reload`], but reports a failure. With an agent's handle this includes the REST API and the store's
    /// credentials. Values that only PostgreSQL rejects appear in the server log.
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
