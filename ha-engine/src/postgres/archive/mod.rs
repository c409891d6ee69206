//! Archives the WAL that an earlier primary left unarchived, and keeps duplicates from blocking PostgreSQL's archiver.

mod backlog;
pub mod discard;
mod duplicates;
mod standby;
mod stopped;
pub mod transfer;

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use dcs_core::Deadline;
use dcs_core::model::{Lsn, Timeline};

use self::backlog::Listing;
use self::duplicates::{Archive, Archived, is_needed};
use super::archiver::Archiver;
use super::datadir::layout::LABEL;
use super::datadir::wal::{self, Segments, Status, timeline_of};
use super::monitor::query;
use super::{LocalPostgres, PROGRAM_TIMEOUT, blocking};
use crate::cancel::Cancel;
use crate::types::server::OperationFailed;
use crate::types::wal::{ArchiveProgress, ArchiveReport, ArchiveWork};

/// Returns the archive status query. It yields a row only if `archive_mode` is `on`: with `always`, each standby archives its own WAL.
fn archive_status_sql(major: u32) -> String {
    format!(
        "SELECT pg_catalog.pg_is_in_recovery(), pg_catalog.current_setting('archive_command'), last_failed_wal, \
         pg_catalog.current_setting('max_replication_slots')::integer - (SELECT pg_catalog.count(*) FROM pg_catalog.pg_replication_slots) \
         + (SELECT pg_catalog.count(*) FROM ({}) AS s) \
         FROM pg_catalog.pg_stat_archiver WHERE pg_catalog.current_setting('archive_mode') = 'on'",
        query::slots_sql(major)
    )
}

/// Extends `gap` to cover `range`.
fn extend_gap(gap: &mut Option<Range<Lsn>>, range: Range<Lsn>) {
    *gap = Some(gap.take().map_or(range.clone(), |gap| gap.start.min(range.start)..gap.end.max(range.end)));
}

/// Returns the deferred files, and clears the status of those that PostgreSQL has archived or removed in the meantime. Blocks.
fn deferred_files(data_dir: &Path) -> std::io::Result<Vec<String>> {
    let mut deferred = Vec::new();
    for name in wal::with_status(data_dir, &[Status::Deferred])? {
        if wal::status_file(data_dir, &name, Status::Done).try_exists()? || !data_dir.join("pg_wal").join(&name).try_exists()? {
            std::fs::remove_file(wal::status_file(data_dir, &name, Status::Deferred))?;
        } else {
            deferred.push(name);
        }
    }
    Ok(deferred)
}

impl LocalPostgres {
    pub(super) async fn work_on_archive(&self, work: &ArchiveWork, cancel: &Cancel) -> Result<Option<ArchiveReport>, OperationFailed> {
        let sql = archive_status_sql(self.major().await.unwrap_or_default());
        let response = self.heartbeat.query(&self.target(), &sql, Deadline::after(PROGRAM_TIMEOUT)).await;
        let (rows, _) = response.map_err(|error| OperationFailed(error.to_string()))?;
        let Some(row) = rows.first() else { return Ok(None) };
        if row.flag(0) == work.flushed.is_some() {
            return Err(OperationFailed("the server's role has changed".to_owned()));
        }
        let mut archive = Archive {
            postgres: self,
            timeline: work.timeline,
            segments: self.segments().await?,
            archiver: Archiver {
                data_dir: self.data_dir(),
                session: Arc::clone(&self.heartbeat),
                target: self.target(),
                cancel: cancel.clone(),
            },
            restore_command: self.cached().recovery_conf.get("restore_command").filter(|command| !command.is_empty()).cloned(),
            damaged: Vec::new(),
            cancel,
        };
        let mut report = ArchiveReport { slot_capacity: row.value(3).unwrap_or_default(), ..ArchiveReport::default() };
        if let Some(flushed) = work.flushed {
            self.queue_pinned_wal(&archive).await;
            let (progress, pending) = self.archive_as_primary(&mut archive, work, flushed, row.text(2)).await?;
            (report.progress, report.pending) = (Some(progress), pending);
        } else {
            // The leader tracks whether it has the discarded segments, so the standby's own records are not needed.
            if work.known.is_some() {
                let data_dir = self.data_dir();
                blocking(move || discard::remove_records(&data_dir, &discard::recorded(&data_dir))).await;
            }
            report.pending = self.archive_as_standby(&archive, work, row.text(1).filter(|command| !command.is_empty())).await?;
        }
        Ok(Some(report))
    }

    async fn list_wal(&self, timeline: Timeline) -> Result<Listing, OperationFailed> {
        let lineage = self.lineage(timeline).await.ok_or_else(|| OperationFailed(format!("cannot read {}", timeline.history_file())))?;
        let data_dir = self.data_dir();
        let listed = blocking(move || Ok::<_, std::io::Error>((wal::ready(&data_dir)?, wal::files(&data_dir)?))).await;
        let (ready, files) = listed.map_err(|error| OperationFailed(error.to_string()))?;
        Ok(Listing { segments: self.segments().await?, lineage, files, ready })
    }

    /// Returns the new progress and the number of pending files. `failed` is the file on which PostgreSQL's archiver last failed.
    async fn archive_as_primary(
        &self,
        archive: &mut Archive<'_>,
        work: &ArchiveWork,
        flushed: Lsn,
        failed: Option<&str>,
    ) -> Result<(ArchiveProgress, usize), OperationFailed> {
        let mut listing = self.list_wal(work.timeline).await?;
        let inferred = if work.known.is_none() && work.after_failover { archive.infer_progress(&listing).await } else { None };
        let mut progress = work.known.clone().or(inferred).unwrap_or(ArchiveProgress { handed_over: true, ..ArchiveProgress::default() });
        let own = progress.own_since.filter(|own| listing.lineage.begin(own.0).is_some()).unwrap_or(work.timeline);
        progress.own_since = Some(own);
        let backlog = if progress.handed_over { backlog::Backlog::default() } else { listing.backlog(progress.next, own) };
        progress.handed_over = backlog.len() == 0;
        let is_blocking = |listing: &Listing, name: &str| listing.ready.contains(name) && timeline_of(name) < Some(work.timeline.0);
        if work.may_archive {
            archive.shrink_gap(&mut progress.gap, &listing).await;
            if let Some(failed) = failed.filter(|failed| is_blocking(&listing, failed)) {
                let others = listing.ready.iter().filter(|name| *name != failed && is_blocking(&listing, name)).cloned();
                archive.unblock(&std::iter::once(failed.to_owned()).chain(others).collect::<Vec<_>>(), own).await;
            }
            if !progress.handed_over && archive.queue_backlog(&backlog.files).await {
                progress.handed_over = true;
                // The archiver works in order, so the last missing segment shows whether the old primary archived more than it published.
                let (missing, segments) = (&backlog.missing, listing.segments);
                if !missing.is_empty() && archive.find(&listing.lineage.file(segments, missing.end - 1)).await != Some(Archived::Yes) {
                    extend_gap(&mut progress.gap, segments.start(missing.start)..segments.start(missing.end));
                }
            }
            let data_dir = self.data_dir();
            let deferred = blocking(move || deferred_files(&data_dir)).await.map_err(|error| OperationFailed(error.to_string()))?;
            if !deferred.is_empty() {
                archive.resolve_deferred(&deferred).await;
            }
            for number in archive.damaged.drain(..) {
                extend_gap(&mut progress.gap, listing.segments.start(number)..listing.segments.start(number + 1));
            }
            listing = self.list_wal(work.timeline).await?;
        }
        let discarded = self.discarded_wal(listing.segments).await;
        if let Some((range, _)) = &discarded {
            extend_gap(&mut progress.gap, range.clone());
        }
        if let Some(gap) = &progress.gap {
            let is_confirmed = discarded.is_some() && Some(gap.end) <= self.settings().global.wal().last_backup_lsn;
            if is_confirmed || self.has_backup_among(listing.backups_since(gap.end)).await {
                progress.gap = None;
                let data_dir = self.data_dir();
                blocking(move || discarded.iter().for_each(|(_, names)| discard::remove_records(&data_dir, names))).await;
            }
        }
        if progress.handed_over {
            progress.next = listing.next(&progress, flushed);
        }
        let blocking = usize::from(failed.is_some_and(|failed| is_blocking(&listing, failed)));
        let queued = listing.ready.iter().filter(|name| is_needed(name) && timeline_of(name) < Some(own.0)).count();
        let pending = blocking.max(queued) + if progress.handed_over { 0 } else { backlog.len() };
        Ok((progress, pending))
    }

    /// Returns the WAL range that `quorate discard-wal` has dropped, and the names of its first and last record. Deletes the other records.
    async fn discarded_wal(&self, segments: Segments) -> Option<(Range<Lsn>, Vec<String>)> {
        let data_dir = self.data_dir();
        blocking(move || {
            let names = discard::recorded(&data_dir);
            let ends = vec![names.first()?.clone(), names.last()?.clone()];
            discard::remove_records(&data_dir, names.get(1..names.len() - 1).unwrap_or_default());
            let (_, first) = segments.parse(&ends[0])?;
            let (_, last) = segments.parse(&ends[1])?;
            Some((segments.start(first)..segments.start(last + 1), ends))
        })
        .await
    }

    /// Whether one of these backup history files belongs to a real backup, as opposed to the clone of a replica.
    async fn has_backup_among(&self, names: Vec<String>) -> bool {
        let wal = self.data_dir().join("pg_wal");
        blocking(move || names.iter().any(|name| std::fs::read_to_string(wal.join(name)).is_ok_and(|text| !text.contains(LABEL)))).await
    }
}
