//! Synchronous replication: acknowledged commits are never lost, and commits wait no longer than necessary.

mod successors;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tests::poll::{self, WAIT_TIMEOUT};
use tests::settings::Times;
use tests::{Cluster, Loss, Node, StoreKind};
use tokio::time::{Instant, timeout};

use crate::pause::eventually_pause_is;

const PLACEHOLDER: &str = "__patroni_strict_sync_replica_placeholder__";

/// Reads the `sync` key from the store.
async fn key(cluster: &Cluster) -> Result<Value> {
    let text = cluster.store.get(&cluster.key("sync")).await?.unwrap_or_else(|| "{}".to_owned());
    serde_json::from_str(&text).with_context(|| format!("the sync key is {text:?}"))
}

fn standbys(key: &Value) -> Vec<String> {
    let names = key.get("sync_standby").and_then(Value::as_str).unwrap_or_default();
    names.split(',').filter(|name| !name.is_empty()).map(str::to_owned).collect()
}

/// Waits until the `sync` key names `leader` and lists `count` standbys. Returns the standbys.
pub(crate) async fn eventually_synchronous(cluster: &Cluster, leader: &Node, count: usize) -> Result<Vec<String>> {
    poll::until(&format!("{count} synchronous standbys of {}", leader.name), WAIT_TIMEOUT, async || {
        let key = key(cluster).await?;
        ensure!(key.get("leader").and_then(Value::as_str) == Some(&leader.name), "{key}");
        let standbys = standbys(&key);
        ensure!(standbys.len() == count, "{key}");
        Ok(standbys)
    })
    .await
}

/// Waits until `node` reports the synchronous role `role`, both in its health checks and in its status.
async fn eventually_has_sync_role(node: &Node, role: Option<&str>) -> Result<()> {
    poll::until(&format!("{} has the duty {role:?}", node.name), WAIT_TIMEOUT, async || {
        for (path, expected) in [("/sync", Some("sync")), ("/quorum", Some("quorum")), ("/async", None)] {
            let status = node.get(path).await?.status;
            ensure!((status == 200) == (role == expected), "{path} answers {status}");
        }
        let status = node.status().await?;
        for name in ["sync", "quorum"] {
            let flag = status.get(format!("{name}_standby"));
            ensure!((flag == Some(&json!(true))) == (role == Some(name)), "{status}");
        }
        Ok(())
    })
    .await
}

async fn names(node: &Node) -> Result<String> {
    node.ask("SHOW synchronous_standby_names").await
}

async fn kill_successive_primaries(store: StoreKind, mode: Value, count: usize) -> Result<()> {
    let cluster = Cluster::builder().store(store).dynamic(&json!({"synchronous_mode": mode})).start().await?;
    // In slow mode a round takes minutes.
    let rounds = if cluster.is_in_slow_mode() { 1 } else { 3 };
    for _ in 0..rounds {
        let old = cluster.eventually_settled().await?;
        let candidates = eventually_synchronous(&cluster, old, count).await?;
        cluster.eventually_writes().await?;

        old.kill().await?;

        let new = cluster.eventually_leader_other_than(old).await?;
        ensure!(candidates.contains(&new.name), "{} was promoted, and only {candidates:?} had every commit for sure", new.name);
        cluster.eventually_writes().await?;
        old.start()?;
        cluster.eventually_returns(old).await?;
    }
    cluster.finish(Loss::None).await
}

/// Must hold: SAF7, F3
#[scenario(ci(raft), extended(etcd), safety, slow(raft))]
async fn synchronous_mode_loses_no_commit_across_failovers(store: StoreKind) -> Result<()> {
    kill_successive_primaries(store, json!(true), 1).await
}

/// Must hold: SAF8
#[scenario(ci(etcd), extended(raft), safety, slow(etcd))]
async fn quorum_mode_loses_no_commit_across_failovers(store: StoreKind) -> Result<()> {
    kill_successive_primaries(store, json!("quorum"), 2).await
}

/// Keeps a process stopped with `SIGSTOP` until this value is dropped.
struct FrozenProcess(Pid);

impl FrozenProcess {
    fn of(pid: &str) -> Result<Self> {
        let pid = Pid::from_raw(pid.parse().with_context(|| format!("{pid:?} is no process"))?);
        kill(pid, Signal::SIGSTOP)?;
        Ok(Self(pid))
    }
}

impl Drop for FrozenProcess {
    fn drop(&mut self) {
        let _ = kill(self.0, Signal::SIGCONT);
    }
}

/// Covered in CI by `voter_with_missing_commits_is_not_promoted`.
/// Must hold: case 73, SAF8
#[scenario(extended(etcd, raft), safety)]
async fn voter_missing_acknowledged_commits_loses_the_election(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).times(Times::steady()).dynamic(&json!({"synchronous_mode": "quorum"})).start().await?;
    let old = cluster.leader().await?;
    eventually_synchronous(&cluster, old, 2).await?;
    let voters: Vec<&Node> = cluster.others(old).collect();
    let [ahead, lagging] = voters[..] else { anyhow::bail!("two voters, and not {}", voters.len()) };
    cluster.eventually_writes().await?;

    let receiver = FrozenProcess::of(&lagging.ask("SELECT pid FROM pg_stat_wal_receiver").await?)?;
    cluster.eventually_writes().await?;
    ensure!(standbys(&key(&cluster).await?).contains(&lagging.name), "it is a voter all the same");
    old.kill().await?;
    cluster.eventually_leads(ahead).await?;
    drop(receiver);

    cluster.eventually_follows(lagging, ahead).await?;
    cluster.eventually_writes().await?;
    old.start()?;
    cluster.eventually_follows(old, ahead).await?;
    cluster.finish(Loss::None).await
}

#[scenario(ci(etcd), extended(raft), safety, slow(etcd))]
async fn strict_mode_switchover_and_failover_lose_no_commit(store: StoreKind) -> Result<()> {
    let modes = json!({"synchronous_mode": true, "synchronous_mode_strict": true});
    let cluster = Cluster::builder().store(store).times(Times::steady()).dynamic(&modes).start().await?;
    let old = cluster.leader().await?;
    let candidates = eventually_synchronous(&cluster, old, 1).await?;

    let response = cluster.switchover(old, &old.name, None).await?;
    ensure!(response.status == 200 || cluster.is_still_switching(&response), "{response:?}");

    let new = cluster.eventually_leader_other_than(old).await?;
    ensure!(candidates.contains(&new.name), "{} took over, and not {candidates:?}", new.name);
    // At first the key lists the former leader. If the third node connects sooner, the key is briefly without standbys.
    cluster.eventually_settled().await?;
    cluster.eventually_writes().await?;
    poll::until("the listed standby is the one that commits wait for", WAIT_TIMEOUT, async || {
        let waited_for = new.ask("SELECT application_name FROM pg_stat_replication WHERE sync_state = 'sync'").await?;
        let before = key(&cluster).await?;
        ensure!(standbys(&before) == [waited_for], "{before}");
        // On a slow store, a cycle that began before that standby connected may still be changing the key.
        crate::store::eventually_has_read_the_store_for(new, 2).await?;
        let after = key(&cluster).await?;
        ensure!(standbys(&after) == standbys(&before), "{after}");
        Ok(())
    })
    .await?;
    new.kill().await?;
    cluster.eventually_leader_other_than(new).await?;
    new.start()?;
    cluster.eventually_returns(new).await?;
    cluster.finish(Loss::None).await
}

/// Must hold: case 63, LIV5, F1
#[scenario(ci(raft), extended(etcd), safety, versions(etcd))]
async fn lost_synchronous_standby_is_replaced_promptly(store: StoreKind) -> Result<()> {
    // `loop_wait` is long enough to distinguish detection between cycles from detection by the next regular cycle.
    let times = Times { ttl: Duration::from_secs(24), loop_wait: Duration::from_secs(12), retry_timeout: Duration::from_secs(5) };
    let cluster = Cluster::builder().store(store).times(times).dynamic(&json!({"synchronous_mode": true})).start().await?;
    let leader = cluster.leader().await?;
    let before = eventually_synchronous(&cluster, leader, 1).await?;
    let lost = cluster.node(before.first().context("one")?)?;
    // This change starts a cycle now, so the next regular cycle is a full `loop_wait` away.
    cluster.patch_config(&json!({"synchronous_node_count": 1})).await?;
    cluster.eventually_writes().await?;
    let successor = cluster.others(leader).find(|node| node.name != lost.name).context("a third node")?;

    let died = Instant::now();
    lost.kill().await?;

    poll::until("the other one is synchronous", WAIT_TIMEOUT, async || {
        let key = key(&cluster).await?;
        ensure!(standbys(&key) == [successor.name.clone()], "{key}");
        ensure!(names(leader).await? == successor.name);
        Ok(())
    })
    .await?;
    cluster.eventually_writes().await?;
    let gap = cluster.history()?.longest_gap_since(died);
    ensure!(gap < times.loop_wait * 3 / 4, "commits waited for {gap:?}");
    eventually_has_sync_role(successor, Some("sync")).await?;

    lost.start()?;
    cluster.eventually_follows(lost, leader).await?;
    // The current synchronous standby keeps its role.
    eventually_synchronous(&cluster, leader, 1).await?;
    eventually_has_sync_role(lost, None).await?;
    leader.kill().await?;
    cluster.eventually_leads(successor).await?;
    leader.start()?;
    cluster.eventually_follows(leader, successor).await?;
    cluster.patch_config(&json!({"synchronous_node_count": 2})).await?;
    eventually_synchronous(&cluster, successor, 2).await?;
    cluster.finish(Loss::None).await
}

/// Must hold: SAF11, case 62, F2
#[scenario(ci(etcd), extended(raft), safety)]
async fn primary_without_standbys_blocks_only_in_strict_mode(store: StoreKind) -> Result<()> {
    let modes = json!({"synchronous_mode": true, "synchronous_mode_strict": true});
    let cluster = Cluster::builder().store(store).long_ttl().dynamic(&modes).start().await?;
    let leader = cluster.leader().await?;
    eventually_synchronous(&cluster, leader, 1).await?;
    // The embedded store needs the agents running. In pause they do not restart a stopped server.
    cluster.patch_config(&json!({"pause": true})).await?;
    eventually_pause_is(&cluster, true).await?;
    for replica in cluster.others(leader) {
        replica.signal_postmaster(Signal::SIGINT)?;
    }
    poll::until("the primary waits for a standby that is down", WAIT_TIMEOUT, async || {
        ensure!(leader.ask("SELECT count(*) FROM pg_stat_replication").await? == "0");
        let (names, listed) = (names(leader).await?, standbys(&key(&cluster).await?));
        ensure!(listed == [names.clone()] || (listed.is_empty() && names == PLACEHOLDER), "{names}, {listed:?}");
        Ok(())
    })
    .await?;
    let write = leader.execute("INSERT INTO probes DEFAULT VALUES");
    ensure!(timeout(Duration::from_secs(2), write).await.is_err(), "a commit was acknowledged although nobody else has it");

    cluster.patch_config(&json!({"synchronous_mode_strict": false})).await?;
    poll::until("the primary goes on alone", WAIT_TIMEOUT, async || {
        ensure!(names(leader).await?.is_empty(), "{}", names(leader).await?);
        Ok(())
    })
    .await?;
    leader.execute("INSERT INTO probes DEFAULT VALUES").await?;
    cluster.eventually_writes().await?;

    cluster.patch_config(&json!({"pause": null})).await?;
    eventually_synchronous(&cluster, leader, 1).await?;
    cluster.finish(Loss::None).await
}

/// Covered in CI by `quorum_mode_converges_from_different_initial_states`.
/// Must hold: case 80, P17-2, F4
#[scenario(extended(etcd, raft), safety)]
async fn synchronous_modes_can_be_switched_under_writes(store: StoreKind) -> Result<()> {
    let user = json!({"postgresql": {"parameters": {"synchronous_standby_names": "somebody"}}});
    let cluster = Cluster::builder().store(store).long_ttl().start().await?;
    let leader = cluster.leader().await?;
    let replicas: Vec<String> = cluster.others(leader).map(|node| node.name.clone()).collect();
    ensure!(key(&cluster).await? == json!({}), "nothing is synchronous yet");

    cluster.patch_config(&json!({"synchronous_mode": true})).await?;
    let named = eventually_synchronous(&cluster, leader, 1).await?;
    ensure!(names(leader).await? == named.concat());
    ensure!(key(&cluster).await? == json!({"leader": leader.name, "sync_standby": named.concat(), "quorum": 0}));
    let listed = cluster.ctl(&["list"]).await?;
    ensure!(listed.stdout.contains("Sync Standby"), "{}", listed.stdout);

    cluster.patch_config(&json!({"synchronous_mode": "quorum"})).await?;
    let voters = eventually_synchronous(&cluster, leader, 2).await?;
    ensure!(voters == replicas, "{voters:?}");
    poll::until("a quorum", WAIT_TIMEOUT, async || {
        ensure!(names(leader).await? == format!("ANY 1 ({})", replicas.join(",")), "{}", names(leader).await?);
        let key = key(&cluster).await?;
        ensure!(key == json!({"leader": leader.name, "sync_standby": replicas.join(","), "quorum": 1}), "{key}");
        Ok(())
    })
    .await?;
    for replica in cluster.others(leader) {
        eventually_has_sync_role(replica, Some("quorum")).await?;
    }
    let listed = cluster.ctl(&["list"]).await?;
    ensure!(listed.stdout.matches("Quorum Standby").count() == 2, "{}", listed.stdout);

    cluster.patch_config(&json!({"synchronous_mode": true})).await?;
    eventually_synchronous(&cluster, leader, 1).await?;
    cluster.patch_config(&json!({"synchronous_mode": null})).await?;
    poll::until("nothing is synchronous any more", WAIT_TIMEOUT, async || {
        ensure!(names(leader).await?.is_empty(), "{}", names(leader).await?);
        let key = key(&cluster).await?;
        ensure!(key == json!({}), "{key}");
        Ok(())
    })
    .await?;
    cluster.eventually_writes().await?;

    // With synchronous mode off, the operator's `synchronous_standby_names` applies. It blocks commits, so the test removes it at once.
    cluster.patch_config(&user).await?;
    poll::until("the configured names", WAIT_TIMEOUT, async || {
        ensure!(names(leader).await? == "somebody", "{}", names(leader).await?);
        Ok(())
    })
    .await?;
    cluster.patch_config(&json!({"postgresql": {"parameters": {"synchronous_standby_names": null}}})).await?;
    poll::until("no names", WAIT_TIMEOUT, async || {
        ensure!(names(leader).await?.is_empty(), "{}", names(leader).await?);
        Ok(())
    })
    .await?;
    cluster.finish(Loss::None).await
}

/// Covered in CI by `synchronous_standby_tagged_nosync_is_replaced`.
/// Must hold: case 64, P17-6
#[scenario(extended(etcd, raft), safety)]
async fn synchronous_standby_hands_over_role_before_restart(store: StoreKind) -> Result<()> {
    // The standby waits at most twice the `loop_wait` for another to take over its synchronous role.
    let times = Times { loop_wait: Duration::from_secs(5), ..Times::patroni_defaults() };
    let cluster = Cluster::builder().store(store).times(times).dynamic(&json!({"synchronous_mode": true})).start().await?;
    let leader = cluster.leader().await?;
    let before = eventually_synchronous(&cluster, leader, 1).await?;
    let restarted = cluster.node(before.first().context("one")?)?;

    let postmaster = restarted.postmaster();
    let standbys_when_stopped = async {
        poll::until("its PostgreSQL is stopped", WAIT_TIMEOUT, async || {
            ensure!(restarted.postmaster() != postmaster, "it runs");
            Ok(())
        })
        .await?;
        key(&cluster).await.map(|key| standbys(&key))
    };
    let body = json!({});
    let (response, synchronous) = tokio::try_join!(restarted.send("POST", "/restart", &body), standbys_when_stopped)?;

    ensure!(response.status == 200, "{response:?}");
    ensure!(!synchronous.contains(&restarted.name), "it was stopped with the duty: {synchronous:?}");
    let after = eventually_synchronous(&cluster, leader, 1).await?;
    ensure!(after != before, "{after:?} has kept its duty");
    cluster.eventually_writes().await?;
    cluster.eventually_follows(restarted, leader).await?;
    cluster.finish(Loss::None).await
}

/// `pg_receivewal` connects with the standby's `application_name`.
/// Must hold: X33
#[scenario(ci, safety)]
async fn external_receiver_cannot_acknowledge_for_synchronous_standby() -> Result<()> {
    let modes = json!({"synchronous_mode": true, "synchronous_mode_strict": true});
    let cluster = Cluster::builder().members(2).store(StoreKind::Etcd).long_ttl().dynamic(&modes).start().await?;
    let leader = cluster.leader().await?;
    let standby = cluster.another(leader)?;
    eventually_synchronous(&cluster, leader, 1).await?;
    let (host, port) = (leader.postgres.address.ip(), leader.postgres.address.port());
    let source = format!("host={host} port={port} user=replicator password=rep-secret application_name={}", standby.name);
    let directory = cluster.sandbox().make("outside")?;
    let program = leader.program(&tests::postgres::bin_dir()?.join("pg_receivewal"));
    let program = program.arguments(["--synchronous", "--dbname", &source, "--directory"]).arguments([&directory]);

    let mut outside = program.spawn(&cluster.sandbox().directory().join("outside.log"))?;

    poll::until("commits wait for the placeholder", WAIT_TIMEOUT, async || {
        ensure!(names(leader).await? == PLACEHOLDER && standbys(&key(&cluster).await?).is_empty());
        ensure!(leader.read_log().contains(&format!("{} cannot be a synchronous standby", standby.name)));
        Ok(())
    })
    .await?;
    let write = leader.execute("INSERT INTO probes DEFAULT VALUES");
    ensure!(timeout(Duration::from_secs(2), write).await.is_err(), "the outside receiver has acknowledged a commit");
    outside.kill().await?;
    eventually_synchronous(&cluster, leader, 1).await?;
    cluster.eventually_writes().await?;
    cluster.finish(Loss::None).await
}
