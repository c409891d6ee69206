//! The standby cluster of the page on several sites.

use anyhow::{Context as _, Result, ensure};

use super::Page;
use super::operator::{NODES, Operator};
use crate::usage::start_hosts;

#[scenario(extended)]
async fn create_a_standby_cluster_and_switch_to_it() -> Result<()> {
    const CREATE: &str = "Create one";
    const SWITCH: &str = "Switch between running clusters";
    let Some(hosts) = start_hosts(&[1, 2, 3, 11, 12, 13]).await? else { return Ok(()) };
    let operator = Operator::with_cluster(hosts).await?;
    let hosts = &operator.hosts;
    let mut page = Page::open("how-to/sites.md")?;

    let printed = operator.follow(&page.take(CREATE)?).await?;
    operator.follow(&page.take(CREATE)?).await?;
    let bundle = operator.run("realpath both.crt").await?;
    for host in NODES {
        hosts.run_on(host, &format!("cat {bundle} > /etc/quorate/ca.crt; systemctl reload quorate")).await?;
    }
    let section = operator.localize(&page.take(CREATE)?.text);
    operator.run(&format!("cat > section <<'END'\n{section}END\nsed -i '/^  dcs:$/r section' dr/d?/patroni.yml")).await?;
    let (installation, _) = printed.split_once("Check the cluster").context("the steps end with a check")?;
    hosts.follow_steps(&hosts.shell()?, installation).await?;
    operator.until("quoratectl -c dr/quoratectl.yml list | grep -c streaming | grep 3").await?;
    operator.sql("CREATE TABLE orders AS SELECT 7 AS n").await?;

    operator.follow_answering(&page.take(SWITCH)?, "y").await?;
    let positions = "for c in main dr; do quoratectl -c $c/quoratectl.yml list -f json | grep -oP '\"Replay LSN\": *\"\\K[^\"]+'; done";
    operator.until(&format!("[ $({positions} | sort -u | wc -l) = 1 ]")).await?;
    operator.follow_answering(&page.take(SWITCH)?, "y").await?;

    let write = "quoratectl -c dr/quoratectl.yml query -d app -c 'INSERT INTO orders VALUES (35) RETURNING *'";
    ensure!(operator.run(write).await?.ends_with("35"));
    operator.until("quoratectl query -m n3 -d app -c 'SELECT sum(n) FROM orders' | grep -x 42").await?;
    operator.hosts.finish().await
}
