//! Expiry for one member's keys on a handle that other adapters keep alive.
//!
//! The keys are deleted once the member's last lease has ended, as the store would do if the member had a dedicated handle.

use std::sync::{Arc, Mutex};

use tokio::sync::{RwLock, RwLockReadGuard};

use super::{Group, lock};
use crate::keys::{ClusterPath, Key};
use crate::model::MemberName;
use crate::{Clock, Deadline, Error, ErrorKind, Expect, Handle, KeyValueStore, Moment};

/// Tracks the expiry of one member's lock key and member key.
pub(super) struct KeyExpiry {
    path: ClusterPath,
    name: MemberName,
    clock: Arc<dyn Clock>,
    lifetime: Mutex<Lifetime>,
    /// Held in shared mode by operations on the keys, and exclusively while they are being expired.
    gate: RwLock<()>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Lifetime {
    /// No key is bound.
    Vacant,
    Until(Moment),
    /// A deletion may be in flight. It must complete before the keys are used again.
    Expiring,
}

impl KeyExpiry {
    pub(super) fn new(path: &ClusterPath, name: &MemberName, clock: &Arc<dyn Clock>) -> Self {
        Self {
            path: path.clone(),
            name: name.clone(),
            clock: Arc::clone(clock),
            lifetime: Mutex::new(Lifetime::Vacant),
            gate: RwLock::new(()),
        }
    }

    /// Keeps the keys from expiring during an operation that may bind them, and for one ttl from now.
    pub(super) async fn enter(
        &self,
        group: &Group,
        client: &dyn KeyValueStore,
        deadline: Deadline,
    ) -> Result<RwLockReadGuard<'_, ()>, Error> {
        loop {
            let entered = self.gate.read().await;
            if *lock(&self.lifetime) != Lifetime::Expiring {
                self.extend(self.clock.now() + group.timing().ttl);
                return Ok(entered);
            }
            drop(entered);
            self.expire(client, deadline).await?;
        }
    }

    /// Keeps the keys until at least `until`. The caller holds the guard from [`enter`](Self::enter).
    pub(super) fn extend(&self, until: Moment) {
        let mut lifetime = lock(&self.lifetime);
        *lifetime = Lifetime::Until(if let Lifetime::Until(before) = *lifetime { before.max(until) } else { until });
    }

    /// Shortens the lease of `handle`, so that it does not outlast this member's keys.
    pub(super) fn limit(&self, handle: Handle) -> Option<Handle> {
        let Lifetime::Until(until) = *lock(&self.lifetime) else { return None };
        Some(Handle { lease: handle.lease.shortened_to(until - handle.lease.sent_at()), ..handle })
    }

    fn is_due(&self) -> bool {
        match *lock(&self.lifetime) {
            Lifetime::Vacant => false,
            Lifetime::Until(until) => until <= self.clock.now(),
            Lifetime::Expiring => true,
        }
    }

    async fn expire(&self, client: &dyn KeyValueStore, deadline: Deadline) -> Result<(), Error> {
        let _exclusive = self.gate.write().await;
        if !self.is_due() {
            return Ok(());
        }
        *lock(&self.lifetime) = Lifetime::Expiring;
        // Keys on an earlier handle expire with it.
        let handle = client.handle().map(|handle| handle.id);
        let bound = async |key| {
            Ok::<_, Error>(client.get(&self.path.key(key), deadline).await?.filter(|entry| handle.is_some() && entry.handle == handle))
        };
        if let Some(held) = bound(Key::Leader).await?.filter(|entry| entry.value == self.name.as_str().as_bytes()) {
            client.release_lock(&held.key, &held, deadline).await?;
        }
        if let Some(member) = bound(Key::Member(self.name.as_str())).await? {
            client.delete(&member.key, Expect::Revision(&member.revision), deadline).await?;
        }
        *lock(&self.lifetime) = Lifetime::Vacant;
        Ok(())
    }
}

/// Deletes each member's keys when they are due, and drops vacant entries that no adapter uses.
pub(super) async fn run(group: &Group, client: &dyn KeyValueStore) {
    loop {
        let due: Vec<_> = {
            let mut state = lock(&group.state);
            state.expiries.retain(|_, expiry| Arc::strong_count(expiry) > 1 || *lock(&expiry.lifetime) != Lifetime::Vacant);
            state.expiries.values().filter(|expiry| expiry.is_due()).cloned().collect()
        };
        for expiry in due {
            if let Err(error) = expiry.expire(client, Deadline::after(group.timing().retry_timeout)).await {
                tracing::debug!(error = error.chain(), "cannot expire the keys of {}; retrying", expiry.name);
                // An outage affects every prefix. Any other error may concern this prefix alone.
                if error.kind == ErrorKind::Unavailable {
                    break;
                }
            }
        }
        tokio::time::sleep(group.timing().ttl / 20).await;
    }
}
