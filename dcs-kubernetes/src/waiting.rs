//! Waits for relevant changes.

use std::time::Duration;

use dcs_core::{Change, ChangeKind, Changes, Deadline, Interest, Wake};
use tokio::time::sleep_until;

use crate::known::Known;
use crate::store::Kubernetes;

/// The extra time that followers wait, so that they run just after the leader and see its writes.
const FOLLOWER_DELAY: Duration = Duration::from_millis(500);

/// A moment after the leader's time is over, it is.
const AFTER_EXPIRY: Duration = Duration::from_millis(10);

impl Kubernetes {
    pub(crate) async fn wait_for(&self, interest: Interest, timeout: Duration) -> Wake {
        let longer = if interest.status { FOLLOWER_DELAY } else { Duration::ZERO };
        let deadline = Deadline::after(timeout + longer);
        tokio::select! {
            // A wake-up that is there already counts first.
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
            if self.has_news(interest, deadline).await {
                // Reported once is enough: if the next load fails, the one after that shows it all the same.
                *self.known() = Some(Known::of(&self.shared.cache.content()));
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

    async fn has_news(&self, interest: Interest, deadline: Deadline) -> bool {
        let changes = self.news(interest);
        if changes.keys.is_empty() {
            return false;
        }
        // A watch can be faster than the answer to our own write that it reports.
        if !self.shared.own_writes.settle(&changes, deadline).await {
            return true;
        }
        !self.news(interest).keys.is_empty()
    }

    fn news(&self, interest: Interest) -> Changes {
        let now = Known::of(&self.shared.cache.content());
        let known = self.known();
        let before = known.as_ref();
        let names = before.map_or_else(Vec::new, |known| known.news(&now, interest, &self.shared.names, self.shared.name.as_str()));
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
    async fn a_ttl_that_no_clock_can_add_to_the_present_does_not_end_the_agent() {
        let section = json!({"labels": {"application": "quorate"}});
        let config = Config::from_section(section.as_object().unwrap()).unwrap().in_pod("/nowhere", "127.0.0.1", 1);
        let seconds = Duration::from_secs;
        let timing = Timing { ttl: seconds(30), loop_wait: seconds(10), retry_timeout: seconds(10) };
        let store = Kubernetes::new(config, "s", None, "a".into(), timing, Arc::new(BootClock), Who::Agent);
        let annotations = json!({"leader": "b", "ttl": u64::MAX.to_string()});
        let leader = json!({"metadata": {"name": "s-leader", "resourceVersion": "1", "annotations": annotations}});
        store.shared.cache.apply(Kind::Objects, serde_json::from_value(leader).unwrap());
        *store.known() = Some(Known::of(&store.shared.cache.content()));
        assert_eq!(store.wait_for(Interest::LEADER, Duration::from_millis(1)).await, Wake::TimedOut);
    }
}
