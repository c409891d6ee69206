//! Embeds the engine without the agent: two PostgreSQL servers, one engine each, an in-memory store and a custom `Peers` port. When the
//! leader's engine shuts down, the other takes over.
//!
//! ```sh
//! cargo run -p ha-engine --example two_servers -- /usr/lib/postgresql/15/bin
//! ```
//!
//! PostgreSQL refuses to run as root. Separate machines need a shared store (such as `dcs-etcd` or `dcs-raft`) and a networked `Peers`.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use dcs_core::keys::ClusterPath;
use dcs_core::memory::Server;
use dcs_core::model::{Lsn, MemberName};
use dcs_core::{BootClock, Deadline};
use ha_engine::driver::{Engine, Parts};
use ha_engine::ports::{FailsafeCall, NoLeaseGuard, PeerAnswer, PeerTarget, Peers};
use ha_engine::postgres::LocalPostgres;
use ha_engine::settings::{Authentication, BootstrapSettings, Credentials, InCode, PostgresSettings, ServerAddress};
use ha_engine::watchdog::MachineWatchdog;
use ha_engine::{Command, EngineHandle};
use serde_json::json;

/// Any error ends the program.
type Outcome<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

#[tokio::main]
async fn main() -> Outcome<()> {
    let bin_dir = std::env::args().nth(1).map(PathBuf::from).ok_or("usage: two_servers POSTGRESQL_BIN_DIR")?;
    let directory = tempfile::tempdir()?;
    run(&bin_dir, directory.path()).await
}

/// Creates a two-node cluster, shuts the leader down and reads its data from the other node.
pub(crate) async fn run(bin_dir: &Path, directory: &Path) -> Outcome<()> {
    let (store, peers) = (Server::new(Arc::new(BootClock)), Arc::new(InProcessPeers::default()));
    let alice = start("alice", bin_dir, directory, &store, &peers).await?;
    wait_until("alice is the primary", async || alice.primary_lease().is_some()).await?;
    let bob = start("bob", bin_dir, directory, &store, &peers).await?;
    // A running standby may not be connected yet, and a shutdown sends the last WAL only to connected ones.
    let state = "SELECT state FROM pg_stat_replication WHERE application_name = 'bob'";
    wait_until("bob follows", async || sql(&alice, state).await.is_ok_and(|state| state == "streaming")).await?;
    println!("alice is the primary, and bob follows");

    sql(&alice, "CREATE TABLE notes AS SELECT 'written at alice' AS note").await?;
    // Stops PostgreSQL and releases the lock once bob has all WAL.
    alice.send(Command::Shutdown).await?;
    wait_until("bob is the primary", async || bob.primary_lease().is_some()).await?;
    println!("bob is the primary; his note: {}", sql(&bob, "SELECT note FROM notes").await?);

    bob.send(Command::Shutdown).await?;
    wait_until("the engines have ended", async || alice.subscribe().has_changed().is_err() && bob.subscribe().has_changed().is_err()).await
}

/// Starts the engine of one node, which bootstraps the cluster or clones the leader.
async fn start(name: &str, bin_dir: &Path, directory: &Path, store: &Arc<Server>, peers: &Arc<InProcessPeers>) -> Outcome<EngineHandle> {
    let port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
    let listen = ServerAddress { hosts: vec!["127.0.0.1".to_owned()], port };
    let user = |name: &str| Credentials::new(name, "a long random text");
    let authentication = Authentication { superuser: user("postgres"), replication: user("replicator"), rewind: None };
    let hba = ["host all all 127.0.0.1/32 scram-sha-256", "host replication replicator 127.0.0.1/32 scram-sha-256"];
    let mut postgresql = PostgresSettings {
        bin_dir: bin_dir.to_owned(),
        pg_hba: Some(hba.map(str::to_owned).to_vec()),
        ..PostgresSettings::new("demo", directory.join(name), listen, authentication)
    };
    postgresql.parameters.insert("unix_socket_directories".to_owned(), directory.display().to_string());
    let dcs = json!({"ttl": 30, "loop_wait": 10, "retry_timeout": 10}).as_object().cloned().unwrap_or_default();
    let bootstrap = BootstrapSettings { dcs, initdb: json!(["data-checksums", {"auth": "scram-sha-256"}]), ..BootstrapSettings::default() };
    let source = InCode::new(name.into(), "demo", &format!("in-this-program:{name}"), bootstrap, postgresql)?;

    let (settings, clock) = (source.settings(), Arc::clone(store.clock()));
    let (mut engine, handle) = Engine::new(Parts {
        dcs: store.dcs(ClusterPath::new(None, "demo"), name.into(), settings.global.timing()),
        postgres: LocalPostgres::new(Arc::clone(&settings), Arc::clone(&clock)),
        peers: Arc::clone(peers) as _,
        // This program cannot be started as a lease guard.
        lease_guard: Arc::new(NoLeaseGuard),
        watchdog: Arc::new(MachineWatchdog::new(Arc::clone(&clock))),
        clock,
        source: Arc::new(source),
        settings,
    });
    engine.start().await?;
    peers.0.lock().unwrap_or_else(PoisonError::into_inner).push(handle.clone());
    // From here on the engine runs on its own. The handle reports when it exits.
    drop(tokio::spawn(engine.run()));
    Ok(handle)
}

/// Implements [`Peers`] with direct calls.
#[derive(Debug, Default)]
struct InProcessPeers(Mutex<Vec<EngineHandle>>);

#[async_trait]
impl Peers for InProcessPeers {
    async fn poll(&self, targets: &[PeerTarget], deadline: Deadline) -> Vec<(MemberName, PeerAnswer)> {
        let nodes = self.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let mut responses = Vec::new();
        for target in targets {
            let response = match nodes.iter().find(|node| node.me == target.name) {
                Some(node) => node.report_to_peer(deadline).await.answer(),
                None => PeerAnswer::Unreachable,
            };
            responses.push((target.name.clone(), response));
        }
        responses
    }

    async fn check_failsafe(&self, targets: &[PeerTarget], call: &FailsafeCall, _: Deadline) -> Option<BTreeMap<MemberName, Lsn>> {
        let nodes = self.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let mut positions = BTreeMap::new();
        for target in targets {
            let position = nodes.iter().find(|node| node.me == target.name)?.acknowledge_failsafe(call.clone()).ok()?;
            positions.extend(position.map(|position| (target.name.clone(), position)));
        }
        Some(positions)
    }

    async fn is_alive(&self, _: &str, _: Deadline) -> bool {
        // Member names are unique in this program.
        false
    }
}

/// Runs one statement on a node, and returns the first value.
async fn sql(node: &EngineHandle, statement: &str) -> Outcome<String> {
    let settings = Arc::clone(&node.snapshot().settings);
    let (server, user) = (&settings.postgresql, &settings.postgresql.authentication.superuser);
    let mut config = tokio_postgres::Config::new();
    config.host("127.0.0.1").port(server.listen.port).dbname(&server.database);
    config.user(user.username.as_deref().unwrap_or_default()).password(user.password.as_ref().map_or("", |secret| secret.expose()));
    let (client, connection) = config.connect(tokio_postgres::NoTls).await?;
    drop(tokio::spawn(connection));
    let rows = client.simple_query(statement).await?;
    Ok(rows
        .iter()
        .find_map(|row| if let tokio_postgres::SimpleQueryMessage::Row(row) = row { row.get(0) } else { None })
        .unwrap_or_default()
        .to_owned())
}

/// Polls `condition` until it holds, for at most two minutes.
async fn wait_until(description: &str, condition: impl AsyncFn() -> bool) -> Outcome<()> {
    let deadline = Deadline::after(Duration::from_secs(120));
    while !condition().await {
        if deadline.has_passed() {
            return Err(format!("timed out waiting until {description}").into());
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}
