//! Leader election for any program, without PostgreSQL.
//!
//! ```text
//!   Election ──campaign()──► one task ──load, acquire, renew, release, wait──► Dcs
//!      │                        │
//!      └─observe()─► Observer   └─► Leadership: lease(), lost(), hold(work), resign()
//! ```
//!
//! - **The leader holds a lease.** [`Leadership::lease`] checks the clock on every call and returns a [`LeaderLease`](crate::LeaderLease)
//!   with the time until which it is valid.
//! - **Leadership ends before the lock can expire.** It ends permanently one margin before the lease does; the work has that margin to
//!   stop. This depends only on the clock, so it also holds if the store hangs, a task is starved or the machine was suspended.
//! - **An unknown outcome is not leadership.** An acquisition or renewal without a response proves nothing.
//! - **An unused lock is released**: at once by [`Leadership::resign`], otherwise when the lease has ended.
//!
//! # Example
//!
//! ```
//! use std::sync::Arc;
//! use std::time::Duration;
//!
//! use dcs_core::election::Election;
//! use dcs_core::keys::ClusterPath;
//! use dcs_core::memory::Server;
//! use dcs_core::{BootClock, Clock, Error, Timing};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let seconds = Duration::from_secs;
//! let timing = Timing { ttl: seconds(30), loop_wait: seconds(10), retry_timeout: seconds(10) };
//! let clock: Arc<dyn Clock> = Arc::new(BootClock);
//! let server = Server::new(Arc::clone(&clock));
//!
//! let dcs = server.dcs(ClusterPath::new(None, "reports"), "alice".into(), timing);
//! let election = Election::start(dcs, "alice".into(), clock, timing);
//! let leadership = election.campaign().await?;
//! // This work is cancelled when the leadership ends.
//! let sent = leadership.hold(async { "the report" }).await?;
//! leadership.resign().await?;
//! # assert_eq!(sent, "the report");
//! # Ok(())
//! # }
//! ```

mod builder;
mod inbox;
mod refusal;
mod runner;
mod term;

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::stream::{BoxStream, Stream, StreamExt as _};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

pub use self::builder::{ElectionBuilder, InvalidElection};
use self::inbox::{Campaign, Inbox, Stop};
use self::runner::{Runner, Settings};
pub use self::term::{Leadership, Lost, UpdateError};
use crate::model::{Announcement, MemberName};
use crate::registry::Store;
use crate::seats::Seat;
use crate::{Clock, Dcs, Error, ErrorKind, Fate, Timing};

/// The capacity of the queue of waiting campaigns. A program normally has one.
const QUEUE_CAPACITY: usize = 4;

/// The last known leader, for display and routing. It may be stale and proves nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Seen {
    /// The store has not been read yet, or not for longer than the ttl.
    Unknown,
    /// There is no leader.
    Nobody,
    /// The named candidate is the leader.
    Leader(MemberName),
}

/// Takes part in an election: as a candidate, an observer, or both.
///
/// A background task runs the election. Once this value and all its leaderships are dropped, the task releases the lock and ends.
/// [`Election::leave`] and [`Store::close`] also end a leadership that is still held.
pub struct Election {
    me: MemberName,
    store: &'static str,
    margin: Duration,
    campaigns: mpsc::Sender<Campaign>,
    seen: watch::Receiver<Seen>,
    announced: watch::Receiver<Option<Announcement>>,
    left: watch::Sender<bool>,
    task: JoinHandle<()>,
    _claim: Option<Arc<()>>,
}

impl Election {
    /// Joins the election on the lock of `dcs` as `me`, the name that `dcs` was created with. Must be called in a tokio runtime.
    ///
    /// The store identifies the lock holder by name, so each candidate needs a unique name. A host name is enough if only one process per
    /// host takes part. [Leave](Election::leave) an election before starting another under the same name. `timing` and `clock` must be
    /// those of `dcs`, and `dcs` must not be used for anything else.
    ///
    /// The timing is not checked, and leaderships have no fencing token; [`Election::builder`] does both.
    pub fn start(dcs: Arc<dyn Dcs>, me: MemberName, clock: Arc<dyn Clock>, timing: Timing) -> Self {
        Self::spawn(dcs, Settings { me, clock, timing, value: None, store: None }, None)
    }

    /// Prepares to take part in the election on the lock of `dcs`. `me` is the name that `dcs` was created with, under the rules of
    /// [`Election::start`]. With a [`Store`], use [`Store::election`].
    pub fn builder(dcs: Arc<dyn Dcs>, me: impl Into<MemberName>) -> ElectionBuilder {
        ElectionBuilder::on(dcs, me.into())
    }

    fn spawn(dcs: Arc<dyn Dcs>, settings: Settings, seat: Option<Seat>) -> Self {
        let (store, me, margin) = (dcs.store_name(), settings.me.clone(), settings.timing.ttl / 10);
        let (campaigns, queue) = mpsc::channel(QUEUE_CAPACITY);
        let left = watch::Sender::new(false);
        let stop = Stop { left: left.subscribe(), closed: settings.store.as_ref().map(Store::closed) };
        let runner = Runner::new(dcs, settings, Inbox::new(queue));
        let (seen, announced) = runner.subscribe();
        let (task_lock, claim) = seat.map(|seat| (seat.task_lock, seat.claim)).unzip();
        // Not aborted on drop: the task still has to release the lock, and then ends by itself.
        let task = tokio::spawn(runner.run(task_lock.unwrap_or_default(), stop));
        Self { me, store, margin, campaigns, seen, announced, left, task, _claim: claim }
    }

    /// Sets the margin: how long before the end of its lease a leadership ends. It must be long enough for the work to stop. The default is
    /// a tenth of the ttl, and the maximum is half a lease.
    #[must_use]
    pub fn with_margin(mut self, margin: Duration) -> Self {
        self.margin = margin;
        self
    }

    /// The name of this candidate.
    pub fn me(&self) -> &MemberName {
        &self.me
    }

    /// Waits without a time limit until this candidate leads, also through store outages. The store wakes it when the lock becomes free.
    ///
    /// There is one leadership at a time: a campaign queues behind a running campaign or leadership of the same election.
    ///
    /// # Errors
    ///
    /// The failure is permanent: the store is closed or denies access, its settings do not match its servers, or a PostgreSQL cluster
    /// has the name of the election.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future ends the campaign. A lock that was won at that moment is released.
    pub async fn campaign(&self) -> Result<Leadership, Error> {
        self.request(false).await?.ok_or_else(|| self.ended())
    }

    /// Makes a single attempt to lead. `None` if the lock is held, or if this election already has a campaign or a leadership.
    ///
    /// # Errors
    ///
    /// As for [`Election::campaign`], and if the store does not respond. Each request to it may take `retry_timeout`.
    ///
    /// # Cancel safety
    ///
    /// As for [`Election::campaign`].
    pub async fn try_campaign(&self) -> Result<Option<Leadership>, Error> {
        self.request(true).await
    }

    async fn request(&self, once: bool) -> Result<Option<Leadership>, Error> {
        let (reply, outcome) = oneshot::channel();
        self.campaigns.send(Campaign { margin: self.margin, once, reply }).await.map_err(|_| self.ended())?;
        Ok(outcome.await.map_err(|_| self.ended())??.map(Leadership::mark_delivered))
    }

    fn ended(&self) -> Error {
        let error = Error::new(self.store, "campaign", ErrorKind::Unavailable, Fate::NotApplied);
        error.because("the store is closed, or the runtime was shut down")
    }

    /// Returns an observer of the current leader.
    pub fn observe(&self) -> Observer {
        let mut seen = self.seen.clone();
        seen.mark_changed();
        Observer { seen }
    }

    /// The fencing token and value of the current leader, first as known now and then at every change. An item is `None` while no
    /// announced leader is known. Like [`Seen`] it is for routing and proves nothing. The stream ends with the election.
    pub fn announcements(&self) -> Announcements {
        let mut announced = self.announced.clone();
        announced.mark_changed();
        Announcements(Box::pin(
            futures::stream::unfold(announced, async |mut announced| {
                announced.changed().await.ok()?;
                let item = announced.borrow_and_update().clone();
                Some((item, announced))
            })
            .fuse(),
        ))
    }

    /// Ends the election and its leadership, and waits until no task can touch the lock. Work may rely on a leadership until it is
    /// resigned or its lease expires, so this takes up to a ttl unless you [resign](Leadership::resign).
    ///
    /// # Cancel safety
    ///
    /// Once the future has been polled, the election ends even if the future is dropped.
    pub async fn leave(self) {
        self.left.send_replace(true);
        if let Err(error) = self.task.await
            && error.is_panic()
        {
            tracing::error!(%error, "the election of {} ended unexpectedly", self.me);
        }
    }
}

impl fmt::Debug for Election {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Election").field("me", &self.me).field("seen", &*self.seen.borrow()).finish_non_exhaustive()
    }
}

/// Follows changes of the leader.
#[derive(Clone, Debug)]
pub struct Observer {
    seen: watch::Receiver<Seen>,
}

impl Observer {
    /// The last known leader.
    pub fn now(&self) -> Seen {
        self.seen.borrow().clone()
    }

    /// Waits for a change and returns the latest state; the first call returns at once. States between two calls are skipped. `None` once
    /// the election has ended.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future loses nothing.
    pub async fn next(&mut self) -> Option<Seen> {
        self.seen.changed().await.ok()?;
        Some(self.seen.borrow_and_update().clone())
    }
}

/// The [`Stream`] of [`Election::announcements`].
pub struct Announcements(BoxStream<'static, Option<Announcement>>);

impl Announcements {
    /// Waits for the next announced leader, starting with the current one. `None` once the election has ended.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future loses nothing.
    pub async fn next_leader(&mut self) -> Option<Announcement> {
        loop {
            if let Some(announcement) = self.0.next().await? {
                return Some(announcement);
            }
        }
    }
}

impl Stream for Announcements {
    type Item = Option<Announcement>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(context)
    }
}

impl fmt::Debug for Announcements {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Announcements").finish_non_exhaustive()
    }
}
