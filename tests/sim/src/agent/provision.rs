//! What a node does with another node's PostgreSQL: querying it, copying it and rewinding to it.

use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::{Role, ServerState};
use ha_engine::Cancel;
use ha_engine::decide::observation::Upstream;
use ha_engine::ports::{CloneSource, OperationFailed, Postgres as _, RewindOutcome, StopHook, StopMode, StopRequest};

use super::local::{FOREVER, LocalServer};
use crate::model::data::Data;
use crate::model::network::Plane;
use crate::model::server::{Process, Program};
use crate::world::provision::{break_off, is_checkpointed, reach};

/// Asks the PostgreSQL of another node; nothing if it does not answer.
pub(super) async fn ask<T>(me: &LocalServer, node: &str, deadline: Deadline, ask: impl FnOnce(&Process, &Data) -> T) -> Option<T> {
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

/// A base backup.
pub(super) async fn copy(me: &LocalServer, source: &CloneSource, cancel: &Cancel) -> Result<(), OperationFailed> {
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

/// Removes the data directory.
pub(super) fn remove(me: &LocalServer) -> Result<(), OperationFailed> {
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

/// `pg_rewind`.
pub(super) async fn rewind(me: &LocalServer, source: &Upstream, checkpointed: bool, cancel: &Cancel) -> RewindOutcome {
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
    // The real port refuses this too: `pg_rewind` does nothing between two timelines with the same ID.
    let interrupted = me.look(|server, _| server.data.as_ref().filter(|data| data.torn).map(|data| data.wal.timeline));
    if interrupted.is_some() && interrupted == reach(&me.world.lock(), me.me, &source.name, |_, data| data.wal.timeline) {
        return RewindOutcome::Failed;
    }
    me.world.lock().check_removal(me.me);
    let span = Duration::from_millis(me.world.lock().rng.u64(200..2_500));
    if run(me, &source.name, true, span, cancel).await {
        return RewindOutcome::Done;
    }
    RewindOutcome::NotYet(format!("{} cannot be reached for a rewind", source.name))
}
