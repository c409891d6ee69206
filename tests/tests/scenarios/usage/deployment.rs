//! `quorate deploy` on separate hosts with `sshd`, systemd and the default directories.

mod lifetime;
mod releases;
mod writer;

use anyhow::{Context as _, Result, ensure};
use tests::hosts::{Hosts, connection_in};
use tests::poll::{self, WAIT_TIMEOUT};
use tests::{namespaces, skip};

const THREE_NODES: &str = "main --node n1=$H1 --node n2=$H2 --node n3=$H3";
const APPLICATION: &str = "--database app --client-network $H1/24";
const CTL: &str = "quoratectl -c main/quoratectl.yml";

/// Starts the hosts. Returns `None` if the test cannot run here, or has already passed in its own namespaces.
pub(crate) async fn start_hosts(numbers: &[u8]) -> Result<Option<Hosts>> {
    if let Some(lacks) = Hosts::lacking() {
        skip::report(lacks);
        return Ok(None);
    }
    if !namespaces::is_test_inside()? {
        return Ok(None);
    }
    Hosts::start(numbers).await.map(Some)
}

/// Runs `quorate init` and `quorate deploy` from the separate machine. Returns the application's connection string.
async fn init(hosts: &Hosts, arguments: &str) -> Result<String> {
    hosts.init(&hosts.shell()?, arguments).await
}

/// Runs a statement as the application, and retries it during a failover.
async fn sql(hosts: &Hosts, connection: &str, statement: &str) -> Result<String> {
    hosts.until(&format!("cd main; psql -XAtqw '{connection}' -c '{statement}'")).await
}

/// Runs a command that must fail, and checks that its output has these `parts`.
async fn refused(hosts: &Hosts, command: &str, parts: &[&str]) -> Result<()> {
    let output = hosts.run(&format!("if {{ {command}; }} < /dev/null 2>&1; then false; fi")).await?;
    ensure!(parts.iter().all(|part| output.contains(part)), "{command}: {output}");
    Ok(())
}

#[scenario(ci)]
async fn deploy_over_ssh_creates_a_cluster_and_then_has_nothing_to_do() -> Result<()> {
    let Some(hosts) = start_hosts(&[1, 2, 3]).await? else { return Ok(()) };
    let connection = init(&hosts, &format!("{THREE_NODES} {APPLICATION}")).await?;
    lifetime::await_members(&hosts, "n1 n2 n3").await?;
    sql(&hosts, &connection, "CREATE TABLE t AS SELECT 7").await?;
    ensure!(sql(&hosts, &connection, "TABLE t").await? == "7");
    hosts.run("quorate deploy main | grep 'Nothing to do'").await?;
    hosts.finish().await
}

#[scenario(extended)]
async fn etcd_cluster_fails_over_and_replaces_its_dead_host() -> Result<()> {
    let Some(hosts) = start_hosts(&[1, 2, 3, 4, 101]).await? else { return Ok(()) };
    let store = hosts.start_etcd(&[101]).await?;
    let connection = init(&hosts, &format!("{THREE_NODES} --store {store} {APPLICATION}")).await?;
    sql(&hosts, &connection, "CREATE TABLE t AS SELECT 7").await?;
    hosts.until(&format!("{CTL} list | grep '^| n1 .* Leader' || ! {CTL} switchover --candidate n1 --force")).await?;
    hosts.until(&format!("{CTL} check && {CTL} list | grep '^| n1 .* Leader'")).await?;

    hosts.power_off(1).await?;
    ensure!(sql(&hosts, &connection, "TABLE t").await? == "7");
    let connection = init(&hosts, "main --replace n1=$H4").await?;
    ensure!(connection.contains(&hosts.address(4)), "{connection}");
    ensure!(sql(&hosts, &connection, "TABLE t").await? == "7");
    hosts.run_on(4, "quoratectl list | grep -c streaming | grep 2").await?;
    hosts.run(&format!("{CTL} query -c 'SELECT 6 * 7' | grep 42")).await?;
    hosts.finish().await
}

#[scenario(extended)]
async fn adoption_restarts_a_debian_server_once_and_last() -> Result<()> {
    let Some(hosts) = start_hosts(&[1, 2, 3]).await? else { return Ok(()) };
    let version = hosts.run("pg_ctl --version | grep -oP '\\d+' | head -n 1").await?;
    hosts.run_on(1, &format!("pg_createcluster {version} main; systemctl start postgresql postgresql@{version}-main")).await?;
    let admin = hosts.shell_on(1, "postgres")?;
    let as_admin = async |script: &str| admin.clone().arguments([script]).run().await?.success();
    as_admin("psql -c 'CREATE TABLE kept AS SELECT 7'").await?;

    let refusal = as_admin("! quorate init main --adopt --node n2=$H2 --node n1=$H1 --node n3=$H3 2>&1").await?;
    ensure!(refusal.contains("not this machine") && refusal.contains("--node n1="), "{refusal}");
    let connection = hosts.init(&admin, &format!("{THREE_NODES} --adopt {APPLICATION}")).await?;
    // The other agents were running, and so the store had a majority, before the step that restarts the server.
    let started = async |host| {
        anyhow::Ok(hosts.run_on(host, "systemctl show --value --property=ActiveEnterTimestampMonotonic quorate").await?.parse::<u64>()?)
    };
    let adopted = started(1).await?;
    ensure!(started(2).await? < adopted && started(3).await? < adopted);
    as_admin("psql -c 'TABLE kept' | grep 7").await?;
    let log_in = format!("cd main; psql -Xw '{connection}' -c SELECT");
    as_admin(&log_in).await?;

    let rules =
        "[host all app all reject, local all all peer, hostssl all all all scram-sha-256, hostssl replication all all scram-sha-256]";
    as_admin(&format!("{CTL} edit-config --force -s 'postgresql.pg_hba={rules}'")).await?;
    poll::until("the new rule applies", WAIT_TIMEOUT, async || as_admin(&format!("({log_in}) 2>&1 | grep rejects")).await).await?;
    hosts.finish().await
}

/// The cluster has two nodes and a witness.
#[scenario(extended)]
async fn deploy_adds_virtual_ip_and_database_and_moves_members() -> Result<()> {
    let Some(hosts) = start_hosts(&[1, 2, 3, 9]).await? else { return Ok(()) };
    // Host 9 only reserves the virtual IP.
    hosts.power_off(9).await?;
    init(&hosts, "main --node n1=$H1 --node n2=$H2 --witness w=$H3 --client-network $H1/24").await?;
    let connection = init(&hosts, "main --cert-name $H9,db.example --database shop").await?;

    hosts.run_on(1, "ip address add $H9/24 dev eth0").await?;
    for name in ["$H9", "db.example"] {
        let through_address = format!("host={name} hostaddr=$H9 port=5432 target_session_attrs=any");
        hosts.until(&format!("cd main; psql -Xw \"{connection} {through_address}\" -c SELECT")).await?;
    }
    for (host, file, port) in [(2, "n2/node.crt", 8008), (1, "n1/node.crt", 8008)] {
        hosts.until(&format!("openssl s_client -connect $H{host}:{port} | openssl x509 | cmp - main/{file}")).await?;
    }
    hosts.run_on(3, "openssl x509 -noout -checkend 0 -in /etc/quorate/witness.crt").await?;

    // The primary and the witness get new addresses, and keep their disks.
    hosts.until(&format!("{CTL} list | grep '^| n2 .* Leader' || {{ {CTL} switchover --force; false; }}")).await?;
    for host in [2, 3] {
        hosts.run_on(host, &format!("ip address add ${{H{host}}}0/24 dev eth0")).await?;
    }
    init(&hosts, "main --renew --node n2=${H2}0 --witness w=${H3}0").await?;
    hosts
        .until(&format!("{CTL} list | grep \"^| n2 .*${{H2}}0 .* streaming\"; {CTL} raft status -f tsv | grep -c 0:2222 | grep 2"))
        .await?;
    hosts.finish().await
}

/// A node and the router have names with only an IPv6 address. The other nodes have an IPv6 and an IPv4 address.
/// Covered in CI by `member_with_dns_name_listens_on_ipv4_and_ipv6`.
#[scenario(extended)]
async fn cluster_with_ipv6_names_and_addresses_fails_over() -> Result<()> {
    let Some(hosts) = start_hosts(&[1, 2, 3, 4]).await? else { return Ok(()) };
    let names = r"printf 'fd75::1 db.test\nfd75::4 pool.test\n'";
    hosts.run(&format!("ip address add fd75::ff/64 dev bridge0 nodad; {names} > names; mount --bind names /etc/hosts")).await?;
    for host in 1..=4 {
        hosts.run_on(host, &format!("ip address add fd75::{host}/64 dev eth0 nodad; {names} >> /etc/hosts")).await?;
    }
    let members = "--node n1=db.test --node n2=fd75::2 --node n3=$H3 --router r=pool.test";
    let connection = init(&hosts, &format!("main {members} --database app --client-network fd75::/64")).await?;
    sql(&hosts, &connection, "CREATE TABLE t AS SELECT 7").await?;

    for leader in ["n1", "n2"] {
        hosts
            .until(&format!("{CTL} list | grep '^| {leader} .* Leader' || {{ {CTL} failover --candidate {leader} --force; false; }}"))
            .await?;
        hosts.until(&format!("{CTL} check; {CTL} list | grep -c streaming | grep 2")).await?;
        ensure!(sql(&hosts, &connection, "UPDATE t SET \"?column?\" = 7 RETURNING *").await? == "7");
    }
    hosts.power_off(2).await?;
    ensure!(sql(&hosts, &connection, "UPDATE t SET \"?column?\" = 8 RETURNING *").await? == "8");
    hosts.finish().await
}

/// No step uses SSH. With two voters, the old node must leave Raft before it stops.
#[scenario(extended)]
async fn printed_plans_move_a_single_node_to_another_host() -> Result<()> {
    if crate::backup::lacks_pgbackrest() {
        return Ok(());
    }
    let Some(hosts) = start_hosts(&[1, 2]).await? else { return Ok(()) };
    hosts.run("rm bin/ssh").await?;
    let change = async |arguments: &str| {
        let printed = hosts.run(&format!("quorate init main {arguments}")).await?;
        hosts.follow_printed_plan("main").await?;
        connection_in(&printed)
    };
    let connection = change(&format!("--node n1=$H1 {APPLICATION} --backup-repo repo")).await?;
    sql(&hosts, &connection, "CREATE TABLE t AS SELECT 7").await?;
    change("--renew --rotate-passwords --database shop").await?;

    // A guard that fails ends its step, and the member does not start.
    hosts.run_on(2, &format!("mount -t tmpfs tmpfs {}", hosts.run("realpath repo").await?)).await?;
    let refusal = change("--remove n1 --node n2=$H2").await.err().context("host 2 lacks the repository")?;
    ensure!(format!("{refusal:#}").contains("they must share it"), "{refusal:#}");
    refused(&hosts, "quorate deploy main --step finish", &["not deployed yet"]).await?;
    hosts.run_on(2, &format!("umount {}; [ ! -e /etc/quorate ]; ! systemctl is-active quorate", hosts.run("realpath repo").await?)).await?;

    let connection = change("--remove n1 --node n2=$H2").await?;
    let connection = format!("{connection} dbname=app user=app passfile=app.pgpass");
    hosts.follow_printed_plan("main").await?;
    hosts.run("quorate deploy main --print | grep 'Nothing to do'; scp -rp main/n2 $H2:").await?;
    hosts.run_on(2, "quorate apply n2 | grep ^Unchanged").await?;
    hosts.power_off(1).await?;
    ensure!(sql(&hosts, &connection, "UPDATE t SET \"?column?\" = 8 RETURNING *").await? == "8");

    // An operator may have stopped the member on purpose.
    hosts.run("quorate init main --renew; scp -rp main/n2 $H2:").await?;
    let apply = "quorate apply n2 --dry-run | grep ^Would; quorate apply n2 | grep ^Changed; cmp n2/node.crt /etc/quorate/node.crt";
    hosts.run_on(2, &format!("systemctl stop quorate; {apply}; ! systemctl is-active quorate")).await?;
    hosts.finish().await
}
