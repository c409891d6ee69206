//! Converts the state of a simulated server into the engine's observation types.

use std::time::Duration;

use dcs_core::model::{HistoryLine, Lsn, Timeline};
use ha_engine::decide::observation::{Monitor, PrimaryMonitor, SlotObservation, StandbyMonitor};
use ha_engine::ports::Walsender;
use ha_engine::ports::{ControlData, ShutdownPosition};

use super::data::{Control, Data};
use super::server::{Phase, Process};
use super::wal::Wal;

/// Returns the final WAL position of a cleanly stopped primary.
pub fn shutdown_position(control: &Control) -> ShutdownPosition {
    ShutdownPosition {
        checkpoint: Lsn(control.checkpoint),
        checkpoint_end: Lsn(control.checkpoint_end),
        final_lsn: Lsn(control.checkpoint),
    }
}

/// Returns the result of the monitoring query.
pub fn monitor(process: &Process, data: &Data, restores: bool, now: Duration) -> Monitor {
    let wal = &data.wal;
    match process.phase {
        _ if process.hung || process.stopping.is_some_and(|stop| now >= stop.clients_gone_at) => Monitor::Failed,
        Phase::Production => Monitor::Primary(PrimaryMonitor { timeline: Timeline(wal.timeline), lsn: Lsn(wal.flushed) }),
        Phase::Recovery { .. } | Phase::Promoting { .. } => {
            let receiver = &process.receiver;
            let streams = receiver.connection.is_some();
            Monitor::Standby(StandbyMonitor {
                replayed: Lsn(wal.replayed),
                received: Lsn(if receiver.has_received { wal.end() } else { 0 }),
                flushed: Lsn(if receiver.has_received { wal.flushed } else { 0 }),
                received_timeline: Timeline::known(wal.timeline).filter(|_| streams),
                control_timeline: Timeline::known(data.control.minimum_timeline.max(data.control.checkpoint_timeline)),
                replication_state: match streams {
                    true => Some("streaming".to_owned()),
                    false => restores.then(|| "in archive recovery".to_owned()),
                },
                replays_own_log: process.replays_own_log,
                ..StandbyMonitor::default()
            })
        }
        Phase::CrashRecovery { .. } => Monitor::Failed,
    }
}

/// Returns the physical slots, as in `pg_replication_slots`.
pub fn physical_slots(data: &Data, process: &Process) -> Vec<SlotObservation> {
    let slot = |(name, position): (&String, &u64)| SlotObservation {
        name: name.clone(),
        logical: false,
        database: None,
        plugin: None,
        active: process.walsenders.contains_key(name.as_str()),
        xmin: None,
        catalog_xmin: None,
        restart_lsn: Some(Lsn(*position)),
        confirmed_flush_lsn: None,
        lost: false,
    };
    data.slots.iter().map(slot).collect()
}

/// Returns the lines of the timeline history file.
pub fn history_lines(wal: &Wal) -> Vec<HistoryLine> {
    let line = |(timeline, at): &(u32, u64)| HistoryLine {
        timeline: *timeline,
        lsn: Lsn(*at),
        reason: "no recovery target specified".to_owned(),
        timestamp: None,
        new_leader: None,
    };
    wal.history.iter().map(line).collect()
}

/// Returns the streaming standbys of a primary, as in `pg_stat_replication`.
pub fn walsenders(process: &Process) -> Vec<Walsender> {
    let streaming = process.walsenders.iter().filter(|(_, sender)| sender.caught_up);
    let show = |(name, sender): (&crate::Name, &super::server::Walsender)| {
        let position = |lsn| sender.reported.then_some(Lsn(lsn));
        Walsender {
            application_name: (*name).to_owned(),
            sync: process.sync_state(name),
            written: position(sender.written),
            flushed: position(sender.flushed),
            replayed: position(sender.replayed),
        }
    };
    streaming.map(show).collect()
}

/// Returns the output of `pg_controldata`.
pub fn control_data(control: &Control) -> ControlData {
    ControlData {
        lines: vec![("Database cluster state".to_owned(), control.state.as_str().to_owned())],
        cluster_state: control.state.as_str().to_owned(),
        checkpoint: Lsn(control.checkpoint),
        checkpoint_timeline: Timeline::known(control.checkpoint_timeline),
        minimum_recovery_end: Lsn(control.minimum),
        minimum_recovery_timeline: Timeline::known(control.minimum_timeline),
        rewindable: true,
    }
}
