//! The lease to which the member key and the leader key are attached.
//!
//! ```text
//!            grant                    keepalive: ttl > 0
//!   none ───────────► held ─────────────────────────────► held, counted from before the request was sent
//!    ▲                 │ keepalive: ttl 0, or "lease not found"
//!    └─────────────────┘ (a changed ttl replaces the lease; the old one expires by itself)
//! ```
//!
//! The member that considers itself etcd's leader answers keepalives. Until etcd issue 15247 was fixed in late 2023 it did so without a
//! quorum, so a leader deposed while paused could still confirm a lease. That response carries the old Raft term. [`Held`] therefore
//! records the term, and `store.rs` compares it with the term of the lock transaction.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dcs_core::model::HandleId;
use dcs_core::{Clock, Deadline, Error, ErrorKind, Fate, Handle, LeaderLease, Moment};
use etcd_client::{GetOptions, LeaseGrantResponse, LeaseKeepAliveResponse, LeaseKeepAliveStream, LeaseKeeper};

use crate::client::{Call, Client, Guarantee, Repeat};
use crate::connect::Connection;
use crate::error::{STORE, malformed};
use crate::failure::Failure;
use crate::history::{Header, Recency};
use crate::wire::{HasHeader, Wire};

/// Requests the lease on demand and keeps it alive.
#[derive(Debug)]
pub(crate) struct LeaseManager {
    client: Client<Connection>,
    clock: Arc<dyn Clock>,
    slot: Mutex<Slot>,
    /// Serializes refreshes, because they share one keepalive stream.
    refresh_lock: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct Slot {
    held: Option<Held>,
    /// The idle keepalive stream. A request takes it out of the slot until the response has arrived.
    stream: Option<Stream>,
}

/// A lease that was alive when it was last granted or refreshed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Held {
    pub(crate) id: i64,
    /// The ttl that the client requested for this lease.
    requested: Duration,
    /// The ttl that etcd granted.
    granted: Duration,
    /// The period during which the lease is guaranteed to be alive.
    pub(crate) lease: LeaderLease,
    /// The Raft term of the confirming response, or `None` if the client library did not expose that response.
    pub(crate) term: Option<u64>,
}

/// A keepalive stream with no outstanding request.
#[derive(Debug)]
struct Stream {
    /// The serial number of the stream's connection.
    connection: u64,
    keeper: LeaseKeeper,
    responses: LeaseKeepAliveStream,
}

/// The result of one keepalive.
enum KeepaliveResult {
    Alive(LeaseKeepAliveResponse, Moment),
    /// The lease is alive. This keepalive opened the stream, and the client library consumed the response.
    Opened(Moment),
    Gone,
}

/// A grant response and the time at which its request was sent.
struct Grant(LeaseGrantResponse, Moment);

impl HasHeader for KeepaliveResult {
    fn header(&self) -> Option<Header> {
        match self {
            Self::Alive(response, _) => response.header().map(Header::from),
            Self::Opened(_) | Self::Gone => None,
        }
    }
}

impl HasHeader for Grant {
    fn header(&self) -> Option<Header> {
        self.0.header().map(Header::from)
    }
}

impl Held {
    pub(crate) fn handle(&self) -> Handle {
        Handle { id: handle_id(self.id), lease: self.lease }
    }
}

/// Converts a lease ID to a [`HandleId`].
pub(crate) fn handle_id(lease: i64) -> HandleId {
    HandleId::new(lease.to_string())
}

impl LeaseManager {
    pub(crate) fn new(client: Client<Connection>, clock: Arc<dyn Clock>) -> Self {
        Self { client, clock, slot: Mutex::default(), refresh_lock: tokio::sync::Mutex::default() }
    }

    fn slot(&self) -> MutexGuard<'_, Slot> {
        self.slot.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the current lease as of its last refresh.
    pub(crate) fn held(&self) -> Option<Held> {
        self.slot().held
    }

    /// Discards lease `id` after etcd has reported that it does not exist.
    pub(crate) fn forget(&self, id: i64) {
        let mut slot = self.slot();
        if slot.held.is_some_and(|held| held.id == id) {
            slot.held = None;
            slot.stream = None;
        }
    }

    /// Returns a lease that was refreshed less than `loop_wait` ago, refreshing or requesting one if necessary.
    pub(crate) async fn ensure(&self, deadline: Deadline) -> Result<Held, Error> {
        let timing = self.client.timing();
        match self.held() {
            Some(held) if held.requested == timing.ttl && self.clock.now().saturating_since(held.lease.sent_at()) < timing.loop_wait => {
                Ok(held)
            }
            _ => self.refresh(deadline).await,
        }
    }

    /// Refreshes the lease. Requests a new one if there is none, if it has expired, or if `ttl` has changed.
    ///
    /// # Cancel safety
    ///
    /// Cancelling a keepalive drops its stream, so that a late response cannot be matched to a later request.
    pub(crate) async fn refresh(&self, deadline: Deadline) -> Result<Held, Error> {
        let called_at = self.clock.now();
        let guard = deadline.bound("an earlier refresh", self.refresh_lock.lock()).await;
        let _guard =
            guard.map_err(|expired| Error::new(STORE, "refresh the lease", ErrorKind::Unavailable, Fate::NotApplied).because(expired))?;
        if let Some(held) = self.held()
            && held.requested == self.client.timing().ttl
        {
            // Another caller's refresh was sent after this call began, so its result can be reused.
            if held.lease.sent_at() > called_at && held.term.is_some() {
                return Ok(held);
            }
            if let Some(held) = self.keep_alive(held, deadline).await? {
                return Ok(held);
            }
            tracing::info!(lease = held.id, "the etcd lease expired or was revoked");
            self.forget(held.id);
        }
        self.grant(deadline).await
    }

    async fn grant(&self, deadline: Deadline) -> Result<Held, Error> {
        const OPERATION: &str = "get a lease";
        let requested = self.client.timing().ttl;
        let seconds = i64::try_from(requested.as_millis().div_ceil(1000).max(1)).unwrap_or(i64::MAX);
        let call = Call { operation: OPERATION, repeat: Repeat::Freely, guarantee: Guarantee::Majority };
        let reply = self
            .client
            .run(call, deadline, |connection| {
                let sent_at = self.clock.now();
                let mut lease = connection.lease();
                async move { lease.grant(seconds, None).await.map(|response| Grant(response, sent_at)) }
            })
            .await?;
        let Grant(response, sent_at) = reply.value;
        let granted = lifetime(response.ttl()).ok_or_else(|| malformed(OPERATION, "the lease has no ttl"))?;
        let lease = LeaderLease::granted(sent_at, granted);
        let new = Held { id: response.id(), requested, granted, lease, term: Some(reply.header.term) };
        *self.slot() = Slot { held: Some(new), stream: None };
        tracing::debug!(lease = new.id, ttl = ?granted, "etcd granted a lease");
        Ok(new)
    }

    /// Refreshes `held`. Returns `None` if the lease no longer exists.
    async fn keep_alive(&self, held: Held, deadline: Deadline) -> Result<Option<Held>, Error> {
        const OPERATION: &str = "refresh the lease";
        let call = Call { operation: OPERATION, repeat: Repeat::Freely, guarantee: Guarantee::OneServerAnyRevision };
        loop {
            let request = |connection| self.send_keepalive(connection, held.id);
            let reply = self.client.run(call, deadline, request).await?;
            if reply.recency == Recency::Behind {
                // Either this server is stale, or the newer term came from a partitioned server. A quorum read settles which.
                self.read_from_quorum(deadline).await?;
                continue;
            }
            let (sent_at, granted, term) = match reply.value {
                KeepaliveResult::Gone => return Ok(None),
                KeepaliveResult::Opened(sent_at) => (sent_at, held.granted, None),
                KeepaliveResult::Alive(response, sent_at) => match lifetime(response.ttl()) {
                    Some(granted) => (sent_at, granted, Some(reply.header.term)),
                    None => return Ok(None),
                },
            };
            let refreshed = Held { granted, lease: LeaderLease::granted(sent_at, granted), term, ..held };
            let mut slot = self.slot();
            if let Some(current) = &mut slot.held
                && current.id == held.id
                && current.lease.sent_at() <= sent_at
            {
                *current = refreshed;
            }
            return Ok(Some(refreshed));
        }
    }

    /// Performs a quorum read to learn the cluster's current term and revision.
    async fn read_from_quorum(&self, deadline: Deadline) -> Result<(), Error> {
        let call = Call { operation: "confirm with a quorum", repeat: Repeat::Freely, guarantee: Guarantee::Majority };
        let request =
            |connection: Arc<Connection>| async move { connection.kv().get("/", Some(GetOptions::new().with_count_only())).await };
        self.client.run(call, deadline, request).await.map(drop)
    }

    /// Sends one keepalive on `connection` and waits for the response, opening the stream if necessary.
    async fn send_keepalive(&self, connection: Arc<Connection>, id: i64) -> Result<KeepaliveResult, Failure> {
        let kept = self.slot().stream.take();
        let sent_at = self.clock.now();
        let Some(mut stream) = kept.filter(|s| s.connection == connection.serial() && s.keeper.id() == id) else {
            return match connection.lease().keep_alive(id).await {
                Ok((keeper, responses)) => {
                    self.slot().stream = Some(Stream { connection: connection.serial(), keeper, responses });
                    Ok(KeepaliveResult::Opened(sent_at))
                }
                // The library reports a response with ttl 0 this way.
                Err(etcd_client::Error::LeaseKeepAliveError(_)) => Ok(KeepaliveResult::Gone),
                Err(error) => Err(error.into()),
            };
        };
        stream.keeper.keep_alive().await.map_err(|_| Failure::lost("the keepalive stream was closed"))?;
        let Some(response) = stream.responses.message().await? else {
            return Err(Failure::lost("the keepalive stream was closed"));
        };
        if response.id() != id {
            return Err(Failure::lost("the keepalive response is for another lease"));
        }
        if lifetime(response.ttl()).is_none() {
            return Ok(KeepaliveResult::Gone);
        }
        self.slot().stream = Some(stream);
        Ok(KeepaliveResult::Alive(response, sent_at))
    }
}

/// Converts the ttl in a response. A zero, negative or missing ttl means that the lease does not exist.
fn lifetime(seconds: i64) -> Option<Duration> {
    u64::try_from(seconds).ok().filter(|&seconds| seconds > 0).map(Duration::from_secs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn non_positive_ttl_means_lease_is_gone() {
        assert_eq!(lifetime(0), None);
        assert_eq!(lifetime(-1), None);
        assert_eq!(lifetime(20), Some(Duration::from_secs(20)));
    }
}
