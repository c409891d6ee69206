//! The WAL archive that all servers of the cluster share.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Inner;
use crate::Name;
use crate::model::data::Data;
use crate::model::server::{Phase, RETRY, Server};
use crate::model::wal::Wal;

/// The interval at which WAL is archived, whether or not a segment is full (`archive_timeout`).
const TIMEOUT: Duration = Duration::from_secs(5);

/// The archived WAL, keyed by the timeline of the primary that archived it.
#[derive(Debug, Default)]
pub struct Archive {
    logs: BTreeMap<u32, Wal>,
    next: Duration,
}

impl Archive {
    /// Returns the WAL of the newest timeline that continues from the end of `own`, and that its target timeline allows.
    pub fn beyond(&self, own: &Data) -> Option<&Wal> {
        let mut allowed = self.logs.range(..=own.pinned_timeline.unwrap_or(u32::MAX)).rev().map(|(_, log)| log);
        allowed.find(|log| log.end() > own.wal.end() && log.continues(&own.wal))
    }

    pub fn newest_timeline(&self) -> u32 {
        self.logs.keys().next_back().copied().unwrap_or(1)
    }
}

/// Models that a new primary archives its history file immediately, so a node that is promoted later picks another timeline ID.
fn share_history_files(servers: &mut BTreeMap<Name, Box<Server>>) {
    if !servers.values().any(|server| server.restores) {
        return;
    }
    let archiving = servers.values().filter(|server| !server.is_halted()).filter_map(|server| {
        let in_production = server.process.as_ref()?.phase == Phase::Production;
        server.data.as_ref().filter(|_| in_production)
    });
    let newest = archiving.map(|data| data.wal.timeline).max().unwrap_or(0);
    for data in servers.values_mut().filter_map(|server| server.data.as_mut()) {
        data.known_timeline = data.known_timeline.max(newest);
    }
}

/// Runs one step in which primaries archive WAL and standbys restore it.
pub fn step(world: &mut Inner) {
    let Inner { archive, servers, now, .. } = world;
    share_history_files(servers);
    if *now >= archive.next {
        archive.next = *now + TIMEOUT;
        for server in servers.values().filter(|server| !server.is_halted()) {
            let (Some(data), Some(process)) = (&server.data, &server.process) else { continue };
            if process.phase == Phase::Production {
                let log = archive.logs.entry(data.wal.timeline).or_insert_with(|| {
                    let mut log = data.wal.clone();
                    log.truncate(data.wal.flushed);
                    log
                });
                // Archived WAL is never overwritten.
                if log.agrees_with(&data.wal) {
                    log.receive(&data.wal, data.wal.flushed);
                    log.flush();
                }
            }
        }
    }
    let mut damaged = Vec::new();
    for server in servers.values_mut().filter(|server| server.restores && !server.is_halted()) {
        let (Some(data), Some(process)) = (&mut server.data, &mut server.process) else { continue };
        let restores = matches!(process.phase, Phase::Recovery { redo_until, .. } if redo_until <= *now) && data.upstream.is_none();
        if !restores || process.replays_own_log || process.receiver.next_attempt > *now {
            continue;
        }
        process.receiver.next_attempt = *now + RETRY;
        if let Some(log) = archive.beyond(data) {
            if !data.wal.agrees_with(log) {
                damaged.push(server.name);
                continue;
            }
            data.wal.receive(log, log.end());
            data.known_timeline = data.known_timeline.max(data.wal.timeline);
        }
    }
    for name in damaged {
        world.report(world.checker.unchecked_divergence, format!("SAF12: {name} restores the log of another history than its own"));
    }
}
