//! A cluster with everything that makes a cutover hard: it is a publisher and a subscriber, and has a writing background worker, event
//! triggers, an unlogged table, large objects, a tablespace, a separate WAL directory, transaction IDs above 2^31, and indexes
//! whose rules differ between versions.

use std::time::Duration;

use anyhow::Result;
use serde_json::json;
use tests::checker::Pace;
use tests::cutovers::{self, Extras};
use tests::postgres::{self, Server};
use tests::settings::Times;
use tests::{Cluster, StoreKind, outside, searches};
use tokio::task::JoinSet;

use super::choices::Choices;
use crate::verify::eventually_returns;

pub(super) const DATABASES: [&str; 3] = ["postgres", "app", SEARCH];

/// The database with the indexes of [`searches`].
pub(super) const SEARCH: &str = "search";

const STOCK: &str = "CREATE TABLE stock (id int PRIMARY KEY, n int)";

/// The worker writes while `ticking` has a row.
const WORKER: &str = "CREATE TABLE ticks (id serial PRIMARY KEY); CREATE TABLE ticking AS SELECT true AS is_on; \
    CREATE FUNCTION tick() RETURNS void LANGUAGE sql AS 'INSERT INTO public.ticks SELECT FROM public.ticking'";

const APPLICATION: &str = "CREATE EXTENSION amcheck; CREATE EXTENSION pg_stat_statements; CREATE EXTENSION hstore; \
    CREATE TABLE changes (id serial PRIMARY KEY, tag text); \
    CREATE FUNCTION record_change() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO public.changes (tag) VALUES (tg_tag); END'; \
    CREATE EVENT TRIGGER audit ON ddl_command_end EXECUTE FUNCTION record_change(); \
    CREATE TABLE orders (id int PRIMARY KEY, details hstore, body text) PARTITION BY HASH (id); \
    CREATE TABLE orders_0 PARTITION OF orders FOR VALUES WITH (MODULUS 2, REMAINDER 0) TABLESPACE space; \
    CREATE TABLE orders_1 PARTITION OF orders FOR VALUES WITH (MODULUS 2, REMAINDER 1); \
    INSERT INTO orders SELECT n, hstore('n', n::text), repeat(md5(n::text), n % 500) FROM generate_series(1, 5000) n; \
    CREATE INDEX ON orders (md5(body)); DELETE FROM orders WHERE id % 7 = 0; \
    CREATE MATERIALIZED VIEW totals AS SELECT count(*) FROM orders; \
    CREATE UNLOGGED TABLE staging AS SELECT generate_series(1, 1000) AS n; \
    SELECT lo_from_bytea(0, repeat(md5(n::text), 200)::bytea) FROM generate_series(1, 50) n";

/// A login trigger that ignores the harness's own sessions, so that the drill can compare the nodes.
const LOGIN_TRIGGER: &str = "CREATE TABLE logins (id serial PRIMARY KEY); \
    CREATE FUNCTION record_login() RETURNS event_trigger LANGUAGE plpgsql SET synchronous_commit = local AS $$ BEGIN \
    IF NOT pg_is_in_recovery() AND current_setting('application_name') <> 'harness' THEN INSERT INTO public.logins DEFAULT VALUES; END IF; \
    END $$; CREATE EVENT TRIGGER sessions ON login EXECUTE FUNCTION record_login()";

#[derive(Debug)]
pub(super) struct Awkward {
    pub(super) cluster: Cluster,
    /// A standalone server that publishes `stock` and subscribes to `ledger`.
    pub(super) partner: Server,
    updates: JoinSet<()>,
}

impl Awkward {
    pub(super) async fn start(store: StoreKind, choices: &Choices) -> Result<Self> {
        // Only the builds from `scripts/install-servers` have the background worker.
        let [old, new] = [choices.from, choices.to].map(|major| store_servers::directory().join(format!("postgresql-{major}/bin")));
        let local = json!({"bootstrap": {"initdb": choices.initdb()}, "quorate": {"bin_dirs": {(choices.to.to_string()): new}}});
        let pace = Pace { rows: Duration::from_millis(50), samples: Some(Duration::from_millis(500)) };
        let builder = Cluster::builder().store(store).times(Times::steady()).pace(pace).keep_if_failed().postgres_in(&old);
        let mut cluster =
            cutovers::start(builder.dynamic(&choices.dynamic()).local(&local), Extras { volumes: true, archive: true, old_history: true })
                .await?;
        cluster.begin_checking().await?;
        let partner = outside::create(&cluster, "partner").await?;
        let primary = cluster.leader().await?;
        primary.execute("CREATE DATABASE app").await?;
        postgres::execute_in(&primary.postgres, "app", APPLICATION).await?;
        searches::create(&primary.postgres, SEARCH, choices.provider.1).await?;
        // A rewritten catalog has a file number like that of a table.
        postgres::execute_in(&primary.postgres, "app", "VACUUM FULL pg_class, pg_largeobject_metadata").await?;
        if choices.from >= 17 {
            postgres::execute_in(&primary.postgres, "app", LOGIN_TRIGGER).await?;
        }
        primary.execute(&format!("{WORKER}; {STOCK}; CREATE PUBLICATION outbound FOR TABLE ledger")).await?;
        let rows = "INSERT INTO stock SELECT generate_series(1, 2000), 0; CREATE PUBLICATION inbound FOR TABLE stock";
        postgres::execute(&partner, &format!("{}; {STOCK}; {rows}", tests::checker::TABLES)).await?;
        let mut updates = JoinSet::new();
        updates.spawn(update_stock(partner.clone()));
        let site = Self { cluster, partner, updates };
        site.subscribe().await?;
        Ok(site)
    }

    async fn subscribe(&self) -> Result<()> {
        for node in self.cluster.nodes() {
            let slot = "SELECT count(confirmed_flush_lsn) FROM pg_replication_slots WHERE slot_name = 'outbound'";
            eventually_returns(&node.postgres, "the slot is on every node", slot, "1").await?;
        }
        let primary = &self.cluster.eventually_settled().await?.postgres;
        // Advances the slot past the creation of the publication, which decoding needs and the slot predates.
        postgres::execute(primary, "SELECT pg_replication_slot_advance('outbound', pg_current_wal_lsn())").await?;
        let inbound = format!("CREATE SUBSCRIPTION inbound CONNECTION '{}' PUBLICATION inbound", outside::conninfo(&self.partner));
        let source = outside::conninfo_of_primary(&self.cluster);
        let outbound = format!("CREATE SUBSCRIPTION outbound CONNECTION '{source}' PUBLICATION outbound WITH (create_slot = false)");
        for (server, statement) in [(primary, inbound), (&self.partner, outbound)] {
            postgres::execute(server, &statement).await?;
            eventually_returns(server, "the initial copy ends", "SELECT count(*) FROM pg_subscription_rel WHERE srsubstate <> 'r'", "0")
                .await?;
        }
        self.cluster.eventually_writes().await
    }

    /// Ends all writes except those of the checker.
    pub(super) async fn quiesce(&mut self) -> Result<()> {
        self.updates.shutdown().await;
        self.cluster.leader().await?.execute("DELETE FROM ticking").await
    }
}

async fn update_stock(publisher: Server) {
    let mut pace = tokio::time::interval(Duration::from_millis(40));
    loop {
        pace.tick().await;
        let first = fastrand::u32(..2000);
        let _ = postgres::execute(&publisher, &format!("UPDATE stock SET n = n + 1 WHERE id BETWEEN {first} AND {first} + 5")).await;
    }
}
