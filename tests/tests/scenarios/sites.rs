//! Clusters that span sites.

use anyhow::{Result, ensure};
use serde_json::json;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::{Cluster, Loss, Node, StoreKind, cluster, skip};

/// `pg1` and `pg2` are in the east, `pg3` in the west.
fn spread(store: StoreKind) -> cluster::Builder {
    let sites = ["east", "east", "west"].into_iter().enumerate();
    sites.fold(Cluster::builder().store(store).long_ttl(), |builder, (node, site)| builder.local_of(node, json!({"site": site})))
}

#[scenario(extended(etcd, raft, other_stores))]
async fn switchover_goes_to_the_requested_site(store: StoreKind) -> Result<()> {
    if skip::unless_quorate("Patroni 4.1 has no sites")? {
        return Ok(());
    }
    let mut cluster = spread(store).start_with_first_as_leader().await?;
    cluster.begin_checking().await?;
    let (first, second, third) = (cluster.node("pg1")?, cluster.node("pg2")?, cluster.node("pg3")?);
    ensure!(third.status().await?["site"] == "west" && first.get("/cluster").await?.json()?["members"][1]["site"] == "east");
    let listed = cluster.ctl(&["list", "--site", "west"]).await?.stdout;
    ensure!(listed.contains("| Site |") && listed.contains("pg3") && !listed.contains("pg2"), "{listed}");
    let response = first.send("POST", "/switchover", &json!({"leader": "pg1", "site": "north"})).await?;
    ensure!(response.status == 412 && response.body.contains("site north has no members"), "{response:?}");

    for (arguments, next) in [(&["switchover", "--force"][..], second), (&["switchover", "--force", "--site", "west"], third)] {
        let output = cluster.ctl(arguments).await?.stdout;
        ensure!(output.contains(&format!("Successfully switched over to \"{}\"", next.name)), "{output}");
        cluster.eventually_leads(next).await?;
        cluster.eventually_settled().await?;
    }
    cluster.finish(Loss::None).await
}

async fn eventually_waits_for(leader: &Node, expected: &str) -> Result<()> {
    poll::until(&format!("commits wait for {expected}"), WAIT_TIMEOUT, async || {
        let names = leader.ask("SHOW synchronous_standby_names").await?;
        ensure!(names == expected, "{names}");
        Ok(())
    })
    .await
}

#[scenario(extended(etcd, raft))]
async fn commits_wait_for_a_second_site(store: StoreKind) -> Result<()> {
    if skip::unless_quorate("Patroni 4.1 has no sites")? {
        return Ok(());
    }
    let cluster = spread(store).start_with_first_as_leader().await?;
    let (first, third) = (cluster.node("pg1")?, cluster.node("pg3")?);
    cluster.patch_config(&json!({"synchronous_mode": "quorum", "synchronous_mode_strict": true})).await?;
    eventually_waits_for(first, "ANY 1 (pg2,pg3)").await?;
    cluster.patch_config(&json!({"quorate": {"sync_second_site": true}})).await?;
    eventually_waits_for(first, "ANY 1 (pg3)").await?;
    third.stop().await?;
    poll::until("the leader reports the topology", WAIT_TIMEOUT, async || {
        ensure!(first.read_log().contains("quorate.sync_second_site cannot be satisfied"));
        Ok(())
    })
    .await?;
    ensure!(!first.ask("SHOW synchronous_standby_names").await?.contains("pg2"));
    // Outside strict mode, a standby in the same site is better than none.
    cluster.patch_config(&json!({"synchronous_mode_strict": false})).await?;
    eventually_waits_for(first, "ANY 1 (pg2)").await?;
    third.start()?;
    eventually_waits_for(first, "ANY 1 (pg3)").await?;
    cluster.finish_unchecked();
    Ok(())
}
