//! The clone marker. The store's records about this node may refer to data that the node has lost, so a file marks a cloned data directory
//! until the node is known to have caught up.

use dcs_core::model::{Lsn, Timeline};
use dcs_core::{Deadline, chain};

use crate::postgres::client::walsender::Walsender;
use crate::postgres::datadir::data_dir;
use crate::postgres::datadir::markers::Marker;
use crate::postgres::{LocalPostgres, blocking};
use crate::types::observation::{DataDir, Upstream};
use crate::types::server::OperationFailed;

impl LocalPostgres {
    /// Writes the clone marker, which the next agent relies on. Returns whether it succeeded.
    pub(crate) async fn note_copy(&self) -> bool {
        self.cached().copied = true;
        let path = self.data_dir();
        let written = blocking(move || Marker::Clone.write(&path, "")).await;
        written.inspect_err(|error| tracing::error!("could not write the clone marker in the data directory: {error}")).is_ok()
    }

    /// Detects a clone that was made outside the agent. Call it before a start, because PostgreSQL removes the label that reveals one.
    pub(crate) async fn detect_external_clone(&self) -> Result<(), String> {
        let path = self.data_dir();
        match blocking(move || data_dir::observe(&path)).await {
            DataDir::HalfCopy => Err("cannot start PostgreSQL: the base backup is incomplete; reinitialize this node".to_owned()),
            DataDir::Present { backup_label: true, .. } => {
                if !self.note_copy().await {
                    return Err(
                        "cannot start PostgreSQL without the clone marker; check the data directory's space and permissions".to_owned()
                    );
                }
                // The first node of a standby cluster keeps its bootstrap marker up to this point.
                if let Err(error) = self.unmark_unfinished().await {
                    tracing::warn!("{error}");
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Whether the data is a clone that was never started. Without a signal file it would start as a second primary on its source's
    /// timeline. Only a custom bootstrap may start like that.
    pub(crate) async fn is_fresh_copy(&self) -> bool {
        if self.cached().stage.is_bootstrap() {
            return false;
        }
        let path = self.data_dir();
        matches!(blocking(move || data_dir::observe(&path)).await, DataDir::Present { backup_label: true, .. })
    }

    /// Removes the clone marker once the data has caught up.
    pub(crate) async fn forget_copy(&self) -> Result<(), OperationFailed> {
        let path = self.data_dir();
        let unmarked = blocking(move || Marker::Clone.remove(&path)).await;
        unmarked.map_err(|error| OperationFailed(format!("could not remove the clone marker: {error}")))?;
        self.cached().copied = false;
        self.forget_failed_bootstraps().await;
        Ok(())
    }

    pub(crate) async fn query_leader_position(&self, leader: &Upstream, deadline: Deadline) -> Option<(Timeline, Lsn)> {
        let settings = self.settings();
        let target = self.upstream_target(leader, &settings.postgresql.authentication.replication).writable();
        let request = async { Walsender::open(&target, deadline).await?.identify(deadline).await };
        let identity = match request.await {
            Ok(identity) => identity,
            Err(error) => {
                tracing::info!("could not read the WAL position of {}: {}", leader.name, chain(&error));
                return None;
            }
        };
        // A member's address may now belong to another cluster.
        let is_same_cluster = self.system_id(deadline).await.is_none_or(|own| own.as_str() == identity.system_id);
        is_same_cluster.then_some((identity.timeline, identity.position))
    }
}
