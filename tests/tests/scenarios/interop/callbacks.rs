//! Both agents run the same callbacks, with the same roles and in the same order, in every transition.

use std::fs;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use serde_json::json;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::settings::Times;
use tests::{Agent, Cluster, Link, StoreKind};

/// Each transition, and the callbacks of `pg1` and `pg2`. `on_reload` is compared only where it is requested: the agents reload at
/// different times.
const SCRIPT: [(&str, &str, &str); 11] = [
    ("start", "on_start primary", "on_start replica"),
    ("restart", "on_restart primary", "on_restart replica"),
    ("reload", "on_reload primary", "on_reload replica"),
    ("switchover", "on_stop primary, on_role_change replica", "on_role_change primary"),
    ("failover", "on_role_change primary", "on_stop primary, on_role_change replica"),
    ("reinit", "", "on_stop replica, on_start replica"),
    ("crash of the replica", "", "on_start replica"),
    ("crash of the primary", "on_start primary", ""),
    ("shutdown of the primary", "on_stop primary", "on_role_change primary"),
    ("return", "on_start replica", ""),
    ("loss of the store", "on_role_change primary", "on_stop primary, on_role_change replica"),
];

async fn cause(cluster: &Cluster, transition: &str) -> Result<()> {
    let (first, second) = (cluster.node("pg1")?, cluster.node("pg2")?);
    let run_ctl = async |arguments: &str| cluster.ctl(&arguments.split(' ').collect::<Vec<_>>()).await.map(drop);
    match transition {
        "restart" | "reload" => run_ctl(&format!("{transition} demo --force")).await?,
        "switchover" => run_ctl("switchover --candidate pg2 --force").await?,
        "failover" => run_ctl("failover --candidate pg1 --force").await?,
        "reinit" => run_ctl("reinit demo pg2 --force").await?,
        "crash of the replica" => second.signal_postmaster(Signal::SIGQUIT)?,
        "crash of the primary" => first.signal_postmaster(Signal::SIGQUIT)?,
        "shutdown of the primary" => first.stop().await.map(drop)?,
        "return" => first.start()?,
        "loss of the store" => cluster.cut(second, Link::Store)?,
        _ => {}
    }
    Ok(())
}

#[scenario(extended(etcd))]
async fn both_agents_run_the_same_callbacks(store: StoreKind) -> Result<()> {
    if super::skip_unless_both_agents()? {
        return Ok(());
    }
    let command = "sh -c 'echo $0 $1 >> callbacks'";
    let events = ["on_start", "on_stop", "on_restart", "on_reload", "on_role_change"];
    let callbacks: serde_json::Map<_, _> = events.into_iter().map(|event| (event.to_owned(), json!(command))).collect();
    for agent in [Agent::Patroni, Agent::Quorate] {
        let builder = Cluster::builder().store(store).members(2).agent(agent).times(Times::low(Agent::Patroni)).with_links();
        let cluster = builder.local(&json!({"postgresql": {"callbacks": callbacks}})).start_with_first_as_leader().await?;
        let mut seen = [0, 0];
        for (transition, first, second) in SCRIPT {
            cause(&cluster, transition).await?;
            seen = poll::until(&format!("{}: {transition}", agent.name()), WAIT_TIMEOUT, async || {
                let mut counts = seen;
                for ((node, expected), count) in cluster.nodes().iter().zip([first, second]).zip(&mut counts) {
                    let text = fs::read_to_string(node.directory.join("callbacks"))?;
                    let new = text.lines().skip(*count).filter(|line| transition == "reload" || !line.starts_with("on_reload"));
                    let new = new.collect::<Vec<_>>().join(", ");
                    // Patroni passes `demoted` if it happens to see the shutdown checkpoint before the postmaster exits.
                    let new = if agent == Agent::Patroni { new.replace("on_stop demoted", "on_stop primary") } else { new };
                    ensure!(new == expected, "{}: {new}", node.name);
                    *count = text.lines().count();
                }
                Ok(counts)
            })
            .await?;
            if !matches!(transition, "shutdown of the primary" | "loss of the store") {
                cluster.eventually_settled().await?;
            }
        }
        cluster.finish_unchecked();
    }
    Ok(())
}
