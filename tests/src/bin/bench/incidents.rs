//! Measures the write outage in each incident, for Quorate and for Patroni.

use std::time::Duration;

use anyhow::Result;
use serde_json::json;
use tests::incidents::{Incident, first_commit};
use tests::settings::Times;
use tests::{Agent, Cluster, StoreKind};

/// Longer than `wal_sender_timeout`.
const LIMIT: Duration = Duration::from_secs(65);

/// Which timings each agent runs with.
#[derive(Clone, Copy)]
enum Profile {
    /// For Quorate, the timings of `quorate init` with failsafe mode. For Patroni, its defaults.
    Recommended,
    /// The lowest `ttl` that the agent accepts.
    Lowest,
}

impl Profile {
    fn times(self, agent: Agent) -> Times {
        let [ttl, loop_wait, retry_timeout] = match (self, agent) {
            (Self::Recommended, Agent::Quorate) => [10, 2, 4],
            (Self::Recommended, Agent::Patroni) => return Times::patroni_defaults(),
            (Self::Lowest, Agent::Quorate) => [5, 1, 2],
            (Self::Lowest, Agent::Patroni) => [20, 2, 5],
        }
        .map(Duration::from_secs);
        Times { ttl, loop_wait, retry_timeout }
    }
}

/// Each incident with its timings, Quorate's target in seconds and the number of runs. The README shows the rows with three runs.
const ROWS: [(&str, Incident, Profile, u64, usize); 9] = [
    ("all of PostgreSQL hangs", Incident::ServerHangs, Profile::Recommended, 20, 3),
    ("only the postmaster hangs", Incident::PostmasterHangs, Profile::Recommended, 22, 1),
    ("the winner cannot promote", Incident::WinnerCannotPromote, Profile::Recommended, 10, 1),
    ("the winner's checkpointer is stuck, quorum mode", Incident::CheckpointerStuck, Profile::Recommended, 10, 3),
    ("synchronous standby frozen", Incident::StandbyFrozen, Profile::Recommended, 5, 3),
    ("synchronous standby's link drops packets", Incident::StandbyLinkDrops, Profile::Recommended, 5, 1),
    ("default_transaction_read_only=on, primary stops", Incident::ReadOnlyDefault, Profile::Recommended, 10, 1),
    ("node dies", Incident::NodeDies, Profile::Recommended, 11, 3),
    ("node dies, lowest ttl (5 and 20)", Incident::NodeDies, Profile::Lowest, 6, 3),
];

/// Prints the table. The two agents' clusters run concurrently, because they are mostly idle.
pub(crate) async fn compare(version: &str) -> Result<()> {
    println!("Seconds until a new session commits, for each run. Three nodes, etcd, fsync off.");
    println!("Quorate has the timings of `quorate init` (ttl 10) and failsafe mode, and Patroni its defaults (ttl 30).\n");
    println!("{:<50} {:>18} {:>18}  target", "", "Quorate", version);
    for (name, incident, profile, target, runs) in ROWS {
        let (ours, theirs) =
            tokio::try_join!(outages(Agent::Quorate, profile, incident, runs), outages(Agent::Patroni, profile, incident, runs))?;
        let one = |outage: &Option<Duration>| outage.map_or(format!("> {}", LIMIT.as_secs()), |took| format!("{:.1}", took.as_secs_f64()));
        let shown = |all: &[Option<Duration>]| all.iter().map(one).collect::<Vec<_>>().join(", ");
        let reached = ours.iter().all(|outage| outage.is_some_and(|took| took <= Duration::from_secs(target)));
        println!("{name:<50} {:>18} {:>18}  {}", shown(&ours), shown(&theirs), crate::table::verdict(reached, &format!("≤ {target} s")));
    }
    Ok(())
}

async fn outages(agent: Agent, profile: Profile, incident: Incident, runs: usize) -> Result<Vec<Option<Duration>>> {
    let mut all = Vec::new();
    for _ in 0..runs {
        all.push(outage(agent, profile.times(agent), incident).await?);
    }
    Ok(all)
}

async fn outage(agent: Agent, times: Times, incident: Incident) -> Result<Option<Duration>> {
    let builder = Cluster::builder().agent(agent).store(StoreKind::Etcd).times(times).bootstrapped();
    let cluster = incident.prepare(builder.dynamic(&json!({"failsafe_mode": agent == Agent::Quorate}))).await?;
    // Every member key is current after two cycles. The incident may come at any point of the third.
    tokio::time::sleep(times.loop_wait.mul_f64(2.0 + fastrand::f64())).await;
    let began = incident.strike(&cluster).await?;
    let outage = first_commit(&cluster, LIMIT).await.map(|_| began.elapsed());
    cluster.finish_unchecked();
    Ok(outage)
}
