//! The pages on backing up and restoring.

use anyhow::{Result, ensure};

use super::Page;
use super::operator::Operator;
use crate::backup::lacks_pgbackrest;
use crate::usage::start_hosts;

#[scenario(extended)]
async fn back_up_and_restore() -> Result<()> {
    if lacks_pgbackrest() {
        return Ok(());
    }
    let Some(hosts) = start_hosts(&[1, 2, 3, 4]).await? else { return Ok(()) };
    let mut operator = Operator::with_cluster(hosts).await?;
    back_up(&operator).await?;

    let mut page = Page::open("how-to/restore.md")?;
    operator.sql("CREATE TABLE orders AS SELECT generate_series(1, 7) AS n").await?;
    operator.set_restore_target().await?;
    operator.sql("DROP TABLE orders").await?;
    operator.follow_answering(&page.take("Restore the cluster")?, "y").await?;
    ensure!(operator.sql("SELECT count(*) FROM orders").await? == "7");
    operator.eventually_sound().await?;

    operator.run("quoratectl backup main").await?;
    operator.sql("INSERT INTO orders SELECT generate_series(8, 42)").await?;
    operator.set_restore_target().await?;
    operator.sql("DELETE FROM orders").await?;
    operator.eventually_archived().await?;
    operator.follow(&page.take("Restore a copy")?).await?;
    let copied = operator.follow(&page.take("Restore a copy")?).await?;
    ensure!(copied.ends_with("\n42"), "{copied}");
    ensure!(operator.sql("SELECT count(*) FROM orders").await? == "0", "the copy has changed the cluster");
    operator.hosts.power_off(4).await?;

    for _ in 0..3 {
        operator.follow(&page.take("Restore without a primary")?).await?;
    }
    ensure!(operator.sql("SELECT count(*) FROM orders").await? == "42");
    operator.eventually_sound().await?;
    page.finish()?;
    operator.hosts.finish().await
}

async fn back_up(operator: &Operator) -> Result<()> {
    let mut page = Page::open("how-to/back-up.md")?;
    operator.follow(&page.take("Turn on backups")?).await?;
    operator.follow(&page.take("Take and schedule backups")?).await?;
    operator.run("quoratectl show-config | grep Europe/Berlin").await?;
    let report = operator.follow(&page.take("Verify")?).await?;
    ensure!(report.contains("Last backup"), "{report}");
    page.finish()
}
