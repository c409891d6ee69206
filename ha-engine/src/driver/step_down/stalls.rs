//! Monitors a fast shutdown, and terminates processes that block it without making progress.
//!
//! PostgreSQL waits until every receiver has confirmed the end of the WAL, and until the archiver has tried every file. A consumer that
//! confirms only the changes that it has received never confirms the end of the WAL, and an `archive_command` can hang.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::Role;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

use super::consumers::Consumers;
use super::machine::{Event, LockOutcome, StepDown};
use super::policy::{Abort, Lock, Policy, Senders};
use super::{Executor, Request};
use crate::decide::operator::catch_up::{self, Exposure};
use crate::stall::Stall;
use crate::types::backlog::ShutdownWork;
use crate::types::server::{SenderProgress, WalSender};

/// How long a WAL sender may block the shutdown without progress, if its receiver can resume later.
const SENDER_STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a switchover blocks writes while it waits for an at-risk consumer that had caught up before the stop.
const AT_RISK_CONSUMER_TIMEOUT: Duration = Duration::from_secs(12);
/// How long the archiver may block the shutdown without progress. The next primary archives the rest instead.
const ARCHIVER_STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the shutdown of a cluster operation may make no progress at all.
const SHUTDOWN_STALL_TIMEOUT: Duration = Duration::from_secs(90);
const SENDER_POLL_INTERVAL: Duration = Duration::from_millis(250);
const SHUTDOWN_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The information about consumers that a step-down has collected.
#[derive(Clone, Debug, Default)]
pub(super) struct Findings {
    /// The logical slots that were in use.
    pub(super) slots_in_use: BTreeSet<String>,
    /// The reason why this node must keep the lock: a disconnected consumer has its slot only here.
    pub(super) obstacle: Option<String>,
}

/// How long a WAL sender has blocked the shutdown.
#[derive(Clone, Copy, Debug)]
pub(super) struct Blocking {
    pub(super) in_total: Duration,
    pub(super) without_progress: Duration,
}

/// Whether to terminate a WAL sender.
pub(super) fn must_terminate(sender: &WalSender, exposure: Exposure, blocking: Blocking, policy: &Policy) -> bool {
    let is_spared = policy.senders == Senders::Spared || (policy.senders == Senders::Logical && !sender.is_logical);
    if is_spared || exposure == Exposure::Member {
        return false;
    }
    // Leave time for the shutdown checkpoint.
    if policy.timeout.is_some_and(|timeout| blocking.in_total >= timeout / 2) {
        return true;
    }
    // A physical receiver can fetch the remaining WAL from the successor.
    if exposure == Exposure::Resumable || !sender.is_logical {
        return blocking.without_progress >= SENDER_STALL_TIMEOUT;
    }
    if policy.lock == Lock::HandOver {
        // Terminating the sender aborts the switchover. The agent must act before `wal_sender_timeout` does, because that timeout looks
        // like a completed transfer. PostgreSQL requests a reply from the receiver after half of that time.
        let before_timeout = sender.timeout.map_or(Duration::MAX, |timeout| (timeout / 2).saturating_sub(SENDER_POLL_INTERVAL * 2));
        return blocking.in_total >= AT_RISK_CONSUMER_TIMEOUT.min(before_timeout);
    }
    // A subscriber inside a large transaction shows no progress, so it gets the full `wal_sender_timeout`.
    sender.timeout.is_some_and(|timeout| blocking.without_progress >= timeout)
}

struct WatchedSender {
    exposure: Exposure,
    since: Instant,
    progress: Stall<SenderProgress>,
    is_terminated: bool,
}

/// Terminates the WAL senders that [must be terminated](must_terminate). Runs until it is dropped.
pub(super) async fn end_blocking_senders(
    consumers: Consumers,
    policy: Policy,
    findings: watch::Sender<Findings>,
    to_loop: mpsc::Sender<Request>,
) {
    let postgres = &consumers.postgres;
    let mut watched: BTreeMap<i32, WatchedSender> = BTreeMap::new();
    let mut checkpoint = postgres.checkpoint_progress().await;
    loop {
        sleep(SENDER_POLL_INTERVAL).await;
        let senders = postgres.blocking_wal_senders().await;
        // PostgreSQL signals the senders to finish only after an earlier checkpoint has ended.
        let reading = postgres.checkpoint_progress().await;
        let awaits_checkpoint = std::mem::replace(&mut checkpoint, reading) != reading;
        watched.retain(|pid, known| senders.iter().any(|sender| sender.pid == *pid) && (known.is_terminated || !awaits_checkpoint));
        for sender in senders.iter().filter(|_| !awaits_checkpoint) {
            let known = match watched.entry(sender.pid) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => {
                    findings.send_modify(|findings| findings.slots_in_use.extend(sender.slot.clone().filter(|_| sender.is_logical)));
                    let since = Instant::now();
                    let exposure = consumers.exposure(sender).await;
                    entry.insert(WatchedSender { exposure, since, progress: Stall::default(), is_terminated: false })
                }
            };
            let blocking =
                Blocking { in_total: known.since.elapsed(), without_progress: known.progress.unchanged_for(sender.progress.clone()) };
            if !known.is_terminated && must_terminate(sender, known.exposure, blocking, &policy) {
                known.is_terminated = true;
                if known.exposure == Exposure::AtRisk && sender.is_logical {
                    let obstacle = catch_up::refusal(sender, "has not confirmed the last changes");
                    findings.send_modify(|findings| findings.obstacle = Some(obstacle));
                }
                let message = format!("terminated {sender}, which held up the shutdown for {} s", blocking.in_total.as_secs());
                tracing::warn!("{message}");
                // The step-down may have ended.
                let _ = to_loop.send(Request::Note(message)).await;
            }
            if known.is_terminated {
                // Repeat the signal: a sender with a full socket blocks again while it writes its last error message.
                postgres.end_wal_sender(sender.pid).await;
            }
        }
    }
}

/// Whether an exiting primary has released the lock, and no consumer or archive depends on the rest of its shutdown.
pub(super) fn is_only_checkpoint_left(state: StepDown, work: ShutdownWork) -> bool {
    let has_files = work.unarchived.is_some_and(|files| files > 0);
    if work.has_logical_senders || has_files {
        return false;
    }
    state == StepDown::Exiting(LockOutcome::Released) && !work.is_checkpointed
}

/// Distinguishes a hung archiver from a slow one. Killing a command in the middle of a copy would leave a truncated file in the archive.
#[derive(Default)]
pub(super) struct ArchiverWatch(Stall<(usize, u64)>);

impl ArchiverWatch {
    /// Whether only the archiver is left, and it has neither finished a file nor written data for too long.
    pub(super) fn is_hung(&mut self, work: ShutdownWork) -> bool {
        let Some(files) = work.unarchived else { return false };
        if !work.is_checkpointed || work.has_senders {
            return false;
        }
        self.0.unchanged_for((files, work.archiver_output)) >= ARCHIVER_STALL_TIMEOUT
    }
}

impl Executor {
    /// Sends [`Event::AbortShutdown`] once the rest of the shutdown is not worth waiting for.
    pub(super) async fn abort_when(self, abort: Abort, state: watch::Receiver<StepDown>, signals: mpsc::Sender<Event>) {
        let mut archiver = ArchiverWatch::default();
        let mut shutdown = Stall::default();
        loop {
            sleep(SHUTDOWN_POLL_INTERVAL).await;
            let Some(work) = self.postgres.shutdown_work().await else { continue };
            let state = *state.borrow();
            let is_due = match abort {
                Abort::Never => return,
                Abort::OnceReplaced => is_only_checkpoint_left(state, work),
                Abort::StalledArchiver => archiver.is_hung(work),
                Abort::StalledShutdown => {
                    let senders = self.postgres.blocking_wal_senders().await;
                    shutdown.unchanged_for((work, senders, self.postgres.checkpoint_progress().await)) >= SHUTDOWN_STALL_TIMEOUT
                }
            };
            if !is_due || (abort == Abort::OnceReplaced && !self.has_been_replaced().await) {
                continue;
            }
            let reason = match abort {
                Abort::OnceReplaced => "another member is the primary now, and the shutdown checkpoint would only diverge from its history",
                Abort::StalledArchiver => "the shutdown checkpoint is written, and the archiver makes no progress",
                Abort::StalledShutdown | Abort::Never => "the shutdown makes no progress",
            };
            tracing::warn!("stopping PostgreSQL immediately: {reason}");
            // The step-down may have ended.
            let _ = signals.send(Event::AbortShutdown).await;
            return;
        }
    }

    async fn has_been_replaced(&self) -> bool {
        let Ok(view) = self.dcs.load(Deadline::after(self.settings.global.retry_timeout)).await else { return false };
        view.leader_member().is_some_and(|leader| leader.name != self.me && leader.record.role() == Some(Role::Primary))
    }
}
