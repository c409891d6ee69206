//! Switchovers and manual failovers.

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use serde_json::json;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::{Cluster, Loss, Node, StoreKind, process};

/// Covered in CI by `switchover_changes_the_leader_without_data_loss`.
/// Must hold: LIV2, LIV8
#[scenario(extended(etcd, raft, other_stores), safety, slow(etcd))]
async fn switchover_without_candidate_promotes_any_replica(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).long_ttl().start().await?;
    let old = cluster.leader().await?;

    let response = cluster.switchover(old, &old.name, None).await?;

    let new = cluster.eventually_leader_other_than(old).await?;
    let has_succeeded = response.status == 200 && response.body == format!("Successfully switched over to \"{}\"", new.name);
    ensure!(has_succeeded || cluster.is_still_switching(&response), "{response:?}");
    cluster.eventually_follows(old, new).await?;
    cluster.finish(Loss::None).await
}

/// Must hold: R6-3
#[scenario(ci(raft), extended(etcd), safety, versions(raft))]
async fn switchover_sent_to_a_replica_promotes_the_candidate(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).long_ttl().start().await?;
    let old = cluster.leader().await?;
    let replicas: Vec<_> = cluster.others(old).collect();
    let (recipient, candidate) = (replicas[0], replicas[1]);

    let response = cluster.switchover(recipient, &old.name, Some(&candidate.name)).await?;

    ensure!(response.status == 200, "{response:?}");
    ensure!(response.body == format!("Successfully switched over to \"{}\"", candidate.name), "{response:?}");
    cluster.eventually_leads(candidate).await?;
    cluster.eventually_follows(old, candidate).await?;
    cluster.finish(Loss::None).await
}

/// Covered in CI by `quick_start_switches_over_as_written`.
/// Must hold: P18-1
#[scenario(extended(etcd, raft, other_stores), safety, slow(raft))]
async fn control_tool_switches_over_and_back(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).long_ttl().start().await?;
    let old = cluster.leader().await?;
    let new = cluster.another(old)?;

    for (from, to) in [(old, new), (new, old)] {
        let arguments = ["switchover", &cluster.scope, "--leader", &from.name, "--candidate", &to.name, "--force"];
        let output = cluster.ctl(&arguments).await?.success()?;
        ensure!(output.contains(&format!("Successfully switched over to \"{}\"", to.name)), "{output}");
        cluster.eventually_leads(to).await?;
        cluster.eventually_settled().await?;
    }
    let history = cluster.ctl(&["history", &cluster.scope, "-f", "json"]).await?.success()?;
    ensure!(serde_json::from_str::<Vec<serde_json::Value>>(&history)?.len() == 2, "two switches of timeline, but {history}");
    cluster.finish(Loss::None).await
}

/// A refused request leaves the leader and the `failover` key unchanged.
/// Covered in CI by `candidates_depend_on_synchronous_mode`.
/// Must hold: G4
#[scenario(extended(etcd, raft), safety)]
async fn invalid_switchover_is_refused_with_a_reason(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).long_ttl().local_of(0, json!({"tags": {"nofailover": true}})).start().await?;
    let [barred, _, _] = cluster.nodes() else { anyhow::bail!("three nodes were asked for") };
    let leader = cluster.leader().await?;
    let leader = if leader.name == barred.name {
        // The `nofailover` node may have bootstrapped the cluster. The tag only prevents it from taking over.
        let other = cluster.another(barred)?;
        ensure!(cluster.switchover(barred, &barred.name, Some(&other.name)).await?.status == 200);
        cluster.eventually_settled().await?
    } else {
        leader
    };
    let replica = cluster.others(leader).find(|node| node.name != barred.name).map_or("", |node| &node.name);

    for (body, status, reason) in [
        (json!({"leader": leader.name, "candidate": leader.name}), 400, "Switchover target and source are the same"),
        (json!({"leader": replica, "candidate": null}), 412, "leader name does not match"),
        (json!({"leader": leader.name, "candidate": "nobody"}), 412, "candidate does not exists"),
        (json!({"leader": leader.name, "candidate": barred.name}), 412, "switchover is not possible: no good candidates have been found"),
        (json!({"candidate": replica}), 400, "Switchover could be performed only from a specific leader"),
    ] {
        let response = leader.send("POST", "/switchover", &body).await?;
        ensure!((response.status, response.body.as_str()) == (status, reason), "{body} was answered by {response:?}");
    }
    let request = cluster.store.get(&cluster.key("failover")).await?;
    ensure!(request.as_deref().unwrap_or("{}") == "{}", "a refused switchover left {request:?} in the store");
    ensure!(cluster.leader().await?.name == leader.name);
    cluster.finish(Loss::None).await
}

/// Covered in CI by `switchover_without_other_members_is_rejected`.
#[scenario(extended(etcd, raft), safety)]
async fn leader_without_replicas_refuses_switchover(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).members(1).start().await?;
    let leader = cluster.leader().await?;

    let response = cluster.switchover(leader, &leader.name, None).await?;

    ensure!(response.status == 412, "{response:?}");
    ensure!(response.body == "switchover is not possible: cluster does not have members except leader", "{response:?}");
    cluster.finish(Loss::None).await
}

/// Covered in CI by `manual_failover_completes_despite_a_stuck_leader`.
#[scenario(extended(etcd, raft), safety, slow(raft))]
async fn manual_failover_promotes_the_candidate(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).long_ttl().start().await?;
    let old = cluster.leader().await?;
    let candidate = cluster.another(old)?;

    let response = old.send("POST", "/failover", &json!({"candidate": candidate.name})).await?;

    let has_succeeded = response.status == 200 && response.body == format!("Successfully failed over to \"{}\"", candidate.name);
    ensure!(has_succeeded || cluster.is_still_switching(&response), "{response:?}");
    cluster.eventually_leads(candidate).await?;
    cluster.eventually_follows(old, candidate).await?;
    cluster.finish(Loss::None).await
}

/// The primary is not restarted.
/// Covered in CI by `leader_stops_only_after_candidate_has_replayed`.
/// Must hold: X31
#[scenario(extended, safety)]
async fn switchover_to_non_streaming_candidate_is_refused() -> Result<()> {
    let cluster = Cluster::builder().members(2).store(StoreKind::Etcd).long_ttl().start().await?;
    let leader = cluster.leader().await?;
    let (candidate, postmaster) = (cluster.another(leader)?, leader.postmaster());
    let receiver = candidate.server_processes("walreceiver");
    process::signal_all(&receiver, Signal::SIGSTOP);

    let response = cluster.switchover(leader, &leader.name, Some(&candidate.name)).await?;

    let reason = format!("switchover is not possible: {} has not received new WAL", candidate.name);
    ensure!(response.status == 412 && response.body.starts_with(&reason), "{response:?}");
    ensure!(leader.postmaster() == postmaster);
    process::signal_all(&receiver, Signal::SIGCONT);
    switches_over(&cluster, leader, candidate).await?;
    cluster.finish(Loss::None).await
}

/// Must hold: X31
#[scenario(ci, safety)]
async fn primary_resumes_if_candidate_stalls_during_shutdown() -> Result<()> {
    let cluster = Cluster::builder().members(2).store(StoreKind::Etcd).long_ttl().start().await?;
    let leader = cluster.leader().await?;
    let (candidate, postmaster) = (cluster.another(leader)?, leader.postmaster());
    let receiver = candidate.server_processes("walreceiver");
    // The hook runs after the candidate has passed the check.
    let freeze = format!("sh -c 'kill -STOP {}'", receiver[0]);
    leader.change_file(|file| file["postgresql"]["before_stop"] = json!(freeze))?;
    leader.kill_agent().await?;
    leader.start()?;
    cluster.eventually_leads(leader).await?;

    let response = cluster.switchover(leader, &leader.name, Some(&candidate.name)).await?;

    ensure!(response.status != 200, "{response:?}");
    poll::until("the primary runs again", WAIT_TIMEOUT, async || {
        ensure!(leader.postmaster() != postmaster && leader.ask("SELECT pg_is_in_recovery()").await? == "f");
        Ok(())
    })
    .await?;
    ensure!(leader.timeline().await? == 1 && leader.read_log().contains("has not received the shutdown checkpoint"));
    process::signal_all(&receiver, Signal::SIGCONT);
    cluster.eventually_writes().await?;
    cluster.eventually_follows(candidate, leader).await?;
    cluster.finish(Loss::None).await
}

/// Must hold: X31
#[scenario(ci, safety)]
async fn cascading_and_reconnecting_candidates_take_over_without_loss() -> Result<()> {
    let builder = Cluster::builder().store(StoreKind::Etcd).long_ttl().local_of(2, json!({"tags": {"replicatefrom": "pg2"}}));
    let mut cluster = builder.assemble().await?;
    cluster.nodes()[0].start()?;
    cluster.eventually_leads(&cluster.nodes()[0]).await?;
    for at in 1..3 {
        cluster.nodes()[at].start()?;
        cluster.eventually_follows(&cluster.nodes()[at], &cluster.nodes()[at - 1]).await?;
    }
    cluster.begin_checking().await?;
    let [first, relay, last] = cluster.nodes() else { anyhow::bail!("three nodes were asked for") };

    switches_over(&cluster, first, last).await?;
    cluster.eventually_follows(first, last).await?;
    last.execute("SELECT pg_terminate_backend(pid) FROM pg_stat_replication").await?;
    switches_over(&cluster, last, first).await?;
    // The final checks expect every running standby to stream from the leader.
    relay.stop().await?;
    cluster.finish(Loss::None).await
}

/// Must hold: X31
#[scenario(ci, safety)]
async fn archive_fed_candidate_takes_over_without_loss() -> Result<()> {
    // The path is relative to a data directory, and resolves to a sibling of the node directories.
    let archive = "../../archive";
    let settings = json!({"postgresql": {
        "parameters": {"archive_mode": "on", "archive_command": format!("cp %p {archive}/%f.part && mv {archive}/%f.part {archive}/%f")},
        "recovery_conf": {"restore_command": format!("cp {archive}/%f %p")},
    }, "maximum_lag_on_failover": 1 << 30});
    let cluster = Cluster::builder().members(2).store(StoreKind::Etcd).long_ttl().dynamic(&settings).assemble().await?;
    let [old, new] = cluster.nodes() else { anyhow::bail!("two nodes were asked for") };
    ensure!(old.data_dir.ancestors().nth(2) == Some(cluster.sandbox().directory()));
    cluster.sandbox().make("archive")?;
    old.start()?;
    cluster.eventually_leads(old).await?;
    new.change_file(|file| file["tags"] = json!({"nostream": true}))?;
    new.start()?;
    poll::until("the candidate is up", WAIT_TIMEOUT, async || {
        ensure!(new.get("/replica").await?.status == 200);
        Ok(())
    })
    .await?;
    old.execute("CREATE TABLE kept AS SELECT generate_series(1, 1000)").await?;

    cluster.switchover(old, &old.name, Some(&new.name)).await?;

    cluster.eventually_leads(new).await?;
    ensure!(new.ask("SELECT count(*) FROM kept").await? == "1000");
    cluster.finish_unchecked();
    Ok(())
}

async fn switches_over(cluster: &Cluster, from: &Node, to: &Node) -> Result<()> {
    let response = cluster.switchover(from, &from.name, Some(&to.name)).await?;
    ensure!(response.status == 200, "{response:?}");
    cluster.eventually_leads(to).await?;
    cluster.eventually_writes().await
}
