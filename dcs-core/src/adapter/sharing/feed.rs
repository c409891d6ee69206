//! One watch for all adapters of a group.

use std::sync::Mutex;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::sleep;

use super::{Group, directories, lock};
use crate::adapter::waiting::{PAUSE_AFTER_EMPTY_POLL, PAUSE_AFTER_FAILURE};
use crate::{Changes, Consistency, Cursor, Deadline, Error, ErrorKind, KeyValueStore, WatchScope};

/// The maximum number of changes in an inbox. On overflow, the inbox reports only an unnamed change.
const MAX_PENDING: usize = 64;

/// The changes that one adapter has not collected yet.
#[derive(Default)]
pub(super) struct Inbox {
    pending: Mutex<Changes>,
    arrived: Notify,
}

impl Inbox {
    fn deliver(&self, add: impl FnOnce(&mut Changes)) {
        let mut pending = lock(&self.pending);
        add(&mut pending);
        if pending.keys.len() > MAX_PENDING {
            *pending = Changes { unnamed: true, ..Changes::default() };
        }
        self.arrived.notify_one();
    }

    /// Waits for changes until `deadline`. The inbox tracks the position, so `cursor` is returned unchanged.
    pub(super) async fn collect(&self, cursor: Cursor, deadline: Deadline) -> Changes {
        loop {
            let changes = Changes { cursor, ..std::mem::take(&mut *lock(&self.pending)) };
            if changes.unnamed || !changes.keys.is_empty() || deadline.bound("a change", self.arrived.notified()).await.is_err() {
                return changes;
            }
        }
    }
}

/// Watches the common prefix of `group`, and restarts the watch when that prefix changes.
pub(super) async fn run(group: &Group, client: &dyn KeyValueStore) {
    let mut common = group.common_prefix.subscribe();
    let mut warned = false;
    while client.capabilities().watch == WatchScope::Prefix {
        let Some(prefix) = common.borrow_and_update().clone() else { return };
        tokio::select! {
            biased;
            _ = common.changed() => {}
            Err(error) = follow(group, client, &prefix) => {
                if error.kind == ErrorKind::Denied && !std::mem::replace(&mut warned, true) {
                    tracing::warn!(error = error.chain(), "cannot watch {prefix} for a shared client: allow reading it, or use separate clients");
                }
                sleep(PAUSE_AFTER_FAILURE).await;
            }
        }
    }
}

/// Delivers the changes under `prefix` to the inboxes, until a read of the prefix fails.
async fn follow(group: &Group, client: &dyn KeyValueStore, prefix: &str) -> Result<(), Error> {
    let read = || group.rollbacks.read(client, prefix, Consistency::Relaxed, Deadline::after(group.timing().retry_timeout));
    loop {
        let rollbacks = group.rollbacks.count(client);
        let mut cursor = read().await?.cursor;
        deliver(group, &Changes { unnamed: true, ..Changes::default() });
        let mut verify_at = Deadline::after(group.timing().ttl);
        while group.rollbacks.count(client) == rollbacks {
            if verify_at.has_passed() {
                // A store detects a silent watch by comparing it with a read.
                read().await?;
                verify_at = Deadline::after(group.timing().ttl);
            }
            let pause = match client.wait_for_changes(prefix, cursor, verify_at).await {
                Ok(changes) => {
                    deliver(group, &changes);
                    cursor = changes.cursor;
                    if changes.keys.is_empty() { PAUSE_AFTER_EMPTY_POLL } else { Duration::ZERO }
                }
                Err(error) => {
                    tracing::debug!(error = error.chain(), "the shared watch failed; retrying");
                    PAUSE_AFTER_FAILURE
                }
            };
            sleep(pause).await;
        }
    }
}

fn deliver(group: &Group, changes: &Changes) {
    let state = lock(&group.state);
    if changes.unnamed {
        state.inboxes.values().flatten().for_each(|inbox| inbox.deliver(|pending| pending.unnamed = true));
    }
    for change in &changes.keys {
        for inbox in directories(&change.key).filter_map(|prefix| state.inboxes.get(prefix)).flatten() {
            inbox.deliver(|pending| pending.keys.push(change.clone()));
        }
    }
}
