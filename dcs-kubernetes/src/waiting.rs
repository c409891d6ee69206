//! Waits for relevant changes.

use std::time::Duration;

use dcs_core::{Change, ChangeKind, Changes, Deadline, Interest, Wake};
use tokio::time::sleep_until;

use crate::known::KnownState;
use crate::store::Kubernetes;

/// The extra time that followers wait, so that they run just after the leader and see its writes.
const FOLLOWER_DELAY: Duration = Duration::from_millis(500);

/// The delay after the lock's expiry time before it is checked again, so that the check sees the lock as expired.
const AFTER_EXPIRY: Duration = Duration::from_millis(10);

impl Kubernetes {
    pub(crate) async fn wait_for(&self, interest: Interest, timeout: Duration) -> Wake {
        let longer = if interest.status { FOLLOWER_DELAY } else { Duration::ZERO };
        let deadline = Deadline::after(timeout + longer);
        tokio::select! {
            // A pending wake-up takes priority.
            biased;
            () = self.wake.notified() => Wake::Changed,
            wake = self.changed(interest, deadline) => wake,
        }
    }

    async fn changed(&self, interest: Interest, deadline: Deadline) -> Wake {
        // Without a load there is no baseline to compare with.
        if self.known().is_none() {
            sleep_until(deadline.instant()).await;
            return Wake::TimedOut;
        }
        self.watch();
        let mut changes = self.shared.cache.changes();
        loop {
            changes.borrow_and_update();
            if self.has_changes(interest, deadline).await {
                // Report each change only once. If the next load fails, a later load still returns the change.
                *self.known() = Some(KnownState::of(&self.shared.cache.content()));
                return Wake::Changed;
            }
            if deadline.has_passed() {
                return Wake::TimedOut;
            }
            // An expiry produces no event. Its time comes from the annotation `ttl`, which can have any value.
            let expires = self.shared.cache.lock().expires_at.map(|at| (at + AFTER_EXPIRY).saturating_since(self.shared.clock.now()));
            let until = expires.map_or(deadline, |left| deadline.at_most(left));
            tokio::select! {
                _ = changes.changed() => {}
                () = sleep_until(until.instant()) => {}
            }
        }
    }

    async fn has_changes(&self, interest: Interest, deadline: Deadline) -> bool {
        let changes = self.pending_changes(interest);
        if changes.keys.is_empty() {
            return false;
        }
        // The watch event for this client's own write can arrive before the write's response.
        if !self.shared.own_writes.settle(&changes, deadline).await {
            return true;
        }
        !self.pending_changes(interest).keys.is_empty()
    }

    fn pending_changes(&self, interest: Interest) -> Changes {
        let now = KnownState::of(&self.shared.cache.content());
        let known = self.known();
        let before = known.as_ref();
        let names = before.map_or_else(Vec::new, |known| known.changes(&now, interest, &self.shared.names, self.shared.name.as_str()));
        let keys = names.into_iter().map(|name| Change { key: name.to_owned(), kind: ChangeKind::Changed, revision: None, entry: None });
        Changes { keys: keys.collect(), ..Changes::default() }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use dcs_core::{BootClock, Timing};
    use serde_json::json;

    use super::*;
    use crate::cache::Kind;
    use crate::config::Config;
    use crate::store::Who;

    #[tokio::test]
    async fn huge_ttl_annotation_does_not_overflow_the_wait() {
        let section = json!({"labels": {"application": "quorate"}});
        let config = Config::from_section(section.as_object().unwrap()).unwrap().in_pod("/nowhere", "127.0.0.1", 1);
        let seconds = Duration::from_secs;
        let timing = Timing { ttl: seconds(30), loop_wait: seconds(10), retry_timeout: seconds(10) };
        let store = Kubernetes::new(config, "s", None, "a".into(), timing, Arc::new(BootClock), Who::Agent);
        let annotations = json!({"leader": "b", "ttl": u64::MAX.to_string()});
        let leader = json!({"metadata": {"name": "s-leader", "resourceVersion": "1", "annotations": annotations}});
        store.shared.cache.apply(Kind::Objects, serde_json::from_value(leader).unwrap());
        *store.known() = Some(KnownState::of(&store.shared.cache.content()));
        assert_eq!(store.wait_for(Interest::LEADER, Duration::from_millis(1)).await, Wake::TimedOut);
    }
}
