//! Expiry for one member's keys on a handle that other adapters keep alive.
//!
//! The keys are deleted once the last lease that the member was given has ended, as the store would do with a handle of its own.

use std::sync::{Arc, Mutex};

use tokio::sync::{RwLock, RwLockReadGuard};

use super::{Group, lock};
use crate::keys::{ClusterPath, Key};
use crate::model::MemberName;
use crate::{Clock, Deadline, Error, ErrorKind, Expect, Handle, KeyValueStore, Moment};

/// The lock key and the member key of one member.
pub(super) struct Tenancy {
    path: ClusterPath,
    name: MemberName,
    clock: Arc<dyn Clock>,
    life: Mutex<Life>,
    /// Operations on the keys hold it shared, the expiry exclusively.
    gate: RwLock<()>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Life {
    /// No key is bound.
    Vacant,
    Until(Moment),
    /// A deletion may be under way. It has to finish before the keys are used again.
    Expiring,
}

impl Tenancy {
    pub(super) fn new(path: &ClusterPath, name: &MemberName, clock: &Arc<dyn Clock>) -> Self {
        Self { path: path.clone(), name: name.clone(), clock: Arc::clone(clock), life: Mutex::new(Life::Vacant), gate: RwLock::new(()) }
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
            if *lock(&self.life) != Life::Expiring {
                self.extend(self.clock.now() + group.timing().ttl);
                return Ok(entered);
            }
            drop(entered);
            self.expire(client, deadline).await?;
        }
    }

    /// Keeps the keys until `until` at least. The caller has [entered](Self::enter).
    pub(super) fn extend(&self, until: Moment) {
        let mut life = lock(&self.life);
        *life = Life::Until(if let Life::Until(before) = *life { before.max(until) } else { until });
    }

    /// `handle` as this member may rely on it: not beyond the life of its keys.
    pub(super) fn limit(&self, handle: Handle) -> Option<Handle> {
        let Life::Until(until) = *lock(&self.life) else { return None };
        Some(Handle { lease: handle.lease.shortened_to(until - handle.lease.sent_at()), ..handle })
    }

    fn is_due(&self) -> bool {
        match *lock(&self.life) {
            Life::Vacant => false,
            Life::Until(until) => until <= self.clock.now(),
            Life::Expiring => true,
        }
    }

    async fn expire(&self, client: &dyn KeyValueStore, deadline: Deadline) -> Result<(), Error> {
        let _alone = self.gate.write().await;
        if !self.is_due() {
            return Ok(());
        }
        *lock(&self.life) = Life::Expiring;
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
        *lock(&self.life) = Life::Vacant;
        Ok(())
    }
}

/// Expires the tenancies of `group` as they fall due, and forgets the vacant ones that no adapter uses.
pub(super) async fn run(group: &Group, client: &dyn KeyValueStore) {
    loop {
        let due: Vec<_> = {
            let mut state = lock(&group.state);
            state.tenancies.retain(|_, tenancy| Arc::strong_count(tenancy) > 1 || *lock(&tenancy.life) != Life::Vacant);
            state.tenancies.values().filter(|tenancy| tenancy.is_due()).cloned().collect()
        };
        for tenancy in due {
            if let Err(error) = tenancy.expire(client, Deadline::after(group.timing().retry_timeout)).await {
                tracing::debug!(error = error.chain(), "cannot expire the keys of {}; retrying", tenancy.name);
                // Any other error may concern this prefix alone.
                if error.kind == ErrorKind::Unavailable {
                    break;
                }
            }
        }
        tokio::time::sleep(group.timing().ttl / 20).await;
    }
}
