//! Both control tools operate clusters of both agents, with every command that does something. The words have to be the same four times.

use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use tests::poll::{self, PATIENCE};
use tests::process::Finished;
use tests::{Agent, Cluster, StoreKind};

/// What has to be so before the next command.
#[derive(Clone, Copy, Debug)]
enum Until {
    /// One leads, the others follow.
    Settled,
    /// These and no others say that PostgreSQL has to be restarted.
    Pending(&'static [&'static str]),
    /// The key of `pg2` tells of a restart at this time, or of none. Patroni writes it a cycle after its answer.
    Planned(Option<&'static str>),
    /// PostgreSQL of the leader takes no writes, as in a standby cluster; `pg1` leads it.
    StandbyCluster,
}

use Until::{Pending, Planned, Settled, StandbyCluster};

/// `pg1` leads at the beginning.
const SCRIPT: &[(&str, &[&str], Until)] = &[
    ("dsn", &[], Settled),
    ("show-config", &[], Settled),
    ("reload demo --force", &[], Settled),
    ("restart demo pg2 --force", &[], Settled),
    ("restart demo pg1 pg3", &["", "y", ""], Settled),
    ("edit-config -p shared_buffers=17MB --force", &[], Pending(&["pg1", "pg2", "pg3"])),
    ("list", &[], Settled),
    ("restart demo -r replica --pending --force", &[], Pending(&["pg1"])),
    ("edit-config --apply - --force", &["postgresql: {parameters: {shared_buffers: 16MB}}"], Pending(&["pg2", "pg3"])),
    ("restart demo pg1 pg2 pg3 --force --timeout 60", &[], Pending(&[])),
    ("restart demo pg2 --scheduled 2040-01-01T00:00:00+00:00 --pg-version 99.1 --force", &[], Planned(Some("2040-01-01T00:00:00+00:00"))),
    ("list", &[], Settled),
    ("restart demo pg2 --scheduled 2040-01-02T00:00:00+00:00", &["y", ""], Settled),
    ("restart demo pg2 --scheduled 2040-01-03T00:00:00+00:00 --force", &[], Planned(Some("2040-01-03T00:00:00+00:00"))),
    ("flush demo pg2 restart", &["y"], Planned(None)),
    ("switchover --leader pg1 --scheduled 2040-01-01T00:00:00+00:00 --candidate pg2 --force", &[], Settled),
    ("list", &[], Settled),
    ("flush demo switchover", &[], Settled),
    ("flush demo switchover", &[], Settled),
    ("switchover", &["", "pg2", "", "y"], Settled),
    ("failover --candidate pg1 --force", &[], Settled),
    ("reinit demo pg3 --force --wait", &[], Settled),
    ("reinit demo", &["pg2", "y"], Settled),
    ("pause --wait", &[], Settled),
    ("pause", &[], Settled),
    ("list", &[], Settled),
    ("topology", &[], Settled),
    ("switchover --force", &[], Settled),
    ("switchover --scheduled 2040-01-01T00:00:00+00:00 --force", &[], Settled),
    ("restart demo pg2 --scheduled 2040-01-01T00:00:00+00:00 --force", &[], Settled),
    ("resume --wait", &[], Settled),
    ("demote-cluster --restore-command /bin/false --force", &[], StandbyCluster),
    ("demote-cluster --restore-command /bin/false --force", &[], StandbyCluster),
    ("promote-cluster", &["y"], Settled),
];

/// Must hold: T5-5
#[scenario(extended(etcd, consul))]
async fn either_tool_operates_either_cluster_with_the_same_words(store: StoreKind) -> Result<()> {
    if super::is_impossible()? {
        return Ok(());
    }
    let mut told: Vec<(String, Vec<String>)> = Vec::new();
    for agent in [Agent::Patroni, Agent::Quorate] {
        let builder = Cluster::builder().store(store).agent(agent).times(tests::settings::Times::low(Agent::Patroni));
        let cluster = builder.start_led_by_the_first().await?;
        for tool in [Agent::Patroni, Agent::Quorate] {
            let who = format!("the tool of {} on a cluster of {}", tool.name(), agent.name());
            let program = cluster.tool_of(tool)?;
            let (leader, first) = (cluster.eventually_settled().await?, cluster.node("pg1")?);
            if leader.name != first.name {
                ensure!(cluster.switchover(leader, &leader.name, Some(&first.name)).await?.status == 200);
                cluster.eventually_leads(first).await?;
            }
            eventually(&cluster, Settled).await?;
            told.push((who.clone(), operate(&cluster, &program).await.context(who)?));
        }
        // Each cluster is removed by the tool of the other.
        remove(&cluster, if agent == Agent::Patroni { Agent::Quorate } else { Agent::Patroni }).await?;
        cluster.finish_unchecked();
    }
    let Some(((_, usual), others)) = told.split_first() else { bail!("nobody said anything") };
    let mut differences = String::new();
    for (who, said) in others {
        for (usual, said) in usual.iter().zip(said).filter(|(usual, said)| usual != said) {
            differences.push_str(&format!("\n==== {who}\n{said}\n---- usual\n{usual}\n"));
        }
    }
    ensure!(differences.is_empty(), "{differences}");
    Ok(())
}

async fn remove(cluster: &Cluster, tool: Agent) -> Result<()> {
    let leader = cluster.leader().await?;
    cluster.kill_all().await?;
    let answers = ["demo", "Yes I am aware", &leader.name];
    cluster.converse(&cluster.tool_of(tool)?, &leader.file(), &["remove", "demo"], &answers).await?.success()?;
    for key in ["initialize", "config", "history", "leader"] {
        ensure!(cluster.store.get(&cluster.key(key)).await?.is_none(), "the tool of {} has left `{key}`", tool.name());
    }
    Ok(())
}

/// Goes through the script; returns what was said to each command.
async fn operate(cluster: &Cluster, tool: &Path) -> Result<Vec<String>> {
    let file = cluster.node("pg1")?.file();
    let mut told = Vec::new();
    for (call, answers, until) in SCRIPT {
        let arguments: Vec<&str> = call.split(' ').collect();
        let Finished { code, stdout, stderr } = cluster.converse(tool, &file, &arguments, answers).await?;
        told.push(format!("$ {call}\n{}--- stderr\n{}--- exit {code:?}", general(&stdout), general(&stderr)));
        eventually(cluster, *until).await.with_context(|| format!("after `{call}`\n{stdout}{stderr}"))?;
    }
    Ok(told)
}

async fn eventually(cluster: &Cluster, until: Until) -> Result<()> {
    match until {
        Settled => {}
        Pending(expected) => {
            poll::until(&format!("a restart is pending on {expected:?}"), PATIENCE, async || {
                let members = members(cluster).await?;
                let pending = members.iter().filter(|member| member["pending_restart"] == true);
                ensure!(pending.filter_map(|member| member["name"].as_str()).eq(expected.iter().copied()), "{members:?}");
                Ok(())
            })
            .await?;
        }
        Planned(time) => {
            poll::until(&format!("the restart of pg2 is planned for {time:?}"), PATIENCE, async || {
                let members = members(cluster).await?;
                let member = members.iter().find(|member| member["name"] == "pg2").context("pg2")?;
                ensure!(member["scheduled_restart"]["schedule"].as_str() == time, "{member}");
                Ok(())
            })
            .await?;
        }
        StandbyCluster => {
            let listed = async || eventually_listed(cluster, "standby_leader", "in archive recovery").await;
            // Anybody may win the race that follows a demotion, and the next table says who did.
            let leader = listed().await?;
            if leader != "pg1" {
                let answer = cluster.switchover(cluster.node(&leader)?, &leader, Some("pg1")).await?;
                ensure!(answer.status == 200, "{answer:?}");
                ensure!(listed().await? == "pg1");
            }
            return Ok(());
        }
    }
    cluster.eventually_settled().await?;
    eventually_listed(cluster, "leader", "running").await.map(drop)
}

/// Waits until the members' keys tell of a leader in this role and state and of replicas that stream from it; returns its name.
///
/// Tables are made of those keys, which are up to a cycle behind the servers.
async fn eventually_listed(cluster: &Cluster, role: &str, state: &str) -> Result<String> {
    poll::until(&format!("the store tells of a {role} that is {state}, and of two replicas"), PATIENCE, async || {
        let members = members(cluster).await?;
        let leader = members.iter().find(|member| member["role"] == role && member["state"] == state && member["timeline"].is_u64());
        let leader = leader.with_context(|| format!("{members:?}"))?;
        let streams = |member: &&Value| {
            member["state"] == "streaming"
                && member["timeline"] == leader["timeline"]
                && member["receive_lag"].is_u64()
                && member["replay_lag"].is_u64()
        };
        ensure!(members.iter().filter(streams).count() == 2, "{members:?}");
        Ok(leader["name"].as_str().context("a name")?.to_owned())
    })
    .await
}

async fn members(cluster: &Cluster) -> Result<Vec<Value>> {
    let described = cluster.node("pg1")?.get("/cluster").await?.json()?;
    described["members"].as_array().cloned().context("members")
}

/// What was said without what belongs to one run: names of hosts, times, positions, and the widths that follow from them.
///
/// A table that comes after an event shows a moment of a cluster that changes: of it only the names are left.
fn general(text: &str) -> String {
    let mut general = String::new();
    let mut in_motion = false;
    // `patronictl` offers members in the order of a Python set, which is another from run to run.
    let text = text.replace("reinitialize [pg3, pg2]", "reinitialize [pg2, pg3]");
    // The line break that a terminal would have echoed with the answer.
    let text = text.replace("[y/N]: ", "[y/N]:\n");
    for line in text.lines() {
        let words: Vec<String> = line.split_whitespace().map(general_word).collect();
        let is_event = words.first().is_some_and(|word| word == "TIME");
        in_motion |= is_event || line.contains("Successfully ");
        // What is seen every second until a cluster has changed its role.
        if is_event && line.contains("cluster is unlocked") {
            continue;
        }
        let shown = match line.strip_prefix("| ") {
            Some(row) if in_motion => format!("| {}", row.split(" |").next().unwrap_or_default().trim()),
            _ => words.join(" "),
        };
        general.push_str(shown.trim_end());
        general.push('\n');
    }
    general
}

fn general_word(word: &str) -> String {
    let bare = word.trim_matches(['(', ')', ',']);
    let digits = bare.chars().filter(char::is_ascii_digit).count();
    let kind = if bare.len() > 1 && bare.chars().all(|character| matches!(character, '-' | '+')) {
        "--"
    } else if bare.starts_with("127.") {
        "HOST"
    } else if bare.starts_with("host=127.") {
        "host=HOST"
    } else if bare.starts_with("20") && bare.matches('-').count() >= 2 && !bare.starts_with("204")
        || bare.matches(':').count() == 2 && digits > 5 && !bare.starts_with("204")
    {
        "TIME"
    } else if bare.contains('/') && digits > 0 && !bare.contains("//") {
        "LSN"
    } else if digits == bare.len() && digits > 0 {
        "N"
    } else {
        return word.to_owned();
    };
    word.replace(bare, kind)
}

#[scenario(ci, no_cluster)]
fn tables_of_the_same_kind_are_the_same() {
    let table = "+ Cluster: demo (7710433467121207389) ----+\n| pg1 | 127.1.2.3:5432 | Leader | running |  1 |  0/4000060 |\n";
    assert_eq!(general(table), "+ Cluster: demo (N) --\n| pg1 | HOST | Leader | running | N | LSN |\n");
    assert_eq!(general("2026-12-18 15:00:43.12345 Switchover scheduled"), "TIME TIME Switchover scheduled\n");
    assert_eq!(general("at 2040-01-01T00:00:00+00:00"), "at 2040-01-01T00:00:00+00:00\n");
}
