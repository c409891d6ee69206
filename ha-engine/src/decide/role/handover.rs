//! Hands the lock to another node when its holder cannot serve writes.
//!
//! A server is killed only on evidence of a failure, and only in favour of a healthy member. Waiting for an external command, a session or
//! a standby is no such evidence. `lifecycle::starting` and `lifecycle::busy` cover starts and crash recovery.
//!
//! Deadlines are compared with the start of the cycle. A decision runs again after each response, and must not switch to a
//! handover once the same cycle has written `/sync` for a promotion.

use std::time::Duration;

use dcs_core::Moment;
use dcs_core::model::{FailoverRequest, Role, ServerState};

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

/// Hands over the lock if its holder cannot serve. Runs before the other rules, and returns a status line if the cycle ends here.
pub(crate) fn decide(c: &mut Cycle<'_>) -> Outcome<Option<String>> {
    update_timers(c);
    if !c.lock_is_mine() || c.state.server.bootstrapping {
        return Ok(None);
    }
    if let Some(request) = blocked_failover(c)
        && failover_is_possible(c, Some(&request))?
        && c.renew()?
    {
        step_down(c);
        let line = "manual failover: PostgreSQL cannot shut down gracefully, stopping it immediately";
        c.note(Record::new(Rule::RequestAccepted, line).fact("request", "manual failover"));
        return Ok(Some(line.to_owned()));
    }
    if c.paused() {
        return Ok(None);
    }
    let health = c.state.fitness.health.clone();
    if health.stage() == Some(Stage::Stopping) && !health.crash_loop && !health.storage_stalled {
        return Ok(abort_stalled_shutdown(c, &health));
    }
    let Some((why, detection_time)) = detect_failure(c, &health) else {
        c.state.fitness.due_since = None;
        return Ok(None);
    };
    let fitness = &mut c.state.fitness;
    let due =
        *fitness.due_since.get_or_insert(c.obs.cycle_started) + detection_time * ((1 << fitness.handovers.len().min(MAX_DOUBLINGS)) - 1);
    if c.obs.cycle_started < due {
        c.wake_at(due);
        c.noted(Rule::DemoteNobodyElse, format!("delaying the hand-over because this node has handed over recently: {why}"));
        return Ok(None);
    }
    let unpromoted = c.state.fitness.promotion.is_some().then(|| restorable_key(c).unwrap_or_else(|| c.view.sync.record.clone()));
    let eligible = successors::eligible(c, None, unpromoted)?;
    if eligible.is_empty() {
        c.wake_at(c.now.moment + RETRY_INTERVAL);
        c.noted(Rule::DemoteNobodyElse, format!("keeping the leader lock because no other node can take over: {why}"));
        return Ok(None);
    }
    if health.is_failed() && !eligible.iter().any(|name| c.state.fitness.peers.is_healthy(name)) {
        c.wake_at(c.now.moment + RETRY_INTERVAL);
        c.noted(Rule::DemoteNobodyElse, format!("keeping the leader lock because no eligible node is known to be healthy: {why}"));
        return Ok(None);
    }
    if !c.renew()? || !restore_sync_key(c)? {
        return Ok(None);
    }
    if c.state.fitness.promotion.is_some() {
        c.state.lock.released_at = Some(c.now.moment);
    }
    c.state.fitness.handovers.push(c.now.moment);
    step_down(c);
    let line = format!("handing over the leader lock: {why}");
    c.error(line.clone());
    Ok(Some(c.noted(if health.crash_loop { Rule::DemoteCrashed } else { Rule::DemoteTooSlow }, line)))
}

/// Updates the timers in `Fitness`.
fn update_timers(c: &mut Cycle<'_>) {
    let (now, server) = (c.obs.cycle_started, &c.obs.server);
    let serves = match c.cfg.standby_cluster {
        // The tasks of a standby leader, such as a reinitialization, block no writes.
        Some(_) => server.state == ServerState::Running || c.obs.task.is_some(),
        None => server.state == ServerState::Running && c.is_primary(),
    };
    let (unserved, paused) = (c.lock_is_mine() && !serves && !c.state.server.bootstrapping, c.paused());
    let kind = c.obs.task.as_ref().map(|task| task.kind);
    let fitness = &mut c.state.fitness;
    let position = server.monitor.lsn();
    let is_alive = fitness.health.server.is_some() && (fitness.health.unblocked || fitness.health.idle < GRACE_PERIOD);
    // These tasks wait for hooks, checkpoints and sessions. The health verdict covers a server that hangs meanwhile.
    let may_wait = matches!(kind, Some(TaskKind::Restart | TaskKind::Demote | TaskKind::Promote { pre_promote_pending: true }));
    let has_own_deadline = server.state.is_starting() || matches!(kind, Some(TaskKind::CrashRecovery | TaskKind::Rewind));
    let progress = paused || has_own_deadline || may_wait || (is_alive && server.role == Role::Promoted) || position > fitness.position;
    fitness.position = position.or(fitness.position);
    fitness.unserved = unserved.then(|| fitness.unserved.map_or((now, now), |(since, last)| (since, if progress { now } else { last })));
    fitness.promotion.take_if(|promotion| !unserved || paused || promotion.postmaster != server.postmaster);
    fitness.due_since.take_if(|_| c.view.leader_name() != Some(&c.obs.me) || paused);
    fitness.handovers.retain(|at| now < *at + FLAPPING_WINDOW);
}

/// Returns the reason why the lock should go to another node, and the time that it takes to detect that failure.
fn detect_failure(c: &mut Cycle<'_>, health: &Health) -> Option<(String, Duration)> {
    let hang_timeout = c.cfg.health().hang_timeout;
    if health.is_failed() {
        // A crash loop needs new crashes for each handover, which limits flapping already.
        let detection_time = if health.crash_loop { Duration::ZERO } else { hang_timeout };
        return Some((format!("PostgreSQL has failed ({})", health.summary()), detection_time));
    }
    if is_promotion_overdue(c) && c.state.server.critical != Critical::Done(false) {
        return Some(("PostgreSQL cannot be promoted".to_owned(), promotion::TIMEOUT));
    }
    let (_, last_progress) = c.state.fitness.unserved?;
    if rejects_sessions_in_recovery(c, health) && c.obs.cycle_started >= last_progress + hang_timeout {
        return Some((format!("PostgreSQL cannot be promoted ({})", health.summary()), hang_timeout));
    }
    let limit = longest_start_timeout(c.cfg).max(c.state.server.start_timeout.unwrap_or_default()).max(c.cfg.ttl);
    let subject = c.obs.task.as_ref().map_or_else(|| "this node".to_owned(), |task| format!("the task `{}`", task.name));
    (c.obs.cycle_started >= last_progress + limit)
        .then(|| (format!("{subject} has made no progress for {} s", limit.as_secs()), hang_timeout))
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
    Some(c.warned(Rule::DemoteTooSlow, "the shutdown of PostgreSQL makes no progress: stopping it immediately"))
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
    match is_checkpointed {
        false if health.is_hung() => SlowExit::Kill,
        false if health.is_failed() && health.storage_stalled => SlowExit::Replace,
        _ if health.is_hung() || (waited >= ttl && health.idle >= GRACE_PERIOD) => SlowExit::Release,
        _ => SlowExit::Wait,
    }
}

/// Returns how long an exiting primary without sessions waits for its shutdown checkpoint, before it hands over to a successor that has
/// every commit. The primary's history can then diverge, so a node that cannot be rewound waits as long as Patroni's lock would last.
pub(crate) fn wait_for_clean_exit(cfg: &GlobalConfig, can_rewind: bool) -> Duration {
    let until_expiry = cfg.ttl.saturating_sub(cfg.loop_wait);
    if can_rewind { until_expiry.min(cfg.ttl / 2) } else { until_expiry }
}

/// Returns the request for a manual failover, if a graceful demotion would not complete it.
fn blocked_failover(c: &mut Cycle<'_>) -> Option<FailoverRequest> {
    let request = c.failover()?.request.clone();
    let names_another = request.candidate.as_ref().is_some_and(|candidate| candidate != c.me());
    if request.leader.is_some() || request.scheduled_at.is_some() || !names_another || c.state.rollback.witness.rolled_back {
        return None;
    }
    c.wake_at(c.now.moment + RETRY_INTERVAL);
    let (fitness, now) = (&c.state.fitness, c.obs.cycle_started);
    let stalled = |since: Moment, limit: Duration| now.saturating_since(since).min(fitness.health.idle) >= limit;
    let is_starting = fitness.health.stage() == Some(Stage::Starting);
    let blocked = match &c.obs.task {
        Some(task) if task.kind == TaskKind::Rewind => return None,
        // A healthy leader is stepping down already, and waits for a hook or a session.
        Some(task) if task.kind == TaskKind::Demote && fitness.health.unblocked => {
            now >= task.since + longest_start_timeout(c.cfg).max(c.cfg.ttl) && stalled(task.since, GRACE_PERIOD)
        }
        Some(task) if task.kind == TaskKind::Demote || (task.kind == TaskKind::Restart && !is_starting) => {
            stalled(task.since, c.cfg.health().hang_timeout)
        }
        _ => fitness.unserved.is_some_and(|(since, _)| now >= since + GRACE_PERIOD),
    };
    (blocked || fitness.health.is_failed() || fitness.health.stuck >= GRACE_PERIOD).then_some(request)
}

/// Releases the lock, after killing PostgreSQL unless it is known to accept no writes.
fn step_down(c: &mut Cycle<'_>) {
    c.state.server.critical = Critical::Idle;
    if is_idle_standby(c) || (matches!(c.obs.server.postmaster, Postmaster::SingleUser { .. }) && c.obs.task.is_none()) {
        return c.release_lock();
    }
    // Without a lease no task can bring the primary up again.
    c.state.lock.lease = None;
    c.arm_rewind_check();
    c.push(Command::Kill);
}
