//! An agent's operations on another node's PostgreSQL: queries, base backups and rewinds.

use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::{Lsn, Role, ServerState, Timeline};
use ha_engine::Cancel;
use ha_engine::decide::observation::Upstream;
use ha_engine::ports::postgres::*;
use ha_engine::ports::{
    CloneSource, DivergenceFacts, Inconclusive, OperationFailed, RewindOutcome, StopHook, StopMode, StopRequest, TimelineCollision,
};

use super::local::{FOREVER, LocalServer, QUERY};
use crate::model::data::{ControlState, Data};
use crate::model::network::Plane;
use crate::model::server::{Phase, Process, Program};
use crate::model::status;
use crate::model::wal::Wal;
use crate::scenario::trigger::Transition;
use crate::world::provision::{abort_program, is_checkpointed, try_query};

/// Queries the PostgreSQL of another node. Returns `None` if it does not respond.
pub(super) async fn query<T>(me: &LocalServer, node: &str, deadline: Deadline, query: impl FnOnce(&Process, &Data) -> T) -> Option<T> {
    let open = crate::name_of(node).is_some_and(|node| me.world.lock().network.is_open_both_ways(Plane::Postgres, me.me, node));
    if !open {
        // A partition drops packets silently, so the client waits for its timeout.
        tokio::time::sleep_until(deadline.at_most(Duration::from_secs(3)).instant()).await;
    }
    try_query(&me.world.lock(), me.me, node, query)
}

/// Runs `pg_basebackup` or `pg_rewind` on the data directory. Returns `false` if the program failed or was cancelled.
async fn run(me: &LocalServer, source: &str, rewinds: bool, span: Duration, cancel: &Cancel) -> bool {
    if me.inspect(|server, _| server.program.is_some()) {
        return false;
    }
    let process = try_query(&me.world.lock(), me.me, source, |process, _| process.id);
    let Some(source) = crate::name_of(source).zip(process) else { return false };
    me.change(|server, _, now| {
        server.program = Some(Program { rewinds, source, until: now + span, orphaned: false });
        server.built = false;
    });
    let built = me.until(FOREVER, cancel, |server, _| server.program.is_none().then_some(server.built)).await;
    // Kill the program if it was cancelled.
    me.change(|server, _, _| {
        abort_program(server);
    });
    built.unwrap_or(false)
}

/// Takes a base backup from `source`.
pub(super) async fn copy(me: &LocalServer, source: &CloneSource, cancel: &Cancel) -> Result<(), OperationFailed> {
    let Some(source) = &source.node else { return Err(OperationFailed("no method works without a node".to_owned())) };
    remove(me)?;
    me.enter(ServerState::CreatingReplica);
    let millis = me.world.lock().rng.u64(500..4_000);
    // One backup in four is large and takes much longer.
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

/// Simulates `pg_rewind` from `source`.
pub(super) async fn rewind(me: &LocalServer, source: &Upstream, checkpointed: bool, cancel: &Cancel) -> RewindOutcome {
    if !checkpointed && !source.remote {
        let message =
            format!("SAF13: {} wants to rewind from {}, which does not say that it has finished its checkpoint", me.me, source.name);
        me.world.lock().violation(message);
    }
    let stop = StopRequest {
        mode: StopMode::Fast,
        checkpoint_first: false,
        hook: StopHook::Run,
        timeout: None,
        part_of_restart: false,
        flush_commits: false,
    };
    me.stop(stop, None).await;
    // Query the source first, because its member key may predate another promotion.
    if try_query(&me.world.lock(), me.me, &source.name, is_checkpointed) != Some(true) {
        return RewindOutcome::NotYet(format!("Can not use {} for rewind: leader has not run a checkpoint yet", source.name));
    }
    // The real port refuses this too: `pg_rewind` does nothing between two timelines with the same ID.
    let interrupted = me.inspect(|server, _| server.data.as_ref().filter(|data| data.half_rewound).map(|data| data.wal.clone()));
    let collides = |own: &Wal, theirs: &Wal| {
        own.timeline == theirs.timeline || own.timeline_collision_with(theirs) == Some(TimelineCollision::BeganOtherwise)
    };
    if interrupted.is_some_and(|own| try_query(&me.world.lock(), me.me, &source.name, |_, data| collides(&own, &data.wal)) == Some(true)) {
        return RewindOutcome::Failed;
    }
    me.world.lock().check_removal(me.me);
    let span = Duration::from_millis(me.world.lock().rng.u64(200..2_500));
    me.transition(Transition::RewindBegun);
    if run(me, &source.name, true, span, cancel).await {
        return RewindOutcome::Done;
    }
    RewindOutcome::NotYet(format!("{} cannot be reached for a rewind", source.name))
}

/// Collects the facts that the engine needs to compare this node's history with the leader's.
pub(super) async fn compare(me: &LocalServer, leader: &Upstream, deadline: Deadline) -> Result<DivergenceFacts, Inconclusive> {
    let inconclusive = |reason: &str| Inconclusive(reason.to_owned());
    let local = me.inspect(|server, _| {
        let data = server.data.as_ref()?;
        let control = &data.control;
        match &server.process {
            Some(process) if process.accepts_queries() && matches!(process.phase, Phase::Recovery { .. }) => {
                let before_switch = data.wal.history.last().map(|(timeline, _)| *timeline).filter(|_| server.torn_reads);
                Some((before_switch.unwrap_or(data.wal.timeline), data.wal.replayed, true, None))
            }
            Some(process) if process.accepts_queries() => None,
            Some(_) if !me.local().state.is_starting() => None,
            _ => match control.state {
                ControlState::InArchiveRecovery | ControlState::ShutDownInRecovery if control.minimum > 0 => {
                    Some((control.minimum_timeline, control.minimum, true, None))
                }
                ControlState::InArchiveRecovery | ControlState::ShutDownInRecovery | ControlState::ShutDown => {
                    Some((control.checkpoint_timeline, control.checkpoint, false, Some(control.checkpoint_end)))
                }
                _ => None,
            },
        }
    });
    let (timeline, lsn, in_recovery, end) = local.ok_or_else(|| inconclusive("the local position is unknown"))?;
    tokio::time::sleep(QUERY * 10).await;
    let own = me.inspect(|server, _| server.data.as_ref().map(|data| data.wal.clone())).unwrap_or_default();
    let theirs = query(me, &leader.name, deadline, |process, data| {
        // After a rewind the data files are ahead of the WAL, up to the minimum recovery point.
        let has_minimum = data.wal.left_at(timeline).map_or(timeline == data.wal.timeline, |left| !in_recovery || lsn <= left);
        let is_consistent = lsn <= own.end();
        let contains = data.wal.continues(&own) && data.wal.agrees_with(&own) && (is_consistent || has_minimum);
        let facts = || (data.wal.timeline, status::history_lines(&data.wal), own.timeline_collision_with(&data.wal), contains);
        (process.phase == Phase::Production).then(facts)
    });
    let (leader_timeline, history, namesake, contains) =
        theirs.await.flatten().ok_or_else(|| inconclusive("the leader cannot be used for a comparison now"))?;
    me.change(|server, _, _| {
        server.found_diverged |= !contains;
        server.had_torn_read |= in_recovery && timeline < own.timeline;
    });
    Ok(DivergenceFacts {
        local_timeline: Timeline(timeline),
        local_lsn: Lsn(lsn),
        local_in_recovery: in_recovery,
        checkpoint_end: end.map(Lsn),
        leader_timeline: Timeline(leader_timeline),
        leader_history: Some(history).filter(|lines| !lines.is_empty()),
        namesake,
    })
}
