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
const ORDERS: usize = 16;
/// How long the loop waits for a close or a usability check.
const ANSWER: Duration = Duration::from_secs(2);

enum Order {
    Activate(oneshot::Sender<bool>),
    Feed(LeaderLease),
    Disable(oneshot::Sender<()>),
    Look(oneshot::Sender<bool>),
}

/// The loop's handle. The task ends with the last handle, and leaves an open device open.
#[derive(Clone, Debug)]
pub(super) struct Keeper {
    orders: mpsc::Sender<Order>,
    plan: Arc<watch::Sender<WatchdogPlan>>,
    running: watch::Receiver<bool>,
    /// When the renewal behind the last keepalive was sent.
    fed_for: Moment,
}

impl Keeper {
    /// Starts the task, with no device open.
    pub(super) fn start(clock: Arc<dyn Clock>, device: Arc<dyn Watchdog>, settings: &EffectiveSettings) -> Self {
        let (orders, received) = mpsc::channel(ORDERS);
        let (plan, plans) = watch::channel(plan_of(settings));
        let running = watch::Sender::new(false);
        let keeper = Self { orders, plan: Arc::new(plan), running: running.subscribe(), fed_for: Moment::ZERO };
        let wanted = plan_of(settings);
        let task = Task { clock, device, wanted, active: None, given_up: None, running, said: Vec::new() };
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
        let (reply, answer) = oneshot::channel();
        let required = self.plan.borrow().settings.mode == WatchdogMode::Required;
        let asked = async { self.orders.send(Order::Activate(reply)).await.is_ok() && answer.await.unwrap_or(false) };
        match deadline.bound("arm the watchdog", asked).await {
            Ok(armed) => armed,
            Err(late) => {
                tracing::warn!("{late}");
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
        if self.orders.try_send(Order::Feed(lease)).is_err() {
            tracing::warn!("the watchdog device is not responding: cannot send a keepalive");
        }
    }

    /// Stops the device and closes it.
    pub(super) async fn disable(&self, _: Fenced) {
        if !self.is_running() {
            return;
        }
        let (reply, answer) = oneshot::channel();
        let asked = async { self.orders.send(Order::Disable(reply)).await.is_ok() && answer.await.is_ok() };
        if let Err(late) = Deadline::after(ANSWER).bound("close the watchdog", asked).await {
            tracing::warn!("{late}");
        }
    }

    async fn is_usable(&self) -> bool {
        if self.plan.borrow().settings.mode != WatchdogMode::Required {
            return true;
        }
        if self.is_running() {
            return self.plan.borrow().slack() >= 0;
        }
        let (reply, answer) = oneshot::channel();
        let asked = async { self.orders.send(Order::Look(reply)).await.is_ok() && answer.await.unwrap_or(false) };
        Deadline::after(ANSWER).bound("check the watchdog", asked).await.unwrap_or(false)
    }

    /// The watchdog's state, for a decision.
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
    /// The plan that it was armed by.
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
    given_up: Option<(WatchdogPlan, Moment)>,
    running: watch::Sender<bool>,
    /// What was logged about the last attempt, to avoid repeating it.
    said: Vec<(Severity, String)>,
}

impl Task {
    async fn run(mut self, mut orders: mpsc::Receiver<Order>, mut plans: watch::Receiver<WatchdogPlan>) {
        loop {
            let order = tokio::select! {
                biased;
                Ok(()) = plans.changed() => {
                    self.wanted = plans.borrow_and_update().clone();
                    self.given_up = None;
                    if self.wanted.settings.mode == WatchdogMode::Off {
                        self.disable().await;
                    }
                    continue;
                }
                order = orders.recv() => order,
            };
            // The requester may have stopped waiting.
            match order {
                Some(Order::Activate(reply)) => drop(reply.send(self.activate().await)),
                Some(Order::Feed(lease)) => self.feed(lease).await,
                Some(Order::Disable(reply)) => {
                    self.disable().await;
                    let _ = reply.send(());
                }
                Some(Order::Look(reply)) => drop(reply.send(self.is_usable().await)),
                None => return,
            }
        }
    }

    fn set_active(&mut self, active: Option<Active>) {
        self.running.send_replace(active.is_some());
        self.active = active;
    }

    /// Whether another attempt would fail like the last one.
    fn is_hopeless(&self) -> bool {
        let settings = &self.wanted.settings;
        let is_due = |at: Moment| settings.mode == WatchdogMode::Required && self.clock.now() >= at + self.wanted.ttl;
        settings.driver == WatchdogDriver::Unknown
            || self.given_up.as_ref().is_some_and(|(plan, at)| plan.settings.is_same_device_as(settings) && !is_due(*at))
    }

    async fn is_usable(&self) -> bool {
        self.wanted.slack() >= 0 && !self.is_hopeless() && self.device.is_usable(&self.wanted.settings).await
    }

    async fn activate(&mut self) -> bool {
        if self.active.is_some() || self.wanted.settings.mode == WatchdogMode::Off {
            return true;
        }
        let plan = self.wanted.clone();
        let mut opened = None;
        let attempt = if plan.slack() < 0 {
            Attempt::TooTight
        } else if self.is_hopeless() {
            Attempt::NoDevice
        } else {
            self.attempt(&plan, &mut opened).await
        };
        let Verdict { keep, may_lead, lines } = judge(&plan, &attempt);
        if self.said != lines {
            lines.iter().for_each(|(severity, line)| say(*severity, line));
            self.said = lines;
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
        // A missing device bars the node by itself. A backoff would exclude its WAL from an election after the device is back.
        let is_missing = plan.settings.mode == WatchdogMode::Required && !self.device.is_usable(&plan.settings).await;
        if !is_missing {
            self.given_up = Some((plan, self.clock.now()));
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

    /// Fed only if the device then fires before the lease ends.
    async fn feed(&mut self, lease: LeaderLease) {
        let Some(active) = &self.active else { return };
        // Use the plan that takes effect with this keepalive.
        let patience = if self.wanted.settings.mode == WatchdogMode::Off { active.plan.patience() } else { self.wanted.patience() };
        match self.device.keepalive(lease.sent_at() + patience).await {
            Ok(true) => {}
            Ok(false) => {
                let took = self.clock.now().saturating_since(lease.sent_at()).as_millis();
                tracing::warn!(
                    "skipping the watchdog keepalive: the leader lock was renewed {took} ms ago, more than the safety margin of {} ms",
                    patience.as_millis()
                );
                return;
            }
            Err(error) => tracing::error!("Error while sending keepalive: {error}"),
        }
        if active.plan != self.wanted {
            self.follow_plan().await;
        }
    }

    /// Applies a changed plan.
    async fn follow_plan(&mut self) {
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
            let fed = self.device.keepalive(self.clock.now() + ANSWER).await;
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
            // It is still open, and still fires.
            Err(error) => tracing::error!("Error while disabling watchdog: {error}"),
        }
    }
}

/// Logs here, so that the line carries this module's logger name.
fn say(severity: Severity, text: &str) {
    match severity {
        Severity::Debug => tracing::debug!("{text}"),
        Severity::Info => tracing::info!("{text}"),
        Severity::Warning => tracing::warn!("{text}"),
        Severity::Error => tracing::error!("{text}"),
    }
}
