//! One chaos run: a cluster, its clients and repeated rounds of faults.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use store_servers::Network;
use tests::checker::Pace;
use tests::settings::Times;
use tests::{Agent, Cluster, Loss, StoreKind, namespaces, poll};
use tokio::time::{Instant, sleep};

use crate::Options;
use crate::faults::{self, Fault, FaultKind};
use crate::inject::{self, Injector, Revert};
use crate::report::Report;

/// How a run ended when no check failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ended {
    Clean,
    Interrupted,
}

/// The cluster's replication mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    Async,
    On,
    Strict,
    Quorum,
}

impl Mode {
    const ALL: [Self; 4] = [Self::Async, Self::On, Self::Strict, Self::Quorum];

    pub(crate) fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|mode| mode.name() == name)
    }

    const fn name(self) -> &'static str {
        match self {
            Self::Async => "async",
            Self::On => "on",
            Self::Strict => "strict",
            Self::Quorum => "quorum",
        }
    }

    fn settings(self) -> Value {
        match self {
            Self::Async => json!({}),
            Self::On => json!({"synchronous_mode": true}),
            Self::Strict => json!({"synchronous_mode": true, "synchronous_mode_strict": true}),
            Self::Quorum => json!({"synchronous_mode": "quorum"}),
        }
    }

    /// Returns the loss of acknowledged rows that this mode allows.
    const fn loss(self) -> Loss {
        match self {
            // A primary may be partitioned from its standbys for a long time before it dies. The rows that it acknowledged in that time may
            // be lost, but no earlier ones.
            Self::Async => Loss::UnreplicatedTail(Duration::MAX),
            Self::On | Self::Strict | Self::Quorum => Loss::None,
        }
    }
}

/// Returns the time within which clients can write and all nodes follow one leader, after the faults have ended. Its terms are:
///
/// - `ttl`: the lock of a leader that failed just after a renewal must expire.
/// - `retry_timeout`: a store operation in flight must time out.
/// - Six times `loop_wait`: at worst, six steps each wait for the next cycle. They are seeing the free lock, winning the election,
///   promoting, following, proving a synchronous standby and listing it.
/// - The replication timeout: after a partition, both ends of a replication connection wait this long before they close it.
/// - PostgreSQL's own time.
///
/// The limit assumes that diverged nodes can be rewound or reinitialized, and that no operator is needed. `primary_race_backoff` would add
/// to it, and a store rollback, a manual promotion or a failed switchover can add up to one `ttl`.
fn recovery_limit(times: Times) -> Duration {
    times.ttl + times.retry_timeout + times.loop_wait * 6 + REPLICATION_TIMEOUT + POSTGRES_RECOVERY_TIME
}

/// The time after which an unresponsive replication connection is closed.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(5);

/// The time that PostgreSQL needs on a busy machine to stop, recover, rewind or clone, and promote.
const POSTGRES_RECOVERY_TIME: Duration = Duration::from_secs(30);

/// Runs until the requested time has elapsed, a check fails or the user interrupts.
pub(crate) async fn run(options: Options) -> Result<Ended> {
    let Options { seed, store, mode, span } = options;
    let store_name = if store == StoreKind::Raft { "raft" } else { "etcd3" };
    let replay_command = format!("make chaos SEED={seed} MINUTES={} STORE={store_name} MODE={}", span.as_secs_f64() / 60.0, mode.name());
    println!("{replay_command}\n");
    namespaces::connect(&Network::private(), &inject::hosts(store), &inject::proxies())?;
    let mut cluster = builder(options).assemble().await?;
    println!("everything is in {}", cluster.sandbox().directory().display());
    let mut report = Report::default();
    let ended = tokio::select! {
        ended = rounds(&mut cluster, options, &mut report) => Some(ended),
        interrupted = poll::interrupted() => {
            interrupted?;
            None
        }
    };
    let Some(ended) = ended else {
        println!("\nStopping everything.");
        cluster.finish_unchecked();
        return Ok(Ended::Interrupted);
    };
    let directory = cluster.sandbox().directory().display().to_string();
    let ended = match ended {
        Ok(()) => cluster.finish(mode.loss()).await,
        Err(error) => {
            drop(cluster);
            Err(error)
        }
    };
    println!("\n{report}");
    match ended {
        Ok(()) => {
            println!("clean: {replay_command}");
            Ok(Ended::Clean)
        }
        Err(error) => {
            println!("FAILED: {replay_command}\nThe logs are in {directory}");
            Err(error)
        }
    }
}

fn builder(options: Options) -> tests::cluster::Builder {
    let subnet = format!("{}/24", Network::private().address(0));
    let servers = if options.store == StoreKind::Raft { 1 } else { faults::STORE_SERVERS };
    let mut builder = Cluster::builder()
        .agent(Agent::Quorate)
        .store(options.store)
        .store_servers(servers)
        .members(inject::NODES)
        .in_namespaces()
        .with_slowness()
        .keep_if_failed()
        .pace(Pace { rows: Duration::from_millis(50), samples: Some(Duration::from_millis(300)) })
        .dynamic(&options.mode.settings())
        .dynamic(&json!({"postgresql": {
            // Reinitializes a node whose rewind was interrupted by a fault, because no operator is available to do it.
            "remove_data_directory_on_rewind_failure": true,
            "remove_data_directory_on_diverged_timelines": true,
            "parameters": {
                // Backends of clients that have timed out keep waiting for their synchronous standbys.
                "max_connections": 200,
                // Fast recovery from a partition requires fast detection of dead connections. The default is one minute.
                "wal_sender_timeout": REPLICATION_TIMEOUT.as_secs().to_string() + "s",
                "wal_receiver_timeout": REPLICATION_TIMEOUT.as_secs().to_string() + "s",
                "wal_keep_size": "48MB",
                "min_wal_size": "32MB",
                "max_wal_size": "64MB",
            },
        }}))
        .local(&json!({"postgresql": {"pg_hba": [
            "local all all trust",
            format!("host all all {subnet} scram-sha-256"),
            format!("host replication replicator {subnet} scram-sha-256"),
        ]}}));
    for node in 0..inject::NODES {
        builder = builder.volume_of(node, "500m");
    }
    if faults::has_delays(options.seed) { builder.with_links() } else { builder }
}

/// Prints events with the time elapsed since the first row.
struct EventLog {
    began: Instant,
    writer: Option<(String, u32)>,
}

impl EventLog {
    fn log(&self, what: &str) {
        println!("[{:>7.1} s] {what}", self.began.elapsed().as_secs_f64());
    }

    /// Waits until `moment`, and logs each change of the node that accepts writes.
    async fn watch_until(&mut self, moment: Instant, cluster: &Cluster) -> Result<()> {
        loop {
            let writer = cluster.history()?.last_writer();
            if let Some((name, timeline)) = writer.as_ref().filter(|_| writer != self.writer) {
                self.log(&format!("{name} takes writes on timeline {timeline}"));
                self.writer.clone_from(&writer);
            }
            let left = moment.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(());
            }
            sleep(left.min(Duration::from_millis(200))).await;
        }
    }
}

async fn rounds(cluster: &mut Cluster, options: Options, report: &mut Report) -> Result<()> {
    cluster.start_all()?;
    cluster.eventually_settled().await?;
    cluster.begin_checking().await?;
    let cluster = &*cluster;
    let mut events = EventLog { began: Instant::now(), writer: None };
    while events.began.elapsed() < options.span {
        let faults = faults::round(options.seed, report.rounds, options.store);
        let ended = one_round(cluster, options, &faults, &mut events, report).await;
        // Updates the report even if the round failed.
        report.rounds += 1;
        report.span = events.began.elapsed();
        report.without_writes = cluster.history()?.longest_gap_since(events.began);
        report.promotions = cluster.history()?.timelines().saturating_sub(1);
        report.acknowledged = cluster.history()?.count();
        ended?;
    }
    // Lets operations still in flight from the last faults reach their deadlines. After that, no leader steps down.
    sleep(cluster.times.ttl + cluster.times.retry_timeout).await;
    Ok(())
}

async fn one_round(cluster: &Cluster, options: Options, faults: &[Fault], events: &mut EventLog, report: &mut Report) -> Result<()> {
    let began = Instant::now();
    let mut injector = Injector::of(cluster, options.store);
    let only_switchovers = faults.iter().all(|fault| {
        matches!(fault.what, FaultKind::Switchover { stalled: false, .. } | FaultKind::Stutter { .. } | FaultKind::SlowCheckpoints { .. })
    });
    let discarded = discards(cluster);
    let mut pending = faults.iter().peekable();
    let mut reverts: Vec<(Instant, String, Revert)> = Vec::new();
    loop {
        let next = pending.peek().map(|fault| began + fault.at);
        let over = reverts.iter().map(|(due, ..)| *due).min();
        let Some(due) = next.into_iter().chain(over).min() else { break };
        events.watch_until(due, cluster).await?;
        if let Some(index) = reverts.iter().position(|(moment, ..)| *moment == due) {
            let (_, what, revert) = reverts.swap_remove(index);
            events.log(&format!("over: {what}"));
            injector.end(revert).await?;
        } else if let Some(fault) = pending.next()
            && let Some((what, revert)) = begin(&mut injector, cluster, fault, events).await?
        {
            *report.faults.entry(fault.what.kind()).or_default() += 1;
            reverts.push((Instant::now() + fault.lasts, what, revert));
        }
    }
    // Killed agents have been restarted by now. Any agent that is still down exited by itself, so restart it as an init system would.
    for node in cluster.nodes().iter().filter(|node| !node.is_agent_running()) {
        events.log(&format!("the agent of {} has ended by itself", node.name));
        node.start()?;
    }
    recover(cluster, options.mode, events, report).await?;
    if only_switchovers {
        let now = discards(cluster);
        ensure!(now == discarded, "a node was rewound or reinitialized after a clean switchover");
    }
    injector.check_orphans().await
}

/// Counts the rewinds and reinitializations on all nodes.
fn discards(cluster: &Cluster) -> usize {
    let count = |log: String| ["pg_rewind exit code", "Removing data directory"].map(|line| log.matches(line).count());
    cluster.nodes().iter().flat_map(|node| count(node.read_log())).sum()
}

/// Injects and logs a fault. Returns `None` if its target does not exist.
async fn begin(injector: &mut Injector<'_>, cluster: &Cluster, fault: &Fault, events: &EventLog) -> Result<Option<(String, Revert)>> {
    let (node, what) = match fault.what.victim() {
        None => (0, fault.what.to_string()),
        Some(victim) => {
            let node = injector.find(victim)?;
            let role = if victim == faults::Target::Leader { ", which leads," } else { "" };
            (node, format!("{}{role} {}", cluster.nodes()[node].name, fault.what))
        }
    };
    let begun = injector.begin(fault.what, node).await?;
    if begun.is_some() {
        events.log(&format!("{what}, for {:.1} s", fault.lasts.as_secs_f64()));
    }
    Ok(begun.map(|revert| (what, revert)))
}

/// Waits until the cluster has recovered, and checks the history so far.
async fn recover(cluster: &Cluster, mode: Mode, events: &mut EventLog, report: &mut Report) -> Result<()> {
    let healed = Instant::now();
    let limit = recovery_limit(cluster.times);
    let before = cluster.history()?.count();
    poll::until("clients can write after the faults", limit, async || {
        let now = cluster.history()?.count();
        (now > before).then_some(()).context("not a single row")
    })
    .await?;
    let writes = healed.elapsed();
    events.watch_until(Instant::now(), cluster).await?;
    let left = limit.saturating_sub(writes);
    // A switchover that waited for its candidate may stop the leader only now.
    poll::until("the cluster has settled", left, async || {
        // Every promotion copies the current WAL segment. The copies fill the volume unless the cluster moves past that segment.
        cluster.settled_within(left).await?.ask("SELECT pg_switch_wal()").await
    })
    .await?;
    let complete = healed.elapsed();
    events.log(&format!("recovered: writes after {:.1} s, complete after {:.1} s", writes.as_secs_f64(), complete.as_secs_f64()));
    report.until_writes = report.until_writes.max(writes);
    report.until_complete = report.until_complete.max(complete);
    report.lost = cluster.check_so_far(mode.loss()).await?;
    Ok(())
}
