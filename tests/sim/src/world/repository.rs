//! The pgBackRest repository, and the archivers that fill it.

use std::time::Duration;

use ha_engine::admin::simulation::{Content, Origin};

use super::Inner;
use crate::model::archiver::{number_of, segments};
use crate::model::data::Data;
use crate::model::server::Phase;
use crate::model::status;
use crate::model::wal::FIRST_POSITION;
use crate::{Name, WALL_EPOCH};

/// The time in which an archiver copies one segment, usually and during [`FaultKind::SlowArchiver`](crate::FaultKind::SlowArchiver).
const COPY_TIME: Duration = Duration::from_millis(50);
const SLOW_COPY_TIME: Duration = Duration::from_secs(1);
/// The pause after a failed `archive_command`.
const RETRY: Duration = Duration::from_secs(1);

pub fn origin(data: &Data) -> Origin {
    Origin { system_id: data.system_id, timeline: data.wal.timeline, history: status::history_lines(&data.wal) }
}

/// Runs the archivers of the primaries.
pub fn step(world: &mut Inner) {
    let Inner { repository: Some(repository), servers, now, .. } = world else { return };
    for server in servers.values_mut().filter(|server| !server.is_halted() && *now >= server.disk_stalls_until) {
        let (Some(data), Some(process)) = (&mut server.data, &mut server.process) else { continue };
        // A promotion asks `restore_command` which timeline IDs are taken.
        if matches!(process.phase, Phase::Promoting { .. }) && !server.faults.cut_from_repository {
            data.known_timeline = data.known_timeline.max(repository.last_used_timeline());
        }
        if process.phase != Phase::Production {
            continue;
        }
        data.archive_status.mark_completed(&data.wal);
        let Some((number, timeline)) = data.archive_status.ready.first().copied().filter(|_| *now >= process.archiver_busy_until) else {
            continue;
        };
        let archived_at = WALL_EPOCH + now.as_secs().cast_signed();
        process.is_archiver_failing =
            server.faults.cut_from_repository || !repository.archive(&origin(data), timeline, number, archived_at);
        if process.is_archiver_failing {
            process.archiver_busy_until = *now + RETRY;
        } else {
            data.archive_status.ready.pop_first();
            process.archiver_busy_until = *now + if server.faults.slow_archiver { SLOW_COPY_TIME } else { COPY_TIME };
        }
    }
}

impl Inner {
    fn repository_and_data(&self, node: Name) -> Option<(&Content, &Data)> {
        self.repository.as_ref().zip(self.servers[node].data.as_ref())
    }

    /// Returns the number of segments in the history of the primary `node` that are neither archived nor waiting for its archiver.
    pub(crate) fn segments_never_archived(&self, node: Name) -> usize {
        let Some((repository, data)) = self.repository_and_data(node) else { return 0 };
        let due = segments(&data.wal, number_of(FIRST_POSITION)..data.archive_status.first_unarchived(&data.wal));
        due.filter(|(number, timeline)| !repository.has_segment(*timeline, *number)).count()
    }

    /// LIV13: whether a backup and the archive reach the WAL that the primary `node` has archived last.
    pub(crate) fn is_restorable(&self, node: Name) -> bool {
        self.repository_and_data(node).is_none_or(|(repository, data)| {
            repository.backups_that_reach(&origin(data), data.archive_status.first_unarchived(&data.wal)) > 0
        })
    }
}
