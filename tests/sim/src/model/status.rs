//! Converts the state of a simulated server into the engine's observation types.

use std::time::Duration;

use dcs_core::model::{HistoryLine, Lsn, Timeline};
use ha_engine::decide::observation::{Monitor, PrimaryMonitor, SlotObservation, StandbyMonitor};
use ha_engine::ports::{ControlData, ReplicationConnection, ShutdownPosition, WalSender, Walsender};

use super::data::{Control, Data};
use super::server::{self, Phase, Process, REPLICATION_TIMEOUT};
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

/// Returns the slots, as in `pg_replication_slots`.
pub fn slots(data: &Data, process: &Process) -> Vec<SlotObservation> {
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
    data.slots.iter().map(slot).chain(data.consumer_slot.and_then(|slot| slot.observed(process.consumer.is_some()))).collect()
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
    let show = |(name, sender): (&crate::Name, &server::Walsender)| {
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

/// Returns the process ID of the WAL sender that serves the standby `name`.
pub fn sender_pid(name: &str, sender: &server::Walsender) -> i32 {
    let node = crate::NODES.iter().position(|node| *node == name).unwrap_or_default();
    i32::try_from(sender.process * 10 + node as u64).unwrap_or(i32::MAX)
}

/// Returns the slot that the standby `name` uses.
fn slot_of(name: &str, data: &Data) -> Option<String> {
    data.slots.contains_key(name).then(|| name.to_owned())
}

/// Returns the connections of the streaming standbys.
pub fn connections(process: &Process, data: &Data) -> Vec<ReplicationConnection> {
    let streaming = process.walsenders.iter().filter(|(_, sender)| sender.caught_up);
    let connections = streaming.map(|(name, sender)| ReplicationConnection {
        pid: sender_pid(name, sender),
        application_name: (*name).to_owned(),
        address: Some((*name).to_owned()),
        slot: slot_of(name, data),
        flushed: sender.reported.then_some(Lsn(sender.flushed)),
    });
    connections.collect()
}

/// Returns the WAL senders of the standbys and of the consumer.
pub fn wal_senders(process: &Process, data: &Data) -> Vec<WalSender> {
    let physical = process.walsenders.iter().map(|(name, sender)| WalSender {
        pid: sender_pid(name, sender),
        application_name: (*name).to_owned(),
        address: Some((*name).to_owned()),
        slot: slot_of(name, data),
        has_backlog: sender.flushed < data.wal.flushed,
        sent: Lsn(sender.written),
        confirmed: Lsn(sender.flushed),
        timeout: Some(REPLICATION_TIMEOUT),
        ..WalSender::default()
    });
    let logical =
        data.consumer_slot.zip(process.consumer).map(|(slot, sender)| slot.wal_sender(sender, data.wal.flushed, REPLICATION_TIMEOUT));
    physical.chain(logical).collect()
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
