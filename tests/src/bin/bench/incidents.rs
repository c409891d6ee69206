//! How long a cluster takes no writes in each incident, beside Patroni.

use std::time::Duration;

use anyhow::Result;
use tests::incidents::{Incident, first_commit};
use tests::settings::Times;
use tests::{Agent, Cluster, StoreKind};

const TIMES: Times = Times { ttl: Duration::from_secs(20), loop_wait: Duration::from_secs(2), retry_timeout: Duration::from_secs(5) };
/// The fast profile.
pub(crate) const FAST: Times =
    Times { ttl: Duration::from_secs(5), loop_wait: Duration::from_secs(1), retry_timeout: Duration::from_secs(2) };
/// Longer than `wal_sender_timeout`.
const LIMIT: Duration = Duration::from_secs(65);

/// Each incident with Quorate's timings, its target in seconds and its number of runs. The README shows those with three.
const ROWS: [(&str, Incident, Times, u64, usize); 9] = [
    ("all of PostgreSQL hangs", Incident::ServerHangs, TIMES, 20, 3),
    ("only the postmaster hangs", Incident::PostmasterHangs, TIMES, 22, 1),
    ("the winner cannot promote", Incident::WinnerCannotPromote, TIMES, 10, 1),
    ("the winner's checkpointer is stuck, quorum mode", Incident::CheckpointerStuck, TIMES, 10, 3),
    ("synchronous standby frozen", Incident::StandbyFrozen, TIMES, 5, 3),
    ("synchronous standby's link drops packets", Incident::StandbyLinkDrops, TIMES, 5, 1),
    ("default_transaction_read_only=on, primary stops", Incident::ReadOnlyDefault, TIMES, 10, 1),
    ("node dies", Incident::NodeDies, TIMES, 21, 3),
    ("node dies, fast profile", Incident::NodeDies, FAST, 6, 3),
];

/// Prints the table. The two clusters of a run exist at the same time: they mostly wait.
pub(crate) async fn compare(version: &str) -> Result<()> {
    println!("Seconds until a new session commits, for each run. Three nodes, ttl 20, loop_wait 2, retry_timeout 5, etcd, fsync off.\n");
    println!("{:<50} {:>18} {:>18}  target", "", "Quorate", version);
    for (name, incident, times, target, runs) in ROWS {
        // Patroni does not accept the fast profile.
        let their_runs = if times.ttl == TIMES.ttl { runs } else { 0 };
        let (ours, theirs) =
            tokio::try_join!(outages(Agent::Quorate, times, incident, runs), outages(Agent::Patroni, times, incident, their_runs))?;
        let one = |outage: &Option<Duration>| outage.map_or(format!("> {}", LIMIT.as_secs()), |took| format!("{:.1}", took.as_secs_f64()));
        let shown = |all: &[Option<Duration>]| all.iter().map(one).collect::<Vec<_>>().join(", ");
        let reached = ours.iter().all(|outage| outage.is_some_and(|took| took <= Duration::from_secs(target)));
        println!("{name:<50} {:>18} {:>18}  {}", shown(&ours), shown(&theirs), crate::table::verdict(reached, &format!("≤ {target} s")));
    }
    Ok(())
}

async fn outages(agent: Agent, times: Times, incident: Incident, runs: usize) -> Result<Vec<Option<Duration>>> {
    let mut all = Vec::new();
    for _ in 0..runs {
        all.push(outage(agent, times, incident).await?);
    }
    Ok(all)
}

async fn outage(agent: Agent, times: Times, incident: Incident) -> Result<Option<Duration>> {
    let cluster = incident.prepare(Cluster::builder().agent(agent).store(StoreKind::Etcd).times(times).bootstrapped()).await?;
    // Every member key is current after this.
    tokio::time::sleep(times.loop_wait * 2).await;
    let began = incident.strike(&cluster).await?;
    let outage = first_commit(&cluster, LIMIT).await.map(|_| began.elapsed());
    cluster.finish_unchecked();
    Ok(outage)
}
