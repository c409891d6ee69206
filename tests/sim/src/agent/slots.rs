//! The port of the replication slots. The only logical slot is the consumer's, which the agent neither creates nor copies.

use std::collections::BTreeSet;

use async_trait::async_trait;
use dcs_core::Deadline;
use dcs_core::model::Lsn;
use ha_engine::Cancel;
use ha_engine::decide::observation::{SlotObservation, Upstream};
use ha_engine::decide::slots::{LogicalReport, LogicalSlot, LogicalWork, SlotPlan};
use ha_engine::ports::postgres::PostgresSlots;
use ha_engine::ports::{OperationFailed, SlotState};

use super::local::LocalServer;
use super::provision::query;
use crate::event::Event;
use crate::model::consumer::{CONSUMER, ConsumerKind, ConsumerSlot};
use crate::model::status;

const ARCHIVE_SLOT: &str = "quorate_archive";

#[async_trait]
impl PostgresSlots for LocalServer {
    async fn slot_exists_on(&self, upstream: &Upstream, slot: &str, deadline: Deadline) -> Option<bool> {
        query(self, &upstream.name, deadline, |_, data| data.slots.contains_key(slot)).await
    }

    async fn has_synchronized_slot(&self, standby: &Upstream, _: &str, deadline: Deadline) -> bool {
        query(self, &standby.name, deadline, |_, data| data.consumer_slot.is_some_and(|slot| slot.is_synchronized)).await == Some(true)
    }

    async fn oldest_wal(&self, _: Lsn) -> Option<Lsn> {
        self.inspect(|server, _| server.data.as_ref().map(|data| Lsn(data.oldest_wal)))
    }

    async fn leftover_failover_slots(&self, _: Deadline) -> Vec<String> {
        self.failover_slot_if(|slot| !slot.is_synchronized)
    }

    async fn failover_slots(&self, _: Deadline) -> Vec<String> {
        self.failover_slot_if(|_| true)
    }

    async fn apply_slots(&self, plan: &SlotPlan, _: Deadline) -> Vec<SlotObservation> {
        // The agent's own slot only keeps WAL for the archive, so it is dropped in maintenance mode too.
        let dropped = Vec::from_iter(plan.drop.iter().map(|slot| slot.name.as_str()).filter(|name| *name != ARCHIVE_SLOT));
        if !dropped.is_empty() {
            self.act(&format!("drops the slots {dropped:?}"));
            dropped.iter().for_each(|slot| self.world.lock().check_slot_dropped(self.me, slot));
        }
        let is_idle = self.process(|process, _, _| process.consumer.is_none()) == Some(true);
        if is_idle && plan.drop.iter().any(|slot| slot.name == CONSUMER) {
            self.change(|server, _, _| server.data.iter_mut().for_each(|data| data.consumer_slot = None));
            self.world.lock().record(Event::ConsumerSlotDropped(self.me));
        }
        self.change(|server, _, _| {
            let (Some(data), Some(process)) = (&mut server.data, &server.process) else { return Vec::new() };
            let dropped: BTreeSet<&str> = plan.drop.iter().map(|slot| slot.name.as_str()).collect();
            data.slots.retain(|name, _| !dropped.contains(name.as_str()) || process.walsenders.contains_key(name.as_str()));
            for name in &plan.create {
                data.slots.entry(name.clone()).or_insert(data.wal.replayed);
            }
            for (name, target) in &plan.advance {
                if let Some(position) = data.slots.get_mut(name) {
                    *position = (*position).max(target.0);
                }
            }
            status::slots(data, process)
        })
    }

    async fn tend_logical_slots(&self, _: &LogicalWork, _: &Cancel) -> LogicalReport {
        LogicalReport::default()
    }

    async fn read_logical_slots(&self, _: &Upstream, _: &[LogicalSlot], _: Deadline) -> Result<Vec<SlotState>, OperationFailed> {
        Ok(Vec::new())
    }

    async fn write_logical_slots(&self, _: Vec<SlotState>) -> Result<(), OperationFailed> {
        Ok(())
    }

    async fn enforce_feedback(&self, _: bool) -> Result<(), OperationFailed> {
        Ok(())
    }
}

impl LocalServer {
    fn failover_slot_if(&self, matches: impl Fn(ConsumerSlot) -> bool) -> Vec<String> {
        let slot = self.inspect(|server, _| server.data.as_ref()?.consumer_slot);
        Vec::from_iter(slot.filter(|slot| slot.kind == ConsumerKind::Failover && matches(*slot)).map(|_| CONSUMER.to_owned()))
    }
}
