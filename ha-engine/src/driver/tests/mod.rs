//! Tests of the loop with an in-memory store, fake servers and virtual time: deadlines, cancellation and ordering.

mod failsafe;
mod fake;
mod fake_ports;
mod lease_guard;
mod leases;
mod mixed;
mod orphans;
mod primary_work;
mod promotions;
mod receivers;
mod rejoin;
mod reloads;
mod rollback;
mod slots;
mod standby_clusters;
mod standbys;
mod startup_without_store;
mod stops;
mod store;
mod store_errors;
mod switchover;
mod synchronous;
mod watchdog;
mod world;

use std::sync::Arc;
use std::time::Duration;

use dcs_core::adapter::KeyValueDcs;
use dcs_core::fault::{Call, Connection, Fault, FaultyStore, Odds, Plan};
use dcs_core::keys::ClusterPath;
use dcs_core::model::{FailoverRequest, MemberName};
use dcs_core::{Clock, Deadline, TokioClock, memory};
use serde_json::json;

use self::fake::FakePostgres;
use self::fake_ports::{FakeGuard, FakePeers, FakeWatchdog};
use self::world::World;
use super::handle::{Command, EngineHandle};
use super::{Ended, Engine, Parts};
use crate::settings::{Authentication, BootstrapSettings, EffectiveSettings, InCode, PostgresSettings, ServerAddress, SettingsSource};

/// Returns the default settings for the node `name`.
fn settings(name: &str) -> InCode {
    settings_with(name, |_| ())
}

fn settings_with(name: &str, change: fn(&mut PostgresSettings)) -> InCode {
    let dcs = json!({"ttl": 30, "loop_wait": 10, "retry_timeout": 10}).as_object().cloned().unwrap_or_default();
    let bootstrap = BootstrapSettings { dcs, ..BootstrapSettings::default() };
    let listen = ServerAddress { hosts: vec![name.to_owned()], port: 5432 };
    let mut postgresql = PostgresSettings::new("demo", "data", listen, Authentication::default());
    postgresql.use_pg_rewind = true;
    change(&mut postgresql);
    InCode::new(name.into(), "demo", &format!("http://{name}:8008/patroni"), bootstrap, postgresql).expect("usable settings")
}

struct Node {
    handle: EngineHandle,
    plan: Plan,
    watchdog: Arc<FakeWatchdog>,
    guard: Arc<FakeGuard>,
    task: tokio::task::JoinHandle<Ended>,
}

/// An engine that has not been started yet, with its handle and fakes.
struct Agent {
    engine: Engine,
    handle: EngineHandle,
    plan: Plan,
    watchdog: Arc<FakeWatchdog>,
    guard: Arc<FakeGuard>,
}

struct Cluster {
    clock: Arc<dyn Clock>,
    store: Arc<memory::Server>,
    world: Arc<World>,
}

impl Cluster {
    fn new() -> Self {
        let clock: Arc<dyn Clock> = Arc::new(TokioClock::default());
        Self { store: memory::Server::new(Arc::clone(&clock)), clock, world: Arc::new(World::default()) }
    }

    async fn node(&self, name: &str) -> Node {
        self.node_with(settings(name), name).await
    }

    async fn node_with(&self, source: InCode, name: &str) -> Node {
        self.run(self.agent(source, name)).await
    }

    async fn run(&self, agent: Agent) -> Node {
        let Agent { mut engine, handle, plan, watchdog, guard } = agent;
        engine.start().await.expect("the engine starts");
        self.world.add_agent(handle.clone());
        Node { handle, plan, watchdog, guard, task: tokio::spawn(engine.run()) }
    }

    fn agent(&self, source: InCode, name: &str) -> Agent {
        let settings = source.settings();
        self.agent_with(Arc::new(source), settings, name)
    }

    fn agent_with(&self, source: Arc<dyn SettingsSource>, settings: Arc<EffectiveSettings>, name: &str) -> Agent {
        let timing = settings.global.timing();
        let plan = Plan::new(timing.retry_timeout / 3);
        let store = FaultyStore::new(self.store.client(timing), plan.clone());
        let path = ClusterPath::new(None, "demo");
        let dcs = KeyValueDcs::new(store, Arc::clone(&self.clock), path, MemberName::from(name), timing);
        let watchdog = FakeWatchdog::new(&self.clock);
        let guard = Arc::new(FakeGuard::default());
        let (engine, handle) = Engine::new(Parts {
            dcs: Arc::new(dcs),
            postgres: FakePostgres::new(name, &self.world, &self.clock),
            peers: Arc::new(FakePeers(Arc::clone(&self.world))),
            watchdog: Arc::clone(&watchdog) as _,
            lease_guard: Arc::clone(&guard) as _,
            clock: Arc::clone(&self.clock),
            source,
            settings,
        });
        Agent { engine, handle, plan, watchdog, guard }
    }

    /// Waits at most `limit` of virtual time until `condition` holds. Returns the elapsed time.
    async fn until(&self, limit: Duration, what: &str, condition: impl Fn() -> bool) -> Duration {
        let begin = self.clock.now();
        while !condition() {
            let waited = self.clock.now() - begin;
            assert!(waited < limit, "{what}: not within {limit:?}; the servers: {:?}", self.world.servers());
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        self.clock.now() - begin
    }

    /// Starts a cluster of the leader `a` and the standbys `b` and `c`.
    async fn three_nodes(&self) -> [Node; 3] {
        let a = self.node("a").await;
        self.until(Duration::from_secs(30), "a leads", || self.world.writable() == ["a"] && is_leader(&a)).await;
        let b = self.node("b").await;
        let c = self.node("c").await;
        let follows = |name: &str| self.world.server(name).running && self.world.server(name).following.as_deref() == Some("a");
        self.until(Duration::from_secs(60), "b and c follow a", || follows("b") && follows("c")).await;
        // Wait until every member has published its state.
        tokio::time::sleep(Duration::from_secs(11)).await;
        [a, b, c]
    }
}

fn is_leader(node: &Node) -> bool {
    node.handle.snapshot().is_leader(node.handle.clock().now())
}

#[tokio::test(start_paused = true)]
async fn single_node_bootstraps_and_leads() {
    let cluster = Cluster::new();
    let node = cluster.node("a").await;
    let took = cluster.until(Duration::from_secs(30), "a leads", || is_leader(&node)).await;
    assert_eq!(cluster.world.writable(), ["a"]);
    assert!(took < Duration::from_secs(2), "finished tasks wake the loop without waiting for `loop_wait`: {took:?}");
}

/// The agent is killed after `initdb`, before it has created the users.
///
/// Must hold: P9-4
#[tokio::test(start_paused = true)]
async fn bootstrap_interrupted_after_initdb_starts_over() {
    let cluster = Cluster::new();
    let killed = cluster.node("a").await;
    cluster.until(Duration::from_secs(30), "initdb has ended", || cluster.world.server("a").has_data).await;
    killed.task.abort();
    // The bootstrap task outlives the aborted loop.
    cluster.until(Duration::from_secs(30), "the server runs", || cluster.world.writable() == ["a"]).await;

    let next = cluster.node("a").await;
    assert_eq!(next.task.await.expect("the engine exits"), Ended::Fatal("Failed to bootstrap cluster".to_owned()));
    assert!(!cluster.world.server("a").has_data);
    let last = cluster.node("a").await;
    cluster.until(Duration::from_secs(30), "a leads", || is_leader(&last)).await;
    assert!(!cluster.world.server("a").unfinished);
}

/// The agent is killed right after it has claimed `/initialize`, while the data directory is still empty. The other nodes must not wait
/// for that bootstrap forever.
#[tokio::test(start_paused = true)]
async fn bootstrap_interrupted_after_claim_starts_over() {
    let cluster = Cluster::new();
    let agent = cluster.agent(settings("a"), "a");
    agent.plan.next(Some(Call::Put), Fault::DropAnswer);
    let killed = cluster.run(agent).await;
    cluster.until(Duration::from_secs(30), "a claims the bootstrap", || cluster.world.server("a").unfinished).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    killed.task.abort();
    assert!(!cluster.world.server("a").has_data && killed.plan.left() == 0);

    let next = cluster.node("a").await;
    cluster.until(Duration::from_secs(30), "a leads", || is_leader(&next)).await;
}

/// `GET /liveness` considers a primary's loop stuck when its next cycle is overdue by `ttl`.
#[tokio::test(start_paused = true)]
async fn sleeping_loop_reports_next_run_time() {
    let cluster = Cluster::new();
    let node = cluster.node("a").await;
    cluster.until(Duration::from_secs(30), "a leads", || is_leader(&node)).await;
    for _ in 0..30 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let next_run = node.handle.snapshot().next_run;
        assert!(next_run + Duration::from_secs(1) > cluster.clock.now(), "{next_run:?} is in the past");
    }
}

/// Must hold: LIV2, LIV8
#[tokio::test(start_paused = true)]
async fn switchover_completes_without_waiting_for_loop_wait() {
    let cluster = Cluster::new();
    let [a, b, _c] = cluster.three_nodes().await;
    let request = FailoverRequest { leader: Some(MemberName::from("a")), candidate: Some(MemberName::from("b")), scheduled_at: None };
    a.handle.dcs().set_failover(&request, None, Deadline::after(Duration::from_secs(5))).await.expect("written");
    a.handle.wake();
    let took = cluster.until(Duration::from_secs(60), "b is the primary", || cluster.world.writable() == ["b"] && is_leader(&b)).await;
    assert!(took < Duration::from_secs(2), "{took:?}");
    cluster
        .until(Duration::from_secs(60), "a follows b", || {
            let a = cluster.world.server("a");
            a.running && a.following.as_deref() == Some("b")
        })
        .await;
    let view = a.handle.dcs().load(Deadline::after(Duration::from_secs(5))).await.expect("loaded");
    assert!(view.failover.is_none(), "the new leader clears the request");
    cluster.until(Duration::from_secs(10), "the takeover is measured", || b.handle.snapshot().timings.promotions.count() == 1).await;
    let timings = b.handle.snapshot().timings.clone();
    assert_eq!(timings.locks_taken.count(), 1);
    assert!(timings.locks_taken.sum() + timings.promotions.sum() < Duration::from_secs(2), "{timings:?}");
    assert!(timings.renewals.count() > 0 && timings.cycles.count() > timings.renewals.count(), "{timings:?}");
}

/// Must hold: LIV1
#[tokio::test(start_paused = true)]
async fn dead_leader_is_replaced_when_lock_expires() {
    let cluster = Cluster::new();
    let [a, _b, _c] = cluster.three_nodes().await;
    a.task.abort();
    cluster.world.change("a", |server| server.running = false);
    cluster
        .until(Duration::from_secs(40), "another node leads", || matches!(cluster.world.writable().as_slice(), [name] if name != "a"))
        .await;
}

/// Must hold: SAF1, SAF2, X1
#[tokio::test(start_paused = true)]
async fn partitioned_leader_stops_before_another_node_leads() {
    let cluster = Cluster::new();
    let [a, _b, _c] = cluster.three_nodes().await;
    a.plan.set_connection(Connection::Silent);
    cluster
        .until(Duration::from_secs(60), "another node leads", || {
            let writable = cluster.world.writable();
            assert!(writable.len() <= 1, "two primaries: {writable:?}");
            writable.first().is_some_and(|name| name != "a")
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn primary_lease_needs_running_primary_and_valid_lease() {
    let cluster = Cluster::new();
    let [a, b, c] = cluster.three_nodes().await;
    let lease = a.handle.primary_lease().expect("a is the primary");
    assert!(lease.is_valid(cluster.clock.now()));
    assert!(b.handle.primary_lease().is_none() && c.handle.primary_lease().is_none());
    // Holding the lock is not enough: the server must be running.
    cluster.world.change("a", |server| server.running = false);
    cluster.until(Duration::from_secs(1), "the primary lease is gone", || a.handle.primary_lease().is_none()).await;
    cluster.until(Duration::from_secs(60), "the primary lease is back", || a.handle.primary_lease().is_some()).await;
    a.plan.set_connection(Connection::Silent);
    let last = a.handle.primary_lease().expect("the lease was renewed");
    cluster.until(Duration::from_secs(60), "the primary lease is gone", || a.handle.primary_lease().is_none()).await;
    assert!(cluster.clock.now() <= last.valid_until());
}

/// The slots of absent members are kept too.
///
/// Must hold: X18, case 47
#[tokio::test(start_paused = true)]
async fn restarted_agent_keeps_primary_lock_and_slots() {
    let cluster = Cluster::new();
    let [a, _b, c] = cluster.three_nodes().await;
    let status = || async { a.handle.dcs().load(Deadline::after(Duration::from_secs(5))).await.expect("loaded").status };
    c.task.abort();
    // The member key of `c` expires, and the leader records that.
    tokio::time::sleep(Duration::from_secs(50)).await;
    let (before, server) = (status().await, cluster.world.server("a"));
    assert_eq!(before.retain_slots, ["a", "b", "c"]);
    a.task.abort();
    tokio::time::sleep(Duration::from_secs(5)).await;

    let restarted = cluster.node("a").await;
    cluster.until(Duration::from_secs(2), "a leads again", || is_leader(&restarted)).await;
    for _ in 0..120 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(is_leader(&restarted) && cluster.world.writable() == ["a"]);
    }
    let after = cluster.world.server("a");
    assert_eq!((after.starts, after.timeline, after.slots), (server.starts, server.timeline, server.slots));
    assert_eq!(status().await.retain_slots, before.retain_slots);
}

/// Must hold: X1
#[tokio::test(start_paused = true)]
async fn fence_stops_primary_while_loop_hangs() {
    let cluster = Cluster::new();
    let [a, _b, _c] = cluster.three_nodes().await;
    // Both the monitoring query and the store hang, so only the fence can act.
    cluster.world.change("a", |server| server.query_hangs = true);
    a.plan.set_connection(Connection::Silent);
    let lease = a.handle.snapshot().lease.expect("a leader has a lease");
    cluster
        .until(Duration::from_secs(40), "a has stopped", || !cluster.world.server("a").running || !cluster.world.server("a").primary)
        .await;
    assert!(cluster.clock.now() < lease.valid_until(), "stopped only after the lease had ended");
}

/// The store is reachable and would accept renewals indefinitely, but the loop does not send them, and the server is stopped.
///
/// Must hold: case 46
#[tokio::test(start_paused = true)]
async fn leader_with_hung_data_volume_loses_lock_and_stops() {
    let cluster = Cluster::new();
    let [a, b, c] = cluster.three_nodes().await;
    cluster.world.change("a", |server| server.data_dir_hangs = true);
    a.handle.wake();
    cluster
        .until(Duration::from_secs(40), "another node leads", || {
            let writable = cluster.world.writable();
            assert!(writable.len() <= 1, "two primaries: {writable:?}");
            is_leader(&b) || is_leader(&c)
        })
        .await;
    cluster.world.change("a", |server| server.data_dir_hangs = false);
    let follows = || cluster.world.server("a").running && matches!(cluster.world.server("a").following.as_deref(), Some("b" | "c"));
    cluster.until(Duration::from_secs(60), "a follows", follows).await;
}

/// Must hold: P2-2
#[tokio::test(start_paused = true)]
async fn crashed_replica_is_restarted_immediately() {
    let cluster = Cluster::new();
    let [_a, b, _c] = cluster.three_nodes().await;
    cluster.world.change("b", |server| server.running = false);
    let took = cluster.until(Duration::from_secs(60), "b runs again", || cluster.world.server("b").running).await;
    assert!(took < Duration::from_secs(1), "{took:?}");
    assert_eq!(b.handle.postgres().local().state, dcs_core::model::ServerState::Running);
}

/// Must hold: LIV4, case 40
#[tokio::test(start_paused = true)]
async fn zero_primary_start_timeout_fails_over_immediately() {
    let cluster = Cluster::new();
    let [a, b, c] = cluster.three_nodes().await;
    let document = json!({"ttl": 30, "loop_wait": 10, "retry_timeout": 10, "primary_start_timeout": 0});
    let document = document.as_object().cloned().expect("an object");
    a.handle.dcs().set_config(&document, None, Deadline::after(Duration::from_secs(5))).await.expect("written");
    tokio::time::sleep(Duration::from_secs(21)).await;
    cluster.world.change("a", |server| server.running = false);
    let took = cluster.until(Duration::from_secs(15), "another node leads", || is_leader(&b) || is_leader(&c)).await;
    assert!(took < Duration::from_secs(5), "{took:?}");
}

/// A restart would start the server as a primary, and the engine would not notice until the next cycle.
#[tokio::test(start_paused = true)]
async fn restart_of_former_primary_without_lease_is_refused() {
    let cluster = Cluster::new();
    let [a, _b, _c] = cluster.three_nodes().await;
    // The primary crashes while the store is down, so it is not restarted and its lease expires.
    a.plan.set_connection(Connection::Silent);
    cluster.world.change("a", |server| server.running = false);
    cluster.until(Duration::from_secs(40), "the lease of a has expired", || !is_leader(&a)).await;
    let response = a.handle.restart(crate::types::restart::RestartRequest::default()).await.expect("the engine runs");
    assert!(matches!(response, super::handle::RestartAnswer::StaysOut(reason) if reason.contains("former primary")), "{response:?}");
    assert!(!cluster.world.writable().contains(&"a".to_owned()));
}

/// Must hold: LIV3, P12-1
#[tokio::test(start_paused = true)]
async fn crashed_primary_is_restarted_immediately() {
    let cluster = Cluster::new();
    let [_a, _b, _c] = cluster.three_nodes().await;
    let before = cluster.world.server("a").timeline;
    cluster.world.change("a", |server| server.running = false);
    let took = cluster.until(Duration::from_secs(60), "a is primary again", || cluster.world.writable() == ["a"]).await;
    assert!(took < Duration::from_secs(1), "{took:?}");
    assert_eq!(cluster.world.server("a").timeline, before, "no failover");
}

#[tokio::test(start_paused = true)]
async fn leader_hands_over_on_shutdown() {
    let cluster = Cluster::new();
    let [a, _b, _c] = cluster.three_nodes().await;
    a.handle.send(Command::Shutdown).await.expect("the engine runs");
    let took = cluster
        .until(Duration::from_secs(60), "another node leads", || matches!(cluster.world.writable().as_slice(), [name] if name != "a"))
        .await;
    assert!(took < Duration::from_secs(2), "{took:?}");
    assert_eq!(a.task.await.expect("the engine exits"), Ended::Shutdown);
    assert!(!cluster.world.server("a").running);
}

#[tokio::test(start_paused = true)]
async fn paused_agent_exits_without_touching_server_or_lock() {
    let cluster = Cluster::new();
    let node = cluster.node("a").await;
    cluster.until(Duration::from_secs(30), "a leads", || is_leader(&node)).await;
    let paused = json!({"ttl": 30, "loop_wait": 10, "retry_timeout": 10, "pause": true});
    let document = paused.as_object().cloned().expect("an object");
    node.handle.dcs().set_config(&document, None, Deadline::after(Duration::from_secs(5))).await.expect("written");
    node.handle.wake();
    cluster.until(Duration::from_secs(30), "a is paused", || node.handle.snapshot().is_paused()).await;
    node.handle.send(Command::Shutdown).await.expect("the engine runs");
    assert_eq!(node.task.await.expect("the engine exits"), Ended::Shutdown);
    assert_eq!(cluster.world.writable(), ["a"]);
    let observer = cluster.node("b").await;
    assert_eq!(observer.handle.snapshot().view.as_ref().and_then(|view| view.leader_name().cloned()), Some(MemberName::from("a")));
}

#[tokio::test(start_paused = true)]
async fn requested_restart_keeps_lock_and_reports_outcome() {
    let cluster = Cluster::new();
    let [a, _b, _c] = cluster.three_nodes().await;
    let response = a.handle.restart(crate::types::restart::RestartRequest::default()).await.expect("the engine runs");
    assert_eq!(response, super::handle::RestartAnswer::Restarted);
    assert_eq!(cluster.world.writable(), ["a"]);
    let refused = crate::types::restart::RestartRequest { role: Some("replica".to_owned()), ..Default::default() };
    assert_eq!(a.handle.restart(refused).await.expect("the engine runs"), super::handle::RestartAnswer::ConditionsNotMet);
}

/// The control tool sends the request to all members, and each checks whether the conditions apply to it.
#[tokio::test(start_paused = true)]
async fn unmet_restart_conditions_are_reported_before_busy() {
    use super::handle::RestartAnswer;
    use crate::types::restart::RestartRequest;
    let cluster = Cluster::new();
    let [_a, b, _c] = cluster.three_nodes().await;
    cluster.world.change("b", |server| server.copy_takes = Duration::from_secs(600));
    assert_eq!(b.handle.reinitialize(false, false).await.expect("the engine runs"), None);
    let pending = RestartRequest { restart_pending: true, ..RestartRequest::default() };
    assert_eq!(b.handle.restart(pending).await.expect("the engine runs"), RestartAnswer::ConditionsNotMet);
    let any = RestartRequest::default();
    assert_eq!(b.handle.restart(any).await.expect("the engine runs"), RestartAnswer::Busy("reinitialize".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn reinitialize_rebuilds_replica_and_refuses_leader() {
    let cluster = Cluster::new();
    let [a, b, _c] = cluster.three_nodes().await;
    assert_eq!(
        a.handle.reinitialize(false, false).await.expect("the engine runs").map(|refusal| refusal.to_string()).as_deref(),
        Some("I am the leader, can not reinitialize")
    );
    assert_eq!(b.handle.reinitialize(false, false).await.expect("the engine runs"), None);
    cluster
        .until(Duration::from_secs(60), "b follows again", || {
            let b = cluster.world.server("b");
            b.running && b.following.as_deref() == Some("a")
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn paused_leader_survives_store_outage_longer_than_lease() {
    let cluster = Cluster::new();
    let node = cluster.node("a").await;
    cluster.until(Duration::from_secs(30), "a leads", || is_leader(&node)).await;
    let paused = json!({"ttl": 30, "loop_wait": 10, "retry_timeout": 10, "pause": true});
    let document = paused.as_object().cloned().expect("an object");
    node.handle.dcs().set_config(&document, None, Deadline::after(Duration::from_secs(5))).await.expect("written");
    node.handle.wake();
    cluster.until(Duration::from_secs(30), "a is paused", || node.handle.snapshot().is_paused()).await;
    // A real store never responds instantly.
    node.plan.set_odds(Odds { delay: 1.0, longest: Duration::from_millis(5), ..Odds::default() });
    node.plan.set_connection(Connection::Silent);
    tokio::time::sleep(Duration::from_secs(90)).await;
    assert!(!is_leader(&node));
    node.plan.set_connection(Connection::Up);
    cluster.until(Duration::from_secs(60), "a leads again", || is_leader(&node)).await;
    assert_eq!(cluster.world.writable(), ["a"]);
}

#[tokio::test(start_paused = true)]
async fn shutdown_works_while_store_is_unreachable() {
    let cluster = Cluster::new();
    let [_a, b, _c] = cluster.three_nodes().await;
    b.plan.set_connection(Connection::Silent);
    tokio::time::sleep(Duration::from_secs(60)).await;
    b.handle.send(Command::Shutdown).await.expect("the engine runs");
    let ended = tokio::time::timeout(Duration::from_secs(60), b.task).await.expect("within a minute");
    assert_eq!(ended.expect("the engine exits"), Ended::Shutdown);
}
