//! Logical replication across a cutover: a consumer gets every change or an error.

use anyhow::{Result, ensure};
use serde_json::json;
use tests::cluster::Builder;
use tests::cutovers::Extras;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::postgres::{self, Server};
use tests::{Cluster, StoreKind, outside};

use super::restore::mark;
use super::{ARCHIVE, PLAIN, UPGRADE, amcheck, back_up, builder, eventually_all_have, eventually_returns, refused, start};

const SLOT: &str = "SELECT count(confirmed_flush_lsn) FROM pg_replication_slots WHERE slot_name = 'feed'";
const STOCK: &str = "SELECT (count(*), sum(n)) FROM stock";

/// Starts a cluster and a partner server, which subscribes to `notes` through a permanent slot and publishes `stock` to the cluster.
async fn start_with_partner(builder: Builder, extras: Extras) -> Result<(Cluster, Server)> {
    let slots = json!({"feed": {"type": "logical", "database": "postgres", "plugin": "pgoutput"}});
    let dynamic = json!({"slots": slots, "postgresql": {"parameters": {"wal_level": "logical"}}});
    let cluster = start(builder.members(2).dynamic(&dynamic), extras).await?;
    for node in cluster.nodes() {
        eventually_returns(&node.postgres, SLOT, "1").await?;
    }
    let primary = cluster.eventually_settled().await?;
    let partner = outside::create(&cluster, "partner").await?;
    let stock = "CREATE TABLE stock (id int PRIMARY KEY, n int)";
    let published = "INSERT INTO stock SELECT generate_series(1, 2000), 0; CREATE PUBLICATION p FOR TABLE stock";
    postgres::execute(&partner, &format!("CREATE TABLE notes (note text PRIMARY KEY); {stock}; {published}")).await?;
    primary.execute(&format!("{stock}; CREATE PUBLICATION p FOR TABLE notes")).await?;
    primary.execute("SELECT pg_replication_slot_advance('feed', pg_current_wal_lsn())").await?;
    primary.execute(&format!("CREATE SUBSCRIPTION stock CONNECTION '{}' PUBLICATION p", outside::conninfo(&partner))).await?;
    let source = outside::conninfo_of_primary(&cluster);
    postgres::execute(&partner, &format!("CREATE SUBSCRIPTION feed CONNECTION '{source}' PUBLICATION p WITH (create_slot = false)"))
        .await?;
    for server in [&primary.postgres, &partner] {
        eventually_returns(server, "SELECT count(*) FROM pg_subscription_rel WHERE srsubstate <> 'r'", "0").await?;
    }
    Ok((cluster, partner))
}

/// The cluster is both a publisher and a subscriber.
#[scenario(extended(etcd), safety)]
async fn logical_replication_survives_upgrade_under_writes(store: StoreKind) -> Result<()> {
    let Some(builder) = builder(store) else { return Ok(()) };
    let (cluster, partner) = start_with_partner(builder, PLAIN).await?;
    let primary = cluster.leader().await?;
    let write = async |server: &Server, statement: &str| loop {
        // The primary rejects writes during the hold.
        let _ = postgres::execute(server, statement).await;
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    };

    tokio::select! {
        done = cluster.ctl(&UPGRADE) => drop(done?.success()?),
        () = write(&primary.postgres, "INSERT INTO notes VALUES (gen_random_uuid())") => {}
        () = write(&partner, "UPDATE stock SET n = n + 1 WHERE id % 200 = floor(random() * 200)") => {}
    }

    primary.execute("INSERT INTO notes VALUES ('last')").await?;
    let notes = "SELECT md5(string_agg(note, ' ' ORDER BY note COLLATE \"C\")) FROM notes";
    eventually_returns(&partner, "SELECT count(*) FROM notes WHERE note = 'last'", "1").await?;
    eventually_returns(&partner, notes, &primary.ask(notes).await?).await?;
    let stock = primary.ask(STOCK).await?;
    ensure!(stock.starts_with("(2000,") && stock != "(2000,0)", "{stock}");
    ensure!(primary.ask("SELECT count(*) > 10 FROM notes").await? == "t", "the clients have hardly written");
    eventually_returns(&cluster.another(primary)?.postgres, STOCK, &stock).await?;
    eventually_returns(&cluster.another(primary)?.postgres, SLOT, "1").await?;
    cluster.eventually_settled().await?;
    amcheck(&cluster).await?;
    cluster.finish_unchecked();
    Ok(())
}

/// The subscriber applies one transaction for longer than clients would be held, and reports no progress meanwhile.
#[scenario(extended(etcd), safety)]
async fn upgrade_waits_for_a_slow_subscriber_before_the_hold(store: StoreKind) -> Result<()> {
    let Some(builder) = builder(store) else { return Ok(()) };
    let (cluster, partner) = start_with_partner(builder, PLAIN).await?;
    let primary = cluster.leader().await?;
    let slow = "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(0.1); RETURN NEW; END'; \
        CREATE TRIGGER slow BEFORE INSERT ON notes FOR EACH ROW EXECUTE FUNCTION slow(); ALTER TABLE notes ENABLE ALWAYS TRIGGER slow";
    postgres::execute(&partner, slow).await?;
    refused(&cluster.ctl(&UPGRADE[..4]).await?, "still waits for confirmation")?;
    primary.execute("INSERT INTO notes SELECT generate_series(1, 300)").await?;

    let output = cluster.ctl(&UPGRADE).await?.success()?;

    let before_hold = output.split("holding clients").next().unwrap_or_default();
    ensure!(before_hold.contains("waiting for the consumers of the logical slots feed"), "{output}");
    primary.execute("INSERT INTO notes VALUES ('last')").await?;
    eventually_returns(&partner, "SELECT count(*) FROM notes", "302").await?;
    cluster.finish_unchecked();
    Ok(())
}

async fn ensure_slot_stays_missing(cluster: &Cluster) -> Result<()> {
    // Replaces the agents, because a new agent can rely only on the store and its cutover marker.
    let primary = cluster.leader().await?;
    let upgrade = async || cluster.ctl(&["upgrade-agent", "demo", "--force"]).await?.success();
    poll::until("the agents have seen the operation end, and are replaced", WAIT_TIMEOUT, upgrade).await?;
    poll::until("`check` reports the slot", WAIT_TIMEOUT, async || {
        let report = cluster.ctl(&["check"]).await?.stdout;
        ensure!(report.contains("the logical slot feed is missing, so its consumer cannot continue"), "{report}");
        Ok(())
    })
    .await?;
    ensure!(primary.ask(SLOT).await? == "0");
    Ok(())
}

#[scenario(extended(etcd), safety)]
async fn upgrade_does_not_recreate_slot_with_unread_changes(store: StoreKind) -> Result<()> {
    let Some(builder) = builder(store) else { return Ok(()) };
    let (cluster, partner) = start_with_partner(builder, PLAIN).await?;
    let primary = cluster.leader().await?;

    // A stuck consumer fails the preflight checks, or rolls the upgrade back if it gets stuck after them.
    // The publisher would otherwise end the consumer's session.
    primary.execute("ALTER SYSTEM SET wal_sender_timeout = '10min'").await?;
    primary.execute("SELECT pg_reload_conf()").await?;
    let blocker = postgres::connect(&partner, tokio_postgres::config::TargetSessionAttrs::Any, WAIT_TIMEOUT).await?;
    blocker.batch_execute("BEGIN; LOCK notes").await?;
    primary.execute("INSERT INTO notes VALUES ('early')").await?;
    refused(&cluster.ctl(&UPGRADE).await?, "confirm too slowly for the hold")?;
    blocker.batch_execute("COMMIT").await?;
    refused(&cluster.ctl(&UPGRADE[..4]).await?, "still waits for confirmation")?;
    blocker.batch_execute("BEGIN; LOCK notes").await?;
    primary.execute("INSERT INTO notes VALUES ('second')").await?;
    refused(&cluster.ctl(&UPGRADE).await?, "have not confirmed the last changes: feed")?;
    eventually_returns(&primary.postgres, "SELECT pg_is_in_recovery()", "f").await?;
    drop(blocker);
    eventually_returns(&partner, "SELECT count(*) FROM notes", "3").await?;

    postgres::execute(&partner, "ALTER SUBSCRIPTION feed DISABLE").await?;
    eventually_returns(&primary.postgres, "SELECT active FROM pg_replication_slots WHERE slot_name = 'feed'", "f").await?;
    primary.execute("INSERT INTO notes VALUES ('third')").await?;
    let output = cluster.ctl(&UPGRADE).await?.success()?;
    ensure!(output.contains("had unread changes and are lost; give their consumers a new copy: feed"), "{output}");
    ensure_slot_stays_missing(&cluster).await?;
    cluster.finish_unchecked();
    Ok(())
}

#[scenario(extended(etcd), safety)]
async fn restore_makes_no_subscriber_skip_changes(store: StoreKind) -> Result<()> {
    let Some(builder) = builder(store) else { return Ok(()) };
    let (cluster, partner) = start_with_partner(builder, ARCHIVE).await?;
    let primary = back_up(&cluster).await?;
    let time = mark(primary, "SELECT now()", "second").await?;
    postgres::execute(&partner, "UPDATE stock SET n = 1").await?;
    eventually_returns(&primary.postgres, STOCK, "(2000,2000)").await?;

    let output = cluster.ctl(&["restore", "demo", "--to-time", &time, "--force"]).await?.success()?;

    eventually_all_have(&cluster, 15, "first").await?;
    ensure!(output.contains("create them again with a new copy: stock"), "{output}");
    ensure!(primary.ask("SELECT subenabled FROM pg_subscription").await? == "f" && primary.ask(STOCK).await? == "(2000,0)");
    ensure_slot_stays_missing(&cluster).await?;
    cluster.finish_unchecked();
    Ok(())
}

#[scenario(extended(etcd), safety)]
async fn going_back_disables_subscriptions_and_drops_logical_slots(store: StoreKind) -> Result<()> {
    let Some(builder) = builder(store) else { return Ok(()) };
    let (cluster, partner) = start_with_partner(builder, PLAIN).await?;
    let primary = cluster.leader().await?;
    let kept = cluster.another(primary)?;
    cluster.ctl(&[&UPGRADE[..], &["--keep", &kept.name]].concat()).await?.success()?;
    primary.execute("INSERT INTO notes VALUES ('second')").await?;
    eventually_returns(&partner, "SELECT count(*) FROM notes", "2").await?;

    let output = cluster.ctl(&["upgrade-postgres", "demo", "--go-back", "--force"]).await?.success()?;

    eventually_all_have(&cluster, 15, "first").await?;
    ensure!(output.contains("create them again with a new copy: stock"), "{output}");
    ensure!(kept.ask("SELECT subenabled FROM pg_subscription").await? == "f");
    ensure_slot_stays_missing(&cluster).await?;
    cluster.finish_unchecked();
    Ok(())
}
