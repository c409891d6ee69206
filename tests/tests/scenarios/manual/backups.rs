//! The pages on backing up and restoring.

use anyhow::{Result, ensure};
use tests::manual::Page;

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
    restore_without_room(&mut operator, &mut page).await?;
    page.finish()?;
    operator.hosts.finish().await
}

async fn restore_without_room(operator: &mut Operator, page: &mut Page) -> Result<()> {
    const HEADING: &str = "Restore without room for a copy";
    operator.switch_over_to(1).await?;
    operator.run("quoratectl backup main").await?;
    operator.set_restore_target().await?;
    operator.sql("DELETE FROM orders").await?;
    operator.eventually_archived().await?;

    operator.follow(&page.take(HEADING)?).await?;
    operator.follow(&page.take(HEADING)?).await?;
    let restored = operator.follow(&page.take(HEADING)?).await?;
    ensure!(restored.ends_with("\n42"), "{restored}");
    ensure!(operator.sql("SELECT count(*) FROM orders").await? == "0", "the former data must still be served");

    operator.follow(&page.take(HEADING)?).await?;
    operator.follow(&page.take(HEADING)?).await?;
    operator
        .until("export PATRONICTL_CONFIG_FILE=restored/quoratectl.yml; quoratectl check; quoratectl list | grep -c streaming | grep 2")
        .await?;
    Ok(())
}

async fn back_up(operator: &Operator) -> Result<()> {
    let mut page = Page::open("how-to/back-up.md")?;
    operator.follow(&page.take("Turn on backups")?).await?;
    operator.follow(&page.take("Take and schedule backups")?).await?;
    operator.run("quoratectl show-config | grep Europe/Berlin").await?;
    operator.follow_answering(&page.take("Retention")?, "y").await?;
    let report = operator.follow(&page.take("Verify")?).await?;
    ensure!(report.contains("Restorable") && report.contains("Last backup"), "{report}");
    page.finish()
}

/// Follows the steps of "Losing the only new copy" on the page about upgrades, with embedded Raft.
#[scenario(extended)]
async fn former_data_serves_after_losing_the_only_restored_copy() -> Result<()> {
    if lacks_pgbackrest() {
        return Ok(());
    }
    let Some(hosts) = start_hosts(&[1, 2, 3]).await? else { return Ok(()) };
    let mut operator = Operator::with_cluster(hosts).await?;
    operator.follow(&Page::open("how-to/back-up.md")?.take("Turn on backups")?).await?;
    operator.switch_over_to(1).await?;
    // No clone completes at this rate.
    operator.run("quoratectl edit-config --force -s 'postgresql.basebackup=[{max-rate: 32k}]'").await?;
    operator.sql("CREATE TABLE orders AS SELECT 7").await?;
    operator.set_restore_target().await?;
    operator.sql("INSERT INTO orders VALUES (8)").await?;
    operator.run(&operator.localize("quoratectl restore main --to-time '2027-01-15 14:30:00+01' --force > restore.log 2>&1 &")).await?;
    operator.until("quoratectl list | grep -c 'creating replica' | grep 2").await?;
    operator.hosts.power_off(1).await?;

    let configuration = operator.run("quoratectl show-config").await?;
    for host in [2, 3] {
        let steps = "rm data.cutover; [ ! -e data ] || mv data data.partial; mv data.former-* data; mv raft raft.before";
        operator.hosts.run_on(host, &format!("systemctl stop quorate; cd /var/lib/postgresql/quorate-main/n{host}; {steps}")).await?;
        operator.hosts.run_on(host, &operator.localize("sed -i 's/\"10.0.0.1:2222\", //' /etc/quorate/patroni.yml")).await?;
    }
    operator.follow(&Page::open("how-to/upgrade.md")?.take("Losing the only new copy")?).await?;
    for host in [2, 3] {
        operator.hosts.run_on(host, "systemctl start quorate").await?;
    }
    // n2 takes the lock at once if the store forms in time. Otherwise its agent demotes it, and the election waits for the lost member.
    let leads = "quoratectl list | grep '^| n2 .* Leader'";
    let waits = "quoratectl why --since 1min | grep 'n2 .*n1 does not report its WAL position'";
    let outcome = operator.until(&format!("{leads} || {waits}")).await?;
    if !outcome.contains(" Leader") {
        operator.run("quoratectl failover --candidate n2 --force").await?;
    }
    operator.eventually_has_role(2, "Leader").await?;
    operator.eventually_has_role(3, "Quorum Standby").await?;
    ensure!(operator.sql("SELECT count(*) FROM orders").await? == "2");
    ensure!(operator.run("quoratectl show-config").await? == configuration);
    operator.run("quoratectl backup main").await?;
    operator.hosts.finish().await
}
