//! Tracks the routers that are registered with an agent, and requests that they hold or move their clients before a planned stop.
//!
//! ```text
//!   CHECKPOINT ─► announce a hold ─► every router has drained, or `drain_timeout` ─► stop PostgreSQL ─► withdraw the hold
//! ```
//!
//! Routers call the agent, so they need no listener and no key in the store. They can delay a stop, but never prevent it.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::{Role, ServerState};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::ports::Postgres;
use crate::settings::GlobalConfig;

/// The longest time between two calls of a live router.
pub const HEARTBEAT: Duration = Duration::from_secs(5);
/// A router's registration expires if it does not call for this long.
const ROUTER_TTL: Duration = HEARTBEAT.saturating_add(Duration::from_secs(3));
/// The maximum number of routers. Each occupies one connection of the REST API.
const MAX_ROUTERS: usize = 256;

/// A request to hold clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Hold {
    /// The ID of the hold, unique within this process.
    pub id: u64,
    /// When the primary stops, whether the routers have drained or not.
    pub drain_by: Instant,
    /// When the hold expires and the routers resume unconditionally.
    pub until: Instant,
}

/// Why a router was not registered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this agent already has {MAX_ROUTERS} routers, which is the limit")]
#[non_exhaustive]
pub struct TooManyRouters;

#[derive(Clone, Copy, Debug)]
struct Router {
    called_at: Instant,
    /// The ID of the newest hold for which the router has drained; 0 if none.
    drained: u64,
    /// Whether the router also sends clients to standbys, and so drains them too.
    reads: bool,
}

impl Router {
    fn expires_at(&self) -> Instant {
        self.called_at + ROUTER_TTL
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Notice {
    hold: Option<Hold>,
    last_id: u64,
    closed: bool,
    /// The time before which routers of the previous agent process may not have registered again.
    complete_at: Option<Instant>,
}

/// The routers of one agent. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct Routers {
    known: watch::Sender<BTreeMap<String, Router>>,
    notice: watch::Sender<Notice>,
}

impl Routers {
    /// Delays drains for `time`, so that routers can register with an agent that has just begun to listen.
    pub fn await_calls(&self, time: Duration) {
        self.notice.send_modify(|notice| notice.complete_at = Some(Instant::now() + time));
    }

    /// Records a call of the router `name`, which has drained for the hold `drained`. A standby waits only for a router that `reads`
    /// from standbys.
    ///
    /// # Errors
    ///
    /// The router is new, and the limit is reached.
    pub fn register(&self, name: &str, drained: Option<u64>, reads: bool) -> Result<(), TooManyRouters> {
        let now = Instant::now();
        // An ID from the previous agent process must not confirm a later hold.
        let drained = drained.filter(|id| self.hold().is_some_and(|hold| hold.id == *id)).unwrap_or_default();
        let (mut outcome, mut is_new) = (Ok(()), false);
        self.known.send_modify(|known| {
            known.retain(|_, router| now < router.expires_at());
            let before = known.get(name).map(|router| router.drained);
            if before.is_none() && known.len() >= MAX_ROUTERS {
                outcome = Err(TooManyRouters);
                return;
            }
            is_new = before.is_none();
            known.insert(name.to_owned(), Router { called_at: now, drained: drained.max(before.unwrap_or_default()), reads });
        });
        if is_new {
            tracing::info!("router {name} connected");
        }
        outcome
    }

    /// Removes a router that is shutting down.
    pub fn unregister(&self, name: &str) {
        if self.known.send_if_modified(|known| known.remove(name).is_some()) {
            tracing::info!("router {name} disconnected");
        }
    }

    pub(crate) fn has_any(&self) -> bool {
        !self.pending(u64::MAX, true).is_empty()
    }

    /// Returns the current hold request, unless it has expired.
    pub fn hold(&self) -> Option<Hold> {
        self.notice.borrow().hold.filter(|hold| Instant::now() < hold.until)
    }

    /// Completes at the first change of [`Routers::hold`] or [`Routers::is_closed`] after this call.
    pub fn changed(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut notice = self.notice.subscribe();
        async move {
            // Dropping the last sender also counts as a change.
            let _ = notice.changed().await;
        }
    }

    /// Notifies waiting calls that the agent is exiting.
    pub fn close(&self) {
        self.notice.send_modify(|notice| notice.closed = true);
    }

    /// Whether the agent is exiting.
    pub fn is_closed(&self) -> bool {
        self.notice.borrow().closed
    }

    /// Makes the routers hold their clients, and waits until they have drained. Dropping the future withdraws the hold.
    pub(crate) async fn drain(&self, postgres: &dyn Postgres, config: &GlobalConfig) -> Option<Drained> {
        let is_leader = self.must_drain(postgres, config).await?;
        Some(self.hold_clients(config.drain().drain_timeout, config.drain().hold_timeout, is_leader).await)
    }

    /// Returns the maximum duration of a drain.
    pub(crate) fn drain_time(&self, config: &GlobalConfig) -> Duration {
        if self.has_any() { config.drain().drain_timeout } else { Duration::ZERO }
    }

    /// Returns `None` if there is nothing to drain, and otherwise whether the server is the leader.
    async fn must_drain(&self, postgres: &dyn Postgres, config: &GlobalConfig) -> Option<bool> {
        let local = postgres.local();
        let is_leader = matches!(local.role, Role::Primary | Role::StandbyLeader);
        if !(is_leader || local.role == Role::Replica) || local.state != ServerState::Running || config.drain().drain_timeout.is_zero() {
            return None;
        }
        let complete_at = self.notice.borrow().complete_at;
        if let Some(moment) = complete_at {
            tokio::time::sleep_until(moment).await;
        }
        (!self.pending(u64::MAX, is_leader).is_empty()).then_some(is_leader)
    }

    async fn hold_clients(&self, drain_timeout: Duration, hold_timeout: Duration, is_leader: bool) -> Drained {
        let (began, mut id) = (Instant::now(), 0);
        self.notice.send_modify(|notice| {
            notice.last_id += 1;
            id = notice.last_id;
            notice.hold = Some(Hold { id, drain_by: began + drain_timeout, until: began + drain_timeout + hold_timeout });
        });
        let mut drained = Drained { routers: self.clone(), id, took: Duration::ZERO, late: Vec::new() };
        let (deadline, mut calls) = (Deadline::at(began + drain_timeout), self.known.subscribe());
        let late = loop {
            let pending = self.pending(id, is_leader);
            match pending.iter().map(|(_, expires_at)| *expires_at).min() {
                Some(expiry) if !deadline.has_passed() => {
                    drop(deadline.earlier(Deadline::at(expiry)).bound("routers", calls.changed()).await)
                }
                _ => break pending,
            }
        };
        (drained.took, drained.late) = (began.elapsed(), late.into_iter().map(|(name, _)| name).collect());
        if drained.late.is_empty() {
            tracing::info!("{drained}");
        } else {
            tracing::warn!("{drained}");
        }
        drained
    }

    /// Returns the live routers that have not drained for the hold `id`, with the expiry time of each.
    fn pending(&self, id: u64, is_leader: bool) -> Vec<(String, Instant)> {
        let (known, now) = (self.known.borrow(), Instant::now());
        let pending = known.iter().filter(|(_, router)| (is_leader || router.reads) && router.drained < id && now < router.expires_at());
        pending.map(|(name, router)| (name.clone(), router.expires_at())).collect()
    }
}

/// The result of a drain. Dropping it withdraws the hold; routers then resume as soon as a primary accepts writes.
#[derive(Debug)]
#[must_use]
pub struct Drained {
    routers: Routers,
    id: u64,
    took: Duration,
    late: Vec<String>,
}

impl Drained {
    /// Extends the hold until `lease` after the routers' next call.
    pub(crate) fn extend(&self, lease: Duration) {
        self.routers.notice.send_if_modified(|notice| {
            notice.hold.iter_mut().filter(|hold| hold.id == self.id).for_each(|hold| hold.until = Instant::now() + ROUTER_TTL + lease);
            false
        });
    }
}

impl fmt::Display for Drained {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let millis = self.took.as_millis();
        match self.late.as_slice() {
            [] => write!(f, "all connected routers drained in {millis} ms"),
            late => write!(f, "these routers did not drain within {millis} ms, so their open transactions will fail: {}", late.join(", ")),
        }
    }
}

impl Drop for Drained {
    fn drop(&mut self) {
        self.routers.notice.send_if_modified(|notice| notice.hold.take_if(|hold| hold.id == self.id).is_some());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DRAIN: Duration = Duration::from_secs(5);
    const HOLD: Duration = Duration::from_secs(30);

    fn routers_named(names: &[&str]) -> Routers {
        let routers = Routers::default();
        names.iter().for_each(|name| routers.register(name, None, false).unwrap());
        routers
    }

    /// Runs a drain that the routers in `confirming` confirm after one second.
    async fn drain(routers: &Routers, confirming: &[&str]) -> Drained {
        let confirm = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            confirming.iter().for_each(|name| routers.register(name, routers.hold().map(|hold| hold.id), false).unwrap());
        };
        tokio::join!(routers.hold_clients(DRAIN, HOLD, true), confirm).0
    }

    #[tokio::test(start_paused = true)]
    async fn drain_waits_for_all_routers_until_timeout() {
        let routers = routers_named(&["a", "b"]);
        let drained = drain(&routers, &["a", "b"]).await;
        assert_eq!((drained.took, drained.late.len()), (Duration::from_secs(1), 0));
        drop(drained);
        assert_eq!(routers.hold(), None);
        let drained = drain(&routers, &["a"]).await;
        assert_eq!((drained.took, drained.late.as_slice()), (DRAIN, &["b".to_owned()][..]), "b confirmed only the previous hold");
        tokio::time::sleep(HOLD).await;
        assert_eq!(routers.hold(), None, "the hold expires although it was not withdrawn");
    }

    #[tokio::test(start_paused = true)]
    async fn drain_skips_expired_and_unregistered_routers() {
        let routers = routers_named(&["silent"]);
        tokio::time::sleep(ROUTER_TTL - Duration::from_secs(2)).await;
        routers.register("departed", None, false).unwrap();
        routers.unregister("departed");
        let drained = drain(&routers, &[]).await;
        assert_eq!((drained.took, drained.late.len()), (Duration::from_secs(2), 0));
    }

    #[tokio::test(start_paused = true)]
    async fn confirmation_of_unknown_hold_is_ignored() {
        let routers = Routers::default();
        routers.register("a", Some(7), false).unwrap();
        assert_eq!(drain(&routers, &[]).await.late, ["a"]);
    }

    #[tokio::test(start_paused = true)]
    async fn replica_drain_waits_only_for_reader_routers() {
        let routers = routers_named(&["older or without readers"]);
        routers.register("reader", None, true).unwrap();
        assert_eq!(routers.hold_clients(DRAIN, HOLD, false).await.late, ["reader"]);
    }

    #[tokio::test(start_paused = true)]
    async fn registration_fails_beyond_router_limit() {
        let routers = Routers::default();
        (0..MAX_ROUTERS).for_each(|number| routers.register(&number.to_string(), None, false).unwrap());
        assert_eq!((routers.register("new", None, false), routers.register("0", None, false)), (Err(TooManyRouters), Ok(())));
        tokio::time::sleep(ROUTER_TTL).await;
        assert_eq!(routers.register("new", None, false), Ok(()));
    }
}
