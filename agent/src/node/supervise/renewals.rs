//! Loads certificate files that were replaced, without rereading the configuration.
//!
//! An agent with expired certificates waits for the store, and handles reloads only once it has connected. During startup, new certificates
//! are therefore passed directly to the store client. After startup, a change reloads all components outside the engine.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::chain;
use tokio::sync::watch;

use super::StartError;
use crate::certificates::{Certificate, Changes, Files, InUse};
use crate::config::{LocalConfig, stores};

/// The interval between two reads of the files.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The certificate files of a started agent.
pub(super) struct Watched {
    pub(super) changes: Changes,
    pub(super) in_use: Arc<InUse>,
    /// Announces a reload to the components outside the engine.
    pub(super) reloads: watch::Sender<u64>,
}

impl Watched {
    /// Reads `files` before any component does, so that no later change is missed.
    pub(super) async fn before_loading(files: Files) -> Self {
        let watched = Self { changes: Changes::of(files.clone().paths()).await, in_use: Arc::default(), reloads: watch::Sender::new(0) };
        watched.in_use.set_loaded(files.read().await);
        watched
    }
}

/// The certificate files of the store while the agent starts.
pub(super) struct Renewals {
    local: Arc<LocalConfig>,
    in_use: Vec<Certificate>,
}

impl Renewals {
    /// Reads the certificates before the store does, so that no later change is missed.
    pub(super) async fn before_opening(local: Arc<LocalConfig>) -> Self {
        Self { in_use: Files::of_client(&local).read().await, local }
    }

    /// Reloads `store` whenever the certificates change, until `started` completes.
    pub(super) async fn follow_until<T>(mut self, started: impl Future<Output = T>, store: &mut stores::Access) -> T {
        let mut started = std::pin::pin!(started);
        loop {
            if let Ok(outcome) = tokio::time::timeout(POLL_INTERVAL, &mut started).await {
                return outcome;
            }
            let on_disk = Files::of_client(&self.local).read().await;
            if on_disk == self.in_use {
                continue;
            }
            // A certificate may arrive before its key, so a failure is retried.
            match self.reload(store).await {
                Ok(()) => {
                    tracing::info!("the certificates have changed: using the new ones for the store");
                    self.in_use = on_disk;
                }
                Err(error) => tracing::warn!("the certificates have changed and cannot be used: {}", chain(&error)),
            }
        }
    }

    async fn reload(&self, store: &mut stores::Access) -> Result<(), StartError> {
        Ok(store.follow(&self.local.store()?).await?)
    }
}
