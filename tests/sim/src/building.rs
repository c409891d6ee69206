//! What a node does with another node's PostgreSQL: asking it, copying it, rewinding to it.

use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::{Role, ServerState};
use ha_engine::Cancel;
use ha_engine::decide::observation::Upstream;
use ha_engine::ports::{CloneSource, OperationFailed, Postgres, RewindOutcome, StopHook, StopMode, StopRequest};

use crate::Name;
use crate::data::{ControlState, Data};
use crate::local::LocalServer;
use crate::network::Plane;
use crate::port::FOREVER;
use crate::server::{Phase, Process, Program, Server};
use crate::world::Inner;

/// Whether the PostgreSQL of `node` can be reached and answers, and what it says.
fn reach<T>(world: &Inner, me: &str, node: &str, ask: impl FnOnce(&Process, &Data) -> T) -> Option<T> {
    let (me, node) = (crate::name_of(me)?, crate::name_of(node)?);
    let server = world.servers.get(node)?;
    let reachable = world.network.is_open_both_ways(Plane::Postgres, me, node) && !server.stands_still();
    let (process, data) = (server.process.as_ref()?, server.data.as_ref()?);
    (reachable && process.answers()).then(|| ask(process, data))
}

/// Asks the PostgreSQL of another node; nothing if it does not answer.
pub async fn ask<T>(me: &LocalServer, node: &str, deadline: Deadline, ask: impl FnOnce(&Process, &Data) -> T) -> Option<T> {
    let open = crate::name_of(node).is_some_and(|node| me.world.lock().network.is_open_both_ways(Plane::Postgres, me.me, node));
    if !open {
        // Nobody says that nobody will answer.
        tokio::time::sleep_until(deadline.at_most(Duration::from_secs(3)).instant()).await;
    }
    reach(&me.world.lock(), me.me, node, ask)
}

/// Runs a program that works on the data directory. `false`: it did not get to its end, or somebody cancelled it.
async fn run(me: &LocalServer, source: &str, rewinds: bool, span: Duration, cancel: &Cancel) -> bool {
    if me.look(|server, _| server.program.is_some()) {
        return false;
    }
    let process = reach(&me.world.lock(), me.me, source, |process, _| process.id);
    let Some(source) = crate::name_of(source).zip(process) else { return false };
    me.change(|server, _, now| {
        server.program = Some(Program { rewinds, source, until: now + span, left: false });
        server.built = false;
    });
    let built = me.until(FOREVER, cancel, |server, _| server.program.is_none().then_some(server.built)).await;
    // One that was cancelled is killed.
    me.change(|server, _, _| {
        break_off(server);
    });
    built.unwrap_or(false)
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

/// A base backup.
pub async fn copy(me: &LocalServer, source: &CloneSource, cancel: &Cancel) -> Result<(), OperationFailed> {
    let Some(source) = &source.node else { return Err(OperationFailed("no method works without a node".to_owned())) };
    remove(me)?;
    me.enter(ServerState::CreatingReplica);
    let millis = me.world.lock().rng.u64(500..4_000);
    // There may be much to copy.
    let span = Duration::from_millis(if millis.is_multiple_of(4) { millis * 8 } else { millis });
    let done = run(me, &source.name, false, span, cancel).await;
    me.enter(ServerState::Stopped);
    if done { Ok(()) } else { Err(OperationFailed(format!("{} could not be copied", source.name))) }
}

fn copy_from(world: &mut Inner, me: Name, source: Name) -> bool {
    let copy = reach(world, me, source, |_, data| Data::copy_of(data));
    let Some(server) = world.servers.get_mut(me) else { return false };
    server.data = copy;
    server.data.is_some()
}

/// Removes the data directory.
pub fn remove(me: &LocalServer) -> Result<(), OperationFailed> {
    me.world.lock().check_removal(me.me);
    me.change(|server, _, _| {
        if server.process.is_some() || server.program.is_some() {
            return Err(OperationFailed("something runs on the data directory".to_owned()));
        }
        (server.data, server.half_copy) = (None, false);
        Ok(())
    })?;
    me.set_role(Role::Uninitialized);
    Ok(())
}

fn is_checkpointed(process: &Process, data: &Data) -> bool {
    process.phase == Phase::Production && data.control.checkpoint_timeline == data.wal.timeline
}

/// `pg_rewind`.
pub async fn rewind(me: &LocalServer, source: &Upstream, checkpointed: bool, cancel: &Cancel) -> RewindOutcome {
    if !checkpointed && !source.remote {
        let what = format!("SAF13: {} wants to rewind from {}, which does not say that it has finished its checkpoint", me.me, source.name);
        me.world.lock().violation(what);
    }
    let stop = StopRequest { mode: StopMode::Fast, checkpoint_first: false, hook: StopHook::Run, timeout: None, part_of_restart: false };
    me.stop(stop, None).await;
    // It is asked before: its member key may be from before another promotion.
    if reach(&me.world.lock(), me.me, &source.name, is_checkpointed) != Some(true) {
        return RewindOutcome::NotYet(format!("Can not use {} for rewind: leader has not run a checkpoint yet", source.name));
    }
    me.world.lock().check_removal(me.me);
    let span = Duration::from_millis(me.world.lock().rng.u64(200..2_500));
    if run(me, &source.name, true, span, cancel).await {
        return RewindOutcome::Done;
    }
    RewindOutcome::NotYet(format!("{} cannot be reached for a rewind", source.name))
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
