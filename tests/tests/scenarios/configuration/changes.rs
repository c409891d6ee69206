//! Per-role settings, errors in the dynamic configuration, and requests that arrive during a restart.

use anyhow::{Result, ensure};
use serde_json::json;
use tests::incidents::eventually_has_status;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::{Cluster, Loss, Node, StoreKind, skip};

async fn eventually_has_settings_of(node: &Node, expected: &str) -> Result<()> {
    let sql = "SELECT concat_ws(' ', current_setting('work_mem'), current_setting('max_connections'), \
               (SELECT count(*) FROM pg_hba_file_rules WHERE 'only_primary' = ANY (user_name)))";
    poll::until(&format!("{} has {expected}", node.name), WAIT_TIMEOUT, async || {
        let found = node.ask(sql).await?;
        ensure!(found == expected, "{found}");
        Ok(())
    })
    .await
}

#[scenario(extended(etcd))]
async fn settings_follow_the_role(store: StoreKind) -> Result<()> {
    if skip::unless_quorate("Patroni 4.1 has no settings by role")? {
        return Ok(());
    }
    let hba = ["host all only_primary all reject", "local all all trust", "host all all all md5", "host replication all all md5"];
    let by_role = json!({"postgresql": {
        "parameters": {"work_mem": "5MB", "max_connections": 60},
        "parameters_primary": {"Work_Mem": "6MB", "max_connections": 70},
        "pg_hba_primary": hba,
    }});
    let cluster = Cluster::builder().store(store).members(2).long_ttl().dynamic(&by_role).start().await?;
    let first = cluster.leader().await?;
    let second = cluster.another(first)?;
    for (primary, replica) in [(first, second), (second, first)] {
        eventually_has_settings_of(primary, "6MB 60 1").await?;
        eventually_has_settings_of(replica, "5MB 60 0").await?;
        for (state, status) in [("streaming", 200), ("", 200), ("in+archive+recovery", 503)] {
            ensure!(replica.get(&format!("/replica?replication_state={state}")).await?.status == status, "{state}");
        }
        ensure!(cluster.switchover(primary, &primary.name, Some(&replica.name)).await?.status == 200);
        cluster.eventually_follows(primary, replica).await?;
    }
    ensure!(first.read_log().contains("`postgresql.parameters_primary.max_connections` is ignored"));
    cluster.finish(Loss::None).await
}

#[scenario(extended(etcd))]
async fn dynamic_configuration_errors_are_reported(store: StoreKind) -> Result<()> {
    if skip::unless_quorate("Patroni does not review the configuration")? {
        return Ok(());
    }
    let cluster = Cluster::builder().store(store).members(1).long_ttl().start().await?;
    let node = cluster.leader().await?;
    let forced = cluster.ctl(&["edit-config", "--force", "-s", "synchronous_mode=qourum"]).await?;
    ensure!(forced.code == Some(0) && forced.stderr.contains("synchronous replication is off"), "{forced:?}");
    ensure!(node.send("PATCH", "/config", &json!({"failsafe_mod": true})).await?.status == 200);
    poll::until("the journal has both", WAIT_TIMEOUT, async || {
        let journal = cluster.ctl(&["why", "--format", "json"]).await?.stdout;
        ensure!(journal.contains("is qourum") && journal.contains("did you mean `failsafe_mode`?"), "{journal}");
        Ok(())
    })
    .await?;
    cluster.finish(Loss::None).await
}

#[scenario(extended(etcd))]
async fn restart_scheduled_during_a_restart_is_executed(store: StoreKind) -> Result<()> {
    if skip::unless_quorate("Patroni drops it")? {
        return Ok(());
    }
    // The first restart waits in `before_stop` for as long as the file `hold` exists.
    let hook = json!({"postgresql": {"before_stop": "sh -c 'echo stop >> stops; while [ -e hold ]; do sleep 0.1; done'"}});
    let cluster = Cluster::builder().store(store).members(1).long_ttl().local(&hook).start_with_first_as_leader().await?;
    let node = cluster.leader().await?;
    let (hold, stops) = (node.directory.join("hold"), node.directory.join("stops"));
    let eventually_stops = async |count: usize| {
        poll::until(&format!("{count} restarts have begun"), WAIT_TIMEOUT, async || {
            ensure!(std::fs::read_to_string(&stops)?.lines().count() == count);
            Ok(())
        })
        .await
    };
    std::fs::write(&hold, "")?;
    let schedule = async {
        eventually_stops(1).await?;
        let at = jiff::Timestamp::now() + std::time::Duration::from_secs(5);
        ensure!(node.send("POST", "/restart", &json!({"schedule": at.to_string()})).await?.status == 202);
        anyhow::Ok(std::fs::remove_file(&hold)?)
    };
    let nothing = json!({});
    tokio::try_join!(node.send("POST", "/restart", &nothing), schedule)?;
    eventually_stops(2).await?;
    cluster.finish_unchecked();
    Ok(())
}

/// The standby lacks a library of `shared_preload_libraries`. It becomes synchronous again once it has restarted with the library.
#[scenario(extended(etcd))]
async fn standby_with_withheld_setting_yields_synchronous_role(store: StoreKind) -> Result<()> {
    if skip::unless_quorate("Patroni withholds no setting")? {
        return Ok(());
    }
    let builder = Cluster::builder().store(store).long_ttl().dynamic(&json!({"synchronous_mode": true}));
    let mut cluster = builder.local_of(1, json!({"tags": {"sync_priority": 2}})).start_with_first_as_leader().await?;
    cluster.begin_checking().await?;
    let (lacking, complete) = (&cluster.nodes()[1], &cluster.nodes()[2]);
    let library = cluster.leader().await?.ask("SELECT setting || '/auto_explain.so' FROM pg_config WHERE name = 'PKGLIBDIR'").await?;
    let path = lacking.directory.join("audit.so");
    eventually_has_status(lacking, "/sync", 200).await?;
    lacking.change_file(|file| file["postgresql"]["parameters"]["shared_preload_libraries"] = json!(path))?;
    lacking.send("POST", "/reload", &json!({})).await?;
    eventually_has_status(complete, "/sync", 200).await?;
    let restart = async || cluster.ctl(&["restart", &cluster.scope, &lacking.name, "--force"]).await?.success();
    ensure!(restart().await?.contains("`shared_preload_libraries` was withheld"));

    std::fs::copy(library, &path)?;
    poll::until("the setting is installed", WAIT_TIMEOUT, async || {
        ensure!(lacking.status().await?["pending_restart"] == true);
        Ok(())
    })
    .await?;
    ensure!(!restart().await?.contains("withheld") && lacking.ask("SHOW shared_preload_libraries").await?.ends_with("audit.so"));
    eventually_has_status(lacking, "/sync", 200).await?;
    cluster.finish(Loss::None).await
}
