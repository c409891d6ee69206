//! Keeps the member file up to date while the agent runs.

use std::sync::Arc;

use ha_engine::Snapshot;
use tokio::sync::watch;

use crate::config::AgentSettings;
use crate::volumes::member_file;

/// A reload records it again, because the operator may have added the setting or installed the empty file once more.
pub(super) async fn record_membership(
    mut snapshots: watch::Receiver<Arc<Snapshot>>,
    settings: Arc<AgentSettings>,
    mut reloads: watch::Receiver<u64>,
) {
    let is_member = |snapshot: &Arc<Snapshot>| snapshot.view.as_deref().is_some_and(member_file::shows_live_cluster);
    while snapshots.wait_for(is_member).await.is_ok() {
        member_file::ensure_recorded(&settings.local().volumes().unwrap_or_default()).await;
        if reloads.changed().await.is_err() {
            return;
        }
    }
}
