//! The cluster of a drill: four members, WAL archiving and backups with pgBackRest, a logical subscriber and writing clients.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tests::checker::Pace;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::postgres::{self, Server};
use tests::settings::{self, Times};
use tests::{Agent, Cluster, Node, StoreKind, outside, pgbackrest};

/// How many seconds a slow step takes: longer than the default `hang_timeout`.
pub(crate) const SLOW: u64 = 22;

/// The dynamic configuration of a drill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Profile {
    /// Asynchronous, without `pg_rewind` or `restore_command`.
    Defaults,
    /// The settings of the shipped `patroni.yml`, with `restore_command`.
    Sample,
    /// `Sample` with shorter timings, for a drill of only switchovers and failovers.
    Failovers,
}

impl Profile {
    pub(crate) const ALL: [Self; 3] = [Self::Defaults, Self::Sample, Self::Failovers];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Defaults => "defaults",
            Self::Sample => "sample",
            Self::Failovers => "failovers",
        }
    }

    fn dynamic(self) -> Result<Value> {
        Ok(match self {
            Self::Defaults => json!({"postgresql": {"use_pg_rewind": false}}),
            Self::Sample => serde_saphyr::from_str::<Value>(include_str!("../../../../packaging/patroni.yml"))?["bootstrap"]["dcs"].take(),
            Self::Failovers => {
                let mut dynamic = Self::Sample.dynamic()?;
                settings::merge(&mut dynamic, &json!({"ttl": 20, "loop_wait": 2, "retry_timeout": 5}));
                dynamic
            }
        })
    }

    fn local(self, node: &Node) -> Value {
        let outage = outage_flag(node);
        let archive = format!(
            "{}; test ! -e {} && {}",
            delay(node, "archiver"),
            outage.display(),
            pgbackrest::command(node, "--compress-type=lz4 archive-push %p")
        );
        let mut local = json!({
            "bootstrap": {"post_bootstrap": format!("sh -c '{}'", pgbackrest::command(node, "stanza-create"))},
            "postgresql": {
                "parameters": {"archive_mode": "on", "archive_command": archive},
                "before_stop": format!("sh -c '{}'", delay(node, "hook")),
                "pre_promote": format!("sh -c '{}'", delay(node, "hook")),
            },
        });
        if self != Self::Defaults {
            local["postgresql"]["recovery_conf"] = json!({"restore_command": pgbackrest::command(node, "archive-get %f %p")});
        }
        local
    }
}

/// The file that makes the next call of `command` on `node` slow.
pub(crate) fn slow_flag(node: &Node, command: &str) -> PathBuf {
    node.directory.join(format!("slow-{command}"))
}

/// The file that makes `archive_command` fail on `node`.
pub(crate) fn outage_flag(node: &Node) -> PathBuf {
    node.directory.join("archive-outage")
}

fn delay(node: &Node, command: &str) -> String {
    format!("if rm {} 2>/dev/null; then sleep {SLOW}; fi", slow_flag(node, command).display())
}

#[derive(Debug)]
pub(crate) struct Production {
    pub(crate) cluster: Cluster,
    pub(crate) profile: Profile,
    pub(crate) repository: PathBuf,
    pub(crate) subscriber: Server,
}

impl Production {
    pub(crate) async fn start(agent: Agent, store: StoreKind, profile: Profile) -> Result<Self> {
        let logical = json!({
            "slots": {"subscriber": {"type": "logical", "database": "postgres", "plugin": "pgoutput"}},
            // Renamed and removed members keep their slots for half an hour.
            "postgresql": {"parameters": {"wal_level": "logical", "max_replication_slots": 30}},
        });
        let builder = Cluster::builder().agent(agent).store(store).members(4).times(Times::patroni_defaults()).keep_if_failed();
        let pace = Pace { rows: Duration::from_millis(100), samples: Some(Duration::from_secs(1)) };
        let mut cluster = builder.pace(pace).dynamic(&profile.dynamic()?).dynamic(&logical).assemble().await?;
        println!("A failed run keeps its logs in {}", cluster.sandbox().directory().display());
        let repository = cluster.sandbox().make("repository")?;
        for node in cluster.nodes() {
            pgbackrest::configure(node, &repository)?;
            node.change_file(|file| settings::merge(file, &profile.local(node)))?;
        }
        cluster.start_all()?;
        let leader = cluster.eventually_settled().await?;
        leader.execute("CREATE PUBLICATION everything FOR ALL TABLES; CREATE UNLOGGED TABLE staging (n int)").await?;
        cluster.begin_checking().await?;
        let subscriber = outside::create(&cluster, "subscriber").await?;
        let site = Self { cluster, profile, repository, subscriber };
        site.settle().await?;
        site.subscribe().await?;
        pgbackrest::run(site.cluster.leader().await?, "--compress-type=lz4 backup").await?;
        Ok(site)
    }

    async fn subscribe(&self) -> Result<()> {
        let source = outside::conninfo_of_primary(&self.cluster);
        let slow = "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(1); RETURN NEW; END'";
        let subscribe = format!("CREATE SUBSCRIPTION subscriber CONNECTION '{source}' PUBLICATION everything WITH (create_slot = false)");
        for statement in [tests::checker::TABLES, slow, &subscribe] {
            postgres::execute(&self.subscriber, statement).await?;
        }
        self.await_initial_copy().await
    }

    pub(crate) async fn await_initial_copy(&self) -> Result<()> {
        poll::every(Duration::from_secs(1), "the subscriber has copied all tables", WAIT_TIMEOUT, async || {
            let pending = postgres::ask(&self.subscriber, "SELECT count(*) FROM pg_subscription_rel WHERE srsubstate <> 'r'").await?;
            ensure!(pending == "0", "{pending} are left");
            Ok(())
        })
        .await
    }

    pub(crate) fn members(&self) -> impl Iterator<Item = &Node> {
        self.cluster.nodes().iter().filter(|node| node.is_agent_running())
    }

    /// Waits, as a careful operator would, until every member streams and has the subscriber's slot, and clients can write.
    pub(crate) async fn settle(&self) -> Result<()> {
        for node in self.members() {
            poll::every(Duration::from_secs(1), &format!("{} has the logical slot", node.name), WAIT_TIMEOUT * 2, async || {
                ensure!(
                    node.ask("SELECT count(confirmed_flush_lsn) FROM pg_replication_slots WHERE slot_name = 'subscriber'").await? == "1"
                );
                Ok(())
            })
            .await?;
        }
        self.cluster.eventually_settled().await?;
        self.cluster.eventually_writes().await
    }
}
