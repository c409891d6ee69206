//! Passes the engine's reloads to the rest of the agent, and their results back.

use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use dcs_core::chain;
use ha_engine::settings::{EffectiveSettings, Membership, SettingsError, SettingsSource};
use ha_engine::{EngineGone, ReloadError, Supervisor};
use serde_json::{Map, Value};
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};

use super::lifetime::Token;
use crate::config::{AgentSettings, LocalConfig};
use crate::node::rest;
use crate::volumes::member_file;

/// Logs a failed reload. The message starts with Patroni's text, because operators search for it.
pub(super) fn log_failure(local: &LocalConfig, failure: &str) {
    let file = local.path().map_or_else(|| "None".into(), Path::to_string_lossy);
    tracing::error!("Failed to reload config_file={file}: {failure}");
}

/// The last reload that the components outside the engine have applied.
#[derive(Debug, Default)]
pub(super) struct AppliedReload {
    pub(super) count: u64,
    pub(super) failures: Vec<String>,
}

/// The link from an [`EngineHandle`](ha_engine::EngineHandle) to its agent.
#[derive(Clone, Debug)]
pub(super) struct Link {
    pub(super) reloads: watch::Receiver<u64>,
    pub(super) applied_reload: watch::Receiver<AppliedReload>,
    /// The token that keeps the agent running. Only the host's handles have one.
    pub(super) _owner: Option<Token>,
}

#[async_trait]
impl Supervisor for Link {
    async fn reloaded(&self) -> Result<(), ReloadError> {
        let (count, mut followed) = (*self.reloads.borrow(), self.applied_reload.clone());
        let failures = followed.wait_for(|followed| followed.count >= count).await.map_err(|_| EngineGone)?.failures.join("; ");
        if failures.is_empty() { Ok(()) } else { Err(ReloadError::Rejected(failures)) }
    }
}

/// A settings source that signals when the local files are reloaded.
#[derive(Debug)]
pub(super) struct ReloadingSource {
    pub(super) settings: Arc<AgentSettings>,
    pub(super) reloads: watch::Sender<u64>,
    /// Notified when the engine finds the member file empty.
    pub(super) unrecorded: Arc<Notify>,
}

impl ReloadingSource {
    fn announce_reload(&self) {
        self.reloads.send_modify(|count| *count += 1);
    }
}

#[async_trait]
impl SettingsSource for ReloadingSource {
    fn effective(&self, dynamic: &Map<String, Value>) -> Result<Arc<EffectiveSettings>, SettingsError> {
        self.settings.effective(dynamic)
    }

    fn reload_local(&self) -> Result<bool, SettingsError> {
        // The engine calls this on a blocking thread.
        let outcome = self.settings.reload_if_served(|current, next| {
            let checked = Handle::current().block_on(rest::check_change(current, next)).map_err(|error| chain(&error));
            checked.inspect_err(|error| log_failure(&self.settings.local(), &format!("keeping all previous settings: {error}")))
        });
        // Certificates may have changed even if the configuration has not. A changed configuration is announced when it is applied.
        if !matches!(outcome, Ok(true)) {
            self.announce_reload();
        }
        outcome
    }

    fn take_local(&self, dynamic: &Map<String, Value>) -> Result<Arc<EffectiveSettings>, SettingsError> {
        let outcome = self.settings.take_local(dynamic);
        self.announce_reload();
        outcome
    }

    fn site(&self) -> Option<String> {
        self.settings.site()
    }

    fn review(&self, dynamic: &Map<String, Value>) -> Vec<String> {
        self.settings.review(dynamic)
    }

    fn initial_dynamic(&self) -> Map<String, Value> {
        self.settings.initial_dynamic()
    }

    fn has_dynamic_cache(&self) -> bool {
        self.settings.has_dynamic_cache()
    }

    async fn membership(&self) -> Membership {
        let membership = member_file::membership(&self.settings.local().volumes().unwrap_or_default()).await;
        if membership == Membership::Unrecorded {
            self.unrecorded.notify_one();
        }
        membership
    }

    fn store_dynamic_cache(&self, dynamic: &Map<String, Value>) -> Result<(), SettingsError> {
        self.settings.store_dynamic_cache(dynamic)
    }
}
