//! Every change of a cluster under writes: in one go, and interrupted at each step.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use tests::hosts::{Hosts, connection_in};

use super::writer::Writer;
use super::{APPLICATION, CTL, THREE_NODES, init, refused, start_hosts};
use crate::backup::lacks_pgbackrest;

pub(super) const DEPLOY: &str = "quorate deploy main --force";

/// A digest of the files that `quorate apply` manages on these hosts.
async fn installed(hosts: &Hosts, numbers: &[u8]) -> Result<String> {
    let mut digests = String::new();
    for &host in numbers {
        digests += &hosts.run_on(host, "cat /etc/quorate/* /etc/postgresql/*/*/start.conf 2> /dev/null | sha256sum").await?;
    }
    Ok(digests)
}

async fn switch_over_to(hosts: &Hosts, name: &str) -> Result<()> {
    let script = format!("{CTL} list | grep '^| {name} .* Leader' || {{ {CTL} switchover --candidate {name} --force; false; }}");
    hosts.until(&script).await.map(drop)
}

/// Waits until exactly these nodes serve, and as many vote in Raft.
pub(super) async fn await_members(hosts: &Hosts, names: &str) -> Result<()> {
    let serving = format!("{CTL} list -f tsv | grep -wE 'Leader|streaming' | cut -f 2 | sort | xargs");
    let voters = format!("{CTL} raft status -f tsv | grep -c :2222");
    hosts.until(&format!("[ \"$({serving})\" = '{names}' ]; [ $({voters}) = {} ]", names.split(' ').count())).await.map(drop)
}

#[scenario(extended)]
async fn each_change_takes_two_commands_and_loses_no_row() -> Result<()> {
    if lacks_pgbackrest() {
        return Ok(());
    }
    let Some(hosts) = start_hosts(&[1, 2, 3, 4, 5, 6]).await? else { return Ok(()) };
    let connection = create_on_untidy_hosts(&hosts).await?;
    let writer = Writer::start(&hosts, &connection).await?;
    let change = async |arguments: &str| {
        writer.connect_to(&connection_in(&hosts.run(&format!("quorate init main {arguments}")).await?)?).await?;
        // This repeats `quorate init`.
        init(&hosts, &format!("main {arguments}")).await?;
        hosts.run("quorate deploy main | grep 'Nothing to do'").await?;
        writer.await_commit().await
    };
    hosts.run("cp -a main outdated; mkdir main/settings; echo 'tags: {shared: 1}' > main/settings/patroni.yml").await?;

    hosts.run("cp -a main mistaken; echo 'postgresql: {parameters: {work_mem: 64mb}}' > mistaken/settings/patroni.yml").await?;
    refused(&hosts, "quorate deploy mistaken --force", &["work_mem", "settings/patroni.yml"]).await?;
    refuse_unsafe_backups(&hosts).await?;
    change("--backup-repo repo").await?;
    hosts.run(&format!("{CTL} check | grep 'Last backup'; {CTL} restore main --rehearse")).await?;
    hosts.run_on(3, "quorate --validate-config -i --print /etc/quorate/patroni.yml | grep -cE 'apply_delay|repository:' | grep 2").await?;
    refuse_other_directories(&hosts).await?;

    change("--node n4=$H4 --node n5=$H5").await?;
    await_members(&hosts, "n1 n2 n3 n4 n5").await?;
    hosts.run(&format!("{CTL} show-config | grep 'synchronous_node_count: 2'")).await?;

    switch_over_to(&hosts, "n1").await?;
    hosts.run_on(3, r"printf '[global]\nrepo1-bundle=n\n' > /etc/quorate/pgbackrest.local.conf").await?;
    refused(&hosts, "quorate init main --replace n1=$H6; quorate deploy main --force", &["repo1-bundle", "would lack that"]).await?;
    hosts.run_on(3, "rm /etc/quorate/pgbackrest.local.conf").await?;
    change("--replace n1=$H6").await?;
    hosts.run_on(1, "[ -e /var/lib/postgresql/quorate-main/n1/data/PG_VERSION ]; ! systemctl is-enabled quorate").await?;
    hosts.run(&format!("{CTL} list | grep \"^| n1 .*$H6\"; {CTL} list | grep -c 'shared: 1' | grep 5")).await?;

    hosts.power_off(2).await?;
    refused(&hosts, DEPLOY, &["cannot reach n2", "--remove n2"]).await?;
    change("--remove n2").await?;
    await_members(&hosts, "n1 n3 n4 n5").await?;
    hosts.run(&format!("{CTL} show-config | grep 'synchronous_node_count: 1'")).await?;

    let (failures, former) = (writer.failures().await?, hosts.run("cat main/*.password").await?);
    change("--renew").await?;
    hosts
        .run("openssl s_client -connect $H4:8008 | openssl x509 | cmp - main/n4/node.crt; ! cmp outdated/n3/node.crt main/n3/node.crt")
        .await?;
    change("--rotate-passwords").await?;
    let passwords = hosts.run_on(4, "[ ! -e /etc/quorate/ca.key ]; cat /etc/quorate/*.password").await?;
    ensure!(passwords.lines().all(|password| !former.contains(password)));
    ensure!(writer.failures().await? == failures, "the application has noticed: {}", writer.failures().await?);

    let identity = format!("{CTL} list -f tsv | grep -w Leader | cut -f 2,6");
    let before = hosts.run(&identity).await?;
    hosts.run(&format!("{CTL} stop main --force; {CTL} check | grep 'quoratectl start'")).await?;
    for host in [3, 4, 5, 6] {
        hosts.power_off(host).await?;
        hosts.power_on(host).await?;
    }
    hosts.run(&format!("{CTL} start main")).await?;
    ensure!(hosts.run(&identity).await? == before);
    await_members(&hosts, "n1 n3 n4 n5").await?;
    writer.finish().await?;
    hosts.finish().await
}

/// Each problem of a host is an error before anything changes. The empty server of Debian's package is no problem.
async fn create_on_untidy_hosts(hosts: &Hosts) -> Result<String> {
    let version = hosts.run("pg_ctl --version | grep -oP '\\d+' | head -n 1").await?;
    hosts.run_on(1, &format!("pg_createcluster {version} main --start")).await?;
    let connection = connection_in(&hosts.run(&format!("quorate init {THREE_NODES} {APPLICATION}")).await?)?;
    let before = installed(hosts, &[1, 2, 3]).await?;
    let bin_dir = tests::postgres::bin_dir()?.display().to_string();
    let psql = "runuser -u postgres -- psql -c";
    let data = "/var/lib/postgresql/quorate-main";
    for (host, cause, repair, parts) in [
        (3, "mv /var/lib/bin/quorate /var/lib", "mv /var/lib/quorate /var/lib/bin", &["n3 on", "Quorate is not installed"][..]),
        (3, &format!("mount -t tmpfs tmpfs {bin_dir}"), &format!("umount {bin_dir}"), &["n3 on", "PostgreSQL's server is not installed"]),
        (3, "mv /etc/sudoers.d/admin /etc", "mv /etc/admin /etc/sudoers.d", &["n3 on", "sudo"]),
        (3, "systemctl stop ssh", "systemctl start ssh; until ss -Hltn sport 22 | grep .; do sleep 0.1; done", &["cannot reach n3"]),
        (3, "echo 'x /var/lib/postgresql ext4 defaults' >> /etc/fstab", "sed -i '$d' /etc/fstab", &["n3 on", "is not mounted"]),
        (3, &format!("mkdir -p {data}/n3/data/base"), &format!("rm -r {data}"), &["n3 on", "holds data"]),
        (
            3,
            "systemd-run --unit=other /usr/sbin/sshd -Dp 8008; until ss -Hltn sport 8008 | grep .; do sleep 0.1; done",
            "systemctl kill other",
            &["port 8008"],
        ),
        (1, &format!("{psql} 'CREATE DATABASE mine'"), &format!("{psql} 'DROP DATABASE mine'"), &["n1 on", "--adopt"]),
    ] {
        hosts.run_on(host, cause).await?;
        refused(hosts, DEPLOY, parts).await?;
        hosts.run_on(host, repair).await?;
    }
    refused(hosts, "quorate deploy", &["Plan for the new cluster main", "not confirmed"]).await?;
    ensure!(installed(hosts, &[1, 2, 3]).await? == before);

    // The first password is wrong.
    hosts.run_on(2, "echo admin:opensesame | chpasswd; sed -i s/NOPASSWD:// /etc/sudoers.d/admin").await?;
    let output = hosts.run("printf 'wrong\\nopensesame\\ny\\n' | quorate deploy 2>&1").await?;
    let secrets = hosts.run("cat main/*.password; echo opensesame").await?;
    ensure!(output.contains("Deployed") && secrets.lines().all(|secret| !output.contains(secret)), "{output}");
    hosts.run_on(2, "sed -i 's/) /) NOPASSWD: /' /etc/sudoers.d/admin").await?;
    Ok(connection)
}

/// Leaves n3 with an edit in its generated file that does not conflict with backups.
async fn refuse_unsafe_backups(hosts: &Hosts) -> Result<()> {
    hosts.run_on(3, r"sed -i 's/^postgresql:/&\n  recovery_conf: {recovery_min_apply_delay: 1ms}/' /etc/quorate/patroni.yml").await?;
    hosts.run_on(2, "echo 'postgresql: {parameters: {archive_command: wal-g}}' > /etc/quorate/patroni.local.yml").await?;
    hosts.run("quorate init main --backup-repo /var/lib/private").await?;
    refused(hosts, DEPLOY, &["n2 on", "`postgresql.parameters.archive_command`"]).await?;
    hosts.run_on(2, "rm /etc/quorate/patroni.local.yml").await?;
    let before = installed(hosts, &[1, 2, 3]).await?;
    hosts.run(r"printf '[global]\nrepo1-retension-full=30\n' > main/settings/pgbackrest.conf").await?;
    refused(hosts, DEPLOY, &["repo1-retension-full"]).await?;
    hosts.run("sed -i s/repo1-retension-full=30/compress-level=1/ main/settings/pgbackrest.conf").await?;
    refused(hosts, DEPLOY, &["n2 on", "they must share it"]).await?;
    ensure!(installed(hosts, &[1, 2, 3]).await? == before);
    Ok(())
}

async fn refuse_other_directories(hosts: &Hosts) -> Result<()> {
    let before = installed(hosts, &[1, 2, 3]).await?;
    refused(hosts, "quorate deploy outdated --force", &["is outdated"]).await?;
    refused(hosts, "quorate init main --out second --backup-repo other", &["does not exist"]).await?;
    refused(hosts, &format!("quorate init {THREE_NODES} --out second; quorate deploy second --force"), &["another cluster"]).await?;

    // The first run waits for its confirmation.
    hosts.run("cp -a main copy; quorate init main --out copy --renew; mkfifo answer; quorate deploy copy <> answer > asked 2>&1 &").await?;
    hosts.until("grep 'Carry out' asked").await?;
    refused(hosts, DEPLOY, &["another `quorate deploy`"]).await?;
    hosts.run("echo n > answer").await?;
    hosts.until("grep 'not confirmed' asked").await?;
    ensure!(installed(hosts, &[1, 2, 3]).await? == before);
    Ok(())
}

/// Kills `quorate deploy` once during each of its steps, until a run ends by itself. Returns the number of kills.
async fn deploy_with_interruptions(hosts: &Hosts) -> Result<usize> {
    const RUN: &str = r#"
        coproc { exec quorate deploy main --force 2>&1; }
        exec 3<&"${COPROC[0]}"; pid=$COPROC_PID
        while read -r line <&3; do
          echo "$line"
          if [[ $line = '['* ]] && ! grep -qxF "${line#*] }" interrupted; then
            sleep 0.0$((RANDOM % 10))
            kill -KILL $pid || true; wait; echo "${line#*] }" >> interrupted; exit
          fi
        done"#;
    hosts.run(": > interrupted").await?;
    let mut interrupted = BTreeSet::new();
    loop {
        let output = hosts.run(RUN).await?;
        let last = output.lines().last().unwrap_or_default();
        if last.starts_with("Deployed") || output.contains("Nothing to do") {
            return Ok(interrupted.len());
        }
        // The host finishes the request of a killed run first.
        let is_host_busy = output.contains("another `quorate deploy`");
        ensure!(
            is_host_busy || (last.starts_with('[') && interrupted.insert(last.split_once("] ").map(|(_, step)| step.to_owned()))),
            "{output}"
        );
    }
}

#[scenario(extended)]
async fn interrupted_deployments_finish_and_replace_every_host() -> Result<()> {
    if lacks_pgbackrest() {
        return Ok(());
    }
    let Some(hosts) = start_hosts(&[1, 2, 3, 4, 5, 6, 7]).await? else { return Ok(()) };
    let change = async |arguments: &str, fewest_steps: usize| {
        let printed = hosts.run(&format!("quorate init {arguments}")).await?;
        let kills = deploy_with_interruptions(&hosts).await?;
        ensure!(kills >= fewest_steps, "{arguments}: only {kills} steps were interrupted");
        hosts.until("quorate deploy main | grep 'Nothing to do'").await?;
        connection_in(&printed)
    };
    let connection = change(&format!("{THREE_NODES} --router r=$H7 {APPLICATION}"), 6).await?;
    let writer = Writer::start(&hosts, &connection).await?;
    hosts.run("echo 'log: {level: INFO}' >> main/quoratectl.yml").await?;
    hosts.run_on(7, "echo 'max_client_conn = 77' >> /etc/quorate/pgbouncer.ini").await?;

    change("main --backup-repo repo", 10).await?;
    switch_over_to(&hosts, "n3").await?;
    change("main --replace n3=$H6", 9).await?;
    change("main --renew --rotate-passwords", 6).await?;
    change("main --remove n1 --node n4=$H4", 9).await?;
    hosts.power_off(2).await?;
    change("main --remove n2 --node n5=$H5", 7).await?;
    hosts.power_off(1).await?;
    hosts.power_off(3).await?;

    // The remaining hosts must find the cluster without the original hosts, even after a restart.
    for host in [4, 5, 6, 7] {
        hosts.power_off(host).await?;
    }
    for host in [4, 5, 6, 7] {
        hosts.power_on(host).await?;
    }
    hosts.run_on(7, "grep max_client_conn=77 /etc/quorate/pgbouncer.ini").await?;
    await_members(&hosts, "n3 n4 n5").await?;
    hosts.until(&format!("grep INFO main/quoratectl.local.yml; {CTL} raft transfer n5; {CTL} check | grep 'Last backup'")).await?;
    writer.finish().await?;
    hosts.finish().await
}
