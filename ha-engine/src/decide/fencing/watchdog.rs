//! Computes the watchdog timing, and decides when the device is armed and disarmed.
//!
//! The device resets the machine unless it is fed. The agent feeds it right after each lock renewal, and its timeout is shorter
//! than `ttl` by a margin. It therefore resets a hung leader before another node can take the lock.

use std::time::Duration;

use crate::decide::cycle::{Cycle, Outcome};
use crate::decide::journal::Rule;
use crate::decide::state::action::{Answer, Ask, Command};
use crate::settings::{WatchdogMode, WatchdogSettings};
use crate::types::observation::TaskKind;
use crate::types::severity::Severity;

/// The lower bound of the feed window, [`WatchdogPlan::patience`]. It weakens the guarantee for smaller margins, but without it a margin
/// of 0 would reset every healthy machine.
const MIN_FEED_WINDOW: Duration = Duration::from_secs(1);

/// Returns how much earlier than `ttl` a lock can expire if the store's clock runs 1% faster than this node's.
pub(crate) fn drift_allowance(ttl: Duration) -> Duration {
    ttl / 100
}

/// A node's watchdog settings, with the cluster's timings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchdogPlan {
    /// The node's own settings.
    pub settings: WatchdogSettings,
    /// The leader lock's time to live.
    pub ttl: Duration,
    /// The period of the engine's cycle.
    pub loop_wait: Duration,
}

impl WatchdogPlan {
    /// Returns the number of seconds without feeding after which the device resets the machine.
    pub fn timeout(&self) -> i64 {
        let ttl = seconds(self.ttl);
        if self.settings.safety_margin == -1 { ttl / 2 } else { ttl - self.settings.safety_margin }
    }

    /// Returns how many seconds a cycle may be late before the device fires. If negative, the device would fire between two cycles.
    pub fn slack(&self) -> i64 {
        self.timeout() - seconds(self.loop_wait)
    }

    /// Returns the feed window: how long after sending a renewal the agent may still feed the device. If fed later, the device could fire
    /// after the lock expires.
    pub fn patience(&self) -> Duration {
        let margin = seconds(self.ttl) - self.timeout();
        Duration::from_secs(u64::try_from(margin).unwrap_or(0)).saturating_sub(drift_allowance(self.ttl)).max(MIN_FEED_WINDOW)
    }

    /// Whether the node must have a device in order to lead.
    fn is_required(&self) -> bool {
        self.settings.mode == WatchdogMode::Required
    }
}

fn seconds(span: Duration) -> i64 {
    i64::try_from(span.as_secs()).unwrap_or(i64::MAX)
}

/// The result of an attempt to arm the device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Attempt {
    /// The device is running.
    Opened {
        /// The device's name, for the log.
        description: String,
        /// Whether closing the device disarms it.
        can_be_disabled: bool,
        /// The timeout that the device reports, in seconds.
        timeout: i64,
    },
    /// The device could not be opened or configured.
    Failed {
        /// The device's name, for the log.
        description: String,
        /// The error message.
        error: String,
    },
    /// No device is available: an earlier attempt failed, or the driver is unknown.
    NoDevice,
    /// With these timings the device would fire between two cycles.
    TooTight,
}

/// The decision after an attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// Whether the device is kept open and fed from now on.
    pub keep: bool,
    /// Whether this node may lead.
    pub may_lead: bool,
    /// The lines to log, each with its severity.
    pub lines: Vec<(Severity, String)>,
}

/// Evaluates an attempt to arm the device.
pub fn judge(plan: &WatchdogPlan, attempt: &Attempt) -> Verdict {
    let (wanted, slack) = (plan.timeout(), plan.slack());
    let (ttl, loop_wait) = (seconds(plan.ttl), seconds(plan.loop_wait));
    let mut lines = Vec::new();
    let mut log = |severity, text: String| lines.push((severity, text));
    let mut running = None;
    match attempt {
        Attempt::TooTight => {
            log(Severity::Warning, format!("Watchdog not supported because leader TTL {ttl} is less than 2x loop_wait {loop_wait}"))
        }
        Attempt::Failed { description, error } => {
            let severity = if plan.is_required() { Severity::Warning } else { Severity::Debug };
            log(severity, format!("Could not activate {description}: {error}"));
        }
        Attempt::NoDevice => {}
        Attempt::Opened { description, can_be_disabled, timeout } => {
            running = Some((description, *timeout));
            if *timeout < loop_wait {
                log(Severity::Error, format!("loop_wait of {loop_wait} seconds is too long for watchdog {timeout} second timeout"));
                if *can_be_disabled {
                    log(Severity::Info, "Disabling watchdog due to unsafe timeout.".to_owned());
                    running = None;
                }
            }
            if running.is_some() && !can_be_disabled {
                log(
                    Severity::Warning,
                    "Watchdog implementation can't be disabled. Watchdog will trigger after Patroni loses leader key.".to_owned(),
                );
            }
        }
    }
    let Some((description, timeout)) = running else {
        if plan.is_required() {
            log(Severity::Error, "Configuration requires watchdog, but watchdog could not be configured.".to_owned());
        }
        return Verdict { keep: false, may_lead: !plan.is_required(), lines };
    };
    if timeout > wanted {
        if plan.is_required() {
            log(
                Severity::Error,
                format!(
                    "Configuration requires watchdog, but a safe watchdog timeout {wanted} could not be configured. Watchdog \
                     timeout is {timeout}."
                ),
            );
            return Verdict { keep: false, may_lead: false, lines };
        }
        log(Severity::Warning, format!("Watchdog timeout {timeout} seconds does not ensure safe termination within {wanted} seconds"));
    }
    let needed = MIN_FEED_WINDOW + drift_allowance(plan.ttl);
    if Duration::from_secs(u64::try_from(ttl - wanted).unwrap_or(0)) < needed {
        let margin = needed.as_millis().div_ceil(1000);
        let risk = "the watchdog can fire after the leader lock has expired";
        log(Severity::Warning, format!("{risk}: at ttl {ttl}, set `watchdog.safety_margin` to {margin} or more, or to -1"));
    }
    log(Severity::Info, format!("{description} activated with {timeout} second timeout, timing slack {slack} seconds"));
    Verdict { keep: true, may_lead: true, lines }
}

/// Returns the device's name, for the log.
pub fn description(settings: &WatchdogSettings, identity: Option<&str>, firmware: u32) -> String {
    let identity = identity.unwrap_or("Linux watchdog device");
    let firmware = if firmware == 0 { String::new() } else { format!(" (firmware {firmware})") };
    let location = if settings.is_default_device() { String::new() } else { format!(" at {}", settings.device.display()) };
    format!("{identity}{firmware}{location}")
}

/// Requests activation if needed. Returns whether the device is armed or this node may lead without it.
pub(crate) fn is_armed(c: &Cycle<'_>) -> Outcome<bool> {
    let watchdog = c.obs.watchdog;
    if !watchdog.wanted {
        return Ok(true);
    }
    if watchdog.running {
        // New timings can make a required device fire between two cycles.
        return Ok(watchdog.usable);
    }
    Ok(matches!(c.need(Ask::ActivateWatchdog)?, Answer::WatchdogActivated(true)))
}

/// Disarms the device, if it is running.
pub(crate) fn disarm(c: &mut Cycle<'_>) {
    if c.obs.watchdog.running && !c.commands.contains(&Command::DisableWatchdog) {
        c.push(Command::DisableWatchdog);
    }
}

/// Disarms the device on a node that has neither the lock nor a primary to fence.
pub(crate) fn disarm_unless_leading(c: &mut Cycle<'_>) {
    if !c.lock_is_mine() && !c.obs.server.is_or_becomes_primary() && c.state.lock.lease.is_none() && !c.state.server.bootstrapping {
        disarm(c);
    }
}

/// Disarms the watchdog of an elected standby. Nothing feeds the device without the store, so it would reset a node that accepts no writes.
pub(super) fn disarm_standby(c: &mut Cycle<'_>) {
    match &c.obs.task {
        None => disarm(c),
        // In failsafe mode the promotion may finish, and the members' acknowledgements then feed the device.
        Some(task) if task.kind == (TaskKind::Promote { pre_promote_pending: true }) && c.obs.watchdog.running && !c.cfg.failsafe_mode => {
            c.warn_status(Rule::PromoteCancelled, "cancelled promotion because DCS is not accessible");
            c.push(Command::CancelTask);
            disarm(c);
        }
        Some(_) => {}
    }
}

#[cfg(test)]
mod tests;
