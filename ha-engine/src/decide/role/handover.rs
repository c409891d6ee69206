//! Hands the lock to another node when its holder cannot serve writes.
//!
//! A server is killed only on evidence of a failure, and only in favour of a healthy member. Waiting for an external command, a session or
//! a standby is no such evidence. `lifecycle::starting` and `lifecycle::busy` cover starts and crash recovery.
//!
//! Deadlines are compared with the start of the cycle. A decision runs again after each response, and must not switch to a
//! handover once the same cycle has written `/sync` for a promotion.

use std::time::Duration;

use dcs_core::model::{FailoverRequest, MemberName, Role, ServerState, SyncRecord};

use super::promotion::{self, is_idle_standby, is_promotion_overdue, restorable_key, restore_sync_key};
use crate::decide::cycle::{Cycle, Outcome};
use crate::decide::election::successors::{self, failover_is_possible};
use crate::decide::journal::{Record, Rule};
use crate::decide::state::action::Command;
use crate::decide::state::memory::Critical;
use crate::health::{Health, Stage};
use crate::settings::GlobalConfig;
use crate::types::observation::{Monitor, Postmaster, TaskKind};

/// How long a server may be idle before it counts as stalled, and how long an operator's failover waits for a leader that does not serve.
const GRACE_PERIOD: Duration = Duration::from_secs(4);
/// The interval at which a waiting handover is checked again.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Each handover within this time doubles the delay before the node's next one, up to [`MAX_DOUBLINGS`] times.
const FLAPPING_WINDOW: Duration = Duration::from_secs(30 * 60);
const MAX_DOUBLINGS: usize = 4;

/// A reason to hand the lock to another node.
struct Failure {
    /// The explanation for the log and the journal.
    reason: String,
    /// The time that it takes to detect this failure. The delay after recent handovers is a multiple of it.
    detection_time: Duration,
}

/// Hands over the lock if its holder cannot serve. Runs before the other rules, and returns a status line if the cycle ends here.
pub(crate) fn decide(c: &mut Cycle<'_>) -> Outcome<Option<String>> {
    update_timers(c);
    if !c.lock_is_mine() || c.state.server.bootstrapping {
        return Ok(None);
    }
    // An operator's request applies in maintenance mode too.
    if let Some(line) = force_blocked_failover(c)? {
        return Ok(Some(line));
    }
    if c.paused() {
        return Ok(None);
    }
    let health = c.state.fitness.health.clone();
    // After a crash loop or on stalled storage, a faster shutdown would not help.
    let needs_other_node = health.crash_loop || health.storage_stalled;
    if health.stage() == Some(Stage::Stopping) && !needs_other_node {
        return Ok(abort_stalled_shutdown(c, &health));
    }
    let Some(failure) = detect_failure(c, &health) else {
        c.state.fitness.due_since = None;
        return Ok(None);
    };
    let why = &failure.reason;
    let detected_at = *c.state.fitness.due_since.get_or_insert(c.obs.cycle_started);
    let due = detected_at + flapping_delay(c, &failure);
    if c.obs.cycle_started < due {
        c.wake_at(due);
        c.note_status(Rule::DemoteNobodyElse, format!("delaying the hand-over because this node has handed over recently: {why}"));
        return Ok(None);
    }
    if !has_successor(c, &health, why)? {
        return Ok(None);
    }
    // The later rules handle a lost lock.
    if !c.renew()? {
        return Ok(None);
    }
    // Until `/sync` is restored, it may prevent every other node from winning.
    if !restore_sync_key(c)? {
        return Ok(None);
    }
    Ok(Some(hand_over(c, &health, why)))
}

/// Returns the delay before a handover, which keeps the lock from moving back and forth. It is zero without a recent handover.
fn flapping_delay(c: &Cycle<'_>, failure: &Failure) -> Duration {
    let doublings = c.state.fitness.handovers.len().min(MAX_DOUBLINGS);
    let factor = (1_u32 << doublings) - 1;
    failure.detection_time * factor
}

/// Whether another member can replace this leader. If not, records the reason and schedules another check.
fn has_successor(c: &mut Cycle<'_>, health: &Health, why: &str) -> Outcome<bool> {
    // If this node has attempted a promotion, the next election uses the `/sync` that it leaves behind.
    let has_attempted_promotion = c.state.fitness.promotion.is_some();
    let sync_record = has_attempted_promotion.then(|| sync_record_after_release(c));
    let eligible = successors::eligible(c, None, sync_record)?;
    if eligible.is_empty() {
        c.wake_at(c.now.moment + RETRY_INTERVAL);
        c.note_status(Rule::DemoteNobodyElse, format!("keeping the leader lock because no other node can take over: {why}"));
        return Ok(false);
    }
    // The other members may have the same problem, for example on shared storage.
    let has_healthy_successor = eligible.iter().any(|name| c.state.fitness.peers.is_healthy(name));
    if health.is_failed() && !has_healthy_successor {
        c.wake_at(c.now.moment + RETRY_INTERVAL);
        c.note_status(Rule::DemoteNobodyElse, format!("keeping the leader lock because no eligible node is known to be healthy: {why}"));
        return Ok(false);
    }
    Ok(true)
}

/// Returns the content that `/sync` will have once this node has abandoned its promotion.
fn sync_record_after_release(c: &Cycle<'_>) -> SyncRecord {
    restorable_key(c).unwrap_or_else(|| c.view.sync.record.clone())
}

/// Steps down and records the handover. Returns the status line.
fn hand_over(c: &mut Cycle<'_>, health: &Health, why: &str) -> String {
    if c.state.fitness.promotion.is_some() {
        c.state.lock.released_at = Some(c.now.moment);
    }
    c.state.fitness.handovers.push(c.now.moment);
    step_down(c);
    let line = format!("handing over the leader lock: {why}");
    c.error(line.clone());
    let rule = if health.crash_loop { Rule::DemoteCrashed } else { Rule::DemoteTooSlow };
    c.note_status(rule, line)
}

/// Updates the timers in `Fitness`.
fn update_timers(c: &mut Cycle<'_>) {
    let now = c.obs.cycle_started;
    let postmaster = c.obs.server.postmaster;
    let is_paused = c.paused();
    let has_lock = c.lock_is_mine();
    let should_serve = has_lock && !c.state.server.bootstrapping;
    let fails_to_serve = should_serve && !is_serving(c);
    // This compares with the previous position, so it must precede the update.
    let has_progress = counts_as_progress(c);
    let fitness = &mut c.state.fitness;
    fitness.position = c.obs.server.monitor.lsn().or(fitness.position);
    fitness.not_serving = match fitness.not_serving {
        _ if !fails_to_serve => None,
        None => Some((now, now)),
        Some((since, _)) if has_progress => Some((since, now)),
        unchanged => unchanged,
    };
    if !fails_to_serve || is_paused {
        fitness.promotion = None;
    }
    // Promotion attempts count only for the postmaster on which they were made.
    fitness.promotion.take_if(|attempts| attempts.postmaster != postmaster);
    if !has_lock || is_paused {
        fitness.due_since = None;
    }
    fitness.handovers.retain(|at| now < *at + FLAPPING_WINDOW);
}

/// Whether the server runs in the role that a lock holder must have.
fn is_serving(c: &Cycle<'_>) -> bool {
    let is_running = c.obs.server.state == ServerState::Running;
    if c.cfg.standby_cluster.is_some() {
        // The tasks of a standby leader, such as a reinitialization, block no writes.
        return is_running || c.obs.task.is_some();
    }
    is_running && c.is_primary()
}

/// Whether this cycle restarts the timeout of a lock holder that does not serve.
fn counts_as_progress(c: &Cycle<'_>) -> bool {
    let server = &c.obs.server;
    let fitness = &c.state.fitness;
    if c.paused() {
        return true;
    }
    // Starts, crash recovery and rewinds have their own deadlines.
    let task = c.obs.task.as_ref().map(|task| task.kind);
    if server.state.is_starting() || matches!(task, Some(TaskKind::CrashRecovery | TaskKind::Rewind)) {
        return true;
    }
    // These tasks wait for hooks, checkpoints and sessions. The health verdict covers a server that hangs meanwhile.
    if matches!(task, Some(TaskKind::Restart | TaskKind::Demote | TaskKind::Promote { pre_promote_pending: true })) {
        return true;
    }
    // A promotion first replays all WAL, which may take any time.
    if server.role == Role::Promoted && is_alive(&fitness.health) {
        return true;
    }
    server.monitor.lsn() > fitness.position
}

/// Whether a postmaster is running, and either has done work recently or waits for something outside the server.
fn is_alive(health: &Health) -> bool {
    if health.server.is_none() {
        return false;
    }
    health.unblocked || health.idle < GRACE_PERIOD
}

/// Returns the reason why the lock should go to another node, if there is one.
fn detect_failure(c: &Cycle<'_>, health: &Health) -> Option<Failure> {
    let now = c.obs.cycle_started;
    let hang_timeout = c.cfg.health().hang_timeout;
    if health.is_failed() {
        // A crash loop needs new crashes for each handover, which limits flapping already.
        let detection_time = if health.crash_loop { Duration::ZERO } else { hang_timeout };
        return Some(Failure { reason: format!("PostgreSQL has failed ({})", health.summary()), detection_time });
    }
    // After a failure of `pre_promote`, the rules for the leader release the lock.
    if is_promotion_overdue(c) && c.state.server.critical != Critical::Done(false) {
        return Some(Failure { reason: "PostgreSQL cannot be promoted".to_owned(), detection_time: promotion::TIMEOUT });
    }
    // The remaining failures apply only to a lock holder that does not serve.
    let (_, last_progress) = c.state.fitness.not_serving?;
    if rejects_sessions_in_recovery(c, health) && now >= last_progress + hang_timeout {
        return Some(Failure { reason: format!("PostgreSQL cannot be promoted ({})", health.summary()), detection_time: hang_timeout });
    }
    let requested_timeout = c.state.server.start_timeout.unwrap_or_default();
    let limit = longest_start_timeout(c.cfg).max(requested_timeout).max(c.cfg.ttl);
    if now < last_progress + limit {
        return None;
    }
    let subject = match &c.obs.task {
        Some(task) => format!("the task `{}`", task.name),
        None => "this node".to_owned(),
    };
    Some(Failure { reason: format!("{subject} has made no progress for {} s", limit.as_secs()), detection_time: hang_timeout })
}

/// Returns the longer of the start and restart timeouts. A `primary_start_timeout` that is set low for a fast failover after a crash must
/// not shorten other work.
fn longest_start_timeout(cfg: &GlobalConfig) -> Duration {
    cfg.primary_start_timeout.max(cfg.restart_timeout())
}

/// Whether the server awaits its promotion and has rejected the agent for `hang_timeout`, as on a full disk. The agent cannot read its WAL
/// position then. A primary that rejects the agent may still serve its clients.
fn rejects_sessions_in_recovery(c: &Cycle<'_>, health: &Health) -> bool {
    if c.obs.server.is_or_becomes_primary() || c.obs.server.monitor != Monitor::Failed {
        return false;
    }
    let policy = c.cfg.health();
    policy.detects_hangs && health.rejected >= policy.hang_timeout
}

/// Escalates a hung shutdown to an immediate one. The restart or switchover that requested it then starts this primary again.
fn abort_stalled_shutdown(c: &mut Cycle<'_>, health: &Health) -> Option<String> {
    // The remote cluster of a standby cluster may need all WAL that is not archived yet.
    if !health.is_hung() || c.cfg.standby_cluster.is_some() {
        return None;
    }
    let restarts = c.obs.task.as_ref().is_some_and(|task| task.kind == TaskKind::Restart);
    c.push(if restarts { Command::ForceRestart } else { Command::StopImmediately });
    Some(c.warn_status(Rule::DemoteTooSlow, "the shutdown of PostgreSQL makes no progress: stopping it immediately"))
}

/// The action that an exiting agent takes on a shutdown that has not finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SlowExit {
    Wait,
    /// Release the lock once the sessions are gone. The archiver and the WAL senders may take as long as they need.
    Release,
    Kill,
    /// Kill the server if a healthy member can take over.
    Replace,
}

/// Returns the action for a shutdown that has lasted for `waited`. `is_checkpointed` is set once the shutdown checkpoint is written.
/// Patroni's lock would expire after `ttl`.
pub(crate) fn slow_exit(health: &Health, is_checkpointed: bool, waited: Duration, ttl: Duration) -> SlowExit {
    if !is_checkpointed {
        // An immediate shutdown ends a hang of the server's processes.
        if health.is_hung() {
            return SlowExit::Kill;
        }
        // The other members may depend on the same storage, so killing this server helps only if one of them is healthy.
        if health.is_failed() && health.storage_stalled {
            return SlowExit::Replace;
        }
    }
    let is_overdue = waited >= ttl && health.idle >= GRACE_PERIOD;
    if health.is_hung() || is_overdue { SlowExit::Release } else { SlowExit::Wait }
}

/// Returns how long an exiting primary without sessions waits for its shutdown checkpoint, before it hands over to a successor that has
/// every commit. The primary's history can then diverge, so a node that cannot be rewound waits as long as Patroni's lock would last.
pub(crate) fn wait_for_clean_exit(cfg: &GlobalConfig, can_rewind: bool) -> Duration {
    let until_expiry = cfg.ttl.saturating_sub(cfg.loop_wait);
    if can_rewind { until_expiry.min(cfg.ttl / 2) } else { until_expiry }
}

/// Steps down at once for a manual failover that a graceful demotion would not complete. Returns a status line if so.
fn force_blocked_failover(c: &mut Cycle<'_>) -> Outcome<Option<String>> {
    let Some(key) = c.failover() else { return Ok(None) };
    let request = key.request.clone();
    if !is_failover_to_another(&request, c.me()) {
        return Ok(None);
    }
    // A rollback of the store may have restored an old request.
    if c.state.rollback.witness.rolled_back {
        return Ok(None);
    }
    c.wake_at(c.now.moment + RETRY_INTERVAL);
    if !is_demotion_blocked(c) {
        return Ok(None);
    }
    if !failover_is_possible(c, Some(&request))? || !c.renew()? {
        return Ok(None);
    }
    step_down(c);
    let line = "manual failover: PostgreSQL cannot shut down gracefully, stopping it immediately";
    c.note(Record::new(Rule::RequestAccepted, line).fact("request", "manual failover"));
    Ok(Some(line.to_owned()))
}

/// Whether `request` is an immediate failover to a node other than `me`. A switchover never qualifies, because it must lose no commit.
fn is_failover_to_another(request: &FailoverRequest, me: &MemberName) -> bool {
    if request.leader.is_some() || request.scheduled_at.is_some() {
        return false;
    }
    request.candidate.as_ref().is_some_and(|candidate| candidate != me)
}

/// Whether a graceful demotion cannot begin or does not finish, so that a manual failover must stop the server immediately.
fn is_demotion_blocked(c: &Cycle<'_>) -> bool {
    let now = c.obs.cycle_started;
    let health = &c.state.fitness.health;
    // An interrupted rewind would leave the data unusable.
    if c.obs.task.as_ref().is_some_and(|task| task.kind == TaskKind::Rewind) {
        return false;
    }
    if health.is_failed() || health.stuck >= GRACE_PERIOD {
        return true;
    }
    if let Some(task) = &c.obs.task {
        let stalled_for = now.saturating_since(task.since).min(health.idle);
        let is_demoting = task.kind == TaskKind::Demote;
        // A healthy leader is stepping down already, and waits for a hook or a session.
        if is_demoting && health.unblocked {
            let timeout = longest_start_timeout(c.cfg).max(c.cfg.ttl);
            return now >= task.since + timeout && stalled_for >= GRACE_PERIOD;
        }
        // Any other shutdown may continue until it has done no work for `hang_timeout`.
        let is_stopping_for_restart = task.kind == TaskKind::Restart && health.stage() != Some(Stage::Starting);
        if is_demoting || is_stopping_for_restart {
            return stalled_for >= c.cfg.health().hang_timeout;
        }
    }
    let Some((not_serving_since, _)) = c.state.fitness.not_serving else { return false };
    now >= not_serving_since + GRACE_PERIOD
}

/// Releases the lock, after killing PostgreSQL unless it is known to accept no writes.
fn step_down(c: &mut Cycle<'_>) {
    c.state.server.critical = Critical::Idle;
    let is_used_by_other_process = matches!(c.obs.server.postmaster, Postmaster::SingleUser { .. }) && c.obs.task.is_none();
    if is_idle_standby(c) || is_used_by_other_process {
        c.release_lock();
        return;
    }
    // Without a lease no task can bring the primary up again.
    c.state.lock.lease = None;
    c.arm_rewind_check();
    c.push(Command::Kill);
}
