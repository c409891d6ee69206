//! Measures an idle cluster's load on its store, in requests per minute and member, from the store's own counters.
//!
//! The cluster has the default settings: ttl 30, loop_wait 10 and three members. The servers' background requests are measured first,
//! without agents, and subtracted.
//!
//! Both agents write to the store when a member's WAL position advances. PostgreSQL writes WAL unpredictably soon after its first start,
//! which could skew one agent's count. Counting therefore starts once the WAL is idle, and is repeated if the WAL advanced meanwhile.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use tests::poll::{self, WAIT_TIMEOUT};
use tests::settings::Times;
use tests::{Agent, Cluster, Node, StoreKind};
use tokio::time::{Instant, sleep};

/// The request rates on one kind of store.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rates {
    /// The store.
    pub(crate) store: StoreKind,
    /// Quorate's requests per minute and member.
    pub(crate) ours: f64,
    /// Patroni's requests per minute and member.
    pub(crate) theirs: f64,
}

/// Measures one store with both agents.
pub(crate) async fn compare_request_rates(store: StoreKind, span: Duration) -> Result<Rates> {
    let ours = idle_request_rate(Agent::Quorate, store, span).await?;
    println!("{:>10}: Quorate {ours:.1} requests per minute and member", store.name());
    let theirs = idle_request_rate(Agent::Patroni, store, span).await?;
    println!("{:>10}: Patroni {theirs:.1} requests per minute and member", store.name());
    Ok(Rates { store, ours, theirs })
}

async fn idle_request_rate(agent: Agent, store: StoreKind, span: Duration) -> Result<f64> {
    let times = Times::patroni_defaults();
    let cluster = Cluster::builder().agent(agent).store(store).times(times).assemble().await?;
    let background = per_minute(&cluster, span / 2).await?;
    cluster.start_all()?;
    let primary = cluster.eventually_settled().await?;
    let mut rate = None;
    for _ in 0..MAX_ATTEMPTS {
        let position = wait_until_wal_idle(primary).await?;
        // Lets every member publish its final WAL position.
        sleep(times.loop_wait * 2).await;
        let counted = per_minute(&cluster, span).await?;
        if wal_position(primary).await? == position {
            rate = Some(counted);
            break;
        }
    }
    let Some(rate) = rate else { bail!("PostgreSQL writes all the time, although nobody uses it") };
    let members = u32::try_from(cluster.nodes().len())?;
    cluster.finish_unchecked();
    Ok((rate - background) / f64::from(members))
}

/// Maximum number of attempts to count requests while no WAL is written.
const MAX_ATTEMPTS: usize = 3;

/// The interval at which PostgreSQL logs a snapshot of running transactions, if WAL was written since the last one.
const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(15);

/// Forces pending WAL writes with a checkpoint, then waits until the WAL position stops advancing. Returns that position.
async fn wait_until_wal_idle(primary: &Node) -> Result<String> {
    primary.execute("CHECKPOINT").await?;
    poll::until("nothing is written any more", WAIT_TIMEOUT, async || {
        let before = wal_position(primary).await?;
        sleep(SNAPSHOT_INTERVAL + Duration::from_secs(1)).await;
        ensure!(wal_position(primary).await? == before, "more than {before}");
        Ok(before)
    })
    .await
}

/// Returns the current WAL insert position.
async fn wal_position(primary: &Node) -> Result<String> {
    primary.ask("SELECT pg_current_wal_insert_lsn()").await
}

async fn per_minute(cluster: &Cluster, span: Duration) -> Result<f64> {
    let (before, began) = (cluster.store.requests().await?, Instant::now());
    // This sleep is the measurement window, not a wait for a condition.
    sleep(span).await;
    let counted = u32::try_from(cluster.store.requests().await? - before)?;
    Ok(f64::from(counted) * 60.0 / began.elapsed().as_secs_f64())
}
