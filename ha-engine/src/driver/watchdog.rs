//! Opens, feeds and closes the watchdog device in a separate task, in request order.
//!
//! A device may hang, so the loop only queues requests. Each keepalive is checked against its lease just before it is sent, so the device
//! fires no later than that lease expires.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::{Clock, Deadline, LeaderLease, Moment};
use tokio::sync::{mpsc, oneshot, watch};

use super::fenced::Fenced;
use crate::decide::fencing::watchdog::{Attempt, Verdict, WatchdogPlan, description, judge};
use crate::ports::{Watchdog, WatchdogInfo};
use crate::settings::{EffectiveSettings, WatchdogDriver, WatchdogMode};
use crate::types::observation::WatchdogObservation;
use crate::types::severity::Severity;

/// Capacity of the request queue. Keepalives that do not fit are dropped, because the device is hanging anyway.
const QUEUE_CAPACITY: usize = 16;
/// How long the loop waits for a close or a usability check.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

enum Request {
    Activate(oneshot::Sender<bool>),
    Feed(LeaderLease),
    Disable(oneshot::Sender<()>),
    CheckUsable(oneshot::Sender<bool>),
}

/// The loop's handle to the watchdog task. The task ends when the last handle is dropped, and does not close an open device.
#[derive(Clone, Debug)]
pub(super) struct WatchdogHandle {
    requests: mpsc::Sender<Request>,
    plan: Arc<watch::Sender<WatchdogPlan>>,
    running: watch::Receiver<bool>,
    /// When the renewal that triggered the last keepalive was sent.
    fed_for: Moment,
}

impl WatchdogHandle {
    /// Starts the task, with no device open.
    pub(super) fn start(clock: Arc<dyn Clock>, device: Arc<dyn Watchdog>, settings: &EffectiveSettings) -> Self {
        let (requests, received) = mpsc::channel(QUEUE_CAPACITY);
        let (plan, plans) = watch::channel(plan_of(settings));
        let running = watch::Sender::new(false);
        let keeper = Self { requests, plan: Arc::new(plan), running: running.subscribe(), fed_for: Moment::ZERO };
        let wanted = plan_of(settings);
        let task = Task { clock, device, wanted, active: None, failed_plan: None, running, last_logged: Vec::new() };
        // Detached: the task ends when its senders are dropped.
        drop(tokio::spawn(task.run(received, plans)));
        keeper
    }

    /// Applies settings: immediately if they disable the device, otherwise with the next keepalive.
    pub(super) fn configure(&self, settings: &EffectiveSettings) {
        let plan = plan_of(settings);
        self.plan.send_if_modified(|current| {
            let changed = *current != plan;
            *current = plan;
            changed
        });
    }

    /// Whether the device is armed.
    pub(super) fn is_running(&self) -> bool {
        *self.running.borrow()
    }

    /// Arms the device. Returns whether it is armed or this node may lead without it.
    pub(super) async fn activate(&self, deadline: Deadline) -> bool {
        let (reply, response) = oneshot::channel();
        let required = self.plan.borrow().settings.mode == WatchdogMode::Required;
        let round_trip = async { self.requests.send(Request::Activate(reply)).await.is_ok() && response.await.unwrap_or(false) };
        match deadline.bound("arm the watchdog", round_trip).await {
            Ok(armed) => armed,
            Err(timed_out) => {
                tracing::warn!("{timed_out}");
                !required
            }
        }
    }

    /// Whether a device that is fed `now` fires before `lease` ends.
    pub(super) fn is_covered_by(&self, lease: LeaderLease, now: Moment) -> bool {
        now <= lease.sent_at() + self.plan.borrow().patience()
    }

    /// Feeds the device for `lease`, once for every renewal.
    pub(super) fn feed(&mut self, lease: LeaderLease) {
        if lease.sent_at() <= self.fed_for || !self.is_running() {
            return;
        }
        self.fed_for = lease.sent_at();
        if self.requests.try_send(Request::Feed(lease)).is_err() {
            tracing::warn!("the watchdog device is not responding: cannot send a keepalive");
        }
    }

    /// Stops the device and closes it.
    pub(super) async fn disable(&self, _: Fenced) {
        if !self.is_running() {
            return;
        }
        let (reply, response) = oneshot::channel();
        let round_trip = async { self.requests.send(Request::Disable(reply)).await.is_ok() && response.await.is_ok() };
        if let Err(timed_out) = Deadline::after(RESPONSE_TIMEOUT).bound("close the watchdog", round_trip).await {
            tracing::warn!("{timed_out}");
        }
    }

    async fn is_usable(&self) -> bool {
        if self.plan.borrow().settings.mode != WatchdogMode::Required {
            return true;
        }
        if self.is_running() {
            return self.plan.borrow().slack() >= 0;
        }
        let (reply, response) = oneshot::channel();
        let round_trip = async { self.requests.send(Request::CheckUsable(reply)).await.is_ok() && response.await.unwrap_or(false) };
        Deadline::after(RESPONSE_TIMEOUT).bound("check the watchdog", round_trip).await.unwrap_or(false)
    }

    /// Returns the watchdog's state, for a decision.
    pub(super) async fn observe(&self) -> WatchdogObservation {
        let wanted = self.plan.borrow().settings.mode != WatchdogMode::Off;
        WatchdogObservation { wanted, running: self.is_running(), usable: self.is_usable().await }
    }
}

fn plan_of(settings: &EffectiveSettings) -> WatchdogPlan {
    WatchdogPlan { settings: settings.watchdog.clone(), ttl: settings.global.ttl, loop_wait: settings.global.loop_wait }
}

/// A device that is open.
struct Active {
    /// The plan with which the device was armed.
    plan: WatchdogPlan,
    info: WatchdogInfo,
}

impl Active {
    fn description(&self) -> String {
        description(&self.plan.settings, Some(&self.info.identity), self.info.firmware)
    }
}

struct Task {
    clock: Arc<dyn Clock>,
    device: Arc<dyn Watchdog>,
    wanted: WatchdogPlan,
    active: Option<Active>,
    /// The plan that failed. It is retried when the plan changes, or after `ttl` if the watchdog is required.
    failed_plan: Option<(WatchdogPlan, Moment)>,
    running: watch::Sender<bool>,
    /// The lines logged about the last attempt, kept to avoid repeating them.
    last_logged: Vec<(Severity, String)>,
}

impl Task {
    async fn run(mut self, mut requests: mpsc::Receiver<Request>, mut plans: watch::Receiver<WatchdogPlan>) {
        loop {
            let request = tokio::select! {
                biased;
                Ok(()) = plans.changed() => {
                    self.wanted = plans.borrow_and_update().clone();
                    self.failed_plan = None;
                    if self.wanted.settings.mode == WatchdogMode::Off {
                        self.disable().await;
                    }
                    continue;
                }
                request = requests.recv() => request,
            };
            // The requester may have stopped waiting.
            match request {
                Some(Request::Activate(reply)) => drop(reply.send(self.activate().await)),
                Some(Request::Feed(lease)) => self.feed(lease).await,
                Some(Request::Disable(reply)) => {
                    self.disable().await;
                    let _ = reply.send(());
                }
                Some(Request::CheckUsable(reply)) => drop(reply.send(self.is_usable().await)),
                None => return,
            }
        }
    }

    fn set_active(&mut self, active: Option<Active>) {
        self.running.send_replace(active.is_some());
        self.active = active;
    }

    /// Whether another attempt would fail like the last one.
    fn would_fail_again(&self) -> bool {
        let settings = &self.wanted.settings;
        let is_due = |at: Moment| settings.mode == WatchdogMode::Required && self.clock.now() >= at + self.wanted.ttl;
        settings.driver == WatchdogDriver::Unknown
            || self.failed_plan.as_ref().is_some_and(|(plan, at)| plan.settings.is_same_device_as(settings) && !is_due(*at))
    }

    async fn is_usable(&self) -> bool {
        self.wanted.slack() >= 0 && !self.would_fail_again() && self.device.is_usable(&self.wanted.settings).await
    }

    async fn activate(&mut self) -> bool {
        if self.active.is_some() || self.wanted.settings.mode == WatchdogMode::Off {
            return true;
        }
        let plan = self.wanted.clone();
        let mut opened = None;
        let attempt = if plan.slack() < 0 {
            Attempt::TooTight
        } else if self.would_fail_again() {
            Attempt::NoDevice
        } else {
            self.attempt(&plan, &mut opened).await
        };
        let Verdict { keep, may_lead, lines } = judge(&plan, &attempt);
        if self.last_logged != lines {
            lines.iter().for_each(|(severity, line)| log(*severity, line));
            self.last_logged = lines;
        }
        if let Some(info) = opened {
            let active = Active { plan: plan.clone(), info };
            self.set_active(Some(active));
            if !keep {
                self.disable().await;
            }
        }
        if keep || matches!(attempt, Attempt::TooTight | Attempt::NoDevice) {
            return may_lead;
        }
        // A missing device already makes the node ineligible. A backoff would exclude its WAL from an election after the device is back.
        let is_missing = plan.settings.mode == WatchdogMode::Required && !self.device.is_usable(&plan.settings).await;
        if !is_missing {
            self.failed_plan = Some((plan, self.clock.now()));
        }
        may_lead
    }

    async fn attempt(&self, plan: &WatchdogPlan, opened: &mut Option<WatchdogInfo>) -> Attempt {
        let failed = |identity: Option<&WatchdogInfo>, error: &dyn std::fmt::Display| Attempt::Failed {
            description: description(&plan.settings, identity.map(|info| info.identity.as_str()), identity.map_or(0, |info| info.firmware)),
            error: error.to_string(),
        };
        let info = match self.device.open(&plan.settings).await {
            Ok(info) => opened.insert(info).clone(),
            Err(error) => return failed(None, &error),
        };
        let timeout = async {
            if info.can_set_timeout {
                self.device.set_timeout(plan.timeout()).await?;
            }
            self.device.timeout().await
        };
        match timeout.await {
            Ok(timeout) => Attempt::Opened {
                description: description(&plan.settings, Some(&info.identity), info.firmware),
                can_be_disabled: info.can_be_disabled,
                timeout,
            },
            Err(error) => failed(Some(&info), &error),
        }
    }

    /// Feeds the device, but only if it would then fire before the lease ends.
    async fn feed(&mut self, lease: LeaderLease) {
        let Some(active) = &self.active else { return };
        // Use the plan that takes effect with this keepalive.
        let margin = if self.wanted.settings.mode == WatchdogMode::Off { active.plan.patience() } else { self.wanted.patience() };
        match self.device.keepalive(lease.sent_at() + margin).await {
            Ok(true) => {}
            Ok(false) => {
                let took = self.clock.now().saturating_since(lease.sent_at()).as_millis();
                tracing::warn!(
                    "skipping the watchdog keepalive: the leader lock was renewed {took} ms ago, more than the safety margin of {} ms",
                    margin.as_millis()
                );
                return;
            }
            Err(error) => tracing::error!("Error while sending keepalive: {error}"),
        }
        if active.plan != self.wanted {
            self.apply_plan().await;
        }
    }

    /// Applies a changed plan.
    async fn apply_plan(&mut self) {
        let wanted = self.wanted.clone();
        let Some(active) = &mut self.active else { return };
        if !active.plan.settings.is_same_device_as(&wanted.settings) {
            self.disable().await;
            self.activate().await;
            return;
        }
        let timeout_changed = active.plan.timeout() != wanted.timeout();
        active.plan = wanted;
        let (plan, info, description) = (active.plan.clone(), active.info.clone(), active.description());
        if timeout_changed
            && info.can_set_timeout
            && let Err(error) = self.device.set_timeout(plan.timeout()).await
        {
            tracing::error!("Error while sending keepalive: {error}");
        }
        match self.device.timeout().await {
            // The device would fire between two cycles of a healthy leader.
            Ok(timeout) if timeout.unsigned_abs() < plan.loop_wait.as_secs() => {
                tracing::error!("loop_wait of {} seconds is too long for watchdog {timeout} second timeout", plan.loop_wait.as_secs());
                // A required device stays armed until the primary has stopped.
                if info.can_be_disabled && plan.settings.mode != WatchdogMode::Required {
                    tracing::info!("Disabling watchdog due to unsafe timeout.");
                    self.disable().await;
                }
            }
            Ok(timeout) if timeout_changed => {
                tracing::info!("{description} updated with {timeout} second timeout, timing slack {} seconds", plan.slack());
            }
            Ok(_) => {}
            Err(error) => tracing::error!("Error while sending keepalive: {error}"),
        }
    }

    async fn disable(&mut self) {
        let Some(active) = &self.active else { return };
        if !active.info.can_be_disabled {
            // Leave more time for cleanup.
            let fed = self.device.keepalive(self.clock.now() + RESPONSE_TIMEOUT).await;
            let timeout = self.device.timeout().await.unwrap_or_else(|_| active.plan.timeout());
            tracing::warn!(
                "Watchdog implementation can't be disabled. System will reboot after {timeout} seconds when watchdog times out."
            );
            if let Err(error) = fed {
                tracing::error!("Error while disabling watchdog: {error}");
            }
        }
        match self.device.close().await {
            Ok(()) => self.set_active(None),
            // The device is still open and will still fire.
            Err(error) => tracing::error!("Error while disabling watchdog: {error}"),
        }
    }
}

/// Logs from this module, so that the line carries this module's logger name.
fn log(severity: Severity, text: &str) {
    match severity {
        Severity::Debug => tracing::debug!("{text}"),
        Severity::Info => tracing::info!("{text}"),
        Severity::Warning => tracing::warn!("{text}"),
        Severity::Error => tracing::error!("{text}"),
    }
}
