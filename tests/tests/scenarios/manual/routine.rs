//! The pages on routine operations and on tuning failover, and the move to another store.

use anyhow::{Result, ensure};
use tests::manual::Page;

use super::operator::{NODES, Operator};
use crate::usage::start_hosts;

/// The host of the external store.
const ETCD: u8 = 101;

#[scenario(extended)]
async fn operate_and_tune_failover() -> Result<()> {
    let Some(hosts) = start_hosts(&NODES).await? else { return Ok(()) };
    let operator = Operator::with_cluster(hosts).await?;
    let mut page = Page::open("how-to/operate.md")?;
    operator.sql("CREATE TABLE orders AS SELECT 7").await?;
    operator.switch_over_to(1).await?;
    ensure!(operator.follow(&page.take("See the state")?).await?.contains("streaming"));

    stop_and_start(&operator, &mut page).await?;
    switch_over(&operator, &mut page).await?;
    change_settings(&operator, &mut page).await?;
    restart(&operator, &mut page).await?;
    page.finish()?;

    let mut page = Page::open("how-to/tune-failover.md")?;
    for heading in ["A hung primary", "A crashed primary", "A slow shutdown", "The lag limit", "A dead host"] {
        let output = operator.follow_answering(&page.take(heading)?, "y").await?;
        ensure!(output.contains("Configuration changed") && !output.contains("Warning"), "{output}");
    }
    page.finish()?;
    operator.until("quoratectl check | grep 'within 5 s'").await?;
    ensure!(operator.sql("TABLE orders").await? == "7");
    operator.hosts.finish().await
}

async fn stop_and_start(operator: &Operator, page: &mut Page) -> Result<()> {
    const HEADING: &str = "Stop and start the whole cluster";
    const IDENTITY: &str = "SELECT inet_server_addr(), left(pg_walfile_name(pg_current_wal_lsn()), 8), (TABLE cache)";
    let stop = page.take(HEADING)?;
    let start = page.take(HEADING)?;
    operator.sql("CREATE UNLOGGED TABLE cache AS SELECT 7").await?;
    let identity = operator.sql(IDENTITY).await?;
    let config = operator.run("quoratectl show-config").await?;

    for _ in 0..2 {
        operator.follow_answering(&stop, "y").await?;
        operator.run("quoratectl list | grep -c stopped | grep 3").await?;
    }
    for host in NODES {
        operator.hosts.power_off(host).await?;
    }
    for host in NODES.into_iter().rev() {
        operator.hosts.power_on(host).await?;
    }
    for _ in 0..2 {
        operator.follow(&start).await?;
        ensure!(operator.sql(IDENTITY).await? == identity, "the primary, its timeline or its unlogged table has changed");
    }
    ensure!(operator.run("quoratectl show-config").await? == config);

    // Without a reboot, and in a maintenance mode that must remain.
    operator.run("quoratectl pause --wait").await?;
    operator.follow_answering(&stop, "y").await?;
    operator.follow(&start).await?;
    ensure!(operator.sql(IDENTITY).await? == identity, "the primary, its timeline or its unlogged table has changed");
    operator.run("quoratectl resume --wait").await?;
    operator.eventually_sound().await.map(drop)
}

async fn switch_over(operator: &Operator, page: &mut Page) -> Result<()> {
    operator.switch_over_to(1).await?;
    let (now, later) = (page.take("Switch over")?, page.take("Switch over")?);
    let output = operator.follow_without_prompts(&later).await?;
    ensure!(output.contains("Switchover scheduled") && output.contains("scheduled switchover deleted"), "{output}");
    ensure!(operator.follow(&now).await?.contains("Successfully"));
    operator.eventually_has_role(2, "Leader").await?;
    operator.eventually_sound().await.map(drop)
}

async fn change_settings(operator: &Operator, page: &mut Page) -> Result<()> {
    for _ in 0..2 {
        operator.follow_answering(&page.take("For the whole cluster")?, "y").await?;
    }
    operator.run("quoratectl show-config | grep 'member_slots_ttl: 1h'").await?;
    operator.follow_answering(&page.take("Parameters that need a restart")?, "y").await?;
    ensure!(operator.sql("SHOW shared_buffers").await? == "1GB");

    operator.write("main/settings/n3/patroni.yml", &page.take("In the nodes' files")?).await?;
    operator.follow(&page.take("In the nodes' files")?).await?;
    operator.until("quoratectl query -m n3 -c 'SHOW work_mem' | grep 64MB").await?;
    operator.eventually_sound().await.map(drop)
}

async fn restart(operator: &Operator, page: &mut Page) -> Result<()> {
    let started = "SELECT pg_postmaster_start_time()";
    let before = operator.sql(started).await?;
    operator.follow_without_prompts(&page.take("Restart")?).await?;
    ensure!(operator.sql(started).await? != before);
    let output = operator.follow_without_prompts(&page.take("Restart")?).await?;
    ensure!(output.matches("Success").count() == 3, "{output}");
    operator.eventually_sound().await?;
    operator.follow(&page.take("Restart an agent or a host")?).await?;
    operator.eventually_sound().await?;
    ensure!(operator.follow(&page.take("Maintenance mode")?).await?.contains("cluster management is resumed"));
    Ok(())
}

#[scenario(extended)]
async fn move_from_embedded_raft_to_etcd() -> Result<()> {
    const HEADING: &str = "To another store";
    let Some(hosts) = start_hosts(&[1, 2, 3, ETCD]).await? else { return Ok(()) };
    let operator = Operator::with_cluster(hosts).await?;
    let mut page = Page::open("how-to/migrate.md")?;
    operator.hosts.start_etcd(&[ETCD]).await?;
    let started = "SELECT pg_postmaster_start_time()";
    let before = (operator.sql(started).await?, operator.run("quoratectl show-config").await?);

    operator.follow(&page.take(HEADING)?).await?;
    page.take_example("etcd3:")?;
    let section = format!("etcd3: {{hosts: \"{}:2379\"}}", operator.hosts.address(ETCD));
    let edit = format!("sed -i '/^    raft.password:/d; /^raft:/,/^$/c {section}'");
    operator.run(&format!("{edit} main/quoratectl.yml")).await?;
    for host in NODES {
        operator.hosts.run_on(host, &format!("{edit} /etc/quorate/patroni.yml")).await?;
    }
    let primary = operator.sql("SELECT inet_server_addr()").await?;
    let mut order = NODES;
    order.sort_by_key(|&host| operator.hosts.address(host) != primary);
    for host in order {
        operator.hosts.run_on(host, "systemctl restart quorate").await?;
    }
    operator.until("quoratectl list | grep -cwE 'Leader|streaming' | grep 3").await?;
    ensure!(operator.follow(&page.take(HEADING)?).await?.contains("Maintenance mode: on"));
    operator.follow(&page.take(HEADING)?).await?;

    let store = page.take_example("\"store\"")?.replace("10.0.2.1:2379,10.0.2.2:2379,10.0.2.3", &operator.hosts.address(ETCD));
    operator
        .run(&format!("jq '. + {{{store}}}' main/cluster.json > moved; mv moved main/cluster.json; quorate deploy main --force"))
        .await?;
    operator.hosts.run_on(1, "[ ! -e /etc/quorate/patroni.local.yml ]").await?;

    operator.eventually_sound().await?;
    ensure!((operator.sql(started).await?, operator.run("quoratectl show-config").await?) == before);
    operator.hosts.finish().await
}
