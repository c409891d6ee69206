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

/// Each incident with its target in seconds.
const ROWS: [(&str, Incident, u64); 8] = [
    ("all of PostgreSQL hangs", Incident::ServerHangs, 20),
    ("only the postmaster hangs", Incident::PostmasterHangs, 22),
    ("the winner cannot promote", Incident::WinnerCannotPromote, 10),
    ("the winner's checkpointer is stuck, quorum mode", Incident::CheckpointerStuck, 10),
    ("synchronous standby frozen", Incident::StandbyFrozen, 5),
    ("synchronous standby's link drops packets", Incident::StandbyLinkDrops, 5),
    ("default_transaction_read_only=on, primary stops", Incident::ReadOnlyDefault, 10),
    ("node dies (Quorate: fast profile)", Incident::NodeDies, 6),
];

/// Prints the table. The two clusters of a row run at the same time: they mostly wait.
pub(crate) async fn compare(version: &str) -> Result<()> {
    println!(
        "Time until a new session commits. Three nodes, ttl 20, loop_wait 2, retry_timeout 5, etcd, loopback, fsync off; one run each.\n"
    );
    println!("{:<50} {:>10} {:>14}  target", "", "Quorate", version);
    for (name, incident, target) in ROWS {
        let times = if incident == Incident::NodeDies { FAST } else { TIMES };
        let (ours, theirs) = tokio::try_join!(outage(Agent::Quorate, times, incident), outage(Agent::Patroni, TIMES, incident))?;
        let shown =
            |outage: Option<Duration>| outage.map_or(format!("> {} s", LIMIT.as_secs()), |took| format!("{:.1} s", took.as_secs_f64()));
        let reached = ours.is_some_and(|took| took <= Duration::from_secs(target));
        println!("{name:<50} {:>10} {:>14}  {}", shown(ours), shown(theirs), crate::table::verdict(reached, &format!("≤ {target} s")));
    }
    Ok(())
}

async fn outage(agent: Agent, times: Times, incident: Incident) -> Result<Option<Duration>> {
    let cluster = incident.prepare(Cluster::builder().agent(agent).store(StoreKind::Etcd).times(times)).await?;
    // Every member key is current after this.
    tokio::time::sleep(times.loop_wait * 2).await;
    let began = incident.strike(&cluster).await?;
    let outage = first_commit(&cluster, LIMIT).await.map(|_| began.elapsed());
    cluster.finish_unchecked();
    Ok(outage)
}
