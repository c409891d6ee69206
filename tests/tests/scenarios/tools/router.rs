//! `quorate router` with a real PgBouncer.

mod production;

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::json;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::pooler::Pooler;
use tests::settings::{self, Times};
use tests::{Cluster, Loss, Node, StoreKind, postgres, process};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_postgres::config::TargetSessionAttrs;

use super::unless_installed;

fn lacks_pgbouncer() -> bool {
    unless_installed(&[("pgbouncer", "pgbouncer")])
}

/// One PgBouncer is managed by a separate router process, and the other by a router embedded in an agent.
#[scenario(ci(raft), extended(etcd, other_stores))]
async fn planned_primary_stops_fail_no_transaction(store: StoreKind) -> Result<()> {
    if lacks_pgbouncer() {
        return Ok(());
    }
    // A loaded machine must not make a drain time out.
    let dynamic = json!({"synchronous_mode": true, "quorate": {"drain_timeout": 30, "hold_timeout": 90}});
    let cluster = Cluster::builder().store(store).times(Times::steady()).dynamic(&dynamic).start().await?;
    let first = cluster.leader().await?;
    first.execute("CREATE TABLE routed (id serial)").await?;
    let poolers = [Pooler::start(&cluster, 1).await?, Pooler::prepare(&cluster, 2)?];
    let inside = &poolers[1];
    inside.start_pgbouncer().await?;
    first.change_file(|file| settings::merge(file, &json!({"quorate": {"router": inside.section()}})))?;
    first.signal_agent(Signal::SIGHUP)?;
    inside.eventually_routes_to(first).await?;
    for node in cluster.nodes() {
        inside.eventually_known_to(node).await?;
    }
    let mut clients = Clients::start(&poolers).await?;
    let replica = poolers[0].connect("readonly").await?;
    ensure!(replica.query_typed("SELECT pg_is_in_recovery()", &[]).await?[0].get::<_, bool>(0), "reads go to the primary");

    let second = switch_over(&cluster, first).await?;
    clients.eventually_progress().await?;
    let response = second.send("POST", "/restart", &json!({})).await?;
    ensure!(response.status == 200, "{response:?}");
    clients.eventually_progress().await?;
    poolers[0].signal_router(Signal::SIGHUP)?;
    eventually_has_synchronous_standby(&cluster).await?;
    second.stop().await?;
    let third = cluster.eventually_leader_other_than(second).await?;
    clients.eventually_progress().await?;

    let committed = clients.finish().await?;
    ensure!(third.ask("SELECT count(*) FROM routed").await? == committed.to_string(), "{committed} transactions were acknowledged");
    second.start()?;
    cluster.eventually_follows(second, third).await?;
    cluster.finish(Loss::None).await
}

/// The router is killed at each step of a switchover, which leaves PgBouncer paused.
#[scenario(ci(etcd), safety)]
async fn restarted_router_resumes_pgbouncer_after_any_step(store: StoreKind) -> Result<()> {
    if lacks_pgbouncer() {
        return Ok(());
    }
    let (cluster, pooler) = gated_cluster(store, 3, 3600).await?;
    for step in STEPS {
        let old = cluster.eventually_settled().await?;
        let new = switch_over_with(&cluster, &pooler, old, step, async |_| pooler.kill_router().await).await?;
        ensure!(pooler.is_paused().await?, "{step:?}: the pause ended without a router");
        pooler.start_router()?;
        pooler.eventually_routes_to(new).await.with_context(|| format!("{step:?}"))?;
    }

    // A router that starts during the hold continues the hold, even if PgBouncer restarts too.
    let old = cluster.eventually_settled().await?;
    let restart_both = async |_: &Node| {
        pooler.kill_router().await?;
        pooler.start_router()?;
        pooler.kill_pgbouncer().await?;
        pooler.start_pgbouncer().await?;
        eventually_paused(&pooler, true).await
    };
    let new = switch_over_with(&cluster, &pooler, old, Step::Stopping, restart_both).await?;
    pooler.eventually_routes_to(new).await?;
    cluster.finish(Loss::None).await
}

/// The acting agent is killed at each step of a switchover.
/// Covered in CI by `hold_ends_when_primary_accepts_writes_or_lease_expires`.
#[scenario(extended(etcd), safety)]
async fn router_resumes_by_deadline_after_agent_kill(store: StoreKind) -> Result<()> {
    if lacks_pgbouncer() {
        return Ok(());
    }
    let (cluster, pooler) = gated_cluster(store, 3, 2).await?;
    for step in STEPS {
        let old = cluster.eventually_settled().await?;
        let expiries = || pooler.router_log().matches("the hold expired").count();
        let before = expiries();
        let kill = async |acting: &Node| {
            acting.kill_agent().await?;
            eventually_paused(&pooler, false).await?;
            ensure!(expiries() == before + 1, "{step:?}: {}", pooler.router_log());
            acting.start()
        };
        let new = switch_over_with(&cluster, &pooler, old, step, kill).await?;
        pooler.eventually_routes_to(new).await?;
    }
    cluster.finish(Loss::PRIMARY_CRASH).await
}

/// Covered in CI by `next_step_leads_to_wanted_state_from_every_state`.
#[scenario(extended(etcd), safety)]
async fn router_never_resumes_an_operators_pause(store: StoreKind) -> Result<()> {
    if lacks_pgbouncer() {
        return Ok(());
    }
    let (cluster, pooler) = gated_cluster(store, 3, 3600).await?;
    let mut leader = cluster.leader().await?;
    for scope in ["", " postgres"] {
        pooler.console(&format!("PAUSE{scope}")).await?;
        leader = switch_over(&cluster, leader).await?;
        eventually_points_at(&pooler, leader).await?;
        stop_router(&pooler, leader).await?;
        // PgBouncer refuses this unless the pause still exists.
        pooler.console(&format!("RESUME{scope}")).await?;
        pooler.start_router()?;
        pooler.eventually_routes_to(leader).await?;
    }

    // The killed router's saved state names a pause that ended when its PgBouncer exited.
    leader = switch_over_with(&cluster, &pooler, leader, Step::Stopping, async |_| pooler.kill_router().await).await?;
    pooler.kill_pgbouncer().await?;
    pooler.start_pgbouncer().await?;
    pooler.console("PAUSE postgres").await?;
    pooler.start_router()?;
    eventually_points_at(&pooler, leader).await?;
    stop_router(&pooler, leader).await?;
    pooler.console("RESUME postgres").await?;
    cluster.finish(Loss::None).await
}

#[scenario(ci(etcd), safety)]
async fn hold_during_server_login_causes_no_login_failure(store: StoreKind) -> Result<()> {
    if lacks_pgbouncer() {
        return Ok(());
    }
    let dynamic = json!({"quorate": {"drain_timeout": 30}});
    let cluster = Cluster::builder().store(store).times(Times::steady()).dynamic(&dynamic).start().await?;
    let (old, pooler) = (cluster.leader().await?, Pooler::prepare(&cluster, 1)?);
    pooler.add_settings("server_login_retry = 3600\nserver_connect_timeout = 3600\nmin_pool_size = 5\nmax_db_connections = 77")?;
    let options = "connect_query='SELECT pg_advisory_xact_lock(1)'";
    pooler.change_router_file(|file| file["quorate"]["router"]["databases"]["postgres"] = options.into())?;
    pooler.start_both(&cluster).await?;
    let (busy, waiting) = (pooler.connect("postgres").await?, pooler.connect("postgres").await?);
    // The only server connection is taken, and the login of a second one waits for this lock.
    let locker = postgres::connect(&old.postgres, TargetSessionAttrs::Any, WAIT_TIMEOUT).await?;
    locker.batch_execute("SELECT pg_advisory_lock(1)").await?;
    busy.batch_execute("BEGIN").await?;
    let switch = async {
        poll::until("a login waits", WAIT_TIMEOUT, async || {
            ensure!(old.ask("SELECT count(*) FROM pg_locks WHERE NOT granted").await? != "0", "none does");
            Ok(())
        })
        .await?;
        let commit = async {
            eventually_logs(&pooler, "holding clients").await?;
            // The limit that stops further logins is restored, also by the router's successor.
            eventually_limits_connections(&pooler, "1").await?;
            pooler.kill_router().await?;
            pooler.start_router()?;
            locker.batch_execute("SELECT pg_advisory_unlock(1)").await?;
            eventually_paused(&pooler, true).await?;
            eventually_limits_connections(&pooler, "77").await?;
            Ok(busy.batch_execute("COMMIT").await?)
        };
        tokio::try_join!(switch_over(&cluster, old), commit)
    };
    let write = async { Ok(timeout(WAIT_TIMEOUT, waiting.batch_execute("CREATE TABLE routed ()")).await??) };
    tokio::try_join!(switch, write)?;
    cluster.finish(Loss::None).await
}

#[scenario(ci(etcd), safety)]
async fn failover_drops_connections_and_store_outage_keeps_route(store: StoreKind) -> Result<()> {
    if lacks_pgbouncer() {
        return Ok(());
    }
    let mut cluster = Cluster::builder().store(store).dynamic(&json!({"failsafe_mode": true})).assemble().await?;
    cluster.start_all()?;
    cluster.eventually_settled().await?;
    cluster.begin_checking().await?;
    let pooler = Pooler::start(&cluster, 1).await?;
    let old = cluster.leader().await?;
    let session = pooler.connect("postgres").await?;
    session.batch_execute("BEGIN; SELECT").await?;
    // The connections to a frozen node stay open.
    process::signal_all(&process::working_in(&old.directory), Signal::SIGSTOP);
    ensure!(timeout(WAIT_TIMEOUT, session.batch_execute("COMMIT")).await?.is_err(), "a frozen server has committed");
    old.kill().await?;
    let new = cluster.eventually_leader_other_than(old).await?;
    pooler.eventually_routes_to(new).await?;
    old.start()?;
    cluster.eventually_follows(old, new).await?;

    // A router that has never reached the store leaves the route alone.
    pooler.kill_router().await?;
    let route = fs::read_to_string(&pooler.include)?;
    let nowhere = cluster.sandbox().network().free(99, 2379)?.to_string();
    pooler.change_router_file(|file| settings::replace_store_section(file, "etcd3", json!({"hosts": nowhere})))?;
    pooler.start_router()?;
    eventually_logs(&pooler, "cannot read the store, keeping the last route").await?;
    ensure!(fs::read_to_string(&pooler.include)? == route);
    pooler.connect("postgres").await?.batch_execute("CREATE TABLE routed ()").await?;
    cluster.finish(Loss::PRIMARY_CRASH).await
}

// ---- switchovers that stop at a chosen step

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// PgBouncer is paused, and a transaction is open.
    Draining,
    /// PgBouncer has drained, and the primary is about to stop.
    Stopping,
    /// The candidate holds the lock, and is about to be promoted.
    Promoting,
}

const STEPS: [Step; 3] = [Step::Draining, Step::Stopping, Step::Promoting];

/// Returns the path of a file that blocks the hook of `step` for as long as the file exists.
fn gate(cluster: &Cluster, step: Step) -> Result<PathBuf> {
    Ok(cluster.sandbox().make("gates")?.join(format!("{step:?}")))
}

async fn gated_cluster(store: StoreKind, drain_timeout: u64, hold_timeout: u64) -> Result<(Cluster, Pooler)> {
    let dynamic = json!({"quorate": {"drain_timeout": drain_timeout, "hold_timeout": hold_timeout}});
    let mut cluster = Cluster::builder().store(store).times(Times::steady()).dynamic(&dynamic).assemble().await?;
    let hook = |step| {
        Ok::<_, anyhow::Error>(format!("sh -c 'while [ -e $0 ]; do touch $0.reached; sleep 0.1; done' {}", gate(&cluster, step)?.display()))
    };
    let hooks = json!({"postgresql": {"before_stop": hook(Step::Stopping)?, "pre_promote": hook(Step::Promoting)?}});
    for node in cluster.nodes() {
        node.change_file(|file| settings::merge(file, &hooks))?;
    }
    cluster.start_all()?;
    cluster.eventually_settled().await?;
    cluster.begin_checking().await?;
    let pooler = Pooler::start(&cluster, 1).await?;
    Ok((cluster, pooler))
}

/// Requests a switchover, calls `fault` at `step` with the node that acts in it, and returns the leader of the settled cluster.
async fn switch_over_with<'a>(
    cluster: &'a Cluster,
    pooler: &Pooler,
    old: &'a Node,
    step: Step,
    fault: impl AsyncFnOnce(&Node) -> Result<()>,
) -> Result<&'a Node> {
    let (candidate, gate) = (cluster.another(old)?, gate(cluster, step)?);
    eventually_registered(pooler, old).await?;
    fs::write(&gate, "")?;
    let _ = fs::remove_file(gate.with_extension("reached"));
    let session = pooler.connect("postgres").await?;
    session.batch_execute(if step == Step::Draining { "BEGIN; SELECT" } else { "SELECT" }).await?;
    let interfere = async {
        eventually_paused(pooler, true).await?;
        if step != Step::Draining {
            poll::until(&format!("the switchover is at {step:?}"), WAIT_TIMEOUT, async || {
                Ok(fs::metadata(gate.with_extension("reached"))?)
            })
            .await?;
        }
        fault(if step == Step::Promoting { candidate } else { old }).await?;
        Ok::<_, anyhow::Error>(fs::remove_file(&gate)?)
    };
    // The request fails if its agent is killed, but it stays in the store.
    let (_, interfered) = tokio::join!(cluster.switchover(old, &old.name, Some(&candidate.name)), interfere);
    interfered?;
    cluster.eventually_leader_other_than(old).await?;
    cluster.eventually_settled().await
}

async fn switch_over<'a>(cluster: &'a Cluster, old: &'a Node) -> Result<&'a Node> {
    let response = poll::until("a switchover has a candidate", WAIT_TIMEOUT, async || {
        let response = cluster.switchover(old, &old.name, None).await?;
        ensure!(response.status != 412, "{response:?}");
        Ok(response)
    });
    let response = response.await?;
    ensure!(response.status == 200, "{response:?}");
    cluster.eventually_settled().await
}

async fn eventually_has_synchronous_standby(cluster: &Cluster) -> Result<()> {
    let leader = cluster.eventually_settled().await?;
    poll::until("a standby is synchronous", WAIT_TIMEOUT, async || {
        ensure!(leader.get("/cluster").await?.body.contains("sync_standby"), "none is");
        Ok(())
    })
    .await
}

// ---- the router and its PgBouncer

async fn eventually_paused(pooler: &Pooler, paused: bool) -> Result<()> {
    let what = format!("paused is {paused}");
    let wait = poll::until(&what, WAIT_TIMEOUT, async || {
        ensure!(pooler.is_paused().await? == paused, "it is not");
        Ok(())
    });
    wait.await.with_context(|| pooler.router_log())
}

async fn eventually_limits_connections(pooler: &Pooler, limit: &str) -> Result<()> {
    poll::until(&format!("max_db_connections is {limit}"), WAIT_TIMEOUT, async || {
        ensure!(pooler.console("SHOW CONFIG").await?.iter().any(|row| row["key"] == "max_db_connections" && row["value"] == limit));
        Ok(())
    })
    .await
}

/// Waits until PgBouncer has the address of `node`, whether or not it is paused.
async fn eventually_points_at(pooler: &Pooler, node: &Node) -> Result<()> {
    poll::until(&format!("PgBouncer points at {}", node.name), WAIT_TIMEOUT, async || {
        let databases = pooler.console("SHOW DATABASES").await?;
        let host = node.postgres.address.ip().to_string();
        ensure!(databases.iter().any(|row| row["name"] == "postgres" && row["host"] == host), "{databases:?}");
        Ok(())
    })
    .await
}

async fn eventually_logs(pooler: &Pooler, text: &str) -> Result<()> {
    poll::until(&format!("the router logs {text:?}"), WAIT_TIMEOUT, async || {
        ensure!(pooler.router_log().contains(text), "{}", pooler.router_log());
        Ok(())
    })
    .await
}

/// Waits until the last line about the agent of `node` in the router's log is a success.
async fn eventually_registered(pooler: &Pooler, node: &Node) -> Result<()> {
    poll::until(&format!("{} knows the router", node.name), WAIT_TIMEOUT, async || {
        let log = pooler.router_log();
        let last = log.lines().rfind(|line| line.contains(&format!("the agent of {}", node.name)));
        ensure!(last.is_some_and(|line| line.contains("connected to")), "{last:?}");
        Ok(())
    })
    .await
}

/// Stops the router gracefully. It unregisters after its last pass.
async fn stop_router(pooler: &Pooler, leader: &Node) -> Result<()> {
    let departures = || leader.read_log().matches(".ini disconnected").count();
    let before = departures();
    pooler.signal_router(Signal::SIGTERM)?;
    poll::until("the router has left", WAIT_TIMEOUT, async || {
        ensure!(departures() > before && pooler.signal_router(Signal::SIGCONT).is_err(), "it has not");
        Ok(())
    })
    .await
}

/// Clients that run transactions without retries. The first error ends the test.
struct Clients {
    tasks: JoinSet<Result<()>>,
    committed: Vec<Arc<AtomicU64>>,
    stop: Arc<AtomicBool>,
}

impl Clients {
    const WRITE: &'static str = "INSERT INTO routed DEFAULT VALUES";

    async fn start(poolers: &[Pooler]) -> Result<Self> {
        let mut clients = Self { tasks: JoinSet::new(), committed: Vec::new(), stop: Arc::default() };
        for pooler in poolers.iter().chain(poolers) {
            clients.add(pooler, "postgres", Self::WRITE).await?;
        }
        Ok(clients)
    }

    async fn add(&mut self, pooler: &Pooler, database: &str, work: &'static str) -> Result<()> {
        let (session, committed, stop) = (pooler.connect(database).await?, Arc::<AtomicU64>::default(), Arc::clone(&self.stop));
        self.committed.push(Arc::clone(&committed));
        self.tasks.spawn(async move {
            while !stop.load(Ordering::Relaxed) {
                // A transaction is open most of the time.
                for statement in ["BEGIN", work, "SELECT pg_sleep(0.05)", "COMMIT"] {
                    session.batch_execute(statement).await.context(statement)?;
                }
                committed.fetch_add(1, Ordering::Relaxed);
            }
            Ok(())
        });
        Ok(())
    }

    /// Waits until each client has committed again.
    async fn eventually_progress(&mut self) -> Result<()> {
        let counts = || self.committed.iter().map(|count| count.load(Ordering::Relaxed)).collect::<Vec<_>>();
        let before = counts();
        let progress = poll::until("every client commits", WAIT_TIMEOUT, async || {
            ensure!(counts().iter().zip(&before).all(|(now, before)| now > before), "{:?} after {before:?}", counts());
            Ok(())
        });
        tokio::select! {
            biased;
            Some(ended) = self.tasks.join_next() => ended?,
            progress = progress => progress,
        }
    }

    /// Returns the number of acknowledged transactions.
    async fn finish(self) -> Result<u64> {
        self.stop.store(true, Ordering::Relaxed);
        timeout(WAIT_TIMEOUT, self.tasks.join_all()).await?.into_iter().collect::<Result<()>>()?;
        Ok(self.committed.iter().map(|count| count.load(Ordering::Relaxed)).sum())
    }
}
