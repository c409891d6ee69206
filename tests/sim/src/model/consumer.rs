//! A logical consumer's slot and WAL sender.

use std::time::Duration;

use dcs_core::model::Lsn;
use ha_engine::decide::observation::SlotObservation;
use ha_engine::ports::{SenderProgress, WalSender};

/// The name of the consumer and of its slot, which the configuration does not declare.
pub const CONSUMER: &str = "feed";
/// The process ID of the consumer's WAL sender.
pub const CONSUMER_PID: i32 = 1;

/// The kind of the consumer's slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConsumerKind {
    /// The slot exists only where the consumer has created it.
    Plain,
    /// The slot has `failover` set, and the streaming standbys synchronize it.
    Failover,
}

#[derive(Clone, Copy, Debug)]
pub struct ConsumerSlot {
    pub kind: ConsumerKind,
    /// Whether this is a standby's copy of the primary's slot.
    pub is_synchronized: bool,
    pub confirmed: u64,
}

/// The server's end of the consumer's connection.
#[derive(Clone, Copy, Debug)]
pub struct ConsumerSender {
    pub replied_at: Duration,
}

impl ConsumerSlot {
    /// Returns the slot as the agent observes it. The agent's query omits failover slots.
    pub fn observed(self, active: bool) -> Option<SlotObservation> {
        (self.kind == ConsumerKind::Plain).then(|| SlotObservation {
            name: CONSUMER.to_owned(),
            logical: true,
            database: Some("postgres".to_owned()),
            plugin: Some("pgoutput".to_owned()),
            active,
            xmin: None,
            catalog_xmin: None,
            restart_lsn: Some(Lsn(self.confirmed)),
            confirmed_flush_lsn: Some(Lsn(self.confirmed)),
            lost: false,
        })
    }

    pub fn wal_sender(self, sender: ConsumerSender, flushed: u64, timeout: Duration) -> WalSender {
        WalSender {
            pid: CONSUMER_PID,
            application_name: CONSUMER.to_owned(),
            address: Some(CONSUMER.to_owned()),
            slot: Some(CONSUMER.to_owned()),
            is_logical: true,
            has_backlog: self.confirmed < flushed,
            is_temporary: false,
            is_failover: self.kind == ConsumerKind::Failover,
            sent: Lsn(self.confirmed),
            confirmed: Lsn(self.confirmed),
            last_reply: Some(format!("{:?}", sender.replied_at)),
            timeout: Some(timeout),
            progress: SenderProgress { segment: None, queued: self.confirmed },
        }
    }
}
