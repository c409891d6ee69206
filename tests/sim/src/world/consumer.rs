//! A logical consumer that follows the primary, and creates its slot wherever that is missing.

use std::time::Duration;

use super::Inner;
use crate::Name;
use crate::event::Event;
use crate::model::consumer::{ConsumerKind, ConsumerSender, ConsumerSlot};
use crate::model::data::Data;
use crate::model::server::{Phase, REPLICATION_TIMEOUT};
use crate::model::wal::Kind;

/// The time between two confirmations, and between two attempts to connect.
const INTERVAL: Duration = Duration::from_millis(500);
/// The bytes that the consumer applies in one interval, which is several times what the clients write.
const CHUNK: u64 = 500;

#[derive(Debug, Default)]
pub struct Consumer {
    /// `None` if the cluster has no consumer.
    pub kind: Option<ConsumerKind>,
    /// See [`FaultKind::ConsumerStalls`](crate::FaultKind::ConsumerStalls).
    pub is_stalled: bool,
    /// The position up to which it has all changes.
    position: Option<u64>,
    next_action: Duration,
}

pub fn step(world: &mut Inner) {
    let Some(kind) = world.consumer.kind.filter(|_| world.now >= world.consumer.next_action) else { return };
    world.consumer.next_action = world.now + INTERVAL;
    let leader = world.lock_owner().and_then(|owner| crate::name_of(&owner));
    let is_connected =
        world.servers.values().any(|server| !server.is_halted() && server.process.as_ref().is_some_and(|it| it.consumer.is_some()));
    if let Some(leader) = leader.filter(|_| !is_connected && !world.consumer.is_stalled) {
        connect(world, leader, kind);
    }
    confirm(world);
    synchronize_slots(world);
}

fn connect(world: &mut Inner, node: Name, kind: ConsumerKind) {
    let Some(server) = world.servers.get_mut(node).filter(|server| !server.is_halted()) else { return };
    let (Some(data), Some(process)) = (&mut server.data, &mut server.process) else { return };
    if process.phase != Phase::Production || !process.accepts_queries() {
        return;
    }
    let slot = data.consumer_slot.get_or_insert(ConsumerSlot { kind, is_synchronized: false, confirmed: data.wal.flushed });
    slot.is_synchronized = false;
    process.consumer = Some(ConsumerSender { replied_at: world.now });
    let start = slot.confirmed;
    if world.consumer.position.is_some_and(|position| has_rows_between(data, position, start)) {
        world.trace.note(world.now, node, "the consumer skips rows");
        world.record(Event::ConsumerSkipped(node));
    }
    world.consumer.position = Some(start);
}

fn has_rows_between(data: &Data, after: u64, until: u64) -> bool {
    data.wal.records.iter().any(|record| matches!(record.kind, Kind::Row(_)) && after < record.end && record.end <= until)
}

fn confirm(world: &mut Inner) {
    for server in world.servers.values_mut().filter(|server| !server.is_halted()) {
        let (Some(data), Some(process)) = (&mut server.data, &mut server.process) else { continue };
        let (Some(slot), Some(sender)) = (&mut data.consumer_slot, &mut process.consumer) else { continue };
        if !world.consumer.is_stalled {
            slot.confirmed = data.wal.flushed.min(slot.confirmed + CHUNK);
            sender.replied_at = world.now;
            world.consumer.position = Some(slot.confirmed);
        } else if world.now >= sender.replied_at + REPLICATION_TIMEOUT {
            process.consumer = None;
        }
    }
}

/// Copies a failover slot to the streaming standbys. PostgreSQL does not replace a slot that a standby has from its time as the primary.
fn synchronize_slots(world: &mut Inner) {
    let upstream_slot = |node: Name| {
        let (upstream, _) = world.servers[node].process.as_ref()?.receiver.connection?;
        let slot = world.servers[upstream].data.as_ref()?.consumer_slot?;
        (slot.kind == ConsumerKind::Failover && !slot.is_synchronized).then_some((node, slot))
    };
    for (node, slot) in Vec::from_iter(world.servers.keys().copied().filter_map(upstream_slot)) {
        let Some(data) = world.servers.get_mut(node).and_then(|server| server.data.as_mut()) else { continue };
        if data.consumer_slot.is_none_or(|own| own.is_synchronized) && data.wal.flushed >= slot.confirmed {
            data.consumer_slot = Some(ConsumerSlot { is_synchronized: true, ..slot });
        }
    }
}
