//! Waits for changes with one blocking query on the prefix, shared by all waits.
//!
//! ```text
//! wait ──► is there a newer view than the caller's? ──yes──► the differences
//!            │ no
//!            ▼
//!          the running query for that view, or a new one ──► record a view, check again
//! ```
//!
//! The query keeps running between waits, so a timed-out wait costs no request and no change is missed. If a load finds a newer view while
//! the query is still pending, its connection may be dead: the query is cancelled and restarted from the loaded view.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dcs_core::{Changes, Cursor, Deadline, Error, ErrorKind, Fate};
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep_until};

use crate::client::Client;
use crate::config::Mode;
use crate::error::STORE;
use crate::views::{Since, Views};

/// The wait time of a blocking query. Consul allows ten minutes. A proxy with a shorter limit fails the query, which is acceptable.
const QUERY_WAIT: Duration = Duration::from_secs(300);

/// Minimum interval between the starts of two queries, which limits a busy cluster to ten responses per second.
const MIN_QUERY_INTERVAL: Duration = Duration::from_millis(100);

/// Minimum interval after a query that returned no change. Writes to unrelated keys wake a query on an empty prefix.
const MIN_IDLE_INTERVAL: Duration = Duration::from_millis(500);

const OPERATION: &str = "wait for a change";

/// Runs the blocking query in a background task.
#[derive(Debug)]
pub(crate) struct Watcher {
    client: Client,
    views: Arc<Views>,
    slot: Mutex<Slot>,
}

#[derive(Debug, Default)]
struct Slot {
    running: Option<Running>,
    /// The start time of the last query.
    started: Option<Instant>,
}

/// A running blocking query. Dropping this value aborts the query.
#[derive(Debug)]
struct Running {
    prefix: String,
    from: Cursor,
    outcome: watch::Receiver<Option<Outcome>>,
    task: AbortHandle,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[derive(Clone, Debug)]
enum Outcome {
    /// The query recorded a view that differs from the one it started from.
    Changed,
    Failed(String),
}

impl Watcher {
    pub(crate) fn new(client: Client, views: Arc<Views>) -> Self {
        Self { client, views, slot: Mutex::default() }
    }

    fn slot(&self) -> MutexGuard<'_, Slot> {
        self.slot.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until the keys under `prefix` differ from the view `after`, or the deadline passes.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future leaves the query running for the next wait.
    pub(crate) async fn wait(&self, prefix: &str, after: Cursor, deadline: Deadline) -> Result<Changes, Error> {
        loop {
            let index = match self.views.since(prefix, after) {
                Since::Changed(keys, cursor) => return Ok(Changes { keys, unnamed: false, cursor }),
                Since::Unknown(cursor) => return Ok(Changes { keys: Vec::new(), unnamed: true, cursor }),
                Since::Nothing(index) => index,
            };
            let mut outcome = self.poll(prefix, after, index);
            let ended = async { outcome.wait_for(Option::is_some).await.ok().and_then(|outcome| outcome.clone()) };
            match deadline.bound(OPERATION, ended).await {
                Err(_) => return Ok(Changes { cursor: after, ..Changes::default() }),
                Ok(Some(Outcome::Changed)) => {}
                Ok(ended) => {
                    self.slot().running = None;
                    let why = match ended {
                        Some(Outcome::Failed(why)) => why,
                        _ => "the blocking query was cancelled".to_owned(),
                    };
                    return Err(Error::new(STORE, OPERATION, ErrorKind::Unavailable, Fate::Unknown).because(why));
                }
            }
        }
    }

    /// Subscribes to the query for changes to the view `from`. Starts a new query unless one from that view is pending or has failed.
    fn poll(&self, prefix: &str, from: Cursor, index: u64) -> watch::Receiver<Option<Outcome>> {
        let mut slot = self.slot();
        if let Some(running) = &slot.running
            && running.from == from
            && running.prefix == prefix
            && !matches!(&*running.outcome.borrow(), Some(Outcome::Changed))
        {
            return running.outcome.clone();
        }
        let now = Instant::now();
        let start = slot.started.map_or(now, |started| (started + MIN_QUERY_INTERVAL).max(now));
        slot.started = Some(start);
        let (sender, outcome) = watch::channel(None);
        let poll = Poll { client: self.client.clone(), views: Arc::clone(&self.views), prefix: prefix.to_owned(), from, index };
        let task = tokio::spawn(async move {
            sleep_until(start).await;
            let outcome = poll.run().await;
            sender.send_replace(Some(outcome));
        });
        slot.running = Some(Running { prefix: prefix.to_owned(), from, outcome: outcome.clone(), task: task.abort_handle() });
        outcome
    }
}

struct Poll {
    client: Client,
    views: Arc<Views>,
    prefix: String,
    from: Cursor,
    index: u64,
}

impl Poll {
    async fn run(mut self) -> Outcome {
        loop {
            let started = Instant::now();
            // A woken caller reads again, so this query need not be consistent.
            let mode = if self.client.mode() == Mode::Stale { Mode::Stale } else { Mode::Default };
            let limit = Deadline::after(QUERY_WAIT * 2);
            let listing = match self.client.list_after(&self.prefix, mode, self.index, QUERY_WAIT, limit).await {
                Ok(listing) => listing,
                Err(failure) => return Outcome::Failed(failure.into_error(OPERATION).chain()),
            };
            if self.views.record(&self.prefix, &listing) != self.from {
                return Outcome::Changed;
            }
            if listing.index == 0 {
                return Outcome::Failed("the response has no `X-Consul-Index` header, which blocking queries require".to_owned());
            }
            // An unchanged index means that the wait timed out, or that Consul is being restored and this response predates the restore.
            // Indexes may be lower after a restore, and a query from the old index would miss later changes. Restart from index zero,
            // which returns the current state immediately.
            self.index = if listing.index == self.index { 0 } else { listing.index };
            sleep_until(started + MIN_IDLE_INTERVAL).await;
        }
    }
}
