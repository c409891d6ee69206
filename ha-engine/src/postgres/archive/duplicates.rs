//! Archives files that the archive may already contain.
//!
//! A command such as `test ! -f … && cp` rejects a duplicate, and PostgreSQL's archiver would retry that file forever. The exit status does
//! not distinguish a duplicate from an outage, so the agent checks with `restore_command`. Without a `restore_command`, a file counts as a
//! duplicate if the archiver repeatedly fails on it but succeeds with a new segment.

use std::ops::Range;

use dcs_core::Deadline;
use dcs_core::model::{Lsn, Timeline};

use super::backlog::Listing;
use crate::cancel::Cancel;
use crate::postgres::archiver::{Archiver, PER_FILE_TIMEOUT};
use crate::postgres::datadir::wal::{self, Segments, Status, timeline_of};
use crate::postgres::{LocalPostgres, PROGRAM_TIMEOUT, blocking};
use crate::types::wal::{ArchiveProgress, is_segment};

/// The number of times a working archive must reject a file before the file counts as a duplicate.
const REQUIRED_REJECTIONS: usize = 2;

/// Whether a file is in the archive, according to `restore_command`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Archived {
    Yes,
    /// The archived segment is too short, because the former primary died while archiving it.
    Truncated,
    /// The archive lacks the file, or is down.
    No,
}

pub(super) struct Archive<'a> {
    pub(super) postgres: &'a LocalPostgres,
    /// The server's timeline.
    pub(super) timeline: Timeline,
    pub(super) segments: Segments,
    pub(super) archiver: Archiver,
    pub(super) restore_command: Option<String>,
    /// The numbers of the segments that were found truncated.
    pub(super) damaged: Vec<u64>,
    pub(super) cancel: &'a Cancel,
}

/// Whether a restore reads this file. A restore reads neither partial segments nor backup history files.
pub(super) fn is_needed(name: &str) -> bool {
    is_segment(name) || name.ends_with(".history")
}

impl Archive<'_> {
    /// Queues the files of earlier timelines that the archive may lack. Returns `false` if a checkpoint has removed one, so that the next
    /// listing shows a gap.
    pub(super) async fn queue_backlog(&mut self, files: &[String]) -> bool {
        // The deferred status keeps a checkpoint from removing the files while the archive is searched.
        for name in files {
            let path = self.archiver.data_dir.join("pg_wal").join(name);
            if !self.archiver.mark(name, Status::Deferred).await || !tokio::fs::try_exists(path).await.unwrap_or(false) {
                return false;
            }
        }
        // The former primary archived the files in order, so the search stops at the first missing one.
        let mut rest = files;
        while let [name, later @ ..] = rest
            && self.find(name).await == Some(Archived::Yes)
        {
            self.archiver.mark(name, Status::Done).await;
            rest = later;
        }
        if let (Some(first), Some(last)) = (rest.first(), rest.last()) {
            tracing::info!("queued {first} to {last} for the archiver: the former primary may not have archived them");
            self.queue(rest).await;
        }
        true
    }

    async fn queue(&self, deferred: &[String]) {
        self.archiver.change_statuses(deferred, Status::Deferred, Status::Ready).await;
        self.archiver.wake().await;
    }

    /// Removes duplicates from the queue of PostgreSQL's archiver, which has failed on the first file of `queued`. This node wrote the
    /// timelines from `own` on, so their files count as archived only if `restore_command` returns identical content.
    pub(super) async fn unblock(&mut self, queued: &[String], own: Timeline) {
        let is_own = |name: &str| is_needed(name) && timeline_of(name) >= Some(own.0);
        let mut has_marked_any = false;
        for name in queued {
            match self.find(name).await {
                Some(found @ (Archived::Yes | Archived::Truncated)) if !is_own(name) || self.is_identical(name).await => {
                    has_marked_any |= self.mark_archived(name, found).await;
                }
                _ => break,
            }
        }
        if has_marked_any || queued.first().is_none_or(|failed| is_own(failed)) {
            return self.archiver.wake().await;
        }
        let foreign: Vec<String> = queued.iter().filter(|name| !is_own(name)).cloned().collect();
        self.archiver.change_statuses(&foreign, Status::Ready, Status::Deferred).await;
    }

    /// Submits the `deferred` files one by one for as long as the archive has or rejects them, and queues the rest.
    pub(super) async fn resolve_deferred(&mut self, deferred: &[String]) {
        let mut rest = deferred;
        while let [name, later @ ..] = rest {
            let found = self.find(name).await;
            if found != Some(Archived::Yes) && !self.is_rejected(name).await {
                break;
            }
            match found {
                Some(Archived::No) if is_needed(name) => {
                    tracing::warn!("archive_command rejects {name} but accepts new files, and restore_command does not find it; retrying");
                }
                Some(found) => _ = self.mark_archived(name, found).await,
                None => {
                    tracing::warn!(
                        "archive_command rejects {name} but accepts new files, so the archive is assumed to have it; with a \
                         restore_command in recovery_conf, the agent verifies that"
                    );
                    self.mark_archived(name, Archived::Yes).await;
                }
            }
            rest = later;
        }
        self.queue(rest).await;
    }

    /// Whether the archive rejects `name` although it accepts new segments. A rejected file is deferred again.
    async fn is_rejected(&self, name: &String) -> bool {
        for _ in 0..REQUIRED_REJECTIONS {
            if self.cancel.is_cancelled() || self.archiver.submit(name).await != Some(false) {
                return false;
            }
            let Some(before) = self.archiver.statistics().await else { return false };
            self.complete_segment().await;
            self.archiver.change_statuses(std::slice::from_ref(name), Status::Ready, Status::Deferred).await;
            if !self.archiver.succeeds(&before, name).await {
                return false;
            }
        }
        true
    }

    /// Ensures that a segment of the server's own timeline is ready for archiving. No other node can have archived such a segment.
    async fn complete_segment(&self) {
        let data_dir = self.postgres.data_dir();
        let ready = blocking(move || wal::ready(&data_dir)).await.unwrap_or_default();
        if !ready.iter().any(|name| is_segment(name) && timeline_of(name) == Some(self.timeline.0)) {
            self.postgres.write_marker_record(true, Deadline::after(PROGRAM_TIMEOUT)).await;
        }
    }

    async fn accepts_duplicate(&self, archived: &str) -> bool {
        let is_accepted = self.archiver.submit(archived).await == Some(true);
        self.archiver.mark(archived, Status::Done).await;
        self.archiver.wake().await;
        is_accepted
    }

    /// Searches for the end of the archive if the former primary published no progress. Returns `None` if `restore_command` finds nothing.
    pub(super) async fn infer_progress(&self, listing: &Listing) -> Option<ArchiveProgress> {
        let (segments, file) = (self.segments, |number| listing.lineage.file(self.segments, number));
        let end = segments.number(listing.lineage.begin(self.timeline.0)?);
        let oldest = wal::first_consecutive(0..end, |number| listing.files.contains(&file(*number)));
        let older = (0..u64::BITS).map_while(|power| oldest.checked_sub(1 << power));
        for number in (oldest..end).rev().chain(older) {
            if self.find(&file(number)).await? != Archived::Yes {
                continue;
            }
            // The former primary still has the later files marked as ready, and its agent does not clear duplicates. They are archived
            // only if the archive accepts duplicates.
            let (next, end) = (segments.start(number + 1), segments.start(end));
            return Some(match next == end || (number >= oldest && self.accepts_duplicate(&file(number)).await) {
                true => ArchiveProgress { next, ..ArchiveProgress::default() },
                false => ArchiveProgress { next: end, gap: Some(next..end), handed_over: true, own_since: None },
            });
        }
        None
    }

    /// Removes from the start of `gap` the segments that have since been archived, for example by the former primary.
    pub(super) async fn shrink_gap(&self, gap: &mut Option<Range<Lsn>>, listing: &Listing) {
        while let Some(Range { start, end }) = gap {
            let number = self.segments.number(*start);
            if self.find(&listing.lineage.file(self.segments, number)).await != Some(Archived::Yes) {
                return;
            }
            *gap = Some(self.segments.start(number + 1)..*end).filter(|rest| !rest.is_empty());
        }
    }

    /// Checks whether the archive has the file `name`. Returns `None` without a `restore_command`.
    pub(super) async fn find(&self, name: &str) -> Option<Archived> {
        Some(match self.postgres.fetch_from_archive(self.restore_command.as_ref()?, name, self.cancel, PER_FILE_TIMEOUT).await {
            Ok(Some(content)) if is_segment(name) && content.len() as u64 != self.segments.size() => Archived::Truncated,
            Ok(Some(_)) => Archived::Yes,
            Ok(None) | Err(_) => Archived::No,
        })
    }

    async fn is_identical(&self, name: &str) -> bool {
        let Some(command) = &self.restore_command else { return false };
        let Ok(Some(archived)) = self.postgres.fetch_from_archive(command, name, self.cancel, PER_FILE_TIMEOUT).await else { return false };
        let path = self.postgres.data_dir().join("pg_wal").join(name);
        blocking(move || std::fs::read(path).is_ok_and(|local| local == archived)).await
    }

    /// Marks a file that the archive already has as done, and records it if it is truncated there. Returns whether the status was set.
    async fn mark_archived(&mut self, name: &str, found: Archived) -> bool {
        if found == Archived::Truncated {
            tracing::error!("{name} is truncated in the archive, and archive_command does not replace it: copy it there from pg_wal now");
            self.damaged.extend(self.segments.parse(name).map(|(_, number)| number));
        }
        self.archiver.mark(name, Status::Done).await
    }
}
