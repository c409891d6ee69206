//! Lets the archiver and the replication consumers catch up before a planned stop, while the primary still serves.
//!
//! The stop waits for a backlog as long as the backlog shrinks. A server that accepts writes always has some backlog, so a consumer counts
//! as caught up once it reports a recent position of the server.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use dcs_core::model::Lsn;

use crate::stall::Stall;
use crate::types::backlog::Backlog;
use crate::types::server::WalSender;
use crate::types::size::size;

/// The maximum lag of a consumer that counts as caught up. The shutdown waits about that long for it.
const MAX_LAG: Duration = Duration::from_secs(2);
/// The longest time between two reports of a consumer that is not busy. `pg_recvlogical` and JDBC send one every 10 s.
const REPORT_INTERVAL: Duration = Duration::from_secs(12);
/// The timeout for a backlog that does not shrink.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);
/// The shorter timeout for a consumer that loses nothing if it is disconnected.
const RESUMABLE_STALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for a silent consumer. A subscriber does not report until it has applied all received changes, or a large transaction.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of unarchived files to tolerate. A server that accepts writes can always have one file in flight.
const FILES_IN_FLIGHT: u64 = 1;

/// The risk to a receiver that is disconnected before it has caught up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exposure {
    /// The receiver is a member, and may be the successor.
    Member,
    /// The receiver loses nothing, or only changes that the operator has agreed to lose.
    Resumable,
    /// The receiver loses its remaining changes, because its slot would not survive.
    AtRisk,
}

/// The backlogs that one stop must wait for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CatchUpPolicy {
    pub(crate) awaits_archiver: bool,
    /// Whether the stop is refused if a consumer at risk does not catch up.
    pub(crate) may_refuse: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Proceed,
    /// Keep waiting. The text describes the remaining backlog.
    Wait(String),
    Refuse(String),
}

#[derive(Debug)]
struct Consumer {
    sender: WalSender,
    exposure: Exposure,
    lag: Stall<u64, Duration>,
    caught_up_at: Option<Duration>,
    replied_at: Option<Duration>,
    is_abandoned: bool,
}

impl Consumer {
    fn has_caught_up(&self, now: Duration) -> bool {
        self.caught_up_at.is_some_and(|at| now <= at + REPORT_INTERVAL)
    }

    /// Returns how long the consumer's lag may fail to shrink.
    fn limit(&self, now: Duration) -> Duration {
        if self.exposure != Exposure::AtRisk {
            return RESUMABLE_STALL_TIMEOUT;
        }
        let is_silent = self.replied_at.is_none_or(|at| now > at + REPORT_INTERVAL);
        if self.sender.is_logical && is_silent { SILENCE_TIMEOUT } else { STALL_TIMEOUT }
    }
}

/// Returns the position that `sender` has safely delivered. Decoded changes are safe only once they are confirmed. A physical receiver can
/// fetch the WAL in flight again from any member.
fn position(sender: &WalSender) -> Lsn {
    if sender.is_logical { sender.confirmed } else { sender.sent }
}

/// The state of the catch-up before one stop. Times are relative to the start of the preparation.
#[derive(Debug, Default)]
pub(crate) struct CatchUp {
    /// The server's positions within [`MAX_LAG`], oldest first.
    positions: VecDeque<(Duration, Lsn)>,
    /// The consumers, by the PID of their WAL sender.
    consumers: BTreeMap<i32, Consumer>,
    archive: Stall<u64, Duration>,
    is_archiver_abandoned: bool,
}

impl CatchUp {
    /// Forgets the stalls. Call it after a pause in sampling, during which the backlogs may have grown legitimately.
    pub(crate) fn resume(&mut self) {
        self.archive = Stall::default();
        self.consumers.values_mut().for_each(|consumer| consumer.lag = Stall::default());
    }

    pub(crate) fn contains(&self, sender: &WalSender) -> bool {
        self.consumers.contains_key(&sender.pid)
    }

    /// Adds a receiver. If an earlier one used the same slot, the receiver has reconnected and replaces that entry.
    pub(crate) fn add(&mut self, sender: &WalSender, exposure: Exposure) {
        let same_slot = self.consumers.values().find(|known| sender.slot.is_some() && known.sender.slot == sender.slot);
        let earlier = same_slot.map(|known| known.sender.pid).and_then(|pid| self.consumers.remove(&pid));
        let fresh =
            Consumer { sender: sender.clone(), exposure, lag: Stall::default(), caught_up_at: None, replied_at: None, is_abandoned: false };
        self.consumers.insert(sender.pid, earlier.map_or(fresh, |known| Consumer { sender: sender.clone(), ..known }));
    }

    /// Processes a sample, all of whose senders have been [added](Self::add), and returns the next step.
    pub(crate) fn next(&mut self, backlog: &Backlog, demands: CatchUpPolicy, now: Duration) -> Step {
        self.positions.retain(|(at, _)| now <= *at + MAX_LAG);
        self.positions.push_back((now, backlog.flushed));
        let recent = self.positions.front().map_or(backlog.flushed, |(_, position)| *position);
        let mut pending = Vec::new();
        for consumer in self.consumers.values_mut() {
            if consumer.exposure == Exposure::Member || consumer.is_abandoned {
                continue;
            }
            let connected = backlog.senders.iter().find(|sender| sender.pid == consumer.sender.pid);
            if let Some(sender) = connected {
                if sender.last_reply != consumer.sender.last_reply {
                    consumer.replied_at = Some(now);
                }
                if position(sender) >= recent {
                    consumer.caught_up_at = Some(now);
                }
                consumer.sender = sender.clone();
            }
            if consumer.has_caught_up(now) {
                consumer.lag = Stall::default();
                continue;
            }
            let lag = backlog.flushed.saturating_sub(position(&consumer.sender));
            let is_stalled = consumer.lag.not_shrunk_for(lag, now) >= consumer.limit(now);
            if connected.is_some() && !is_stalled {
                pending.push(format!("{} is {} behind", consumer.sender.receiver(), size(lag)));
                continue;
            }
            if consumer.exposure == Exposure::AtRisk && demands.may_refuse {
                let what = if connected.is_some() { "is not catching up" } else { "has disconnected" };
                return Step::Refuse(refusal(&consumer.sender, &format!("is {} behind and {what}", size(lag))));
            }
            consumer.is_abandoned = true;
        }
        if demands.awaits_archiver && self.awaits_archiver(backlog, now) {
            pending.push(format!("the archiver has {} files left", backlog.unarchived));
        }
        if pending.is_empty() { Step::Proceed } else { Step::Wait(pending.join("; ")) }
    }

    /// Whether the stop waits for the archiver. A failing archiver never delays the stop, which may fix it.
    fn awaits_archiver(&mut self, backlog: &Backlog, now: Duration) -> bool {
        if backlog.unarchived <= FILES_IN_FLIGHT || backlog.is_archiver_failing {
            self.archive = Stall::default();
            return false;
        }
        self.is_archiver_abandoned |= self.archive.not_shrunk_for(backlog.unarchived, now) >= STALL_TIMEOUT;
        !self.is_archiver_abandoned
    }
}

/// Returns the message that refuses a switchover, with the remedies.
pub(crate) fn refusal(sender: &WalSender, problem: &str) -> String {
    format!(
        "{} {problem}, and would lose changes because the successor lacks its slot; \
         retry when it is connected and has caught up, make the slot permanent, or stop the consumer",
        sender.receiver()
    )
}

#[cfg(test)]
mod tests;
