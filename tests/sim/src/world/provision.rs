//! What a node does with another node's PostgreSQL: asking it, copying it, rewinding to it.

use super::Inner;
use crate::Name;
use crate::event::Event;
use crate::model::data::{ControlState, Data};
use crate::model::network::Plane;
use crate::model::server::{Phase, Process, Program, Server};

/// Whether the PostgreSQL of `node` can be reached and answers, and what it says.
pub(crate) fn reach<T>(world: &Inner, me: &str, node: &str, ask: impl FnOnce(&Process, &Data) -> T) -> Option<T> {
    let (me, node) = (crate::name_of(me)?, crate::name_of(node)?);
    let server = world.servers.get(node)?;
    let reachable = world.network.is_open_both_ways(Plane::Postgres, me, node) && !server.stands_still();
    let (process, data) = (server.process.as_ref()?, server.data.as_ref()?);
    (reachable && process.answers()).then(|| ask(process, data))
}

/// Ends the program, if one is at work. A rewind has begun to exchange the files then, and leaves those of two histories.
pub fn break_off(server: &mut Server) -> Option<Program> {
    let program = server.program.take()?;
    if let Some(data) = server.data.as_mut().filter(|_| program.rewinds) {
        data.torn = true;
    }
    Some(program)
}

/// Programs go on, whether the agents that started them do or not.
pub fn step(world: &mut Inner) {
    let programs = world.servers.values().filter(|server| !server.frozen).filter_map(|server| Some((server.name, server.program?)));
    for (node, program) in programs.collect::<Vec<(Name, Program)>>() {
        let (source, process) = program.source;
        let goes_on = reach(world, node, source, |other, _| other.id == process) == Some(true);
        if goes_on && world.now < program.until {
            continue;
        }
        let built = goes_on && if program.rewinds { rewind_to(world, node, source) } else { copy_from(world, node, source) };
        if built {
            world.record(if program.rewinds { Event::Rewound(node) } else { Event::Cloned(node) });
        }
        if let Some(server) = world.servers.get_mut(node) {
            if built {
                server.program = None;
            } else {
                break_off(server);
            }
            server.built = built;
            server.changed();
        }
    }
}

fn copy_from(world: &mut Inner, me: Name, source: Name) -> bool {
    let copy = reach(world, me, source, |_, data| Data::copy_of(data));
    let Some(server) = world.servers.get_mut(me) else { return false };
    server.data = copy;
    world.checker.reinitialized.remove(me);
    server.data.is_some()
}

pub(crate) fn is_checkpointed(process: &Process, data: &Data) -> bool {
    process.phase == Phase::Production && data.control.checkpoint_timeline == data.wal.timeline
}

fn rewind_to(world: &mut Inner, me: Name, source: Name) -> bool {
    let Some(theirs) = reach(world, me, source, |_, data| data.clone()) else { return false };
    let Some(data) = world.servers.get_mut(me).and_then(|server| server.data.as_mut()) else { return false };
    data.torn = false;
    data.store_marker.clone_from(&theirs.store_marker);
    if let Some(fork) = data.wal.fork_by_history(&theirs.wal) {
        let lost = data.wal.end().saturating_sub(fork);
        data.wal.truncate(fork);
        data.wal.timeline = data.wal.records.last().map_or(1, |record| record.timeline);
        let kept = data.wal.timeline;
        data.wal.history.retain(|(left, _)| *left < kept);
        data.wal.receive(&theirs.wal, theirs.wal.flushed);
        data.wal.flush();
        data.known_timeline = theirs.wal.timeline;
        data.control.state = ControlState::InArchiveRecovery;
        // It is consistent where the source writes next, and accepts nobody before it has that record.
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
