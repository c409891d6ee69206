//! Keeps the member file and the disk reserve up to date while the agent runs.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use dcs_core::model::ServerState;
use ha_engine::Snapshot;
use tokio::sync::{Notify, watch};

use crate::config::AgentSettings;
use crate::volumes::{member_file, reserve};

/// How often the agent tries to grow an incomplete reserve.
const REFILL_INTERVAL: Duration = Duration::from_secs(10);

/// Writes the member file once the node sees a live cluster. Writes it again after a reload, which may add the setting, and whenever the
/// engine notifies `unrecorded` that the file is empty.
pub(super) async fn record_membership(
    mut snapshots: watch::Receiver<Arc<Snapshot>>,
    settings: Arc<AgentSettings>,
    mut reloads: watch::Receiver<u64>,
    unrecorded: Arc<Notify>,
) {
    let is_member = |snapshot: &Arc<Snapshot>| snapshot.view.as_deref().is_some_and(member_file::shows_live_cluster);
    while snapshots.wait_for(is_member).await.is_ok() {
        let is_writable = member_file::ensure_recorded(&settings.local().volumes().unwrap_or_default()).await;
        tokio::select! {
            Ok(()) = reloads.changed() => {}
            () = unrecorded.notified(), if is_writable => {}
            else => return,
        }
        // The last snapshot may still show a cluster that the operator has removed.
        snapshots.mark_unchanged();
        if snapshots.changed().await.is_err() {
            return;
        }
    }
}

/// Fills the reserve after the start and after each reload.
pub(super) async fn keep_reserve(
    mut snapshots: watch::Receiver<Arc<Snapshot>>,
    settings: Arc<AgentSettings>,
    mut reloads: watch::Receiver<u64>,
) {
    loop {
        let file = settings.local().volumes().unwrap_or_default().reserve_file;
        let is_incomplete = match &file {
            Some(file) => !refill(file, &mut snapshots).await,
            None => false,
        };
        tokio::select! {
            Ok(()) = reloads.changed() => {}
            () = tokio::time::sleep(REFILL_INTERVAL), if is_incomplete => {}
            else => return,
        }
    }
}

/// Grows the reserve, and returns false if a later attempt may grow it further. Waits for a running server first, because a clone has
/// priority for the space.
async fn refill(file: &Path, snapshots: &mut watch::Receiver<Arc<Snapshot>>) -> bool {
    let is_running = |snapshot: &Arc<Snapshot>| snapshot.server.as_ref().is_some_and(|server| server.state == ServerState::Running);
    if snapshots.wait_for(is_running).await.is_err() {
        return true;
    }
    match reserve::refill(file).await {
        Ok(is_complete) => is_complete,
        Err(error) if error.kind() == std::io::ErrorKind::StorageFull => false,
        Err(error) => {
            tracing::warn!("cannot create the reserve {}: {error}; correct `quorate.reserve_file`, and reload", file.display());
            true
        }
    }
}
