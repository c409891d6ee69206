//! Test support: a REST API with an in-memory store, and with fakes for the engine, PostgreSQL and the peers.

pub(crate) mod postgres;

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use dcs_core::adapter::KeyValueDcs;
use dcs_core::fault::{FaultyStore, Plan};
use dcs_core::keys::ClusterPath;
use dcs_core::memory::Server;
use dcs_core::model::{ClusterView, Lsn, MemberName, MemberRecord, Role, ServerState, Tags};
use dcs_core::{Clock, Dcs, Deadline, Expect, KeyValueStore as _, LeaderLease, Moment, Timing};
use ha_engine::decide::failsafe::FailsafeMemory;
use ha_engine::decide::failsafe::exclusion::FailsafeCall;
use ha_engine::decide::observation::{PeerAnswer, PeerStatus, PeerTarget};
use ha_engine::ports::Peers;
use ha_engine::settings::{EffectiveSettings, SettingsSource as _};
use ha_engine::{Command, EngineHandle, RestartAnswer, Snapshot};
use serde_json::{Map, Value};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};

use self::postgres::FakePostgres;
use super::status::Facts;
use super::{RestServer, serve};
use crate::config::stores::RaftNode;
use crate::config::{AgentSettings, Environment, LocalConfig, RestApiSettings, RestTimeouts};

/// A generous timeout for waits that the test does not measure.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(60);

const CONFIGURATION: &str = "
scope: batman
name: a
restapi: {listen: '127.0.0.1:8008'}
etcd3: {hosts: '127.0.0.1:2379'}
postgresql:
  listen: 127.0.0.1:5432
  data_dir: DATA
  authentication:
    superuser: {username: postgres, password: x}
    replication: {username: replicator, password: x}
tags: {zone: north, rank: 1}
";

fn configuration() -> LocalConfig {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("quorate.yml");
    let data = directory.path().join("data");
    std::fs::create_dir(&data).unwrap();
    std::fs::write(&path, CONFIGURATION.replace("DATA", data.to_str().unwrap())).unwrap();
    LocalConfig::load(Some(&path), Environment::empty()).unwrap()
}

/// Returns REST API settings that listen on a free port.
pub(crate) fn settings() -> RestApiSettings {
    let (mut settings, _) = configuration().rest_api().unwrap();
    settings.listen.port = 0;
    settings
}

/// Returns the effective settings of a node whose dynamic configuration is `dynamic`.
pub(crate) fn effective(dynamic: &Value) -> Arc<EffectiveSettings> {
    let source = AgentSettings::new(configuration()).unwrap();
    source.effective(dynamic.as_object().unwrap()).unwrap()
}

/// A clock that the test advances. It also advances by a nanosecond on every read, so that no two readings are equal.
#[derive(Debug, Default)]
pub(crate) struct ManualClock(Mutex<Duration>);

impl ManualClock {
    pub(crate) fn advance(&self, span: Duration) {
        *self.0.lock().unwrap() += span;
    }
}

impl Clock for ManualClock {
    fn now(&self) -> Moment {
        let mut time = self.0.lock().unwrap();
        *time += Duration::from_nanos(1);
        Moment::from_origin(Duration::from_secs(1000) + *time)
    }

    fn wall(&self) -> jiff::Timestamp {
        "2030-01-01T00:00:00Z".parse().unwrap()
    }
}

/// Fake peers that respond immediately or never.
#[derive(Debug, Default)]
pub(crate) struct FakePeers {
    responses: Mutex<HashMap<String, PeerAnswer>>,
    timed_out: AtomicBool,
}

impl FakePeers {
    pub(crate) fn set_response(&self, name: &str, response: PeerAnswer) {
        self.responses.lock().unwrap().insert(name.to_owned(), response);
    }

    /// Whether a request to an unresponsive peer ran until its timeout.
    pub(crate) fn has_timed_out(&self) -> bool {
        self.timed_out.load(Ordering::SeqCst)
    }
}

/// Returns the facts of a running replica in a normal cluster whose leader is another node.
pub(crate) fn healthy_replica_facts() -> Facts {
    Facts {
        state: Some(ServerState::Running),
        role: Role::Replica,
        paused: false,
        standby_cluster: false,
        has_view: true,
        unlocked: false,
        duty: None,
        leader_position: Lsn(1000),
        latest_end: Lsn::ZERO,
        replayed: Lsn(1000),
        received: Lsn(1000),
        streaming: true,
        failsafe: false,
    }
}

pub(crate) fn eligible_peer() -> PeerStatus {
    PeerStatus {
        in_recovery: true,
        position: Lsn(1000),
        timeline: None,
        tags: Tags::default(),
        watchdog_failed: false,
        scope: None,
        system_id: None,
    }
}

#[async_trait]
impl Peers for FakePeers {
    async fn poll(&self, targets: &[PeerTarget], deadline: Deadline) -> Vec<(MemberName, PeerAnswer)> {
        let known = self.responses.lock().unwrap().clone();
        let mut responses = Vec::new();
        for target in targets {
            let response = known.get(target.name.as_str()).cloned();
            if response.is_none() {
                tokio::time::sleep_until(deadline.instant()).await;
                self.timed_out.store(true, Ordering::SeqCst);
            }
            responses.push((target.name.clone(), response.unwrap_or(PeerAnswer::Unreachable)));
        }
        responses
    }

    async fn check_failsafe(&self, _: &[PeerTarget], _: &FailsafeCall, _: Deadline) -> Option<BTreeMap<MemberName, Lsn>> {
        None
    }

    async fn is_alive(&self, _: &str, _: Deadline) -> bool {
        false
    }
}

/// The responses of the fake engine, and the commands that it has received.
#[derive(Debug)]
pub(crate) struct Script {
    pub(crate) restart: RestartAnswer,
    pub(crate) schedule_accepted: bool,
    pub(crate) schedule_deleted: bool,
    pub(crate) reinitialize_refusal: Option<ha_engine::ReinitializeRefusal>,
    /// The received commands, as text.
    pub(crate) received: Vec<String>,
    /// The received journal records, as text.
    pub(crate) notes: Vec<String>,
}

pub(crate) struct Node {
    pub(crate) server: RestServer,
    pub(crate) address: SocketAddr,
    pub(crate) clock: Arc<ManualClock>,
    pub(crate) postgres: Arc<FakePostgres>,
    pub(crate) peers: Arc<FakePeers>,
    pub(crate) script: Arc<Mutex<Script>>,
    pub(crate) snapshot: watch::Sender<Arc<Snapshot>>,
    /// The faults to inject into this node's store calls.
    pub(crate) plan: Plan,
    /// This node's store client.
    pub(crate) dcs: Arc<dyn Dcs>,
    store: Arc<Server>,
    client: reqwest::Client,
}

/// An HTTP response.
#[derive(Debug)]
pub(crate) struct TestResponse {
    pub(crate) status: u16,
    pub(crate) headers: http::HeaderMap,
    pub(crate) body: String,
}

impl TestResponse {
    pub(crate) fn status_and_body(&self) -> (u16, &str) {
        (self.status, &self.body)
    }

    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap()
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|value| value.to_str().unwrap())
    }
}

fn timing() -> Timing {
    Timing { ttl: Duration::from_secs(30), loop_wait: Duration::from_secs(10), retry_timeout: Duration::from_secs(3) }
}

impl Node {
    /// Starts a replica in an empty cluster, with default settings.
    pub(crate) async fn start() -> Self {
        Self::with(&settings()).await
    }

    pub(crate) async fn with(settings: &RestApiSettings) -> Self {
        Self::with_raft(settings, None).await
    }

    /// Starts a node with `settings` and, optionally, an embedded Raft node.
    pub(crate) async fn with_raft(settings: &RestApiSettings, raft: Option<RaftNode>) -> Self {
        let clock = Arc::new(ManualClock::default());
        let as_clock: Arc<dyn Clock> = Arc::clone(&clock) as _;
        let store = Server::new(Arc::clone(&as_clock));
        let plan = Plan::new(Duration::from_millis(500));
        let path = ClusterPath::new(None, "batman");
        let faulty = FaultyStore::new(store.client(timing()), plan.clone());
        let dcs: Arc<dyn Dcs> = Arc::new(KeyValueDcs::new(faulty, Arc::clone(&as_clock), path, "a".into(), timing()));
        let postgres = FakePostgres::new(Arc::clone(&as_clock));
        let (snapshot, receiver) = watch::channel(Arc::new(snapshot(&clock)));
        let (mailbox, commands) = mpsc::channel(16);
        let script = Arc::new(Mutex::new(Script {
            restart: RestartAnswer::Restarted,
            schedule_accepted: true,
            schedule_deleted: true,
            reinitialize_refusal: None,
            received: Vec::new(),
            notes: Vec::new(),
        }));
        tokio::spawn(run_fake_engine(commands, Arc::clone(&script)));
        let handle = EngineHandle::assemble("a".into(), mailbox, receiver, Arc::clone(&dcs), Arc::clone(&postgres) as _, as_clock);
        let peers = Arc::new(FakePeers::default());
        let server = serve(None, settings, RestTimeouts::default(), handle, Arc::clone(&peers) as _, raft).await.unwrap();
        let address = server.local_addr().await;
        let client = reqwest::Client::builder().no_proxy().build().unwrap();
        Self { server, address, clock, postgres, peers, script, snapshot, plan, dcs, store, client }
    }

    /// Returns a store client for the member `name`.
    pub(crate) fn member(&self, name: &str) -> Arc<KeyValueDcs> {
        self.store.dcs(ClusterPath::new(None, "batman"), name.into(), timing())
    }

    /// Writes the member key of `name`, and returns that member's store client.
    pub(crate) async fn publish(&self, name: &str) -> Arc<KeyValueDcs> {
        let member = self.member(name);
        let record = MemberRecord {
            conn_url: Some(format!("postgres://{name}:5432/postgres")),
            api_url: Some(format!("http://{name}:8008/patroni")),
            state: Some("running".to_owned()),
            role: Some("replica".to_owned()),
            ..MemberRecord::default()
        };
        member.touch_member(&record, deadline()).await.unwrap();
        member
    }

    /// Writes raw bytes to a key of the cluster, bypassing encoding and validation.
    pub(crate) async fn write(&self, key: &str, value: &[u8]) {
        let key = format!("/service/batman/{key}");
        self.store.client(timing()).put(&key, value, Expect::Any, deadline()).await.unwrap();
    }

    /// Reads the cluster from the store.
    pub(crate) async fn load(&self) -> ClusterView {
        self.member("observer").load(deadline()).await.unwrap()
    }

    /// Modifies the snapshot that the engine has published.
    pub(crate) fn change(&self, change: impl FnOnce(&mut Snapshot)) {
        let mut snapshot = self.snapshot.borrow().as_ref().clone();
        change(&mut snapshot);
        self.snapshot.send_replace(Arc::new(snapshot));
    }

    /// Simulates an engine cycle: loads the cluster and publishes the view.
    pub(crate) async fn cycle(&self) {
        let view = Arc::new(self.load().await);
        let now = self.clock.now();
        self.change(|snapshot| {
            snapshot.view = Some(view);
            snapshot.view_loaded_at = Some(now);
        });
    }

    /// Grants this node the leader lease for one `ttl`.
    pub(crate) fn lead(&self) {
        let now = self.clock.now();
        self.change(|snapshot| snapshot.lease = Some(LeaderLease::granted(now, snapshot.settings.global.ttl)));
    }

    /// Sets the dynamic configuration that the engine has applied.
    pub(crate) fn configure(&self, dynamic: &Value) {
        let settings = effective(dynamic);
        self.change(|snapshot| snapshot.settings = settings);
    }

    pub(crate) fn take_commands(&self) -> Vec<String> {
        std::mem::take(&mut self.script.lock().unwrap().received)
    }

    pub(crate) async fn get(&self, target: &str) -> TestResponse {
        self.send("GET", target, None).await
    }

    pub(crate) async fn send(&self, method: &str, target: &str, body: Option<&str>) -> TestResponse {
        self.send_with(&self.client, "http", method, target, body).await.unwrap()
    }

    pub(crate) async fn send_with(
        &self,
        client: &reqwest::Client,
        scheme: &str,
        method: &str,
        target: &str,
        body: Option<&str>,
    ) -> Result<TestResponse, reqwest::Error> {
        let url = format!("{scheme}://{}{target}", self.address);
        let mut request = client.request(method.parse().unwrap(), url);
        if let Some(body) = body {
            request = request.body(body.to_owned());
        }
        let response = request.send().await?;
        Ok(TestResponse { status: response.status().as_u16(), headers: response.headers().clone(), body: response.text().await? })
    }

    /// Sends `request` verbatim, and reads until the server closes the connection.
    pub(crate) async fn raw(&self, request: &str) -> String {
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = Vec::new();
        tokio::time::timeout(TEST_TIMEOUT, stream.read_to_end(&mut response)).await.expect("the server closes").unwrap();
        String::from_utf8(response).unwrap()
    }
}

pub(crate) fn deadline() -> Deadline {
    Deadline::after(TEST_TIMEOUT)
}

/// Whether the server has neither responded nor closed the connection.
pub(crate) fn is_kept_waiting(stream: &TcpStream) -> bool {
    stream.try_read(&mut [0]).is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock)
}

fn snapshot(clock: &ManualClock) -> Snapshot {
    let settings = effective(&Value::Object(Map::new()));
    Snapshot {
        watchdog_failed: false,
        sync_applies: true,
        view: Some(Arc::new(ClusterView::default())),
        view_loaded_at: Some(clock.now()),
        dcs_last_seen: 1_893_456_000,
        tags: settings.tags.clone(),
        settings,
        lease: None,
        failsafe: FailsafeMemory::default(),
        last_wal_lsn: None,
        server: None,
        task: None,
        scheduled_restart: None,
        next_run: clock.now() + Duration::from_secs(10),
        message: String::new(),
        timeline: Some(dcs_core::model::Timeline(2)),
        journal: ha_engine::journal::Journal::default(),
        timings: ha_engine::timings::Timings::default(),
    }
}

/// Records the commands in the engine's mailbox, and responds as `script` specifies.
async fn run_fake_engine(mut commands: mpsc::Receiver<Command>, script: Arc<Mutex<Script>>) {
    while let Some(command) = commands.recv().await {
        let mut script = script.lock().unwrap();
        // The requester may have disconnected.
        match command {
            Command::Restart(request, reply) => {
                script.received.push(format!("restart {request:?}"));
                let _ = reply.send(script.restart.clone());
            }
            Command::ScheduleRestart { at, filters, reply } => {
                script.received.push(format!("restart at {at} {}", Value::Object(filters)));
                let _ = reply.send(script.schedule_accepted);
            }
            Command::DeleteScheduledRestart(reply) => {
                script.received.push("delete restart".to_owned());
                let _ = reply.send(script.schedule_deleted);
            }
            Command::Reinitialize { force, from_leader, reply } => {
                script.received.push(format!("reinitialize force={force} from_leader={from_leader}"));
                let _ = reply.send(script.reinitialize_refusal.clone());
            }
            Command::Note(record) => script.notes.push(format!("{}: {}", record.rule.name(), record.what)),
            Command::Wake => script.received.push("wake".to_owned()),
            Command::Reload(_) => script.received.push("reload".to_owned()),
            Command::Shutdown => script.received.push("shutdown".to_owned()),
        }
    }
}
