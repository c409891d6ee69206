//! Measures many elections on one client: the cost of each, and whether handovers stay fast.
//!
//! Each election has a leader on one client and a waiting candidate on another, both in this process, at ttl 30.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dcs_core::adapter::KeyValueDcs;
use dcs_core::election::{Election, Leadership};
use dcs_core::fault::{FaultyStore, Plan};
use dcs_core::keys::ClusterPath;
use dcs_core::registry::{Participant, Registry, Store};
use dcs_core::{BootClock, KeyValueStore, Timing};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

const COUNTS: [usize; 2] = [100, 1_000];
/// The measurement window, which covers three renewals of each lock.
const MEASUREMENT_WINDOW: Duration = Duration::from_secs(30);
const HAND_OVERS: usize = 9;
const TIMEOUT: Duration = Duration::from_secs(120);

/// Measures one store in this process, or each store in a separate process, because memory freed by one would hide the growth of the next.
pub(crate) async fn run(store: Option<&str>) -> Result<()> {
    let Some(store) = store else {
        println!(
            "| store | elections | memory, MiB | calls/s | median hand-over, ms | locks lost |\n| --- | --- | --- | --- | --- | --- |"
        );
        for store in ["raft", "etcd3", "consul", "zookeeper"] {
            let status = tokio::process::Command::new(std::env::current_exe()?).args(["--elections-on", store]).status().await?;
            ensure!(status.success(), "the elections on {store} failed");
        }
        return Ok(());
    };
    let registry = Registry::new()
        .with(dcs_raft::RaftFactory::new())
        .with(dcs_etcd::EtcdFactory::new())
        .with(dcs_consul::ConsulFactory::new())
        .with(dcs_zookeeper::ZooKeeperFactory::new());
    let (directory, servers) = (
        tempfile::tempdir()?,
        match store {
            "etcd3" => Some(store_servers::etcd::Options::default().start().await?),
            "consul" => Some(store_servers::consul::Options::default().start().await?),
            "zookeeper" => Some(store_servers::zookeeper::Options::default().start().await?),
            _ => None,
        },
    );
    let network = store_servers::network::Network::claim()?;
    let (address, own_node) = match &servers {
        Some(servers) => (servers.hosts().first().cloned().context("a server")?, String::new()),
        None => {
            let address = network.free(1, 5010)?;
            (address.to_string(), format!("?self_addr={address}&data_dir={}", directory.path().display()))
        }
    };
    let url = format!("{store}://{address}");
    measure(store, &registry.open_url(&format!("{url}{own_node}")).await?, &registry.open_url(&url).await?).await
}

/// One election, with its leader and a waiting candidate.
struct Pair {
    _leader: Election,
    leadership: Leadership,
    waiting: JoinHandle<Result<Leadership>>,
}

async fn measure(name: &str, first: &Store, second: &Store) -> Result<()> {
    let calls = Plan::new(TIMEOUT);
    let counted = |store: &Store| -> Result<Arc<dyn KeyValueStore>> {
        let client = store.dcs(&Participant::new("bench", "", Timing::default())).key_value_store();
        Ok(FaultyStore::new(client.context("a key-value store")?, calls.clone()))
    };
    let clients = [counted(first)?, counted(second)?];
    let mut pairs = vec![pair(&clients, 0).await?];
    let (before, mut next) = (resident_mib()?, 1);
    for count in COUNTS {
        let numbers = next..next + count - pairs.len();
        next = numbers.end;
        pairs.extend(futures::future::try_join_all(numbers.map(|number| pair(&clients, number))).await?);
        sleep(Timing::default().loop_wait).await;
        let called = calls.calls();
        sleep(MEASUREMENT_WINDOW).await;
        let (rate, memory) = ((calls.calls() - called) / MEASUREMENT_WINDOW.as_secs(), resident_mib()? - before);
        let lost = pairs.iter().filter(|pair| pair.leadership.lease().is_err()).count();
        let mut took = Vec::new();
        for pair in pairs.drain(..HAND_OVERS) {
            // Consul's watch delivers at most ten responses per second.
            sleep(Duration::from_millis(300)).await;
            let begun = Instant::now();
            pair.leadership.resign().await?;
            let leadership = timeout(TIMEOUT, pair.waiting).await???;
            took.push(begun.elapsed());
            leadership.resign().await?;
        }
        took.sort();
        println!("| {name} | {count} | {memory:.1} | {rate} | {} | {lost} |", took[HAND_OVERS / 2].as_millis());
    }
    Ok(())
}

async fn pair(clients: &[Arc<dyn KeyValueStore>; 2], number: usize) -> Result<Pair> {
    let join = |client: &Arc<dyn KeyValueStore>, name: &str| {
        let path = ClusterPath::new(None, &format!("job-{number}"));
        let dcs = KeyValueDcs::new(Arc::clone(client), Arc::new(BootClock), path, name.into(), Timing::default());
        Election::builder(Arc::new(dcs), name).start()
    };
    let leader = join(&clients[0], "first")?;
    let leadership = timeout(TIMEOUT, leader.campaign()).await??;
    let candidate = join(&clients[1], "second")?;
    Ok(Pair { _leader: leader, leadership, waiting: tokio::spawn(async move { Ok(candidate.campaign().await?) }) })
}

fn resident_mib() -> Result<f64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let kib = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.trim().strip_suffix(" kB")?.parse::<f64>().ok());
    Ok(kib.context("no RssAnon in /proc/self/status")? / 1024.0)
}
