//! Commands report what has happened on a cluster from `quorate init`.

use anyhow::{Result, ensure};

use super::site::Site;

async fn three_nodes(site: &Site) -> Result<()> {
    site.run("quorate init main --node n1=$H1 --node n2=$H2 --node n3=$H3 --out out").await?;
    site.run("for n in n1 n2 n3; do start $n out/$n/patroni.yml; done").await?;
    site.until("whole 2").await?;
    // The two standbys then have different roles.
    site.run("ctl edit-config --force -s synchronous_mode=true").await?;
    site.until("whole 2; ctl list | grep -c 'Sync Standby' | grep 1").await.map(drop)
}

/// The name of the member that `quoratectl list` shows with `role`.
async fn member(site: &Site, role: &str) -> Result<String> {
    site.until(&format!("ctl list -f tsv | grep -P '\\t{role}\\t' | cut -f2 | grep .")).await
}

#[scenario(extended)]
async fn refusals_have_a_reason_and_exit_with_1() -> Result<()> {
    let Some(site) = Site::open(&[])? else { return Ok(()) };
    three_nodes(&site).await?;
    let (leader, replica) = (member(&site, "Leader").await?, member(&site, "Replica").await?);
    site.run("export HOME=$PWD; ctl list; ls .cache/quorate/raft-*; ctl list").await?;

    site.run("ctl edit-config --force -s maximum_lag_on_failover=1000").await?;
    site.until(&format!("ctl query -m {replica} -d postgres -c 'SELECT pg_wal_replay_pause()'")).await?;
    site.run(&format!("kill -STOP $(pgrep -P $(head -n 1 $(find . -path '*{replica}/data/postmaster.pid')) -f walreceiver)")).await?;
    site.run("sql 'CREATE TABLE t AS SELECT generate_series(1, 10000)'").await?;
    let failover = format!("ctl failover --candidate {replica} --force && echo 'exit 0' || echo \"exit $?\"");
    let refusal = site.run(&failover).await?;
    ensure!(
        refusal.contains("\nReason: ") && refusal.contains("exceeds maximum replication lag") && refusal.ends_with("exit 1"),
        "{refusal}"
    );

    site.run(&format!("kill -STOP $(cat {replica}.pid); sed -i /strict:/d out/quoratectl.yml")).await?;
    let refusal = site.run(&failover).await?;
    ensure!(refusal.contains(&format!("Reason: {replica}: is not reachable")) && refusal.ends_with("exit 0"), "{refusal}");

    let curl = format!("curl -sS --cacert out/ca.crt --cert out/admin.crt --key out/admin.key https://$H{}:8008", &leader[1..]);
    site.until(&format!("{curl}/ui/state | grep -P '\"absent\": ?{{\"{replica}\"'")).await?;

    // Without a second voter, the store accepts no member key.
    let reload = format!("{curl}/reload?wait=true -X POST -u admin:$(cat out/rest.password)");
    ensure!(site.run(&reload).await? == "reloaded");
    site.run(&format!("kill -STOP $(cat {}.pid)", member(&site, "Sync Standby").await?)).await?;
    let response = site.run(&reload).await?;
    ensure!(response.contains("the member key could not be written"), "{response}");
    Ok(())
}

/// The lock expires while the command still waits for the agent, and the synchronous standby takes over.
#[scenario(extended)]
async fn failover_past_a_frozen_leader_promotes_once() -> Result<()> {
    let Some(site) = Site::open(&[])? else { return Ok(()) };
    three_nodes(&site).await?;
    let (leader, replica) = (member(&site, "Leader").await?, member(&site, "Replica").await?);

    // The command reads the cluster, and waits at its prompts until the failover has happened.
    let answers = format!("until ctl list | grep Leader | grep -v ' {leader} ' > /dev/null; do sleep 0.2; done; echo y; echo y");
    let printed =
        site.run(&format!("kill -STOP $(cat {leader}.pid); ({answers}) | ctl failover --candidate {replica} || echo \"exit $?\"")).await?;
    ensure!(printed.contains(&format!("instead of \"{replica}\"")) && printed.ends_with("exit 1"), "{printed}");

    site.run(&format!("kill -CONT $(cat {leader}.pid)")).await?;
    site.until("whole 2").await?;
    let history = site.run("ctl history -f tsv").await?;
    ensure!(history.lines().count() == 2 && member(&site, "Leader").await? != replica, "{history}");
    Ok(())
}
