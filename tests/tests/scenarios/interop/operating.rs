//! Both control tools run every mutating command on clusters of both agents. All four combinations must produce the same output.

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::process::Finished;
use tests::{Agent, Cluster, StoreKind};

/// The cluster state to wait for before the next command.
#[derive(Clone, Copy, Debug)]
enum Until {
    /// One member leads, and the others follow it.
    Settled,
    /// Exactly these members report a pending restart.
    Pending(&'static [&'static str]),
    /// The member key of `pg2` has a restart scheduled at this time, or none. Patroni writes the key one cycle after its response.
    Scheduled(Option<&'static str>),
    /// The cluster is a standby cluster, whose leader accepts no writes, and `pg1` leads it.
    StandbyCluster,
}

use Until::{Pending, Scheduled, Settled, StandbyCluster};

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
    ("restart demo pg2 --scheduled 2040-01-01T00:00:00+00:00 --pg-version 99.1 --force", &[], Scheduled(Some("2040-01-01T00:00:00+00:00"))),
    ("list", &[], Settled),
    ("restart demo pg2 --scheduled 2040-01-02T00:00:00+00:00", &["y", ""], Settled),
    ("restart demo pg2 --scheduled 2040-01-03T00:00:00+00:00 --force", &[], Scheduled(Some("2040-01-03T00:00:00+00:00"))),
    ("flush demo pg2 restart", &["y"], Scheduled(None)),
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
async fn both_tools_print_identical_output_on_both_clusters(store: StoreKind) -> Result<()> {
    if super::skip_unless_both_agents()? {
        return Ok(());
    }
    let mut outputs: Vec<(String, Vec<String>)> = Vec::new();
    for agent in [Agent::Patroni, Agent::Quorate] {
        let builder = Cluster::builder().store(store).agent(agent).times(tests::settings::Times::low(Agent::Patroni));
        let cluster = builder.start_with_first_as_leader().await?;
        for tool in [Agent::Patroni, Agent::Quorate] {
            let combination = format!("the tool of {} on a cluster of {}", tool.name(), agent.name());
            let (leader, first) = (cluster.eventually_settled().await?, cluster.node("pg1")?);
            if leader.name != first.name {
                ensure!(cluster.switchover(leader, &leader.name, Some(&first.name)).await?.status == 200);
                cluster.eventually_leads(first).await?;
            }
            eventually(&cluster, Settled).await?;
            outputs.push((combination.clone(), operate(&cluster, tool).await.context(combination)?));
        }
        // Each cluster is removed by the other agent's control tool.
        remove(&cluster, if agent == Agent::Patroni { Agent::Quorate } else { Agent::Patroni }).await?;
        cluster.finish_unchecked();
    }
    let Some(((_, expected), others)) = outputs.split_first() else { bail!("nobody said anything") };
    let mut differences = String::new();
    for (combination, output) in others {
        for (expected, output) in expected.iter().zip(output).filter(|(expected, output)| expected != output) {
            differences.push_str(&format!("\n==== {combination}\n{output}\n---- usual\n{expected}\n"));
        }
    }
    ensure!(differences.is_empty(), "{differences}");
    Ok(())
}

async fn remove(cluster: &Cluster, tool: Agent) -> Result<()> {
    let leader = cluster.leader().await?;
    cluster.kill_all().await?;
    let answers = ["demo", "Yes I am aware", &leader.name];
    cluster.run_with_input(&cluster.control_tool_of(tool)?, &leader.file(), &["remove", "demo"], &answers).await?.success()?;
    for key in ["initialize", "config", "history", "leader"] {
        ensure!(cluster.store.get(&cluster.key(key)).await?.is_none(), "the tool of {} has left `{key}`", tool.name());
    }
    Ok(())
}

/// Runs the script, and returns the output of each command.
async fn operate(cluster: &Cluster, tool: Agent) -> Result<Vec<String>> {
    let program = cluster.control_tool_of(tool)?;
    let file = cluster.node("pg1")?.file();
    let mut outputs = Vec::new();
    let mut all_stderr = String::new();
    for (call, answers, until) in SCRIPT {
        let arguments: Vec<&str> = call.split(' ').collect();
        let Finished { code, stdout, stderr } = cluster.run_with_input(&program, &file, &arguments, answers).await?;
        all_stderr.push_str(&stderr);
        let errors = normalize(&super::without_time_note(&stderr));
        outputs.push(format!("$ {call}\n{}--- stderr\n{errors}--- exit {code:?}", normalize(&stdout)));
        eventually(cluster, *until).await.with_context(|| format!("after `{call}`\n{stdout}{stderr}"))?;
    }
    // The outputs omit these lines, so the comparison does not check them.
    for action in ["restart", "switchover"] {
        let note = format!("The time of the {action} is 2040-01-01 00:00:00 UTC");
        ensure!(all_stderr.contains(&note) == (tool == Agent::Quorate), "only `quoratectl` must print `{note}`:\n{all_stderr}");
    }
    Ok(outputs)
}

async fn eventually(cluster: &Cluster, until: Until) -> Result<()> {
    match until {
        Settled => {}
        Pending(expected) => {
            poll::until(&format!("a restart is pending on {expected:?}"), WAIT_TIMEOUT, async || {
                let members = members(cluster).await?;
                let pending = members.iter().filter(|member| member["pending_restart"] == true);
                ensure!(pending.filter_map(|member| member["name"].as_str()).eq(expected.iter().copied()), "{members:?}");
                Ok(())
            })
            .await?;
        }
        Scheduled(time) => {
            poll::until(&format!("the restart of pg2 is planned for {time:?}"), WAIT_TIMEOUT, async || {
                let members = members(cluster).await?;
                let member = members.iter().find(|member| member["name"] == "pg2").context("pg2")?;
                ensure!(member["scheduled_restart"]["schedule"].as_str() == time, "{member}");
                Ok(())
            })
            .await?;
        }
        StandbyCluster => {
            let listed = async || eventually_listed(cluster, "standby_leader", "in archive recovery").await;
            // Any member may win the election that follows a demotion, and the next table would show the winner.
            let leader = listed().await?;
            if leader != "pg1" {
                let response = cluster.switchover(cluster.node(&leader)?, &leader, Some("pg1")).await?;
                ensure!(response.status == 200, "{response:?}");
                ensure!(listed().await? == "pg1");
            }
            return Ok(());
        }
    }
    cluster.eventually_settled().await?;
    eventually_listed(cluster, "leader", "running").await.map(drop)
}

/// Waits until the member keys show a leader with this role and state, and two streaming replicas. Returns the leader's name.
///
/// The control tools build their tables from those keys, which lag the servers by up to one cycle.
async fn eventually_listed(cluster: &Cluster, role: &str, state: &str) -> Result<String> {
    poll::until(&format!("the store tells of a {role} that is {state}, and of two replicas"), WAIT_TIMEOUT, async || {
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

/// Masks the run-specific parts of the output: host names, times, WAL positions, and the column widths that depend on them.
///
/// A table printed after an event is a snapshot of a changing cluster, so only its member names are kept.
fn normalize(text: &str) -> String {
    let mut normalized = String::new();
    let mut after_event = false;
    // `patronictl` lists members in the order of a Python set, which varies between runs.
    let text = text.replace("reinitialize [pg3, pg2]", "reinitialize [pg2, pg3]");
    // Adds the line break that a terminal would have echoed with the user's input.
    let text = text.replace("[y/N]: ", "[y/N]:\n");
    for line in text.lines() {
        let words: Vec<String> = line.split_whitespace().map(normalize_word).collect();
        let is_event = words.first().is_some_and(|word| word == "TIME");
        after_event |= is_event || line.contains("Successfully ");
        // Skips the progress line that is printed every second until the cluster has changed its role.
        if is_event && line.contains("cluster is unlocked") {
            continue;
        }
        let shown = match line.strip_prefix("| ") {
            Some(row) if after_event => format!("| {}", row.split(" |").next().unwrap_or_default().trim()),
            _ => words.join(" "),
        };
        normalized.push_str(shown.trim_end());
        normalized.push('\n');
    }
    normalized
}

fn normalize_word(word: &str) -> String {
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
fn normalization_masks_run_specific_values() {
    let table = "+ Cluster: demo (7710433467121207389) ----+\n| pg1 | 127.1.2.3:5432 | Leader | running |  1 |  0/4000060 |\n";
    assert_eq!(normalize(table), "+ Cluster: demo (N) --\n| pg1 | HOST | Leader | running | N | LSN |\n");
    assert_eq!(normalize("2026-12-18 15:00:43.12345 Switchover scheduled"), "TIME TIME Switchover scheduled\n");
    assert_eq!(normalize("at 2040-01-01T00:00:00+00:00"), "at 2040-01-01T00:00:00+00:00\n");
}
