//! Offers files to the archive that may already be there.
//!
//! A command such as `test ! -f … && cp` rejects a duplicate, and PostgreSQL's archiver would retry that file forever. The agent therefore
//! runs the command itself. Its exit status does not tell a duplicate from an outage, so `restore_command` decides. Without one, a file is
//! a duplicate if it is rejected both before and after the archive has accepted a new file.

use std::ops::Range;
use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::{Lsn, Timeline};

use super::backlog::Listing;
use crate::cancel::Cancel;
use crate::postgres::datadir::wal::{self, Segments, Status, timeline_of};
use crate::postgres::process::archive_commands::wal_command;
use crate::postgres::{LocalPostgres, PROGRAM, blocking};
use crate::types::wal::{ArchiveProgress, is_segment};

/// How long one call of a command may take, and PostgreSQL's archiver for one file.
const ONE_FILE: Duration = Duration::from_secs(600);
/// How often the archiver's statistics are read meanwhile.
const POLL: Duration = Duration::from_millis(250);
/// How often a file must be rejected by an archive that works.
const REJECTIONS: usize = 3;

/// What `restore_command` shows about a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Archived {
    Yes,
    /// A segment is too short, because the former primary died while it was writing it.
    Truncated,
    /// The archive lacks it, or is down.
    No,
}

pub(super) struct Archiver<'a> {
    pub(super) postgres: &'a LocalPostgres,
    /// The server's timeline.
    pub(super) timeline: Timeline,
    pub(super) segments: Segments,
    /// `None` with `archive_library`.
    pub(super) command: Option<String>,
    pub(super) restore_command: Option<String>,
    /// The numbers of the segments that were found truncated.
    pub(super) damaged: Vec<u64>,
    pub(super) cancel: &'a Cancel,
}

/// Whether a restore reads this file. It reads neither partial segments nor backup history files.
fn is_needed(name: &str) -> bool {
    is_segment(name) || name.ends_with(".history")
}

impl Archiver<'_> {
    /// Archives files of earlier timelines, or leaves them to PostgreSQL's archiver. Returns whether none remains.
    pub(super) async fn hand_over(&mut self, files: &[String]) -> bool {
        let (mut rejected, mut complete, mut pushes) = (Vec::new(), true, true);
        for name in files {
            let accepted = if pushes { self.push(name).await } else { None };
            if accepted == Some(true) {
                tracing::info!("archived {name}, which the former primary may not have archived");
                complete &= self.mark(name, Status::Done).await;
                continue;
            }
            match self.find(name).await {
                _ if self.cancel.is_cancelled() => return false,
                Some(found @ (Archived::Yes | Archived::Truncated)) => complete &= self.settle(name, found).await,
                None if accepted.is_some() => rejected.push(name.as_str()),
                // PostgreSQL keeps the file and retries. A library, or pgBackRest's asynchronous mode, takes it only that way.
                None | Some(Archived::No) => {
                    tracing::warn!("could not archive {name}: leaving it to PostgreSQL's archiver");
                    pushes = false;
                    complete &= self.keep(name).await;
                }
            }
        }
        if !rejected.is_empty() {
            complete &= self.archiver_succeeds().await && self.confirm_duplicates(&rejected).await;
        }
        if !pushes {
            self.wake_archiver().await;
        }
        complete
    }

    /// Takes duplicates out of the queue of PostgreSQL's archiver, which has failed on the first of `queued`. This node has written the
    /// timelines from `own` on, so only `restore_command` can show that the archive has such a file.
    pub(super) async fn unblock(&mut self, queued: &[String], own: Timeline) {
        let mut rejected = Vec::new();
        for (index, name) in queued.iter().enumerate() {
            let is_own = is_needed(name) && timeline_of(name) >= Some(own.0);
            match self.find(name).await {
                Some(found @ (Archived::Yes | Archived::Truncated)) if !is_own || self.is_identical(name).await => {
                    self.settle(name, found).await;
                }
                found if is_own || (found.is_some() && is_needed(name)) => break,
                _ => match self.push(name).await {
                    Some(false) => rejected.push(name.as_str()),
                    // Once the first file is gone, PostgreSQL's archiver continues with the others.
                    Some(true) if self.mark(name, Status::Done).await && index > 0 => {}
                    Some(true) | None => break,
                },
            }
        }
        if !rejected.is_empty() && self.push_new_segment().await {
            rejected.reverse();
            self.confirm_duplicates(&rejected).await;
        }
        self.wake_archiver().await;
    }

    /// Looks for the end of the archive after a primary that published no progress. `None` if `restore_command` finds nothing.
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
            return Some(match next == end || (number >= oldest && self.push(&file(number)).await == Some(true)) {
                true => ArchiveProgress { next, ..ArchiveProgress::default() },
                false => ArchiveProgress { next: end, gap: Some(next..end), handed_over: true, own_since: None },
            });
        }
        None
    }

    /// Removes the leading segments from `gap` that have reached the archive, for example from the former primary.
    pub(super) async fn close(&self, gap: &mut Option<Range<Lsn>>, listing: &Listing) {
        while let Some(Range { start, end }) = gap {
            let number = self.segments.number(*start);
            if self.find(&listing.lineage.file(self.segments, number)).await != Some(Archived::Yes) {
                return;
            }
            *gap = Some(self.segments.start(number + 1)..*end).filter(|rest| !rest.is_empty());
        }
    }

    /// Runs `archive_command`. `None` if there is none, or it did not run to its end. A cancellation lets a running command finish,
    /// because killing it can leave a truncated file in the archive.
    pub(super) async fn push(&self, name: &str) -> Option<bool> {
        let command = self.command.as_ref().filter(|_| !self.cancel.is_cancelled())?;
        let program = wal_command(command, &self.postgres.data_dir(), &format!("pg_wal/{name}"), name);
        let done = program.run(&Cancel::never(), Some(Deadline::after(ONE_FILE))).await.ok()?;
        if !done.success() {
            tracing::debug!("archive_command exited with code={} for {name}: {}", done.code(), done.stderr.trim());
        }
        // As for PostgreSQL, higher codes come from the shell or from a signal.
        (0..=125).contains(&done.code()).then(|| done.success())
    }

    pub(super) async fn mark(&self, name: &str, status: Status) -> bool {
        let (data_dir, name) = (self.postgres.data_dir(), name.to_owned());
        let marked = blocking(move || wal::mark(&data_dir, &name, status)).await;
        marked.inspect_err(|error| tracing::error!("cannot set an archive status: {error}")).is_ok()
    }

    /// Marks a file as ready, so that no checkpoint removes it. `false` if one already has: the next listing then shows a gap.
    async fn keep(&self, name: &str) -> bool {
        let path = self.postgres.data_dir().join("pg_wal").join(name);
        self.mark(name, Status::Ready).await && tokio::fs::try_exists(path).await.unwrap_or(false)
    }

    /// `None` without a `restore_command`.
    pub(super) async fn find(&self, name: &str) -> Option<Archived> {
        Some(match self.postgres.fetch_from_archive(self.restore_command.as_ref()?, name, self.cancel, ONE_FILE).await {
            Ok(Some(content)) if is_segment(name) && content.len() as u64 != self.segments.size() => Archived::Truncated,
            Ok(Some(_)) => Archived::Yes,
            Ok(None) | Err(_) => Archived::No,
        })
    }

    async fn is_identical(&self, name: &str) -> bool {
        let Some(command) = &self.restore_command else { return false };
        let Ok(Some(archived)) = self.postgres.fetch_from_archive(command, name, self.cancel, ONE_FILE).await else { return false };
        let path = self.postgres.data_dir().join("pg_wal").join(name);
        blocking(move || std::fs::read(path).is_ok_and(|local| local == archived)).await
    }

    /// Finishes with a file that the archive has.
    async fn settle(&mut self, name: &str, found: Archived) -> bool {
        if found == Archived::Truncated {
            tracing::error!("{name} is truncated in the archive, and archive_command does not replace it: copy it there from pg_wal now");
            self.damaged.extend(self.segments.parse(name).map(|(_, number)| number));
        }
        self.mark(name, Status::Done).await
    }

    /// Offers the `rejected` files again, now that the archive is known to work. Returns whether none remains.
    async fn confirm_duplicates(&self, rejected: &[&str]) -> bool {
        for name in rejected {
            // pgBackRest's asynchronous mode takes only files that are marked as ready.
            let mut accepted = self.keep(name).await.then_some(false);
            for _ in 0..REJECTIONS {
                if accepted == Some(false) {
                    accepted = self.push(name).await;
                }
            }
            match accepted {
                Some(true) => tracing::info!("archived {name}, which the former primary had not archived"),
                Some(false) => tracing::warn!(
                    "archive_command rejects {name} but accepts new files, so the archive is assumed to have it; with a restore_command \
                     in recovery_conf, the agent verifies that"
                ),
                None => return false,
            }
            if !self.mark(name, Status::Done).await {
                return false;
            }
        }
        true
    }

    /// A waiting segment of the server's timeline, which no other node can have archived. Completes one if there is none.
    async fn new_segment(&self) -> Option<String> {
        let waiting = async || {
            let data_dir = self.postgres.data_dir();
            let ready = blocking(move || wal::ready(&data_dir)).await.ok()?;
            ready.into_iter().find(|name| is_segment(name) && timeline_of(name) == Some(self.timeline.0))
        };
        if let Some(name) = waiting().await {
            return Some(name);
        }
        self.postgres.write_marker_record(true, Deadline::after(PROGRAM)).await?;
        waiting().await
    }

    /// Whether the archive accepts a new file while PostgreSQL's archiver is blocked.
    async fn push_new_segment(&self) -> bool {
        let Some(name) = self.new_segment().await else { return false };
        self.push(&name).await == Some(true) && self.mark(&name, Status::Done).await
    }

    /// Whether the next attempt of PostgreSQL's archiver succeeds.
    async fn archiver_succeeds(&self) -> bool {
        let counts = async || {
            let sql = "SELECT archived_count, failed_count FROM pg_catalog.pg_stat_archiver";
            let (rows, _) = self.postgres.heartbeat.query(&self.postgres.target(), sql, Deadline::after(PROGRAM)).await.ok()?;
            rows.first().and_then(|row| row.value::<u64>(0).zip(row.value::<u64>(1)))
        };
        let (Some((archived, failed)), deadline) = (counts().await, Deadline::after(ONE_FILE)) else { return false };
        self.new_segment().await;
        while !self.cancel.is_cancelled() && !deadline.has_passed() {
            match counts().await {
                Some(now) if now == (archived, failed) => tokio::time::sleep(POLL).await,
                now => return now.is_some_and(|now| now.0 > archived && now.1 == failed),
            }
        }
        false
    }

    /// The archiver otherwise sleeps for up to a minute. In maintenance mode an operator may be editing the files that a reload reads.
    async fn wake_archiver(&self) {
        if !self.postgres.settings().global.pause {
            self.postgres.signal_reload().await;
        }
    }
}
