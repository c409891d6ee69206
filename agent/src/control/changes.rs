//! Watches a cluster in a background task, because a failover request is in the store only briefly and the consumer may be busy.

mod pacer;

use std::collections::VecDeque;
use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use dcs_core::model::{self, ClusterView, MemberName};
use futures::stream::{BoxStream, Stream, StreamExt as _};
use ha_engine::decide::journal::Rule;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::timeout;

use self::pacer::{POLL_INTERVAL, Pacer};
use super::agents::Agents;
use super::client::Client;
use super::error::{Error, ErrorKind};
use super::journal;
use super::requests::{self};
use super::topology::Topology;

/// The timeout for reading the former leader's journal. That member may be dead, and the read delays the report.
const JOURNAL_TIMEOUT: Duration = Duration::from_millis(500);
/// The maximum number of unread items.
const BACKLOG: usize = 64;

/// The cluster after a change.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Change {
    /// The new topology.
    pub topology: Topology,
    /// The change of leader, if another member has taken over.
    pub leader: Option<LeaderChange>,
}

impl Change {
    /// Creates a change for a caller's tests.
    pub fn new(topology: Topology, leader: Option<LeaderChange>) -> Self {
        Self { topology, leader }
    }
}

/// Another member has taken the leader lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LeaderChange {
    /// The last leader that the stream has seen.
    pub old: Option<MemberName>,
    /// The new leader.
    pub new: MemberName,
    /// The reason for the change.
    pub reason: Reason,
}

impl LeaderChange {
    /// Creates a leader change for a caller's tests.
    pub fn new(old: Option<MemberName>, new: impl Into<MemberName>, reason: Reason) -> Self {
        Self { old, new: new.into(), reason }
    }
}

/// The reason for a change of leader.
///
/// If a request is written and removed between two reads, and the old leader runs Patroni or is down, the reason is `Failover`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Reason {
    /// A switchover was requested.
    Switchover,
    /// A failover was requested.
    ManualFailover,
    /// There was no request: the old leader failed, lost its lock or was shut down.
    Failover,
    /// The stream did not see the change: it began without a leader, or could not read the store.
    Unknown,
}

type Item = Result<Change, Error>;

impl Client {
    /// Watches the cluster. The first item is the current topology, and each later item reports a change in some field.
    ///
    /// A slow consumer skips to the newest topology, and still gets the last 64 leader changes.
    pub fn changes(&self) -> Changes {
        Changes::start(self.clone())
    }
}

/// The changes of a cluster, from [`Client::changes`](super::Client::changes). Dropping it ends the watch.
pub struct Changes(BoxStream<'static, Item>);

impl Changes {
    pub(super) fn start(cluster: Client) -> Self {
        let (backlog, unread) = watch::channel(VecDeque::new());
        let (running, ended) = watch::channel(());
        let queue = backlog.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = running.closed() => {}
                () = watch_cluster(&cluster, |item| backlog.send_modify(|items| enqueue(items, item))) => {}
            }
        });
        let items = futures::stream::unfold((queue, unread, ended), |(queue, mut unread, mut ended)| async move {
            tokio::select! {
                biased;
                () = async { drop(unread.wait_for(|items| !items.is_empty()).await) } => {}
                _ = ended.changed() => {}
            }
            let mut next = None;
            queue.send_modify(|items| next = items.pop_front());
            Some((next?, (queue, unread, ended)))
        });
        Self(items.fuse().boxed())
    }

    /// Returns the next change. An error reports the start of a store outage, or that the store has no such cluster. The stream continues
    /// after an error. Returns `None` once the agent that created the client has stopped.
    ///
    /// # Cancel safety
    ///
    /// No change is lost if the future is dropped.
    pub async fn next(&mut self) -> Option<Result<Change, Error>> {
        self.0.next().await
    }
}

impl Stream for Changes {
    type Item = Result<Change, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(context)
    }
}

impl fmt::Debug for Changes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Changes").finish_non_exhaustive()
    }
}

/// Adds `item` to the queue. A new topology replaces an unread one, so that a slow consumer does not act on stale data.
fn enqueue(items: &mut VecDeque<Item>, item: Item) {
    match (items.back_mut(), item) {
        (Some(Ok(last)), Ok(Change { topology, leader: None })) => last.topology = topology,
        (Some(Ok(last @ Change { leader: None, .. })), Ok(change)) => *last = change,
        (_, item) => items.push_back(item),
    }
    if items.len() > BACKLOG {
        items.pop_front();
    }
}

async fn watch_cluster(cluster: &Client, report: impl Fn(Item)) {
    let mut pacer = Pacer::new(cluster);
    let mut last_topology: Option<Topology> = None;
    let mut failure: Option<ErrorKind> = None;
    let mut last_leader: Option<model::Member> = None;
    // The reason to report for the next leader change, according to the last read.
    let mut expected = Reason::Unknown;
    loop {
        let loaded = pacer.load().await;
        match existing(cluster, &loaded) {
            Ok(view) => {
                let topology = Topology::of(view);
                let old = last_leader.as_ref().map(|old| old.name.clone());
                let change = match topology.leader.clone().filter(|new| Some(new) != old.as_ref() && last_topology.is_some()) {
                    Some(new) => {
                        Some(LeaderChange { old, new, reason: reason_from_journal(&cluster.agents, last_leader.as_ref(), expected).await })
                    }
                    None => None,
                };
                last_leader = requests::leader(view).or(last_leader);
                expected = match requested(view, jiff::Timestamp::now()) {
                    Some(reason) => reason,
                    None if view.is_unlocked() => expected,
                    None => Reason::Failover,
                };
                if failure.take().is_some() || last_topology.as_ref() != Some(&topology) {
                    last_topology = Some(topology.clone());
                    pacer.note_change();
                    report(Ok(Change { topology, leader: change }));
                }
            }
            Err(error) => {
                expected = Reason::Unknown;
                if failure.replace(error.kind) != Some(error.kind) {
                    report(Err(error));
                }
            }
        }
        if pacer.wait(loaded.as_ref().ok()).await.is_err() {
            return;
        }
    }
}

/// Returns the loaded view, or an error if the store has no such cluster. An agent's own cluster exists even before its first key does.
fn existing<'a>(cluster: &Client, loaded: &'a Result<ClusterView, Error>) -> Result<&'a ClusterView, Error> {
    let view = loaded.as_ref().map_err(Error::clone)?;
    if cluster.engine.is_none() {
        cluster.check_exists(view)?;
    }
    Ok(view)
}

/// Returns the reason that corresponds to the failover request in `view`, if the request is due and not yet fulfilled.
fn requested(view: &ClusterView, now: jiff::Timestamp) -> Option<Reason> {
    let request = view.failover.as_ref().map(|key| &key.request).filter(|request| !request.is_empty())?;
    let is_pending = view.leader_name().is_none_or(|leader| {
        request.candidate.as_ref() != Some(leader) && request.leader.as_ref().is_none_or(|stepping_down| stepping_down == leader)
    });
    let is_due = request.scheduled_at.is_none_or(|at| at.instant() <= now + POLL_INTERVAL * 2);
    (is_pending && is_due).then_some(if request.leader.is_some() { Reason::Switchover } else { Reason::ManualFailover })
}

/// Returns `expected`, unless the `old` leader's journal shows a request that was written and removed between two reads.
async fn reason_from_journal(agents: &dyn Agents, old: Option<&model::Member>, expected: Reason) -> Reason {
    let Some(old) = old.filter(|_| expected == Reason::Failover) else { return expected };
    let Ok(Ok(journal)) = timeout(JOURNAL_TIMEOUT, journal::read(agents, old, "journal")).await else { return expected };
    let rules = [Rule::RaceWon, Rule::RequestAccepted, Rule::RequestImpossible];
    let relevant = journal.entries.iter().filter(|entry| rules.iter().any(|rule| entry.has_rule(*rule)));
    match relevant.max_by_key(|entry| &entry.last_time).filter(|entry| entry.has_rule(Rule::RequestAccepted)) {
        Some(entry) if entry.fact("request") == Some("switchover") => Reason::Switchover,
        Some(_) => Reason::ManualFailover,
        None => expected,
    }
}
