//! Hosts that a release has set up.

use std::path::PathBuf;

use anyhow::Result;
use tests::hosts::{Hosts, connection_in};

use super::lifetime::{DEPLOY, await_members};
use super::writer::Writer;
use super::{APPLICATION, CTL, THREE_NODES, init, refused, start_hosts};
use crate::backup::lacks_pgbackrest;
use crate::releases::{self, RELOCATE, Release};

/// Returns the working directory of the administrator's machine.
async fn directory_of(hosts: &Hosts) -> Result<PathBuf> {
    Ok(hosts.run("pwd").await?.into())
}

async fn extract(hosts: &Hosts, release: &str) -> Result<()> {
    releases::extract(release, "hosts", &directory_of(hosts).await?)?;
    hosts.run(&format!("{RELOCATE}; relocate main $(ls -d printed etc 2> /dev/null)")).await.map(drop)
}

/// Runs the steps that the release's `quorate init` has printed, up to its check.
async fn follow_steps(hosts: &Hosts, printed: &str) -> Result<()> {
    for step in printed.split("\n\n").take_while(|step| !step.contains("Check the cluster")) {
        let Some((heading, commands)) = step.split_once('\n') else { continue };
        match (1..=3).find(|&host| heading.contains(&format!("On {},", hosts.address(host)))) {
            Some(host) => hosts.run_on(host, commands).await?,
            None => hosts.run(commands).await?,
        };
    }
    Ok(())
}

/// The hosts have the files and the backup scripts of 0.1.2, and only their agents have been upgraded since.
#[scenario(extended)]
async fn edited_hosts_in_the_released_format_converge() -> Result<()> {
    if lacks_pgbackrest() {
        return Ok(());
    }
    let Some(hosts) = start_hosts(&[1, 2, 3, 4]).await? else { return Ok(()) };
    extract(&hosts, "92eb7f6d").await?;
    let printed = hosts.run("cat printed").await?;
    follow_steps(&hosts, &printed).await?;
    await_members(&hosts, "n1 n2 n3").await?;
    let writer = Writer::start(&hosts, &connection_in(&printed)?).await?;

    let file = "/etc/quorate/patroni.yml";
    let reformat = format!(r#"sed -i -E '/partner_addrs/ {{ s/\[/\n    - /; s/, /\n    - /g; s/\]// }}' {file}"#);
    hosts.run_on(1, &format!("{reformat}; echo 'tags: {{mine: 1}}' >> {file}; systemctl reload quorate")).await?;
    hosts.run_on(2, &format!(r"sed -i 's/^  parameters:/&\n    work_mem: 9MB/' {file}; systemctl reload quorate")).await?;
    hosts.run_on(3, r"cd /etc/quorate; sed -i 's/full=7/full=30\ncompress-level=1/' pgbackrest.conf").await?;
    hosts.run("quorate init main --node n4=$H4").await?;
    hosts.run_on(3, "sed -i s/=full/=diff/ /etc/quorate/backup.sh").await?;
    refused(&hosts, DEPLOY, &["n3 on", "backup.sh has been edited"]).await?;
    hosts.run_on(3, "sed -i s/=diff/=full/ /etc/quorate/backup.sh").await?;

    writer.connect_to(&init(&hosts, "main").await?).await?;
    await_members(&hosts, "n1 n2 n3 n4").await?;
    hosts.run(&format!("{CTL} list | grep '^| n1 .*mine: 1'; {CTL} query -m n2 -c 'SHOW work_mem' | grep 9MB")).await?;
    for (host, own_files) in [(1, "patroni.local.yml"), (2, "patroni.local.yml"), (3, "pgbackrest.local.conf"), (4, "")] {
        let script = format!(
            "cd /etc/quorate; grep $H4:2222 patroni.yml; grep Generated pgbackrest.conf; [ -z \"$(ls | grep sh$)\" ]; \
             [ \"$(ls | grep -F .local.)\" = '{own_files}' ]"
        );
        hosts.run_on(host, &script).await?;
    }
    hosts.run_on(3, "grep compress-level=1 /etc/quorate/pgbackrest.conf").await?;
    hosts.run(&format!("{CTL} show-config | grep 'backup_retention_days: 30'; {CTL} backup main; {CTL} restore main --rehearse")).await?;

    init(&hosts, "main --rotate-passwords --renew").await?;
    hosts.run("quorate deploy main | grep 'Nothing to do'").await?;
    hosts.run(&format!("{CTL} switchover --force")).await?;
    await_members(&hosts, "n1 n2 n3 n4").await?;
    writer.finish().await?;
    hosts.finish().await
}

/// `--rebuild` reads every file that `quorate apply` keeps on a host.
#[scenario(extended, no_cluster)]
async fn host_files_in_the_released_format_rebuild_their_directory() -> Result<()> {
    let Some(hosts) = start_hosts(&[]).await? else { return Ok(()) };
    extract(&hosts, "88f66b62").await?;
    hosts.run("quorate init main --rebuild --out etc; for file in main/*.password; do cmp $file etc/${file#main/}; done").await?;
    hosts.run("[ \"$(jq .members main/cluster.json)\" = \"$(jq .members etc/cluster.json)\" ]; diff -r main/settings etc/settings").await?;
    hosts.finish().await
}

/// Tests that run the last release.
mod released {
    use super::*;

    #[scenario(extended)]
    async fn deploy_upgrades_the_hosts_under_writes() -> Result<()> {
        let Some(release) = Release::built().filter(|_| !lacks_pgbackrest()) else { return Ok(()) };
        let Some(hosts) = start_hosts(&[1, 2, 3, 4]).await? else { return Ok(()) };
        let directory = directory_of(&hosts).await?;
        hosts.run("mkdir release").await?;
        release.install(&directory.join("release"))?;
        let program = directory.join("release/quorate").display().to_string();
        for host in 1..=3 {
            hosts.run_on(host, &format!("mv /var/lib/bin/quorate /var/lib/current; ln -s {program} /var/lib/bin/quorate")).await?;
        }
        let printed = hosts.run(&format!("{program} init {THREE_NODES} {APPLICATION} --backup-repo repo --days 3650")).await?;
        hosts
            .run(&format!("mkdir main/settings; echo 'tags: {{shared: 1}}' > main/settings/patroni.yml; {program} deploy main --force"))
            .await?;
        await_members(&hosts, "n1 n2 n3").await?;
        hosts.run("mkdir etc; for n in 1 2 3; do host=H$n; cp -a ${!host}/etc/quorate etc/n$n; done").await?;
        release.record("hosts", &directory, &["main", "etc"])?;
        let writer = Writer::start(&hosts, &connection_in(&printed)?).await?;

        for host in 1..=3 {
            hosts.run_on(host, "mv /var/lib/current /var/lib/bin/quorate").await?;
        }
        hosts.run(&format!("{CTL} upgrade-agent main --force")).await?;
        writer.connect_to(&init(&hosts, "main --node n4=$H4").await?).await?;
        await_members(&hosts, "n1 n2 n3 n4").await?;
        hosts.run(&format!("[ $({CTL} list | grep -c 'shared: 1') = 4 ]; {CTL} backup main; {CTL} restore main --rehearse")).await?;
        writer.finish().await?;
        hosts.finish().await
    }
}
