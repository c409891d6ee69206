//! A witness: a Raft node without PostgreSQL. With it, two agents survive the loss of any one of the three nodes. It reads only the `raft`
//! and `log` sections.

use std::sync::Arc;

use dcs_core::{BootClock, chain};
use dcs_raft::Node;

use crate::config::{ConfigError, KeyError, LocalConfig, stores};

/// The reason why a witness could not start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ControllerError {
    /// There is no `raft` section.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The `raft` section is invalid, or its files or addresses cannot be used.
    #[error(transparent)]
    Raft(#[from] KeyError),
}

/// A running witness.
#[derive(Debug)]
pub(crate) struct RaftController {
    local: LocalConfig,
    node: Node,
}

impl RaftController {
    /// Opens the node's files and listens. Peers are contacted in the background and need not be running.
    ///
    /// # Errors
    ///
    /// The `raft` section is missing, has no `self_addr` or an unusable value, or its files or address cannot be used.
    pub(crate) async fn start(local: LocalConfig) -> Result<Self, ControllerError> {
        local.log_repeated_keys();
        local.log_warnings_about("`raft.");
        let settings = local.raft()?;
        let config = stores::raft_config(&settings)?;
        if config.self_addr.is_none() {
            let problem = "`raft.self_addr` is missing: a witness needs an address at which the other nodes can reach it";
            let hint = "set it to this machine's `HOST:PORT`, and list the same address in `partner_addrs` on the other nodes";
            return Err(KeyError { hint: Some(hint.to_owned()), ..settings.error("self_addr", problem) }.into());
        }
        let node = Node::start_witness(config, Arc::new(BootClock)).await.map_err(|error| settings.error("", chain(&error)))?;
        tracing::info!("running as a Raft witness at {}: this node votes and stores data, but runs no PostgreSQL", node.address());
        Ok(Self { local, node })
    }

    /// Returns the Raft node.
    #[cfg(test)]
    pub(crate) fn node(&self) -> &Node {
        &self.node
    }

    /// Reloads the configuration. Certificates and the password apply to new connections; other changes need a restart. Errors are logged.
    /// Returns the active configuration, for the log settings.
    pub(crate) async fn reload(&mut self) -> &LocalConfig {
        let read = self.local.read_again();
        read.iter().flatten().for_each(LocalConfig::log_repeated_keys);
        match read {
            Ok(Some(local)) => match reload_secrets(&local, &self.node).await {
                Ok(()) => {
                    local.log_warnings_about("`raft.");
                    self.local = local;
                }
                Err(error) => tracing::error!("reload failed, keeping the previous configuration: {}", chain(&error)),
            },
            // The configuration comes from the environment and cannot change, but certificate files can.
            Ok(None) => self.reload_certificates().await,
            Err(error) => tracing::error!("reload failed, keeping the previous configuration: {}", chain(&error)),
        }
        &self.local
    }

    /// Reloads the certificate files of the active configuration. Errors are logged.
    pub(crate) async fn reload_certificates(&self) {
        if let Err(error) = reload_secrets(&self.local, &self.node).await {
            tracing::error!("reload failed, keeping the previous certificates: {}", chain(&error));
        }
    }

    /// Waits until the node fails, which happens only on a storage error, and returns the reason.
    pub(crate) async fn ended(&self) -> String {
        self.node.ended().await
    }

    /// Transfers leadership and closes the node's files.
    pub(crate) async fn stop(self) {
        self.node.stop().await;
    }
}

async fn reload_secrets(local: &LocalConfig, node: &Node) -> Result<(), ControllerError> {
    let settings = local.raft()?;
    let config = stores::raft_config(&settings)?;
    Ok(node.reload(&config).await.map_err(|error| settings.error("", chain(&error)))?)
}

#[cfg(test)]
mod tests;
