//! Bounds the age of the cache. A watch can stay open and deliver nothing, so a load lists again what was last listed more than
//! 1.5 `loop_wait` ago.

use dcs_core::Deadline;

use crate::cache::Kind;
use crate::error::{Class, Failure};
use crate::store::Kubernetes;
use crate::watch::fetch;

const KINDS: [Kind; 2] = [Kind::Objects, Kind::Pods];

impl Kubernetes {
    /// Lists each kind whose last list is too old.
    pub(crate) async fn verify_if_due(&self, deadline: Deadline) -> Result<(), Failure> {
        let (cache, now) = (&self.shared.cache, self.shared.clock.now());
        let max_age = self.shared.timing().loop_wait * 3 / 2;
        // An API server throttles lists before writes. That must not demote a leader, whose next renewal proves its lock.
        let optional =
            cache.lock().holder.as_deref() == Some(self.shared.name.as_str()) && KINDS.iter().all(|kind| cache.listed_at(*kind).is_some());
        let deadline = if optional { deadline.at_most(deadline.remaining() / 3) } else { deadline };
        let [objects, pods] = KINDS.map(|kind| async move {
            let is_fresh = cache.listed_at(kind).is_some_and(|at| now.saturating_since(at) <= max_age);
            if is_fresh { Ok(()) } else { self.verify(kind, deadline).await }
        });
        let (objects, pods) = tokio::join!(objects, pods);
        match objects.and(pods) {
            Err(failure) if optional => {
                tracing::debug!(error = %failure.cause, "the list failed; the leader uses its cache");
                Ok(())
            }
            outcome => outcome,
        }
    }

    /// Lists one kind into the cache, and restarts the watches if they are silent.
    pub(crate) async fn verify(&self, kind: Kind, deadline: Deadline) -> Result<(), Failure> {
        match fetch(&self.shared, kind, deadline).await {
            Ok((list, asked)) => {
                if self.shared.cache.verify(kind, list, asked) {
                    tracing::info!(?kind, "the watch does not tell what the API server says; listing again");
                    self.distrust_watches();
                }
                Ok(())
            }
            Err(failure) if failure.class == Class::Denied && !failure.may_pass() => {
                self.shared.once.say("list", || {
                    tracing::warn!(error = %failure.cause, ?kind, "listing is forbidden; a silent watch or a restore may go unnoticed");
                });
                Ok(())
            }
            Err(failure) => Err(failure),
        }
    }
}
