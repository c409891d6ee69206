//! The mechanisms that stop a primary when its agent cannot: the lease guard and the machine's watchdog.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use dcs_core::{Clock, Moment};
use ha_engine::ports::{Hold, LeaseGuard, StopMode, Watchdog, WatchdogError, WatchdogInfo};
use ha_engine::settings::WatchdogSettings;

use super::{Inner, World};
use crate::Name;

/// The timeout of a watchdog device before the agent sets one.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);

/// The fencing state of one machine.
#[derive(Debug, Default)]
pub struct Fencing {
    /// When the lease guard stops the server, unless the agent extends the deadline first.
    pub guard: Option<Duration>,
    pub device: Device,
    /// The machine was suspended since the guard and the watchdog were last updated, so neither could meet its deadline.
    pub slept: bool,
    /// The record of failsafe promises, which lasts until the machine is reset.
    pub promises: Option<Vec<u8>>,
}

/// A watchdog device.
#[derive(Debug)]
pub struct Device {
    pub broken: bool,
    /// When the device was last fed, or `None` if it is closed.
    pub fed_at: Option<Duration>,
    pub timeout: Duration,
}

impl Default for Device {
    fn default() -> Self {
        Self { broken: false, fed_at: None, timeout: DEFAULT_TIMEOUT }
    }
}

impl Inner {
    /// Whether the server of `node` will be stopped in time even if its agent does nothing.
    pub(crate) fn is_fenced(&self, node: Name) -> bool {
        let (Some(fencing), Some(server)) = (self.fencing.get(node), self.servers.get(node)) else { return false };
        let launched_at = server.process.as_ref().map(|process| process.launched_at).or(server.orphan.map(|(launched_at, _)| launched_at));
        let Some(launched_at) = launched_at else { return false };
        let by_guard = fencing.guard.is_some_and(|until| launched_at <= until);
        !fencing.slept && (by_guard || fencing.device.fed_at.is_some())
    }

    /// Fires the lease guards and watchdogs whose deadline has passed. Returns the machines that are reset.
    pub(crate) fn fence(&mut self) -> Vec<Name> {
        let now = self.now;
        let mut reset = Vec::new();
        for (node, fencing) in &mut self.fencing {
            let Some(server) = self.servers.get_mut(node).filter(|server| !server.frozen) else { continue };
            let late = fencing.guard.is_some_and(|until| until <= now);
            // The guard ignores a server that was started after its deadline, because that start was deliberate.
            let started_before =
                server.process.as_ref().is_some_and(|process| fencing.guard.is_some_and(|until| process.launched_at <= until));
            server.orphan.take_if(|_| late);
            if late && started_before && !server.unstoppable && !server.is_stopping(StopMode::Immediate) {
                self.trace.note(now, node, "the lease guard stops PostgreSQL");
                server.stop(StopMode::Immediate, now, &mut self.rng);
            }
            let device = &mut fencing.device;
            if device.fed_at.is_some_and(|fed_at| fed_at + device.timeout <= now) {
                device.fed_at = None;
                self.trace.note(now, node, "the watchdog resets the machine");
                reset.push(*node);
            }
        }
        reset
    }

    /// Suspends or resumes a machine.
    pub(crate) fn sleep(&mut self, node: Name, asleep: bool) {
        if let Some(server) = self.servers.get_mut(node) {
            server.frozen = asleep;
        }
        let now = self.now;
        let fencing = self.fencing.entry(node).or_default();
        fencing.slept = true;
        // Kernel timers do not advance during a suspend.
        if !asleep && let Some(fed_at) = &mut fencing.device.fed_at {
            *fed_at = now;
        }
    }
}

/// An agent process's handle to the lease guard and the watchdog of its machine.
#[derive(Debug)]
pub struct LocalFencing {
    me: Name,
    world: World,
    clock: Arc<dyn Clock>,
}

impl LocalFencing {
    /// Creates the handle for a newly started agent process.
    pub fn new(me: Name, world: World, clock: Arc<dyn Clock>) -> Self {
        Self { me, world, clock }
    }

    fn with<T>(&self, act: impl FnOnce(&mut Fencing, Duration) -> T) -> T {
        let mut world = self.world.lock();
        let now = world.now;
        act(world.fencing.entry(self.me).or_default(), now)
    }
}

impl LeaseGuard for LocalFencing {
    fn hold(&self, hold: Option<Hold>) {
        let left = hold.map(|hold| hold.until.saturating_since(self.clock.now()));
        self.with(|fencing, now| {
            fencing.guard = left.map(|left| now + left);
            // The guard protects the server again only if it receives a deadline that has not passed yet.
            if let Some(left) = left {
                fencing.slept = left.is_zero();
            }
        });
    }

    fn left_by_former_agent(&self) -> Option<Moment> {
        // The engine calls this once, before this agent has set a deadline of its own.
        let left = self.with(|fencing, now| fencing.guard.map(|until| until.saturating_sub(now)));
        left.map(|left| self.clock.now() + left)
    }

    fn record_promises(&self, record: &[u8]) -> bool {
        self.with(|fencing, _| fencing.promises = Some(record.to_vec()));
        true
    }

    fn recorded_promises(&self) -> Option<Vec<u8>> {
        self.with(|fencing, _| fencing.promises.clone())
    }
}

#[async_trait]
impl Watchdog for LocalFencing {
    async fn open(&self, _: &WatchdogSettings) -> Result<WatchdogInfo, WatchdogError> {
        self.with(|fencing, now| {
            if fencing.device.broken {
                return Err(WatchdogError("no such device".to_owned()));
            }
            fencing.device = Device { fed_at: Some(now), ..Device::default() };
            Ok(WatchdogInfo { identity: "simulated".to_owned(), firmware: 0, can_set_timeout: true, can_be_disabled: true })
        })
    }

    async fn set_timeout(&self, seconds: i64) -> Result<(), WatchdogError> {
        self.with(|fencing, now| {
            fencing.device.timeout = Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
            // Setting the timeout also feeds the watchdog.
            fencing.device.fed_at = fencing.device.fed_at.map(|_| now);
        });
        Ok(())
    }

    async fn timeout(&self) -> Result<i64, WatchdogError> {
        Ok(self.with(|fencing, _| i64::try_from(fencing.device.timeout.as_secs()).unwrap_or(i64::MAX)))
    }

    async fn keepalive(&self, not_after: Moment) -> Result<bool, WatchdogError> {
        if self.clock.now() > not_after {
            return Ok(false);
        }
        let timeout = self.with(|fencing, now| {
            fencing.device.fed_at = fencing.device.fed_at.map(|_| now);
            fencing.slept = false;
            fencing.device.timeout
        });
        self.world.lock().check_fed(self.me, timeout);
        Ok(true)
    }

    async fn close(&self) -> Result<(), WatchdogError> {
        self.world.lock().check_disarmed(self.me);
        self.with(|fencing, _| fencing.device.fed_at = None);
        Ok(())
    }

    async fn is_usable(&self, _: &WatchdogSettings) -> bool {
        self.with(|fencing, _| !fencing.device.broken)
    }
}
