//! The standby cluster of the page on several sites.

use anyhow::{Result, ensure};
use tests::manual::Page;

use super::operator::Operator;
use crate::usage::start_hosts;

#[scenario(extended)]
async fn create_a_standby_cluster_and_switch_to_it() -> Result<()> {
    const CREATE: &str = "Create one";
    const SWITCH: &str = "Switch between running clusters";
    let Some(hosts) = start_hosts(&[1, 2, 3, 11, 12, 13]).await? else { return Ok(()) };
    let operator = Operator::with_cluster(hosts).await?;
    let mut page = Page::open("how-to/sites.md")?;

    for _ in 0..2 {
        operator.follow(&page.take(CREATE)?).await?;
    }
    operator.write("dr/settings/patroni.yml", &page.take(CREATE)?).await?;
    operator.follow(&page.take(CREATE)?).await?;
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
