//! The port of the server's archiver.

use async_trait::async_trait;
use dcs_core::model::Lsn;
use ha_engine::Cancel;
use ha_engine::admin::simulation::Content;
use ha_engine::ports::postgres::PostgresArchive;
use ha_engine::ports::{ArchiveProgress, ArchiveReport, ArchiveWork, OperationFailed};

use super::local::{LocalServer, QUERY};
use crate::model::archiver::{SEGMENT_SIZE, number_of, segments};
use crate::model::data::Data;
use crate::model::server::Phase;
use crate::model::wal::FIRST_POSITION;
use crate::world::{Inner, repository};

/// `max_replication_slots`
const SLOT_CAPACITY: usize = 10;

#[async_trait]
impl PostgresArchive for LocalServer {
    async fn archives_wal(&self) -> bool {
        self.archives()
    }

    async fn archive_shutdown_checkpoint(&self, _: &Cancel) -> Result<(), OperationFailed> {
        let mut world = self.world.lock();
        let Inner { repository, servers, .. } = &mut *world;
        let server = &servers[self.me];
        let reachable = repository.as_mut().zip(server.data.as_ref()).filter(|_| !server.faults.cut_from_repository);
        let is_archived = reachable.is_some_and(|(content, data)| {
            content.archive(&repository::origin(data), data.wal.timeline, number_of(data.control.checkpoint), self.clock.wall().as_second())
        });
        if is_archived { Ok(()) } else { Err(OperationFailed("archive_command has failed".to_owned())) }
    }

    async fn tend_archive(&self, work: &ArchiveWork, _: &Cancel) -> Result<Option<ArchiveReport>, OperationFailed> {
        if !self.archives() {
            return Ok(None);
        }
        tokio::time::sleep(QUERY).await;
        let failed = || OperationFailed("the server does not respond, or its role has changed".to_owned());
        let mut world = self.world.lock();
        let Inner { repository: Some(content), servers, .. } = &mut *world else { return Ok(None) };
        let server = servers.get_mut(self.me).ok_or_else(failed)?;
        let (process, data) = server.process.as_ref().zip(server.data.as_mut()).ok_or_else(failed)?;
        if !process.accepts_queries() || (process.phase == Phase::Production) != work.flushed.is_some() {
            return Err(failed());
        }
        if work.flushed.is_some() {
            return Ok(Some(tend_as_primary(data, work, content)));
        }
        // A former primary clears the marks that its leader's archiver has passed.
        let passed = work.known.as_ref().map_or(0, |progress| number_of(progress.next.0));
        data.archive_status.ready.retain(|(number, _)| *number >= passed);
        Ok(Some(ArchiveReport { progress: None, pending: 0, slot_capacity: SLOT_CAPACITY }))
    }

    async fn first_unarchived(&self, _: Lsn) -> Option<Lsn> {
        let first = self.inspect(|server, _| server.data.as_ref().map(|data| data.archive_status.first_unarchived(&data.wal)));
        first.filter(|_| self.archives()).map(|number| Lsn(number * SEGMENT_SIZE))
    }
}

/// Queues the segments of earlier timelines from the known progress on, if `work` allows that.
fn tend_as_primary(data: &mut Data, work: &ArchiveWork, content: &Content) -> ArchiveReport {
    let wal = &data.wal;
    let end_of_archive = || {
        let archived =
            segments(wal, number_of(FIRST_POSITION)..number_of(wal.flushed)).filter(|(number, id)| content.has_segment(*id, *number));
        let (last, _) = archived.filter(|(_, timeline)| *timeline < wal.timeline).last()?;
        Some(ArchiveProgress { next: Lsn((last + 1) * SEGMENT_SIZE), ..ArchiveProgress::default() })
    };
    let inferred = if work.after_failover { end_of_archive() } else { None };
    let mut progress = work.known.clone().or(inferred).unwrap_or(ArchiveProgress { handed_over: true, ..ArchiveProgress::default() });
    let own = progress.own_since.filter(|own| wal.left_at(own.0).is_some()).unwrap_or(work.timeline);
    progress.own_since = Some(own);

    let began_at = wal.history.iter().rfind(|(timeline, _)| *timeline < own.0).map_or(FIRST_POSITION, |(_, at)| *at);
    let ready = &mut data.archive_status.ready;
    let inherited = segments(wal, number_of(progress.next.0.max(FIRST_POSITION))..number_of(began_at));
    let mut backlog = Vec::from_iter(inherited.filter(|segment| !progress.handed_over && !ready.contains(segment)));
    if work.may_archive {
        ready.extend(backlog.drain(..));
    }
    progress.handed_over = backlog.is_empty();
    let queued = ready.iter().filter(|(_, timeline)| *timeline < own.0).count();
    if progress.handed_over {
        progress.next = Lsn(data.archive_status.first_unarchived(wal) * SEGMENT_SIZE);
    }
    ArchiveReport { progress: Some(progress), pending: queued + backlog.len(), slot_capacity: SLOT_CAPACITY }
}
