//! The unarchived WAL of a former primary that runs as a standby.

use std::collections::{BTreeMap, BTreeSet};

use dcs_core::model::Lsn;

use super::duplicates::{Archive, Archived, is_needed};
use crate::cancel::CancelSource;
use crate::postgres::datadir::control::ClusterState;
use crate::postgres::datadir::pinned_wal;
use crate::postgres::datadir::wal::{self, Status};
use crate::postgres::{LocalPostgres, blocking};
use crate::types::server::OperationFailed;
use crate::types::wal::{ArchiveWork, is_segment};

impl LocalPostgres {
    /// Pins the unarchived segments of a stopped primary, before it is rewound or started as a standby.
    pub(crate) async fn pin_unarchived_wal(&self) {
        let data_dir = self.data_dir();
        let unarchived = blocking(move || {
            let was_standby = matches!(ClusterState::peek(&data_dir)?, ClusterState::InArchiveRecovery | ClusterState::ShutDownInRecovery);
            if was_standby { None } else { wal::ready(&data_dir).ok() }
        });
        let segments: Vec<String> = unarchived.await.into_iter().flatten().filter(|name| is_segment(name)).collect();
        if segments.is_empty() || self.configured_value("archive_mode").await.is_some_and(|mode| mode != "on") {
            return;
        }
        let (data_dir, count) = (self.data_dir(), segments.len());
        match blocking(move || pinned_wal::pin(&data_dir, &segments)).await {
            Ok(()) => tracing::warn!("keeping {count} unarchived WAL segments until the archive has them"),
            Err(error) => tracing::error!("cannot keep the unarchived WAL segments, so the archive may get a gap: {error}"),
        }
    }

    /// Hands the pinned segments to PostgreSQL's archiver, on a node that is a primary again.
    pub(super) async fn queue_pinned_wal(&self, archive: &Archive<'_>) {
        let pinned = self.pinned_wal().await;
        for name in &pinned {
            // Check `ready` before `done`, because the archiver may be processing the file. A duplicate of this node's WAL would block it.
            let has = async |status| tokio::fs::try_exists(wal::status_file(&self.data_dir(), name, status)).await.unwrap_or(false);
            if has(Status::Ready).await || has(Status::Done).await || self.restore_pinned(archive, name).await {
                self.unpin(name).await;
            }
        }
        if !pinned.is_empty() {
            archive.archiver.wake().await;
            self.resume_wal_recycling().await;
        }
    }

    /// Archives a standby's pinned segments and clears its stale `.ready` files. Returns the number of files left.
    ///
    /// A former primary keeps its `.ready` files, and `pg_rewind` copies those of its source. After a promotion they would cause
    /// duplicates. Each file that the leader's archiver has passed is submitted once more, in case the leader did not have it.
    pub(super) async fn archive_as_standby(
        &self,
        archive: &Archive<'_>,
        work: &ArchiveWork,
        command: Option<&str>,
    ) -> Result<usize, OperationFailed> {
        let pinned = self.pinned_wal().await;
        let position = |name: &String| Some((name.clone(), archive.segments.start(archive.segments.parse(name)?.1)));
        let mut due: BTreeMap<String, Lsn> = pinned.iter().filter_map(position).collect();
        if let Some(known) = &work.known {
            due.retain(|_, position| *position < known.next);
            due.extend(self.list_wal(archive.timeline).await?.stale(known.next));
        }
        let mut left = due.len();
        if !work.may_archive || !self.wait_for_archive_commands(due.keys().cloned().collect(), archive.cancel).await {
            return Ok(left);
        }
        for (name, position) in &due {
            let is_pinned = pinned.contains(name);
            if is_pinned && !self.restore_pinned(archive, name).await {
                continue;
            }
            let found = if is_needed(name) { archive.find(name).await } else { None };
            let is_archived = found == Some(Archived::Yes) || self.push(archive, command, name).await;
            if archive.cancel.is_cancelled() && !is_archived {
                break;
            }
            let leader_has_archived_it =
                work.known.as_ref().is_some_and(|known| known.gap.as_ref().is_none_or(|gap| !gap.contains(position)));
            let may_be_only_copy = !leader_has_archived_it || (is_pinned && found.is_some());
            if (is_archived || !may_be_only_copy) && archive.archiver.mark(name, Status::Done).await {
                self.unpin(name).await;
                left -= 1;
            }
        }
        if !pinned.is_empty() && !archive.cancel.is_cancelled() {
            self.resume_wal_recycling().await;
        }
        Ok(left)
    }

    /// Runs `archive_command`. Only a task that needs the archive lock interrupts it, because that can leave a truncated archive file.
    async fn push(&self, archive: &Archive<'_>, command: Option<&str>, name: &str) -> bool {
        let Some(command) = command else { return false };
        let _guard = self.archive_lock.lock().await;
        let source = CancelSource::new();
        let interruption = source.token();
        self.cached().archive_command = source;
        // An operator may have promoted the server.
        let is_standby = tokio::fs::try_exists(self.paths().standby_signal).await.unwrap_or(false);
        is_standby && !archive.cancel.is_cancelled() && self.archive_segment(command, name, &interruption).await.is_ok()
    }

    pub(crate) async fn has_pinned_wal(&self) -> bool {
        !self.pinned_wal().await.is_empty()
    }

    async fn pinned_wal(&self) -> BTreeSet<String> {
        let data_dir = self.data_dir();
        blocking(move || pinned_wal::names(&data_dir)).await
    }

    /// Restores a pinned segment. Returns whether it is in `pg_wal` and marked as ready.
    async fn restore_pinned(&self, archive: &Archive<'_>, name: &str) -> bool {
        let (data_dir, name, segments) = (self.data_dir(), name.to_owned(), archive.segments);
        let restored = blocking(move || pinned_wal::restore(&data_dir, &name, segments)).await;
        restored.inspect_err(|error| tracing::error!("cannot archive a kept WAL segment: {error}")).is_ok()
    }

    async fn unpin(&self, name: &str) {
        let (data_dir, name) = (self.data_dir(), name.to_owned());
        blocking(move || pinned_wal::unpin(&data_dir, &name)).await;
    }

    /// Re-enables WAL recycling with a reload once no segment is pinned. In maintenance mode an operator may be editing the configuration
    /// files, so the change is left to a later reload.
    async fn resume_wal_recycling(&self) {
        let may_reload = !self.settings().global.pause && !self.has_unread_parameters().await;
        if may_reload && !self.has_pinned_wal().await && self.write_postgresql_conf(None).await.is_ok() {
            self.signal_reload().await;
        }
    }
}
