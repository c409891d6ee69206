//! One run: a cluster, its clients, and round after round of faults.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use store_servers::Network;
use tests::checker::Pace;
use tests::settings::Times;
use tests::{Agent, Cluster, Loss, StoreKind, namespaces, poll};
use tokio::time::{Instant, sleep};

use crate::Wanted;
use crate::faults::{self, Fault, What};
use crate::report::Report;
use crate::strike::{self, Cure, Faults};

/// How the run ended, if nothing went wrong that should not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ended {
    Clean,
    Interrupted,
}

/// How the cluster replicates.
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

    /// What may be lost.
    const fn loss(self) -> Loss {
        match self {
            // A primary may be cut off from its standbys for long before it dies; what it acknowledged meanwhile is gone. But nothing before that.
            Self::Async => Loss::UnreplicatedTail(Duration::MAX),
            Self::On | Self::Strict | Self::Quorum => Loss::None,
        }
    }
}

/// What the time of a recovery is made of: `docs/safety.md` says why.
fn bound(times: Times) -> Duration {
    times.ttl + times.retry_timeout + times.loop_wait * 6 + SILENCE + OF_POSTGRESQL
}

/// After this time without a word replication connections are given up.
const SILENCE: Duration = Duration::from_secs(5);

/// What PostgreSQL needs on a busy machine for being stopped, recovered, rewound or copied, and promoted.
const OF_POSTGRESQL: Duration = Duration::from_secs(30);

/// Runs until the time is over, something is wrong, or somebody has seen enough.
pub(crate) async fn run(wanted: Wanted) -> Result<Ended> {
    let Wanted { seed, store, mode, span } = wanted;
    let store_name = if store == StoreKind::Raft { "raft" } else { "etcd3" };
    let again = format!("make chaos SEED={seed} MINUTES={} STORE={store_name} MODE={}", span.as_secs_f64() / 60.0, mode.name());
    println!("{again}\n");
    namespaces::connect(&Network::private(), &strike::hosts(store), &strike::proxies())?;
    let mut cluster = builder(wanted).assemble().await?;
    println!("everything is in {}", cluster.sandbox().directory().display());
    let mut report = Report::default();
    let ended = tokio::select! {
        ended = rounds(&mut cluster, wanted, &mut report) => Some(ended),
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
            println!("clean: {again}");
            Ok(Ended::Clean)
        }
        Err(error) => {
            println!("FAILED: {again}\nThe logs are in {directory}");
            Err(error)
        }
    }
}

fn builder(wanted: Wanted) -> tests::cluster::Builder {
    let subnet = format!("{}/24", Network::private().address(0));
    let servers = if wanted.store == StoreKind::Raft { 1 } else { faults::STORE_SERVERS };
    let mut builder = Cluster::builder()
        .agent(Agent::Quorate)
        .store(wanted.store)
        .store_servers(servers)
        .members(strike::NODES)
        .in_namespaces()
        .keep_if_failed()
        .pace(Pace { rows: Duration::from_millis(50), samples: Some(Duration::from_millis(300)) })
        .dynamic(&wanted.mode.settings())
        .dynamic(&json!({"postgresql": {
            // A node that was hit while it was rewound is built anew, as nobody is there who could do it.
            "remove_data_directory_on_rewind_failure": true,
            "remove_data_directory_on_diverged_timelines": true,
            "parameters": {
                // Clients that have given up still wait in the server for their synchronous standbys.
                "max_connections": 200,
                // Whoever wants to go on soon after a partition must notice soon that a connection is dead: the default is a minute.
                "wal_sender_timeout": SILENCE.as_secs().to_string() + "s",
                "wal_receiver_timeout": SILENCE.as_secs().to_string() + "s",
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
    for node in 0..strike::NODES {
        builder = builder.volume_of(node, "500m");
    }
    if faults::has_delays(wanted.seed) { builder.with_links() } else { builder }
}

/// Tells what happens, with the time since the first row.
struct Story {
    began: Instant,
    writer: Option<(String, u32)>,
}

impl Story {
    fn tell(&self, what: &str) {
        println!("[{:>7.1} s] {what}", self.began.elapsed().as_secs_f64());
    }

    /// Goes on until `moment`, and tells meanwhile who takes writes.
    async fn watch_until(&mut self, moment: Instant, cluster: &Cluster) -> Result<()> {
        loop {
            let writer = cluster.history()?.last_writer();
            if let Some((name, timeline)) = writer.as_ref().filter(|_| writer != self.writer) {
                self.tell(&format!("{name} takes writes on timeline {timeline}"));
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

async fn rounds(cluster: &mut Cluster, wanted: Wanted, report: &mut Report) -> Result<()> {
    cluster.start_all()?;
    cluster.eventually_settled().await?;
    cluster.begin_checking().await?;
    let cluster = &*cluster;
    let mut story = Story { began: Instant::now(), writer: None };
    while story.began.elapsed() < wanted.span {
        let faults = faults::round(wanted.seed, report.rounds, wanted.store);
        let ended = one_round(cluster, wanted, &faults, &mut story, report).await;
        // Also of a round that fails.
        report.rounds += 1;
        report.span = story.began.elapsed();
        report.without_writes = cluster.history()?.longest_gap_since(story.began);
        report.promotions = cluster.history()?.timelines().saturating_sub(1);
        report.acknowledged = cluster.history()?.count();
        ended?;
    }
    // What the last faults have left under way ends by its deadline. After that nobody steps down any more.
    sleep(cluster.times.ttl + cluster.times.retry_timeout).await;
    Ok(())
}

async fn one_round(cluster: &Cluster, wanted: Wanted, faults: &[Fault], story: &mut Story, report: &mut Report) -> Result<()> {
    let began = Instant::now();
    let mut trouble = Faults::of(cluster, wanted.store);
    let only_switchovers = faults.iter().all(|fault| matches!(fault.what, What::Switchover { stalled: false, .. } | What::Stutter { .. }));
    let discarded = discards(cluster);
    let mut to_come = faults.iter().peekable();
    let mut cures: Vec<(Instant, String, Cure)> = Vec::new();
    loop {
        let next = to_come.peek().map(|fault| began + fault.at);
        let over = cures.iter().map(|(due, ..)| *due).min();
        let Some(due) = next.into_iter().chain(over).min() else { break };
        story.watch_until(due, cluster).await?;
        if let Some(index) = cures.iter().position(|(moment, ..)| *moment == due) {
            let (_, what, cure) = cures.swap_remove(index);
            story.tell(&format!("over: {what}"));
            trouble.end(cure).await?;
        } else if let Some(fault) = to_come.next()
            && let Some((what, cure)) = begin(&mut trouble, cluster, fault, story).await?
        {
            *report.faults.entry(fault.what.kind()).or_default() += 1;
            cures.push((Instant::now() + fault.lasts, what, cure));
        }
    }
    // Who was killed runs again. Whoever does not has ended by itself, and is started as an init system would.
    for node in cluster.nodes().iter().filter(|node| !node.is_agent_running()) {
        story.tell(&format!("the agent of {} has ended by itself", node.name));
        node.start()?;
    }
    recover(cluster, wanted.mode, story, report).await?;
    if only_switchovers {
        let now = discards(cluster);
        ensure!(now == discarded, "a node was rewound or reinitialized after a clean switchover");
    }
    trouble.check_orphans().await
}

/// How often nodes have been rewound or reinitialized.
fn discards(cluster: &Cluster) -> usize {
    let count = |log: String| ["pg_rewind exit code", "Removing data directory"].map(|line| log.matches(line).count());
    cluster.nodes().iter().flat_map(|node| count(node.read_log())).sum()
}

/// Lets a fault begin, and says what it is, unless there is nothing to hit.
async fn begin(trouble: &mut Faults<'_>, cluster: &Cluster, fault: &Fault, story: &Story) -> Result<Option<(String, Cure)>> {
    let (node, what) = match fault.what.whom() {
        None => (0, fault.what.to_string()),
        Some(whom) => {
            let node = trouble.find(whom)?;
            let role = if whom == faults::Whom::Leader { ", which leads," } else { "" };
            (node, format!("{}{role} {}", cluster.nodes()[node].name, fault.what))
        }
    };
    let begun = trouble.begin(fault.what, node).await?;
    if begun.is_some() {
        story.tell(&format!("{what}, for {:.1} s", fault.lasts.as_secs_f64()));
    }
    Ok(begun.map(|cure| (what, cure)))
}

/// Waits until the cluster works again, and checks what has happened so far.
async fn recover(cluster: &Cluster, mode: Mode, story: &mut Story, report: &mut Report) -> Result<()> {
    let healed = Instant::now();
    let limit = bound(cluster.times);
    let before = cluster.history()?.count();
    poll::until("clients can write after the faults", limit, async || {
        let now = cluster.history()?.count();
        (now > before).then_some(()).context("not a single row")
    })
    .await?;
    let writes = healed.elapsed();
    story.watch_until(Instant::now(), cluster).await?;
    let left = limit.saturating_sub(writes);
    // A switchover that waited for its candidate may stop the leader only now.
    poll::until("the cluster has settled", left, async || {
        // Every promotion copies the current WAL segment. The copies fill the volume unless the cluster moves past that segment.
        cluster.settled_within(left).await?.ask("SELECT pg_switch_wal()").await
    })
    .await?;
    let complete = healed.elapsed();
    story.tell(&format!("recovered: writes after {:.1} s, complete after {:.1} s", writes.as_secs_f64(), complete.as_secs_f64()));
    report.until_writes = report.until_writes.max(writes);
    report.until_complete = report.until_complete.max(complete);
    report.lost = cluster.check_so_far(mode.loss()).await?;
    Ok(())
}
