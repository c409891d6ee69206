//! Drills of major upgrades and restores. Each takes a new, awkward cluster under writes through one operation and one failover.

mod awkward;
mod choices;
mod verdict;

use anyhow::{Context, Result, bail, ensure};
use serde_json::json;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::{Cluster, Loss, StoreKind, cutovers, postgres};

use self::awkward::Awkward;
use self::choices::{Choices, Kill};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Upgrade,
    Restore,
}

impl Kind {
    pub(crate) const ALL: [Self; 2] = [Self::Upgrade, Self::Restore];

    /// Returns the name that `--profile` selects.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Upgrade => "upgrades",
            Self::Restore => "restores",
        }
    }
}

/// Runs one drill and returns a summary. If a kill rolls the operation back, the cluster is verified and the operation is run again.
pub(crate) async fn drill(kind: Kind, store: StoreKind, seed: u64) -> Result<String> {
    let choices = Choices::of(seed, kind);
    println!("{choices}");
    let mut site = Awkward::start(store, &choices).await.context("setup")?;
    let primary = &cutovers::back_up(&site.cluster).await?.postgres;
    postgres::execute(primary, "INSERT INTO notes VALUES ('kept')").await?;
    let at_target = verdict::checksums(primary).await?;
    let ledger = verdict::ledger_so_far(primary).await?;
    let ledger_at_target = postgres::ask(primary, &ledger).await?;
    let (version, time) = (choices.to.to_string(), postgres::ask(primary, "SELECT now()").await?);
    let command = match kind {
        Kind::Upgrade => ["upgrade-postgres", "demo", "--to", &version, "--force"],
        Kind::Restore => {
            postgres::execute(primary, "INSERT INTO notes VALUES ('discarded')").await?;
            postgres::execute_in(primary, "app", "DROP TABLE orders CASCADE; SELECT lo_unlink(oid) FROM pg_largeobject_metadata").await?;
            ["restore", "demo", "--to-time", &time, "--force"]
        }
    };
    let present = verdict::checksums(primary).await?;

    let mut summary = Vec::new();
    let is_done = match choices.kill {
        Some(kill) => run_and_kill(&site.cluster, &command, kill).await?,
        None => false,
    };
    if !is_done {
        if choices.kill.is_some() {
            summary.push("rolled back, then".to_owned());
            site.cluster.eventually_settled().await?;
            site.cluster.check_so_far(Loss::None).await?;
            verdict::amcheck(&site.cluster).await.context("after the rollback")?;
            await_consumer(&site).await?;
        }
        let done = site.cluster.ctl(&command).await?;
        if done.code != Some(0) && !done.stdout.contains("Estimated hold") && !done.stdout.contains("preparing the cutover") {
            site.quiesce().await?;
            verdict::every_node_is_sound(&site.cluster, &present).await.context("after the refusal")?;
            site.cluster.finish_unchecked();
            return Ok(format!("refused up front: {}", done.stderr.trim()));
        }
        done.success()?;
    }

    site.cluster.eventually_settled().await?;
    site.quiesce().await?;
    for database in awkward::DATABASES {
        postgres::execute_in(&site.cluster.leader().await?.postgres, database, "ALTER EXTENSION amcheck UPDATE").await?;
    }
    let rebuilt = verdict::rebuild_outdated_indexes(&site.cluster).await?;
    ensure!(kind == Kind::Upgrade || rebuilt == 0, "a restore has outdated {rebuilt} indexes");
    verdict::every_node_is_sound(&site.cluster, &at_target).await.context("after the operation")?;
    let primary = site.cluster.leader().await?;
    ensure!(cutovers::major(primary).await? == choices.to);
    ensure!(primary.ask(&ledger).await? == ledger_at_target, "the checker's earlier rows have changed");
    summary.push(format!("succeeded; {rebuilt} indexes rebuilt, {}", verdict::no_consumer_skips(&site).await?));

    primary.kill().await?;
    site.cluster.eventually_leader_other_than(primary).await?;
    primary.start()?;
    verdict::every_node_is_sound(&site.cluster, &at_target).await.context("after the failover")?;
    if kind == Kind::Upgrade {
        site.cluster.check_so_far(Loss::None).await?;
    }
    site.cluster.history()?.assert_never_two_primaries()?;
    site.cluster.finish_unchecked();
    Ok(summary.join(" "))
}

/// An upgrade from version 17 on refuses a slot whose consumer has not reconnected yet.
async fn await_consumer(site: &Awkward) -> Result<()> {
    let idle = "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'outbound' AND NOT active";
    crate::verify::eventually_returns(&site.cluster.leader().await?.postgres, "the subscriber reconnects", idle, "0").await
}

/// Runs `command`, and kills both it and the victim at the chosen step. Returns whether the operation still succeeded.
async fn run_and_kill(cluster: &Cluster, command: &[&str], kill: Kill) -> Result<bool> {
    let primary = cluster.leader().await?;
    let standby = cluster.another(primary)?;
    let (victim, witness) = if kill.is_of_primary { (primary, standby) } else { (standby, primary) };
    let line = format!("cluster operation: {}", kill.step);
    tokio::select! {
        biased;
        logged = cutovers::eventually_logs(victim, victim.read_log().len(), &line) => logged?,
        done = cluster.ctl(command) => bail!("the command has ended before the kill: {done:?}"),
    }
    if kill.is_of_node {
        victim.kill().await?;
        poll::until("its member key expires", WAIT_TIMEOUT, async || {
            let members = witness.get("/cluster").await?.body;
            ensure!(!members.contains(&format!("\"{}\"", victim.name)), "{members}");
            Ok(())
        })
        .await?;
    } else {
        victim.kill_agent().await?;
    }
    victim.start()?;
    poll::until("the operation ends, or waits for its confirmation", WAIT_TIMEOUT * 3, async || {
        victim.status().await?;
        let operation = witness.send("POST", "/operation/status", &json!({})).await?.json()?;
        match operation["phase"].as_str() {
            Some("done") => Ok(true),
            Some("ready" | "rolled_back") => Ok(false),
            _ => bail!("{operation}"),
        }
    })
    .await
}
