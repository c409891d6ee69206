//! The page on emergencies. Each function causes one, checks its symptom, and follows the remedy.

use anyhow::{Result, ensure};
use tests::manual::Page;
use tests::poll::{self, WAIT_TIMEOUT};

use super::operator::{NODES, Operator};
use crate::backup::lacks_pgbackrest;
use crate::usage::start_hosts;

const PAGE: &str = "how-to/emergencies.md";

/// The first section that the second test covers.
const SECOND_HALF: &str = "Embedded Raft";

/// The section that has a test of its own.
const EVERY_DISK: &str = "Every disk is full";

const FILL_THE_REST: &str = "! cat /dev/zero >> /var/lib/postgresql/ballast";

const INSERT: &str = "timeout 5 psql -Xw \"$DSN dbname=app\" -c 'INSERT INTO orders VALUES (0)'";

#[scenario(extended)]
async fn full_disk_and_no_primary() -> Result<()> {
    if lacks_pgbackrest() {
        return Ok(());
    }
    let Some(hosts) = start_hosts(&NODES).await? else { return Ok(()) };
    hosts.run_on(1, "mount -t tmpfs -o size=1g tmpfs /var/lib/postgresql; chown postgres /var/lib/postgresql").await?;
    let operator = Operator::with_cluster(hosts).await?;
    add_backups_and_data(&operator).await?;
    let (mut page, _) = Page::open(PAGE)?.split_at(EVERY_DISK)?;

    full_disk(&operator, &mut page).await?;
    abandoned_slot(&operator, &mut page).await?;
    failing_archive(&operator, &mut page).await?;
    hanging_commits(&operator, &mut page).await?;
    forgotten_pause(&operator, &mut page).await?;
    lost_primary_and_standby(&operator, &mut page).await?;
    page.finish()?;
    operator.hosts.finish().await
}

/// The disks fill twice. The second time not even Raft can write, so the slot can only be removed after the restart.
/// Covered in CI by `start_releases_half_of_reserve_only_on_full_volume`.
#[scenario(extended)]
async fn reserve_brings_back_a_primary_twice() -> Result<()> {
    const RESERVE: &str = "stat -c %s /var/lib/postgresql/*/*/data.reserve";
    const COMPLETE: &str = "100663296";
    let Some(hosts) = start_hosts(&NODES).await? else { return Ok(()) };
    for host in NODES {
        hosts.run_on(host, "mount -t tmpfs -o size=400m tmpfs /var/lib/postgresql; chown postgres /var/lib/postgresql").await?;
    }
    let operator = Operator::with_cluster(hosts).await?;
    let (_, page) = Page::open(PAGE)?.split_at(EVERY_DISK)?;
    let (mut page, _) = page.split_at(SECOND_HALF)?;
    let remove_slot = page.take(EVERY_DISK)?;
    let restart = page.take(EVERY_DISK)?;
    let checkpoints = page.take(EVERY_DISK)?;
    page.finish()?;
    operator.sql("CREATE TABLE orders AS SELECT 7 AS n; GRANT ALL ON orders TO app").await?;
    operator.run("quoratectl edit-config --force -p max_wal_size=48MB -p min_wal_size=32MB -p wal_keep_size=16MB").await?;

    for is_store_full in [false, true] {
        for host in NODES {
            let is_complete = async || operator.hosts.run_on(host, &format!("[ $({RESERVE}) = {COMPLETE} ]")).await;
            poll::until("the reserve is complete", WAIT_TIMEOUT, is_complete).await?;
        }
        operator.run("quoratectl edit-config --force -s slots.reports.type=physical").await?;
        let has_slot = "quoratectl query -m $node -c 'TABLE pg_replication_slots' | grep reports";
        operator.until(&format!("for node in n1 n2 n3; do {has_slot}; done")).await?;
        let switch = "timeout 5 psql -Xw \"$DSN\" -c 'SELECT txid_current()' -c 'SELECT pg_switch_wal()' || true";
        for host in NODES {
            poll::until("no WAL segment fits", WAIT_TIMEOUT, async || {
                operator.run(switch).await?;
                operator.hosts.run_on(host, "[ $(df -m --output=avail /var/lib/postgresql | tail -n 1) -le 16 ]").await
            })
            .await?;
            ensure!(operator.hosts.run_on(host, RESERVE).await? == COMPLETE);
        }
        operator.until(&format!("{switch}; ! {INSERT}")).await?;

        if is_store_full {
            for host in NODES {
                operator.hosts.run_on(host, FILL_THE_REST).await?;
            }
            let grow_store = "timeout 5 quoratectl edit-config --force -s filler=$(openssl rand -hex 50000) > /dev/null || true";
            operator.until(&format!("{grow_store}; quoratectl check > report || grep 'disks are full' report")).await?;
            operator.run("grep 'No space left on device' report").await?;
            operator.follow(&restart).await?;
            operator.until(&remove_slot.text).await?;
        } else {
            operator.follow(&remove_slot).await?;
            operator.follow(&restart).await?;
        }
        eventually_serves(&operator).await?;
        operator.until(&format!("[ $(quoratectl list | grep -c streaming) = 2 ]\n{}quoratectl check", checkpoints.text)).await?;
    }
    operator.hosts.finish().await
}

#[scenario(extended)]
async fn expired_certificates_lost_store_and_lost_hosts() -> Result<()> {
    if lacks_pgbackrest() {
        return Ok(());
    }
    let Some(hosts) = start_hosts(&[1, 2, 3, 4, 5, 6, 7, 8]).await? else { return Ok(()) };
    let operator = Operator::with_cluster(hosts).await?;
    add_backups_and_data(&operator).await?;
    let (_, mut page) = Page::open(PAGE)?.split_at(SECOND_HALF)?;

    expired_certificates(&operator, &mut page).await?;
    lost_majority(&operator, &mut page).await?;
    lost_hosts(&operator, &mut page).await?;
    page.finish()?;
    operator.hosts.finish().await
}

async fn add_backups_and_data(operator: &Operator) -> Result<()> {
    operator.follow(&Page::open("how-to/back-up.md")?.take("Turn on backups")?).await?;
    operator.sql("CREATE TABLE orders AS SELECT 7 AS n; GRANT ALL ON orders TO app").await.map(drop)
}

/// Waits until the cluster accepts writes, and checks that it still has the first row.
async fn eventually_serves(operator: &Operator) -> Result<()> {
    operator.until(INSERT).await?;
    ensure!(operator.sql("SELECT sum(n) FROM orders").await? == "7");
    Ok(())
}

async fn full_disk(operator: &Operator, page: &mut Page) -> Result<()> {
    operator.switch_over_to(1).await?;
    let former = "/var/lib/postgresql/quorate-main/n1/data.former-20270101";
    operator.hosts.run_on(1, &format!("mkdir {former}; ! cat /dev/zero > {former}/ballast")).await?;
    // The primary first uses up the WAL segments that it has allocated.
    let switch = "psql -Xw \"$DSN\" -c 'SELECT txid_current()' -c 'SELECT pg_switch_wal()' || true";
    operator.until(&format!("{switch}; quoratectl list | grep '^| n[23] .* Leader'")).await?;
    ensure!(operator.hosts.log(1).contains("No space left on device"));

    let usage = operator.follow(&page.take("Full disk")?).await?;
    ensure!(usage.contains("100%") && usage.contains(former), "{usage}");
    operator.follow(&page.take("Full disk")?).await?;
    operator.eventually_sound().await?;
    eventually_serves(operator).await
}

async fn abandoned_slot(operator: &Operator, page: &mut Page) -> Result<()> {
    operator.run("quoratectl edit-config --force -s 'ignore_slots=[{name: reports}]' -p max_wal_size=32MB").await?;
    operator.sql("SELECT pg_create_physical_replication_slot('reports', true)").await?;
    for _ in 0..4 {
        operator.sql("SELECT txid_current(); SELECT pg_switch_wal()").await?;
    }
    operator.until("quoratectl check | grep slot.retaining").await?;

    operator.follow(&page.take("A slot keeps the WAL")?).await?;
    operator.run("quoratectl edit-config --force -p max_wal_size=null").await?;
    operator.eventually_sound().await.map(drop)
}

async fn failing_archive(operator: &Operator, page: &mut Page) -> Result<()> {
    operator.run("chmod 000 repository").await?;
    operator.sql("SELECT txid_current(); SELECT pg_switch_wal()").await?;
    operator.until("quoratectl check | grep archiver.failing").await?;

    operator.follow_answering(&page.take("The archive keeps the WAL")?, "y").await?;
    let waiting = "SELECT count(*) FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready'";
    // A new segment wakes the archiver, which otherwise retries only once a minute.
    operator.sql("SELECT txid_current(); SELECT pg_switch_wal()").await?;
    operator.until(&format!("[ $(psql -XAtw \"$DSN\" -c \"{waiting}\") = 0 ]")).await?;

    operator.until("quoratectl check | grep archive.gap").await?;
    operator.run("chmod 750 repository").await?;
    operator.follow(&page.take("The archive keeps the WAL")?).await?;
    operator.run("quoratectl restore main --rehearse").await?;
    operator.eventually_sound().await.map(drop)
}

async fn hanging_commits(operator: &Operator, page: &mut Page) -> Result<()> {
    operator.switch_over_to(1).await?;
    operator.run("quoratectl edit-config --force -s synchronous_mode_strict=true").await?;
    for standby in [2, 3] {
        operator.hosts.run_on(standby, "pkill -STOP -f '^postgres: .*walreceiver'").await?;
    }
    operator.run(&format!("{INSERT} && false || [ $? = 124 ]")).await?;

    operator.follow(&page.take("Commits hang")?).await?;
    eventually_serves(operator).await?;
    for standby in [2, 3] {
        operator.hosts.run_on(standby, "pkill -CONT -u postgres").await?;
    }
    operator.eventually_sound().await.map(drop)
}

async fn forgotten_pause(operator: &Operator, page: &mut Page) -> Result<()> {
    operator.run("quoratectl pause --wait").await?;
    operator.hosts.power_off(1).await?;
    operator.until("quoratectl list > members; ! grep Leader members").await?;

    let diagnosis = operator.follow(&page.take("No primary")?).await?;
    ensure!(diagnosis.contains("Maintenance mode: on"), "{diagnosis}");
    operator.follow(&page.take("Resume")?).await?;
    eventually_serves(operator).await?;
    operator.hosts.power_on(1).await?;
    // The host's volume was in memory, so it is lost permanently.
    operator.hosts.run_on(1, "truncate -s 0 /etc/quorate/node.member; systemctl restart quorate").await?;
    operator.eventually_sound().await.map(drop)
}

/// The primary's host and a standby's data fail together. That standby's agent keeps the store's majority.
async fn lost_primary_and_standby(operator: &Operator, page: &mut Page) -> Result<()> {
    operator.switch_over_to(1).await?;
    operator.hosts.power_off(1).await?;
    operator.hosts.run_on(2, "cd /var/lib/postgresql/quorate-main/n2/data; rm -r global; kill -QUIT $(head -n 1 postmaster.pid)").await?;
    operator.until("quoratectl why --since 1min | grep 'n3 .*it does not have the required quorum votes'").await?;

    ensure!(operator.run("quoratectl why").await?.contains("n3 has the most WAL"));
    let outcome = operator.follow(&page.take("Force a failover")?).await?;
    ensure!(outcome.contains("Successfully"), "{outcome}");
    eventually_serves(operator).await
}

async fn expired_certificates(operator: &Operator, page: &mut Page) -> Result<()> {
    let main = operator.run("realpath main").await?;
    // A certificate that ends before it begins would cause another message.
    let expire = |name: &str| {
        format!(
            "signing=$(mktemp -d); touch $signing/index
             printf '%s\\n' [ca] default_ca=d [d] database=$signing/index new_certs_dir=$signing rand_serial=yes default_md=sha256 \\
               policy=p copy_extensions=copy [p] commonName=supplied > $signing/config
             openssl x509 -x509toreq -copy_extensions copy -in {name}.crt -key {name}.key > $signing/request
             openssl ca -batch -notext -config $signing/config -cert {main}/ca.crt -keyfile {main}/ca.key -in $signing/request \\
               -startdate 200101000000Z -enddate 200201000000Z > {name}.crt; rm -r $signing"
        )
    };
    operator.run(&expire("main/admin")).await?;
    for host in NODES {
        // The restart closes the connections that were opened in time.
        operator.hosts.run_on(host, &format!("{}; systemctl restart quorate", expire("/etc/quorate/node"))).await?;
    }
    let symptom = operator.run("! quoratectl list 2>&1").await?;
    let row = include_str!("../../../../docs/how-to/emergencies.md").lines().find(|line| line.contains("(#expired-certificates)"));
    ensure!(row.and_then(|row| row.split('`').nth(1)).is_some_and(|quoted| symptom.contains(quoted)), "{symptom}");

    operator.follow(&page.take("Expired certificates")?).await?;
    operator.eventually_sound().await?;
    eventually_serves(operator).await
}

/// The survivor is a standby without votes, which needs a forced failover.
async fn lost_majority(operator: &Operator, page: &mut Page) -> Result<()> {
    operator.switch_over_to(2).await?;
    let cluster_id = operator.run("quoratectl raft status | grep -oP 'Raft cluster: \\K\\w+'").await?;
    operator.hosts.power_off(2).await?;
    operator.hosts.power_off(3).await?;
    operator.until("quoratectl list 2>&1 | grep 'the store is not available'").await?;

    operator.follow_answering(&page.take("Embedded Raft")?, &cluster_id).await?;
    operator.until("quoratectl why --since 1min | grep 'n1 .*it does not have the required quorum votes'").await?;
    let outcome = operator.run("quoratectl failover --candidate n1 --force").await?;
    ensure!(outcome.contains("Successfully"), "{outcome}");
    eventually_serves(operator).await?;
    operator.follow(&page.take("Embedded Raft")?).await?;
    operator
        .until("[ $(quoratectl list | grep -c streaming) = 2 ]; [ $(quoratectl raft status -f tsv | grep -c :2222) = 3 ]")
        .await
        .map(drop)
}

async fn lost_hosts(operator: &Operator, page: &mut Page) -> Result<()> {
    operator.sql("UPDATE orders SET n = 8 WHERE n = 7").await?;
    operator.eventually_archived().await?;
    for host in [1, 4, 5] {
        operator.hosts.power_off(host).await?;
    }

    let connection = tests::hosts::connection_in(&operator.follow(&page.take("Every host lost")?).await?)?;
    operator.hosts.run_on(6, "[ ! -e /etc/quorate/patroni.recovery.yml ]").await?;
    let as_application = format!("cd recovered; psql -XAtw '{connection} dbname=app user=app passfile=../main/app.pgpass'");
    ensure!(operator.hosts.until(&format!("{as_application} -c 'SELECT sum(n) FROM orders'")).await? == "8");
    operator.until("quoratectl -c recovered/quoratectl.yml check | grep 'Last backup'").await.map(drop)
}
