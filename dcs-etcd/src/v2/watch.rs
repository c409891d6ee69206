//! The watch for the v2 API: repeated long polls on the leader key.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use dcs_core::model::Revision;
use dcs_core::{Change, ChangeKind, Deadline};

use super::connection::{Connection, Request, header_of};
use super::response::{Event, Reply, code};
use crate::client::Client;
use crate::failure::Failure;
use crate::history::{Origin, Recency};
use crate::watcher::{Ended, Log, Watches, handle_failure, switched};
use crate::wire::Wire;

/// The delay after a renewal, so that woken members also see the status that the leader writes next.
const RENEWAL_DELAY: Duration = Duration::from_millis(10);

#[async_trait]
impl Watches for Connection {
    async fn watch(client: &Client<Self>, connection: &Arc<Self>, prefix: &str, log: &Log) -> Ended {
        let key = format!("{prefix}leader");
        let mut in_use = client.in_use();
        tokio::select! {
            ended = poll(client, connection, &key, log) => ended,
            () = switched(&mut in_use, connection.serial()) => Ended::Restart,
        }
    }
}

/// Runs one long poll. The leader's renewal ends it every `loop_wait`. Otherwise it times out `retry_timeout` later, because a dead
/// connection cannot be distinguished from an idle store.
async fn poll(client: &Client<Connection>, connection: &Connection, key: &str, log: &Log) -> Ended {
    let (rollbacks, tracker) = client.history();
    let from = tracker.revision(log.seen());
    let request = Request::get(key).with("wait", true);
    let request = match from {
        Some(index) => request.with("waitIndex", index + 1),
        None => request,
    };
    let opening = Deadline::after(client.attempt_timeout());
    let response = match opening.bound("a watch", connection.begin(&request)).await {
        Ok(Ok(response)) => response,
        Ok(Err(failure)) => return handle_failure(client, connection, connection.explain(failure)),
        Err(expired) => return handle_failure(client, connection, Failure::lost(expired)),
    };
    let header = header_of(response.headers());
    if client.observe(rollbacks, header, Origin::OneServer { floor: 0 }) == Some(Recency::Behind) {
        return handle_failure(client, connection, Failure::lost("it is behind the other servers"));
    }
    if client.detector().count() != rollbacks {
        return Ended::Restart;
    }
    if from.is_none() {
        // The store was rolled back or replaced. Start at the current index, and report the gap as an unnamed change.
        log.skip_to(tracker.cursor(header.revision));
    }
    let timing = client.timing();
    let end = Deadline::after(timing.loop_wait + timing.retry_timeout);
    let reply = match end.bound("a change", connection.finish(response)).await {
        Ok(Ok(reply)) => reply,
        Ok(Err(failure)) => return handle_failure(client, connection, failure),
        Err(_) => return Ended::Restart,
    };
    match reply.outcome {
        Ok(event) => {
            if event.action == "compareAndSwap" {
                tokio::time::sleep(RENEWAL_DELAY).await;
            }
            let index = event.node.modified_index;
            let change = Change { key: key.to_owned(), kind: kind_of(&event), revision: Some(Revision::from(index)), entry: None };
            log.add(vec![(tracker.cursor(index), change)]);
            Ended::Restart
        }
        Err(problem) if problem.error_code == code::INDEX_CLEARED => {
            tracing::debug!(now = problem.index, "the events that the watch missed are no longer in etcd's history");
            // etcd keeps 1,000 events for all keys together, so other clusters can push ours out while the lock has not changed.
            match Deadline::after(client.attempt_timeout()).bound("a read", connection.send(&Request::get(key))).await {
                Ok(Ok(Reply { outcome: Ok(lock), .. })) if Some(lock.node.modified_index) <= from => {
                    log.advance(tracker.cursor(problem.index))
                }
                _ => log.skip_to(tracker.cursor(problem.index)),
            }
            Ended::Restart
        }
        Err(problem) => handle_failure(client, connection, super::error::failure(problem)),
    }
}

fn kind_of(event: &Event) -> ChangeKind {
    match event.action.as_str() {
        "delete" | "expire" | "compareAndDelete" => ChangeKind::Deleted,
        "create" => ChangeKind::Created,
        "set" if event.prev_node.is_none() => ChangeKind::Created,
        _ => ChangeKind::Changed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_action_maps_to_change_kind() {
        let cases = [
            ("create", false, ChangeKind::Created),
            ("set", false, ChangeKind::Created),
            ("set", true, ChangeKind::Changed),
            ("update", true, ChangeKind::Changed),
            ("compareAndSwap", true, ChangeKind::Changed),
            ("compareAndDelete", true, ChangeKind::Deleted),
            ("delete", true, ChangeKind::Deleted),
            ("expire", true, ChangeKind::Deleted),
        ];
        for (action, existed, kind) in cases {
            let event = Event { action: action.to_owned(), node: Default::default(), prev_node: existed.then(Default::default) };
            assert_eq!(kind_of(&event), kind, "{action}");
        }
    }
}
