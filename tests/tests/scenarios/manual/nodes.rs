//! The page on adding, replacing and removing nodes.

use anyhow::{Result, ensure};
use tests::manual::Page;

use super::operator::Operator;
use crate::usage::start_hosts;

#[scenario(extended)]
async fn add_replace_and_remove_nodes() -> Result<()> {
    let Some(hosts) = start_hosts(&[1, 2, 3, 4, 5]).await? else { return Ok(()) };
    let operator = Operator::with_cluster(hosts).await?;
    let hosts = &operator.hosts;
    let mut page = Page::open("how-to/nodes.md")?;
    operator.sql("CREATE TABLE orders AS SELECT 7").await?;

    operator.follow(&page.take("Add a node")?).await?;
    eventually_has_members(&operator, "n1 n2 n3 n4").await?;
    operator.follow(&page.take("Remove a node")?).await?;
    eventually_has_members(&operator, "n1 n2 n3").await?;

    hosts.power_off(3).await?;
    operator.follow(&page.take("Replace a node")?).await?;
    eventually_has_members(&operator, "n1 n2 n5").await?;

    hosts.run_on(2, "systemctl disable --now quorate; rm -r /etc/quorate /var/lib/postgresql/*").await?;
    operator.follow(&page.take("Replace a node")?).await?;
    eventually_has_members(&operator, "n1 n2 n5").await?;

    operator.until("! quoratectl list | grep '^| n5 .* Leader' || { quoratectl switchover --force; false; }").await?;
    operator.until("quoratectl list | grep '^| n5 .* streaming'").await?;
    let stray = "/var/lib/postgresql/quorate-main/n5/data/stray";
    hosts.run_on(5, &format!("runuser -u postgres touch {stray}")).await?;
    operator.follow_answering(&page.take("Reinitialize a standby")?, "y").await?;
    hosts.run_on(5, &format!("[ ! -e {stray} ]")).await?;
    eventually_has_members(&operator, "n1 n2 n5").await?;

    page.finish()?;

    let mut page = Page::open("how-to/deploy.md")?;
    operator.run("mkdir main/settings; echo 'tags: {shared: 1}' > main/settings/patroni.yml").await?;
    operator.follow(&page.take("Deploy a change")?).await?;
    operator.run("mv main lost").await?;
    let rebuild = operator.localize(&page.take("Lost directory")?.text).replace("1 2 3", "1 2 5");
    operator.run(&format!("exec < <(yes)\n{rebuild}")).await?;
    operator.run("cmp {lost,main}/settings/patroni.yml; quorate init main --renew; quorate deploy main --force").await?;
    eventually_has_members(&operator, "n1 n2 n5").await?;
    ensure!(operator.sql("TABLE orders").await? == "7");

    operator.follow_answering(&page.take("Decommission")?, "y").await?;
    let disable = page.take("Decommission")?.text;
    for host in [1, 2, 5] {
        hosts.run_on(host, &format!("{disable}! pgrep -u postgres")).await?;
    }
    page.finish()?;
    operator.hosts.finish().await
}

/// Waits until exactly these nodes are members that serve, and as many vote in Raft.
async fn eventually_has_members(operator: &Operator, names: &str) -> Result<()> {
    let serving = "quoratectl list -f tsv | grep -wE 'Leader|streaming' | cut -f 2 | sort | xargs";
    let voters = "quoratectl raft status -f tsv | grep -c :2222";
    operator.until(&format!("[ \"$({serving})\" = '{names}' ]; [ $({voters}) = {} ]", names.split(' ').count())).await.map(drop)
}
