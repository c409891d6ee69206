//! Synchronous replication: what is acknowledged is never lost, and commits wait no longer than they must.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tests::poll::{self, PATIENCE};
use tests::settings::Times;
use tests::{Cluster, Loss, Node, StoreKind};
use tokio::time::{Instant, timeout};

use crate::pause::eventually_known;

const PLACEHOLDER: &str = "__patroni_strict_sync_replica_placeholder__";

/// What the store says about synchronous replication.
async fn key(cluster: &Cluster) -> Result<Value> {
    let text = cluster.store.get(&cluster.key("sync")).await?.unwrap_or_else(|| "{}".to_owned());
    serde_json::from_str(&text).with_context(|| format!("the sync key is {text:?}"))
}

fn standbys(key: &Value) -> Vec<String> {
    let names = key.get("sync_standby").and_then(Value::as_str).unwrap_or_default();
    names.split(',').filter(|name| !name.is_empty()).map(str::to_owned).collect()
}

/// Waits until the key, led by `leader`, lists `count` standbys; returns them.
pub(crate) async fn eventually_synchronous(cluster: &Cluster, leader: &Node, count: usize) -> Result<Vec<String>> {
    poll::until(&format!("{count} synchronous standbys of {}", leader.name), PATIENCE, async || {
        let key = key(cluster).await?;
        ensure!(key.get("leader").and_then(Value::as_str) == Some(&leader.name), "{key}");
        let standbys = standbys(&key);
        ensure!(standbys.len() == count, "{key}");
        Ok(standbys)
    })
    .await
}

/// Waits until `node`, as it knows the cluster, has this duty: the paths that answer 200, and a field of its status.
async fn eventually_on_duty(node: &Node, duty: Option<&str>) -> Result<()> {
    poll::until(&format!("{} has the duty {duty:?}", node.name), PATIENCE, async || {
        for (path, expected) in [("/sync", Some("sync")), ("/quorum", Some("quorum")), ("/async", None)] {
            let status = node.get(path).await?.status;
            ensure!((status == 200) == (duty == expected), "{path} answers {status}");
        }
        let status = node.status().await?;
        for name in ["sync", "quorum"] {
            let flag = status.get(format!("{name}_standby"));
            ensure!((flag == Some(&json!(true))) == (duty == Some(name)), "{status}");
        }
        Ok(())
    })
    .await
}

async fn names(node: &Node) -> Result<String> {
    node.ask("SHOW synchronous_standby_names").await
}

async fn primaries_die(store: StoreKind, mode: Value, count: usize) -> Result<()> {
    let cluster = Cluster::builder().store(store).dynamic(&json!({"synchronous_mode": mode})).start().await?;
    for _ in 0..3 {
        let old = cluster.eventually_settled().await?;
        let able = eventually_synchronous(&cluster, old, count).await?;
        cluster.eventually_writes().await?;

        old.kill().await?;

        let new = cluster.eventually_leader_other_than(old).await?;
        ensure!(able.contains(&new.name), "{} was promoted, and only {able:?} had every commit for sure", new.name);
        cluster.eventually_writes().await?;
        old.start()?;
        cluster.eventually_returns(old).await?;
    }
    cluster.finish(Loss::None).await
}

/// Must hold: SAF7, F3
#[scenario(ci(raft), extended(etcd), safety)]
async fn no_commit_is_lost_when_one_primary_after_the_other_dies_in_synchronous_mode(store: StoreKind) -> Result<()> {
    primaries_die(store, json!(true), 1).await
}

/// Must hold: SAF8
#[scenario(ci(etcd), extended(raft), safety)]
async fn no_commit_is_lost_when_one_primary_after_the_other_dies_in_quorum_mode(store: StoreKind) -> Result<()> {
    primaries_die(store, json!("quorum"), 2).await
}

/// A process that stands still until this is dropped.
struct Standstill(Pid);

impl Standstill {
    fn of(pid: &str) -> Result<Self> {
        let pid = Pid::from_raw(pid.parse().with_context(|| format!("{pid:?} is no process"))?);
        kill(pid, Signal::SIGSTOP)?;
        Ok(Self(pid))
    }
}

impl Drop for Standstill {
    fn drop(&mut self) {
        let _ = kill(self.0, Signal::SIGCONT);
    }
}

/// Covered in CI by `hard_case_73_a_voter_that_lacks_commits_does_not_win_when_the_others_die`.
/// Must hold: case 73, SAF8
#[scenario(extended(etcd, raft), safety)]
async fn a_voter_that_has_not_received_what_was_acknowledged_does_not_win(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).times(Times::steady()).dynamic(&json!({"synchronous_mode": "quorum"})).start().await?;
    let old = cluster.leader().await?;
    eventually_synchronous(&cluster, old, 2).await?;
    let voters: Vec<&Node> = cluster.others(old).collect();
    let [ahead, lagging] = voters[..] else { anyhow::bail!("two voters, and not {}", voters.len()) };
    cluster.eventually_writes().await?;

    let receiver = Standstill::of(&lagging.ask("SELECT pid FROM pg_stat_wal_receiver").await?)?;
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

#[scenario(ci(etcd), extended(raft), safety)]
async fn no_commit_is_lost_in_a_switchover_and_a_failed_node_comes_back_in_strict_mode(store: StoreKind) -> Result<()> {
    let modes = json!({"synchronous_mode": true, "synchronous_mode_strict": true});
    let cluster = Cluster::builder().store(store).times(Times::steady()).dynamic(&modes).start().await?;
    let old = cluster.leader().await?;
    let able = eventually_synchronous(&cluster, old, 1).await?;
    let outsider = cluster.others(old).find(|node| !able.contains(&node.name)).context("a node that is not synchronous")?;

    let answer = cluster.switchover(old, &old.name, Some(&outsider.name)).await?;
    ensure!((answer.status, answer.body.as_str()) == (412, "candidate name does not match with sync_standby"), "{answer:?}");
    let answer = cluster.switchover(old, &old.name, None).await?;
    ensure!(answer.status == 200, "{answer:?}");

    let new = cluster.eventually_leader_other_than(old).await?;
    ensure!(able.contains(&new.name), "{} took over, and not {able:?}", new.name);
    // At first the key lists the former leader. If the third node connects sooner, it lists nobody for a moment.
    cluster.eventually_settled().await?;
    cluster.eventually_writes().await?;
    poll::until("the listed standby is the one that commits wait for", PATIENCE, async || {
        let waited_for = new.ask("SELECT application_name FROM pg_stat_replication WHERE sync_state = 'sync'").await?;
        let key = key(&cluster).await?;
        ensure!(standbys(&key) == [waited_for], "{key}");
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
async fn a_lost_synchronous_standby_is_replaced_and_commits_go_on(store: StoreKind) -> Result<()> {
    // A period so long that what is noticed by it is told apart from what is noticed by a look.
    let times = Times { ttl: Duration::from_secs(24), loop_wait: Duration::from_secs(12), retry_timeout: Duration::from_secs(5) };
    let cluster = Cluster::builder().store(store).times(times).dynamic(&json!({"synchronous_mode": true})).start().await?;
    let leader = cluster.leader().await?;
    let before = eventually_synchronous(&cluster, leader, 1).await?;
    let lost = cluster.node(before.first().context("one")?)?;
    // A cycle begins now, and so the next one is far away.
    cluster.patch_config(&json!({"synchronous_node_count": 1})).await?;
    cluster.eventually_writes().await?;
    let heir = cluster.others(leader).find(|node| node.name != lost.name).context("a third node")?;

    let died = Instant::now();
    lost.kill().await?;

    poll::until("the other one is synchronous", PATIENCE, async || {
        let key = key(&cluster).await?;
        ensure!(standbys(&key) == [heir.name.clone()], "{key}");
        ensure!(names(leader).await? == heir.name);
        Ok(())
    })
    .await?;
    cluster.eventually_writes().await?;
    let gap = cluster.history()?.longest_gap_since(died);
    ensure!(gap < times.loop_wait * 3 / 4, "commits waited for {gap:?}");
    eventually_on_duty(heir, Some("sync")).await?;

    lost.start()?;
    cluster.eventually_follows(lost, leader).await?;
    // Who has the duty keeps it.
    eventually_synchronous(&cluster, leader, 1).await?;
    eventually_on_duty(lost, None).await?;
    leader.kill().await?;
    cluster.eventually_leads(heir).await?;
    leader.start()?;
    cluster.eventually_follows(leader, heir).await?;
    cluster.patch_config(&json!({"synchronous_node_count": 2})).await?;
    eventually_synchronous(&cluster, heir, 2).await?;
    cluster.finish(Loss::None).await
}

/// Must hold: SAF11, case 62, F2
#[scenario(ci(etcd), extended(raft), safety)]
async fn alone_a_strict_primary_waits_and_another_goes_on(store: StoreKind) -> Result<()> {
    let modes = json!({"synchronous_mode": true, "synchronous_mode_strict": true});
    let cluster = Cluster::builder().store(store).unhurried().dynamic(&modes).start().await?;
    let leader = cluster.leader().await?;
    eventually_synchronous(&cluster, leader, 1).await?;
    // In pause the agents, which the embedded store needs, leave a stopped server alone.
    cluster.patch_config(&json!({"pause": true})).await?;
    eventually_known(&cluster, true).await?;
    for replica in cluster.others(leader) {
        replica.signal_postmaster(Signal::SIGINT)?;
    }
    poll::until("the primary waits for a standby that is down", PATIENCE, async || {
        ensure!(leader.ask("SELECT count(*) FROM pg_stat_replication").await? == "0");
        let (names, listed) = (names(leader).await?, standbys(&key(&cluster).await?));
        ensure!(listed == [names.clone()] || (listed.is_empty() && names == PLACEHOLDER), "{names}, {listed:?}");
        Ok(())
    })
    .await?;
    let write = leader.execute("INSERT INTO probes DEFAULT VALUES");
    ensure!(timeout(Duration::from_secs(2), write).await.is_err(), "a commit was acknowledged although nobody else has it");

    cluster.patch_config(&json!({"synchronous_mode_strict": false})).await?;
    poll::until("the primary goes on alone", PATIENCE, async || {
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

/// Covered in CI by `a_quorum_is_reached_from_nothing_from_the_named_mode_and_from_an_older_quorum`.
/// Must hold: case 80, P17-2, F4
#[scenario(extended(etcd, raft), safety)]
async fn the_modes_are_switched_under_writes(store: StoreKind) -> Result<()> {
    let user = json!({"postgresql": {"parameters": {"synchronous_standby_names": "somebody"}}});
    let cluster = Cluster::builder().store(store).unhurried().start().await?;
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
    poll::until("a quorum", PATIENCE, async || {
        ensure!(names(leader).await? == format!("ANY 1 ({})", replicas.join(",")), "{}", names(leader).await?);
        let key = key(&cluster).await?;
        ensure!(key == json!({"leader": leader.name, "sync_standby": replicas.join(","), "quorum": 1}), "{key}");
        Ok(())
    })
    .await?;
    for replica in cluster.others(leader) {
        eventually_on_duty(replica, Some("quorum")).await?;
    }
    let listed = cluster.ctl(&["list"]).await?;
    ensure!(listed.stdout.matches("Quorum Standby").count() == 2, "{}", listed.stdout);

    cluster.patch_config(&json!({"synchronous_mode": true})).await?;
    eventually_synchronous(&cluster, leader, 1).await?;
    cluster.patch_config(&json!({"synchronous_mode": null})).await?;
    poll::until("nothing is synchronous any more", PATIENCE, async || {
        ensure!(names(leader).await?.is_empty(), "{}", names(leader).await?);
        let key = key(&cluster).await?;
        ensure!(key == json!({}), "{key}");
        Ok(())
    })
    .await?;
    cluster.eventually_writes().await?;

    // What the operator configured counts when the mode is off, and waits for nobody in this test longer than it takes to look.
    cluster.patch_config(&user).await?;
    poll::until("the configured names", PATIENCE, async || {
        ensure!(names(leader).await? == "somebody", "{}", names(leader).await?);
        Ok(())
    })
    .await?;
    cluster.patch_config(&json!({"postgresql": {"parameters": {"synchronous_standby_names": null}}})).await?;
    poll::until("no names", PATIENCE, async || {
        ensure!(names(leader).await?.is_empty(), "{}", names(leader).await?);
        Ok(())
    })
    .await?;
    cluster.finish(Loss::None).await
}

/// Covered in CI by `a_standby_that_gives_up_its_duty_is_replaced`.
/// Must hold: case 64, P17-6
#[scenario(extended(etcd, raft), safety)]
async fn a_restarted_synchronous_standby_hands_its_duty_over_first(store: StoreKind) -> Result<()> {
    // It waits for two periods at most until its duty is taken.
    let times = Times { loop_wait: Duration::from_secs(5), ..Times::default_of_patroni() };
    let cluster = Cluster::builder().store(store).times(times).dynamic(&json!({"synchronous_mode": true})).start().await?;
    let leader = cluster.leader().await?;
    let before = eventually_synchronous(&cluster, leader, 1).await?;
    let restarted = cluster.node(before.first().context("one")?)?;

    let postmaster = restarted.postmaster();
    let on_duty_when_stopped = async {
        poll::until("its PostgreSQL is stopped", PATIENCE, async || {
            ensure!(restarted.postmaster() != postmaster, "it runs");
            Ok(())
        })
        .await?;
        key(&cluster).await.map(|key| standbys(&key))
    };
    let body = json!({});
    let (answer, on_duty) = tokio::try_join!(restarted.send("POST", "/restart", &body), on_duty_when_stopped)?;

    ensure!(answer.status == 200, "{answer:?}");
    ensure!(!on_duty.contains(&restarted.name), "it was stopped with the duty: {on_duty:?}");
    let after = eventually_synchronous(&cluster, leader, 1).await?;
    ensure!(after != before, "{after:?} has kept its duty");
    cluster.eventually_writes().await?;
    cluster.eventually_follows(restarted, leader).await?;
    cluster.finish(Loss::None).await
}

/// Must hold: X33
#[scenario(ci, safety)]
async fn an_outside_receiver_does_not_acknowledge_in_the_place_of_the_synchronous_standby() -> Result<()> {
    let modes = json!({"synchronous_mode": true, "synchronous_mode_strict": true});
    let cluster = Cluster::builder().members(2).store(StoreKind::Etcd).unhurried().dynamic(&modes).start().await?;
    let leader = cluster.leader().await?;
    let standby = cluster.another(leader)?;
    eventually_synchronous(&cluster, leader, 1).await?;
    let (host, port) = (leader.postgres.address.ip(), leader.postgres.address.port());
    let source = format!("host={host} port={port} user=replicator password=rep-secret application_name={}", standby.name);
    let directory = cluster.sandbox().make("outside")?;
    let program = leader.program(&tests::postgres::bin_dir()?.join("pg_receivewal"));
    let program = program.arguments(["--synchronous", "--dbname", &source, "--directory"]).arguments([&directory]);

    let mut outside = program.spawn(&cluster.sandbox().directory().join("outside.log"))?;

    poll::until("commits wait for the placeholder", PATIENCE, async || {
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
