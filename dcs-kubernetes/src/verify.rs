//! Bounds the age of the cache. A watch can stay open and deliver no events, so a load relists any collection whose last list is older
//! than 1.5 `loop_wait`. If the list fails and the load continues, the load reads the objects by name.

use dcs_core::Deadline;

use crate::cache::Kind;
use crate::error::{Class, Failure};
use crate::store::Kubernetes;
use crate::watch::fetch;

impl Kubernetes {
    /// Lists each kind whose last list is too old, the older one first. The lists run sequentially, so they need no extra connection.
    pub(crate) async fn verify_if_due(&self, deadline: Deadline) -> Result<(), Failure> {
        let (cache, now) = (&self.shared.cache, self.shared.clock.now());
        let max_age = self.shared.timing().loop_wait * 3 / 2;
        let mut due = Vec::from([Kind::Objects, Kind::Pods].map(|kind| (cache.listed_at(kind), kind)));
        due.retain(|(listed_at, _)| listed_at.is_none_or(|at| now.saturating_since(at) > max_age));
        due.sort_by_key(|(listed_at, _)| *listed_at);
        let leads = cache.lock().holder.as_deref() == Some(self.shared.name.as_str());
        let last_start = deadline.at_most(deadline.remaining() / 4);
        let mut list_failed = false;
        for (listed_at, kind) in due {
            if !leads || listed_at.is_none() {
                self.verify(kind, deadline).await?;
            } else if last_start.has_passed() {
                break;
            } else if let Err(failure) = self.verify(kind, deadline.at_most(deadline.remaining() / 2)).await {
                // Slow or throttled lists must not demote a leader, whose next renewal proves its lock.
                tracing::debug!(error = %failure.cause, ?kind, "the list failed; the leader uses its cache");
            }
            list_failed |= cache.listed_at(kind) == listed_at;
        }
        // A list that was only postponed runs first in the next load.
        if list_failed && cache.listed_at(Kind::Objects).is_none_or(|at| now.saturating_since(at) > max_age) {
            self.read_by_name(deadline).await;
        }
        Ok(())
    }

    /// Reads the objects other than the lock, which has its [own check](crate::freshness). Agents may not read pods by name.
    async fn read_by_name(&self, deadline: Deadline) {
        let names = &self.shared.names;
        // The load still needs time, and an open connection, to read the lock. A request that times out closes its connection.
        let last_start = deadline.at_most(deadline.remaining() / 4);
        for name in [&names.sync, &names.config, &names.failover] {
            if last_start.has_passed() {
                tracing::warn!(name, "the list failed and no time remains to read this object; relying on the watch");
            } else if let Err(failure) = self.read(name, deadline.at_most(deadline.remaining() / 2)).await {
                tracing::warn!(error = %failure.cause, name, "cannot list or read this object; relying on the watch");
            }
        }
    }

    /// Lists one kind into the cache, and restarts the watches if they are silent.
    pub(crate) async fn verify(&self, kind: Kind, deadline: Deadline) -> Result<(), Failure> {
        match fetch(&self.shared, kind, deadline).await {
            Ok((list, requested_at)) => {
                if self.shared.cache.verify(kind, list, requested_at) {
                    tracing::info!(?kind, "the watch cache differs from the API server; listing again");
                    self.restart_watches();
                }
                Ok(())
            }
            Err(failure) if failure.class == Class::Denied && !failure.is_transient() => {
                self.shared.once.log("list", || {
                    tracing::warn!(error = %failure.cause, ?kind, "listing is forbidden; a silent watch or a restore may go unnoticed");
                });
                Ok(())
            }
            Err(failure) => Err(failure),
        }
    }
}
