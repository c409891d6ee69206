//! Fakes for the network between agents, the watchdog and the lease guard.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use dcs_core::model::{Lsn, MemberName, Tags, Timeline};
use dcs_core::{Clock, Deadline};

use super::world::World;
use crate::ports::{Hold, LeaseGuard, Peers, Watchdog, WatchdogError, WatchdogInfo};
use crate::settings::WatchdogSettings;
use crate::types::exclusion::FailsafeCall;
use crate::types::observation::{PeerAnswer, PeerStatus, PeerTarget};

/// The network between agents.
#[derive(Debug)]
pub(super) struct FakePeers(pub(super) Arc<World>);

#[async_trait]
impl Peers for FakePeers {
    async fn poll(&self, targets: &[PeerTarget], _: Deadline) -> Vec<(MemberName, PeerAnswer)> {
        let response = |name: &MemberName| {
            let server = self.0.server(name.as_str());
            if !server.running || server.stopping || self.0.agent(name.as_str()).is_none() {
                return PeerAnswer::Unreachable;
            }
            PeerAnswer::Status(PeerStatus {
                in_recovery: !server.primary,
                position: Lsn(if server.primary { 0 } else { server.lsn }),
                timeline: Timeline::known(server.timeline),
                tags: Tags::default(),
                watchdog_failed: false,
                scope: None,
                system_id: None,
            })
        };
        targets.iter().map(|target| (target.name.clone(), response(&target.name))).collect()
    }

    async fn check_failsafe(&self, targets: &[PeerTarget], call: &FailsafeCall, _: Deadline) -> Option<BTreeMap<MemberName, Lsn>> {
        let mut positions = BTreeMap::new();
        for target in targets {
            tokio::time::sleep(self.0.server(target.name.as_str()).failsafe_delay).await;
            let position = self.0.agent(target.name.as_str())?.acknowledge_failsafe(call.clone()).ok()?;
            positions.extend(position.map(|position| (target.name.clone(), position)));
        }
        Some(positions)
    }

    async fn is_alive(&self, api_url: &str, _: Deadline) -> bool {
        self.0.servers().iter().any(|(name, server)| server.has_duplicate_agent && api_url.contains(&format!("//{name}:")))
    }
}

/// A watchdog that records its calls.
#[derive(Debug)]
pub(super) struct FakeWatchdog {
    clock: Arc<dyn Clock>,
    /// Whether the device exists.
    pub(super) is_present: std::sync::atomic::AtomicBool,
    /// The recorded calls with their times.
    pub(super) calls: Mutex<Vec<(dcs_core::Moment, String)>>,
}

impl FakeWatchdog {
    pub(super) fn new(clock: &Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self { clock: Arc::clone(clock), is_present: true.into(), calls: Mutex::default() })
    }

    fn record(&self, call: impl Into<String>) {
        self.calls.lock().expect("the mutex is not poisoned").push((self.clock.now(), call.into()));
    }

    /// Returns the recorded calls in order.
    pub(super) fn calls(&self) -> Vec<String> {
        self.calls.lock().expect("the mutex is not poisoned").iter().map(|(_, call)| call.clone()).collect()
    }

    /// Returns the time of the last keepalive.
    pub(super) fn last_fed(&self) -> Option<dcs_core::Moment> {
        let calls = self.calls.lock().expect("the mutex is not poisoned");
        calls.iter().rev().find(|(_, call)| call == "fed").map(|(at, _)| *at)
    }
}

#[async_trait]
impl Watchdog for FakeWatchdog {
    async fn open(&self, _: &WatchdogSettings) -> Result<WatchdogInfo, WatchdogError> {
        if !self.is_present.load(std::sync::atomic::Ordering::Relaxed) {
            return Err(WatchdogError("no such device".to_owned()));
        }
        self.record("opened");
        Ok(WatchdogInfo { identity: "pretended".to_owned(), firmware: 0, can_set_timeout: true, can_be_disabled: true })
    }

    async fn set_timeout(&self, seconds: i64) -> Result<(), WatchdogError> {
        self.record(format!("timeout {seconds}"));
        Ok(())
    }

    async fn timeout(&self) -> Result<i64, WatchdogError> {
        let calls = self.calls();
        let set = calls.iter().rev().find_map(|call| call.strip_prefix("timeout ")?.parse().ok());
        Ok(set.unwrap_or(60))
    }

    async fn keepalive(&self, not_after: dcs_core::Moment) -> Result<bool, WatchdogError> {
        if self.clock.now() > not_after {
            return Ok(false);
        }
        self.record("fed");
        Ok(true)
    }

    async fn close(&self) -> Result<(), WatchdogError> {
        self.record("closed");
        Ok(())
    }

    async fn is_usable(&self, _: &WatchdogSettings) -> bool {
        self.is_present.load(std::sync::atomic::Ordering::Relaxed)
    }
}

/// A lease guard that only records its current `Hold`.
#[derive(Debug, Default)]
pub(super) struct FakeGuard {
    held: Mutex<Option<Hold>>,
    /// The deadline that a previous agent has left behind.
    pub(super) previous_deadline: Mutex<Option<dcs_core::Moment>>,
    /// The record of failsafe promises. `None`, the default, stands for a guard that cannot record them.
    pub(super) promise_file: Mutex<Option<Vec<u8>>>,
}

impl FakeGuard {
    /// Returns the current `Hold`, or `None` if the guard is disarmed.
    pub(super) fn current_hold(&self) -> Option<Hold> {
        *self.held.lock().expect("the mutex is not poisoned")
    }
}

impl LeaseGuard for FakeGuard {
    fn hold(&self, hold: Option<Hold>) {
        *self.held.lock().expect("the mutex is not poisoned") = hold;
    }

    fn left_by_former_agent(&self) -> Option<dcs_core::Moment> {
        *self.previous_deadline.lock().expect("the mutex is not poisoned")
    }

    fn record_promises(&self, record: &[u8]) -> bool {
        self.promise_file.lock().unwrap().as_mut().map(|file| record.clone_into(file)).is_some()
    }

    fn recorded_promises(&self) -> Option<Vec<u8>> {
        self.promise_file.lock().unwrap().clone()
    }
}
