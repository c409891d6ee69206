//! Clusters from `quorate init` whose volumes are missing or full.

use std::fs;

use anyhow::{Result, ensure};
use tests::poll::{self, WAIT_TIMEOUT};

use super::start_hosts;

const CTL: &str = "quoratectl -c main/quoratectl.yml";

/// Two nodes and a witness boot before their storage. Afterwards a standby is reinitialized, and then replaced on a blank volume.
/// Covered in CI by `missing_volume_is_reported_with_remedy`.
#[scenario(extended)]
async fn hosts_without_their_volumes_wait_and_then_continue() -> Result<()> {
    let Some(hosts) = start_hosts(&[1, 2, 3]).await? else { return Ok(()) };
    let arguments = "main --node n1=$H1 --node n2=$H2 --witness w=$H3 --database app --client-network $H1/24";
    let connection = hosts.init(&hosts.shell()?, arguments).await?;
    let sql = async |statement: &str| hosts.until(&format!("cd main; psql -XAtqw '{connection}' -c '{statement}'")).await;
    sql("CREATE TABLE t AS SELECT 7").await?;
    hosts.run_on(1, "systemctl show --property=RequiresMountsFor quorate | grep quorate-main/n1/data").await?;

    let volumes = [(1, "postgresql"), (2, "postgresql"), (3, "quorate-witness")].map(|(host, name)| (host, hosts.disk(host).join(name)));
    for (host, _) in &volumes {
        hosts.power_off(*host).await?;
    }
    for (host, volume) in &volumes {
        let volume = volume.display();
        hosts.run(&format!("mv {volume} {volume}.away; mkdir {volume}; chown --reference={volume}.away {volume}")).await?;
        hosts.power_on(*host).await?;
    }
    for (host, volume) in &volumes {
        poll::until("the agent waits", WAIT_TIMEOUT, async || {
            ensure!(hosts.log(*host).contains("waiting for a volume: /var/lib/"), "it has logged no wait");
            Ok(())
        })
        .await?;
        ensure!(fs::read_dir(volume)?.next().is_none(), "host {host} wrote below its mount point");
    }
    for (_, volume) in &volumes {
        let volume = volume.display();
        hosts.run(&format!("cd {volume}.away; for entry in *; do mv $entry {volume}; done")).await?;
    }
    ensure!(sql("TABLE t").await? == "7");

    let is_whole = format!("{CTL} check; {CTL} list | grep '^| n2 .* streaming'");
    hosts.until(&format!("{CTL} list | grep '^| n1 .* Leader' || {{ {CTL} switchover --candidate n1 --force; false; }}")).await?;
    hosts.until(&is_whole).await?;
    hosts.run_on(2, "systemctl stop quorate; rm -r /var/lib/postgresql/quorate-main/n2/data; systemctl start quorate").await?;
    hosts.until(&is_whole).await?;
    hosts.run_on(2, "systemctl stop quorate; rm -r /var/lib/postgresql/quorate-main; systemctl start quorate").await?;
    hosts.init(&hosts.shell()?, "main --replace n2=$H2").await?;
    hosts.run_on(2, "[ -s /etc/quorate/node.member ]").await?;
    hosts.finish().await
}
