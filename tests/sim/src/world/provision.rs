//! The world's side of operations on another node's PostgreSQL: queries, base backups and rewinds.

use super::Inner;
use crate::Name;
use crate::event::Event;
use crate::model::data::{ControlState, Data};
use crate::model::network::Plane;
use crate::model::server::{Phase, Process, Program, Server};

/// Runs `query` on the PostgreSQL of `node`. Returns `None` if that server is unreachable from `me` or does not respond.
pub(crate) fn try_query<T>(world: &Inner, me: &str, node: &str, query: impl FnOnce(&Process, &Data) -> T) -> Option<T> {
    let (me, node) = (crate::name_of(me)?, crate::name_of(node)?);
    let server = world.servers.get(node)?;
    let reachable = world.network.is_open_both_ways(Plane::Postgres, me, node) && !server.is_halted();
    let (process, data) = (server.process.as_ref()?, server.data.as_ref()?);
    (reachable && process.accepts_queries()).then(|| query(process, data))
}

/// Aborts the running program, if there is one. An aborted rewind leaves files from two different histories.
pub fn abort_program(server: &mut Server) -> Option<Program> {
    let program = server.program.take()?;
    if let Some(data) = server.data.as_mut().filter(|_| program.rewinds) {
        data.half_rewound = true;
    }
    Some(program)
}

/// Advances the running programs, whether or not the agents that started them are still alive.
pub fn step(world: &mut Inner) {
    let programs = world.servers.values().filter(|server| !server.frozen).filter_map(|server| Some((server.name, server.program?)));
    for (node, program) in programs.collect::<Vec<(Name, Program)>>() {
        let (source, process) = program.source;
        let source_is_up = try_query(world, node, source, |other, _| other.id == process) == Some(true);
        if source_is_up && world.now < program.until {
            continue;
        }
        let built = source_is_up && if program.rewinds { rewind_to(world, node, source) } else { copy_from(world, node, source) };
        if built {
            world.record(if program.rewinds { Event::Rewound(node) } else { Event::Cloned(node) });
        }
        if let Some(server) = world.servers.get_mut(node) {
            if built {
                server.program = None;
            } else {
                abort_program(server);
            }
            server.built = built;
            server.changed();
        }
    }
}

fn copy_from(world: &mut Inner, me: Name, source: Name) -> bool {
    let copy = try_query(world, me, source, |_, data| Data::copy_of(data));
    let Some(server) = world.servers.get_mut(me) else { return false };
    server.data = copy;
    world.checker.reinitialized.remove(me);
    server.data.is_some()
}

pub(crate) fn is_checkpointed(process: &Process, data: &Data) -> bool {
    process.phase == Phase::Production && data.control.checkpoint_timeline == data.wal.timeline
}

fn rewind_to(world: &mut Inner, me: Name, source: Name) -> bool {
    let Some(theirs) = try_query(world, me, source, |_, data| data.clone()) else { return false };
    let Some(data) = world.servers.get_mut(me).and_then(|server| server.data.as_mut()) else { return false };
    data.half_rewound = false;
    data.store_marker.clone_from(&theirs.store_marker);
    if let Some(fork) = data.wal.fork_by_history(&theirs.wal) {
        data.drop_local_state();
        let lost = data.wal.end().saturating_sub(fork);
        data.wal.truncate(fork);
        data.wal.timeline = data.wal.records.last().map_or(1, |record| record.timeline);
        let kept = data.wal.timeline;
        data.wal.history.retain(|(left, _)| *left < kept);
        data.wal.receive(&theirs.wal, theirs.wal.flushed);
        data.wal.flush();
        data.known_timeline = theirs.wal.timeline;
        data.control.state = ControlState::InArchiveRecovery;
        // The server becomes consistent at the source's next record, and accepts no connections before it has that record.
        data.control.minimum = theirs.wal.end() + 1;
        data.control.minimum_timeline = data.wal.timeline;
        let is_mixed = !data.wal.records.iter().all(|record| theirs.wal.hash_at(record.end) == Some(record.hash));
        world.trace.note(world.now, me, &format!("rewound to {source}: {lost} bytes thrown away"));
        if is_mixed {
            world.violation(format!("SAF12: after its rewind {me} has WAL that {source} never had"));
        }
    }
    true
}
