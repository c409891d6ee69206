//! All state outside the agents: the servers, the store, the messages in flight and the acknowledged commits.

pub mod archive;
pub(super) mod backups;
pub mod checker;
pub(super) mod conduct;
pub mod consumer;
pub mod exemption;
pub mod fencing;
pub mod health;
mod maintenance;
pub(super) mod operation;
pub(super) mod promotions;
pub mod provision;
pub mod replication;
pub mod repository;
pub mod rows;
pub mod store;
pub(super) mod switchover;
mod takeover;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dcs_core::memory::{Backup, State};
use dcs_core::model::Lsn;
use dcs_core::{Changes, Cursor, Moment};
use fastrand::Rng;
use ha_engine::admin::simulation::Content;
use ha_engine::decide::failsafe::exclusion::FailsafeCall;
use ha_engine::health::Level;
use ha_engine::ports::PeerReport;
use serde_json::{Map, Value};
use tokio::sync::{mpsc, oneshot};

use self::archive::Archive;
use self::checker::Checker;
use self::consumer::Consumer;
use self::exemption::Exemption;
use self::fencing::Fencing;
use self::store::Expiries;
use crate::event::Event;
use crate::model::network::{LinkQuality, Network, Plane};
use crate::model::server::{Server, ServerEvent};
use crate::model::trace::SharedTrace;
use crate::scenario::trigger::Transition;
use crate::{Name, STORE};

/// The time that an agent reserves for disconnecting clients.
const GUARD: Duration = Duration::from_millis(1_100);
/// How long an agent that has just started or resumed may take to detect that it must stop its server.
const RESUME_GRACE: Duration = Duration::from_secs(3);

/// The availability of the store as a whole.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StoreMode {
    #[default]
    Up,
    /// Every write waits for this many slow disk syncs. Reads and watches are not delayed.
    Slow(u32),
    /// Connections are refused.
    Refusing,
    /// Requests get no response.
    Silent,
}

impl StoreMode {
    fn responds(self) -> bool {
        matches!(self, Self::Up | Self::Slow(_))
    }
}

/// How long a sync takes in [`StoreMode::Slow`], in milliseconds.
const SLOW_SYNC: RangeInclusive<u64> = 300..=1_800;

/// Whether the store must write to its disks for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Read,
    Write,
}

/// The reply to a request that was not lost.
#[derive(Debug)]
pub enum Reply<R> {
    Response(R),
    /// The connection was refused, so the request certainly had no effect.
    Refused,
}

/// A request from one agent to another.
#[derive(Clone, Debug)]
pub enum PeerRequest {
    State,
    Health,
    /// Asks whether a leader that has lost the store may keep leading.
    Failsafe(FailsafeCall),
    /// A route below `/operation`, and the request's body.
    Operation(String, Value),
}

/// The response to a [`PeerRequest`].
#[derive(Debug)]
pub enum PeerResponse {
    State(Box<PeerReport>),
    Health(Level),
    /// The acknowledgement, with the responder's WAL position if it is known. The outer `None` is a refusal.
    Failsafe(Option<Option<Lsn>>),
    Operation(Option<Vec<u8>>),
}

/// A request in flight between two agents, with its reply channel.
#[derive(Debug)]
pub struct PeerCall {
    from: Name,
    to: Name,
    pub payload: PeerRequest,
    reply: oneshot::Sender<Reply<PeerResponse>>,
}

struct Watcher {
    client: Name,
    prefix: String,
    after: Cursor,
    reply: oneshot::Sender<Reply<Changes>>,
}

/// A client's request to the store. It is an `Fn` because the network may deliver it twice.
type Request<R> = Arc<dyn Fn(&mut State, Moment) -> R + Send + Sync>;

type Scheduled = Box<dyn FnOnce(&mut Inner) + Send>;

/// The world, shared by all agents of one simulation.
#[derive(Clone)]
pub struct World(Arc<Mutex<Inner>>);

/// The state behind a [`World`].
pub struct Inner {
    /// The time since the start of the simulation.
    pub now: Duration,
    pub rng: Rng,
    pub network: Network,
    pub store: State,
    pub store_mode: StoreMode,
    /// The backup of the store that is about to be restored.
    pub backup: Option<Backup>,
    /// The nodes whose watches deliver no events.
    pub silent_watches: BTreeSet<Name>,
    /// The time until which each node's writes to `/sync` are delayed.
    pub sync_writes_held: BTreeMap<Name, Duration>,
    /// The expiry time and ttl of each handle in the store. Requests update them on arrival.
    pub expiries: Expiries,
    /// The transitions since the fault scheduler last ran, with their actors.
    pub transitions: Vec<(Transition, Name)>,
    /// The recorded events, with their times.
    pub recorded: Vec<(Duration, Event)>,
    /// Servers are boxed because every step removes and reinserts each of them.
    pub servers: BTreeMap<Name, Box<Server>>,
    pub archive: Archive,
    /// `None` unless the nodes have `quorate.backup`.
    pub repository: Option<Content>,
    pub consumer: Consumer,
    pub fencing: BTreeMap<Name, Fencing>,
    /// The machines that a watchdog has reset since the last step.
    pub reset: Vec<Name>,
    /// The dynamic configuration as the operator has set it.
    pub wanted: Map<String, Value>,
    /// Each agent's on-disk cache of the dynamic configuration.
    pub dynamic_caches: BTreeMap<Name, Map<String, Value>>,
    pub trace: SharedTrace,
    pub checker: Checker,
    /// Whether the period of faults is under way.
    pub has_faults: bool,
    /// Whether clients are writing rows.
    pub busy: bool,
    pub rows: u64,
    watchers: Vec<Watcher>,
    inboxes: BTreeMap<Name, mpsc::UnboundedSender<PeerCall>>,
    events: BTreeMap<(Duration, u64), Scheduled>,
    scheduled: u64,
    /// The step length. A request is sent at an unspecified moment within its agent's step.
    quantum: Duration,
}

impl fmt::Debug for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("World").finish_non_exhaustive()
    }
}

impl World {
    /// Creates a world with one empty machine for each of `nodes`.
    pub fn new(seed: u64, nodes: &[Name], quantum: Duration, checker: Checker, trace: SharedTrace) -> Self {
        Self(Arc::new(Mutex::new(Inner {
            now: Duration::ZERO,
            rng: Rng::with_seed(seed),
            network: Network::default(),
            store: State::default(),
            store_mode: StoreMode::Up,
            backup: None,
            silent_watches: BTreeSet::new(),
            sync_writes_held: BTreeMap::new(),
            expiries: Expiries::default(),
            transitions: Vec::new(),
            recorded: Vec::new(),
            servers: nodes.iter().map(|name| (*name, Box::new(Server::new(name)))).collect(),
            archive: Archive::default(),
            repository: None,
            consumer: Consumer::default(),
            fencing: BTreeMap::new(),
            reset: Vec::new(),
            wanted: Map::new(),
            dynamic_caches: BTreeMap::new(),
            trace,
            checker,
            has_faults: false,
            busy: true,
            rows: 0,
            watchers: Vec::new(),
            inboxes: BTreeMap::new(),
            events: BTreeMap::new(),
            scheduled: 0,
            quantum,
        })))
    }

    /// Locks the world's state. The guard must not be held across an await.
    pub fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends a request to the store.
    pub fn send_to_store<R: Send + 'static>(
        &self,
        from: Name,
        access: Access,
        request: impl Fn(&mut State, Moment) -> R + Send + Sync + 'static,
    ) -> oneshot::Receiver<Reply<R>> {
        let (reply, response) = oneshot::channel();
        self.lock().send_to_store(from, access, Arc::new(request), reply);
        response
    }

    /// Registers a one-shot watch for changes under `prefix`.
    pub fn watch_store(&self, from: Name, prefix: &str, after: Cursor) -> oneshot::Receiver<Reply<Changes>> {
        let (reply, response) = oneshot::channel();
        let watcher = Watcher { client: from, prefix: prefix.to_owned(), after, reply };
        let mut world = self.lock();
        world.send(Plane::Store, from, STORE, move |world| match world.store_mode {
            StoreMode::Up | StoreMode::Slow(_) => {
                world.watchers.push(watcher);
                world.notify_watchers();
            }
            StoreMode::Refusing => world.refuse(from, watcher.reply),
            StoreMode::Silent => {}
        });
        response
    }

    /// Sends a request to the agent on `to`.
    pub fn send_to_peer(&self, from: Name, to: Name, payload: PeerRequest) -> oneshot::Receiver<Reply<PeerResponse>> {
        let (reply, response) = oneshot::channel();
        let mut world = self.lock();
        match payload {
            PeerRequest::Failsafe(_) => world.transition(Transition::FailsafeRequest, from),
            PeerRequest::State if world.lock_owner().is_none() => world.transition(Transition::Polls, from),
            PeerRequest::State | PeerRequest::Health | PeerRequest::Operation(..) => {}
        }
        world.send(Plane::Peers, from, to, move |world| {
            let call = PeerCall { from, to, payload, reply };
            let undelivered = match world.inboxes.get(to) {
                Some(inbox) => inbox.send(call).err().map(|error| error.0),
                None => Some(call),
            };
            if let Some(call) = undelivered {
                // The machine is reachable, but no agent is listening.
                world.send(Plane::Peers, to, from, move |_| drop(call.reply.send(Reply::Refused)));
            }
        });
        response
    }

    /// Sends the response to `call`.
    pub fn respond_to_peer(&self, call: PeerCall, response: PeerResponse) {
        let PeerCall { from, to, reply, .. } = call;
        self.lock().send(Plane::Peers, to, from, move |_| drop(reply.send(Reply::Response(response))));
    }

    /// Registers the request inbox of the agent on `node`, replacing that of any previous agent.
    pub fn listen(&self, node: Name) -> mpsc::UnboundedReceiver<PeerCall> {
        // Unbounded is safe: a peer sends at most a few requests a second, and a dead agent drops its receiver.
        let (inbox, receiver) = mpsc::unbounded_channel();
        self.lock().inboxes.insert(node, inbox);
        receiver
    }
}

impl Inner {
    /// Returns the current time on the store's clock.
    pub fn store_now(&self) -> Moment {
        Moment::from_origin(self.now)
    }

    /// Runs `event` at `at`.
    pub fn schedule(&mut self, at: Duration, event: impl FnOnce(&mut Self) + Send + 'static) {
        self.scheduled += 1;
        self.events.insert((at, self.scheduled), Box::new(event));
    }

    /// Sends a message. `arrival` runs on delivery, unless the network drops the message.
    pub fn send(&mut self, plane: Plane, from: Name, to: Name, arrival: impl FnOnce(&mut Self) + Send + 'static) {
        let node = if from == STORE { to } else { from };
        let link_quality = self.network.link_quality(plane, node);
        let lost = link_quality.lost > 0.0 && self.rng.f64() < link_quality.lost;
        let frozen = self.servers.get(from).is_some_and(|server| server.frozen);
        if lost || frozen || !self.network.is_open(plane, from, to) {
            return;
        }
        let extra = u64::try_from(link_quality.delay.as_millis()).unwrap_or(0);
        let delay = Duration::from_millis(self.rng.u64(0..=8) + if extra > 0 { self.rng.u64(0..=extra) } else { 0 });
        self.schedule(self.now + self.quantum + delay, move |world| {
            let frozen = world.servers.get(to).is_some_and(|server| server.frozen);
            if world.network.is_open(plane, from, to) && !frozen {
                arrival(world);
            }
        });
    }

    fn refuse<R: Send + 'static>(&mut self, client: Name, reply: oneshot::Sender<Reply<R>>) {
        self.send(Plane::Store, STORE, client, move |_| drop(reply.send(Reply::Refused)));
    }

    fn send_to_store<R: Send + 'static>(&mut self, from: Name, access: Access, request: Request<R>, reply: oneshot::Sender<Reply<R>>) {
        let LinkQuality { lost, doubled, .. } = self.network.link_quality(Plane::Store, from);
        if lost > 0.0 && self.rng.u8(..) < 10 {
            // The network keeps retransmitting after the client has timed out, so the request is applied late and gets no response.
            let at = self.now + Duration::from_millis(self.rng.u64(2_000..15_000));
            self.schedule(at, move |world| {
                if world.store_mode.responds() && world.network.is_open(Plane::Store, from, STORE) {
                    world.change_store(|state, now| drop(request(state, now)));
                }
            });
            return;
        }
        if doubled > 0.0 && self.rng.f64() < doubled {
            let again = Arc::clone(&request);
            self.send(Plane::Store, from, STORE, move |world| {
                if world.store_mode.responds() {
                    world.change_store(|state, now| drop(again(state, now)));
                }
            });
        }
        let apply = move |world: &mut Self, reply: oneshot::Sender<Reply<R>>| {
            let response = world.change_store(|state, now| request(state, now));
            world.send(Plane::Store, STORE, from, move |_| drop(reply.send(Reply::Response(response))));
        };
        self.send(Plane::Store, from, STORE, move |world| match world.store_mode {
            StoreMode::Slow(syncs) if access == Access::Write => {
                // The write takes effect even if the client has stopped waiting for it.
                let at = world.now + Duration::from_millis((0..syncs).map(|_| world.rng.u64(SLOW_SYNC)).sum());
                world.schedule(at, move |world| apply(world, reply));
            }
            StoreMode::Up | StoreMode::Slow(_) => apply(world, reply),
            StoreMode::Refusing => world.refuse(from, reply),
            StoreMode::Silent => {}
        });
    }

    /// Applies `change` to the store for a request or an operator, and notifies the watchers.
    pub fn change_store<R>(&mut self, change: impl FnOnce(&mut State, Moment) -> R) -> R {
        let (now, before) = (self.store_now(), self.store.revision());
        self.store.expire(now);
        let response = change(&mut self.store, now);
        if self.store.revision() != before {
            self.notify_watchers();
        }
        response
    }

    fn notify_watchers(&mut self) {
        let watchers = std::mem::take(&mut self.watchers);
        for watcher in watchers {
            if watcher.reply.is_closed() {
                continue;
            }
            let changes = self.store.changes_after(&watcher.prefix, watcher.after);
            if changes.as_ref().is_some_and(Vec::is_empty) || self.silent_watches.contains(watcher.client) {
                self.watchers.push(watcher);
                continue;
            }
            let unnamed = changes.is_none();
            let changes = Changes { keys: changes.unwrap_or_default(), unnamed, cursor: Cursor(self.store.revision()) };
            if self.store_mode.responds() {
                let reply = watcher.reply;
                self.send(Plane::Store, STORE, watcher.client, move |_| drop(reply.send(Reply::Response(changes))));
            }
        }
    }

    /// Advances the world by `span`, then checks the invariants.
    pub fn advance(&mut self, span: Duration) {
        let until = self.now + span;
        while let Some(next) = self.events.first_entry().filter(|entry| entry.key().0 <= until) {
            self.now = self.now.max(next.key().0);
            let event = next.remove();
            event(self);
        }
        self.now = until;
        self.change_store(|_, _| ());
        let names: Vec<Name> = self.servers.keys().copied().collect();
        for name in names {
            let Some(mut server) = self.servers.remove(name) else { continue };
            let events = server.tick(self.now, &mut self.rng, &mut self.rows, self.busy);
            self.servers.insert(name, server);
            for event in events {
                self.handle_server_event(name, event);
            }
        }
        provision::step(self);
        replication::step(self);
        archive::step(self);
        repository::step(self);
        consumer::step(self);
        let reset = self.fence();
        self.reset.extend(reset);
        self.follow_operation();
        self.follow_backups();
        self.check();
    }

    fn handle_server_event(&mut self, node: Name, event: ServerEvent) {
        match event {
            ServerEvent::Note(text) => self.trace.note(self.now, node, &text),
            ServerEvent::Checkpointed => {
                self.trace.note(self.now, node, "checkpoint complete");
                self.record(Event::Checkpointed(node));
            }
            ServerEvent::Acknowledged { row, end } => {
                self.trace.note(self.now, node, &format!("row {row} acknowledged, at {end}"));
                self.check_acknowledgement(node, row, end);
            }
            ServerEvent::Promoted { timeline, at } => {
                self.trace.note(self.now, node, &format!("PROMOTED to timeline {timeline} at {at}"));
                self.transition(Transition::Promoted, node);
                self.record(Event::Timeline(node, timeline));
                self.check_promotion(node, timeline);
            }
        }
    }

    /// Records an invariant violation. One that persists or recurs with other numbers is recorded once.
    pub fn violation(&mut self, message: String) {
        let (invariant, details) = message.split_once(':').unwrap_or_default();
        let kind = format!("{invariant}{}", details.replace(|letter: char| letter.is_ascii_digit(), ""));
        if !self.checker.reported.insert(kind) {
            return;
        }
        self.trace.note(self.now, "!!", &message);
        self.checker.violations.push(format!("{:.3}: {message}", self.now.as_secs_f64()));
    }

    /// Records an invariant violation, unless `exemption` is set, in which case the exemption is counted instead.
    pub(crate) fn report(&mut self, exemption: Option<Exemption>, message: String) {
        if self.checker.used.unless(exemption) {
            self.violation(message);
        }
    }

    pub(crate) fn record(&mut self, event: Event) {
        self.recorded.push((self.now, event));
    }

    pub(crate) fn transition(&mut self, transition: Transition, actor: Name) {
        self.transitions.push((transition, actor));
        self.record(Event::Did(actor, transition));
    }

    /// Returns the JSON value of one of the cluster's keys, if it exists and is valid.
    pub(crate) fn json(&self, name: &str) -> Option<Value> {
        serde_json::from_slice(&self.store.get(&crate::key(name))?.value).ok()
    }

    /// Whether `node` has a readable member key.
    pub(crate) fn is_member(&self, node: Name) -> bool {
        self.json(&format!("members/{node}")).is_some()
    }

    /// Returns the holder of the leader lock in the store.
    pub fn lock_owner(&self) -> Option<String> {
        self.store.get(&crate::key("leader")).map(|entry| String::from_utf8_lossy(&entry.value).into_owned())
    }

    /// Returns the content of `/sync`, if it exists and is valid.
    pub fn sync_key(&self) -> Option<Value> {
        self.json("sync")
    }

    /// Returns the standbys that `/sync` lists.
    pub fn synchronous_standbys(&self) -> Vec<Name> {
        let sync = self.sync_key().unwrap_or_default();
        let listed = sync.get("sync_standby").and_then(Value::as_str).unwrap_or_default();
        listed.split(',').filter_map(crate::name_of).collect()
    }
}
