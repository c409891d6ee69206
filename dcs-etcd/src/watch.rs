//! The watch for the gRPC API: one stream on the prefix.

use std::sync::Arc;

use async_trait::async_trait;
use dcs_core::model::Revision;
use dcs_core::{Change, ChangeKind, Deadline};
use etcd_client::{EventType, WatchOptions, WatchResponse};

use crate::client::Client;
use crate::connect::Connection;
use crate::failure::Failure;
use crate::history::{Header, Origin, Recency, Tracker};
use crate::store::entry;
use crate::watcher::{Ended, Log, Watches, handle_failure, switched};
use crate::wire::Wire;

#[async_trait]
impl Watches for Connection {
    async fn watch(client: &Client<Self>, connection: &Arc<Self>, prefix: &str, log: &Log) -> Ended {
        let ended = stream(client, connection, prefix, log).await;
        log.mark_closed();
        ended
    }
}

async fn stream(client: &Client<Connection>, connection: &Connection, prefix: &str, log: &Log) -> Ended {
    let mut in_use = client.in_use();
    let history @ (_, tracker) = client.history();
    let from = tracker.revision(log.seen());
    let start = from.and_then(|revision| i64::try_from(revision).ok()).map_or(0, |revision| revision + 1);
    let options = WatchOptions::new().with_prefix().with_progress_notify().with_start_revision(start);

    // One per-attempt timeout covers both opening the stream and receiving its first message.
    let deadline = Deadline::after(client.attempt_timeout());
    let opening = async {
        let mut stream = connection.watch().watch(prefix, Some(options)).await?;
        let first = stream.message().await?;
        Ok::<_, etcd_client::Error>((stream, first))
    };
    let (mut stream, mut next) = match deadline.bound("open a watch", opening).await {
        Ok(Ok((stream, first))) => (stream, first),
        Ok(Err(error)) => return handle_failure(client, connection, error.into()),
        Err(expired) => return handle_failure(client, connection, Failure::lost(expired)),
    };
    if from.is_none() {
        // The store was rolled back or replaced. Start at the current revision, and report the gap as an unnamed change.
        let now = next.as_ref().and_then(WatchResponse::header).map(Header::from).unwrap_or_default();
        log.skip_to(tracker.cursor(now.revision));
    }
    // etcd may have been restored while no stream was open, and accepts a start revision in the future without an error.
    log.invalidate_mirror();
    loop {
        let Some(response) = next else { return handle_failure(client, connection, Failure::lost("the watch has ended")) };
        if let Some(ended) = handle_message(client, connection, history, &response, log) {
            return ended;
        }
        next = tokio::select! {
            message = stream.message() => match message {
                Ok(message) => message,
                Err(error) => return handle_failure(client, connection, error.into()),
            },
            () = switched(&mut in_use, connection.serial()) => return Ended::Restart,
            () = log.reopen_requested() => return Ended::Restart,
        };
    }
}

/// Adds one message to the log. `rollbacks` and `tracker` were captured before the stream was opened.
fn handle_message(
    client: &Client<Connection>,
    connection: &Connection,
    (rollbacks, tracker): (u64, Tracker),
    response: &WatchResponse,
    log: &Log,
) -> Option<Ended> {
    let header = response.header().map(Header::from).unwrap_or_default();
    if client.observe(rollbacks, header, Origin::OneServer { floor: 0 }) == Some(Recency::Behind) {
        return Some(handle_failure(client, connection, Failure::lost("it is behind the other servers")));
    }
    if client.detector().count() != rollbacks {
        return Some(Ended::Restart);
    }
    if response.canceled() {
        if response.compact_revision() > 0 {
            let oldest = u64::try_from(response.compact_revision()).unwrap_or_default();
            tracing::debug!(oldest, "the events that the watch missed were compacted");
            log.skip_to(tracker.cursor(oldest.saturating_sub(1)));
            return Some(Ended::Restart);
        }
        let status = tonic::Status::unknown(response.cancel_reason());
        return Some(handle_failure(client, connection, etcd_client::Error::GRpcStatus(status).into()));
    }
    log.mark_open(connection.serial(), header.term);
    let mut changes = Vec::new();
    for event in response.events() {
        let Some(kv) = event.kv() else { continue };
        let kind = match event.event_type() {
            EventType::Delete => ChangeKind::Deleted,
            EventType::Put if kv.create_revision() == kv.mod_revision() => ChangeKind::Created,
            EventType::Put => ChangeKind::Changed,
        };
        // A key that is not valid UTF-8 belongs to another application, but the event is still reported.
        let key = String::from_utf8_lossy(kv.key()).into_owned();
        let at = tracker.cursor(u64::try_from(kv.mod_revision()).unwrap_or_default());
        let entry = if kind == ChangeKind::Deleted { None } else { entry(kv) };
        changes.push((at, Change { key, kind, revision: Some(Revision::from(kv.mod_revision())), entry }));
    }
    if !changes.is_empty() {
        log.add(changes);
    }
    // Only a progress notification advances the position to its header's revision. A message with events may be followed by more
    // events that are older than its header.
    if response.events().is_empty() && !response.created() {
        log.advance(tracker.cursor(header.revision));
    }
    None
}
