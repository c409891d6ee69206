//! Synchronous replication on real servers: what a primary reports, and who controls `synchronous_standby_names`.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::BootClock;
use dcs_core::model::{Role, Timeline};
use ha_engine::Cancel;
use ha_engine::ports::postgres::*;
use ha_engine::ports::{PromoteOutcome, StopMode};
use ha_engine::ports::{SyncSample, SyncWord};
use ha_engine::postgres::LocalPostgres;
use ha_engine::settings::SyncMode;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::lab::{Lab, Node, eventually, soon, stop_request};

impl Lab {
    /// Starts a primary in synchronous mode. Its configured `synchronous_standby_names` is `somebody`.
    async fn synchronous_primary(&self, name: &str) -> Node {
        let mut settings = self.settings(name);
        settings.global.synchronous_mode = SyncMode::On;
        settings.postgresql.parameters.insert("synchronous_standby_names".to_owned(), "somebody".to_owned());
        settings.postgresql.parameters.insert("shared_buffers".to_owned(), "128MB".to_owned());
        let node = self.node_with(settings);
        node.bootstrap().await;
        node
    }
}

impl Node {
    async fn names(&self) -> String {
        self.query("SHOW synchronous_standby_names").await
    }

    async fn sample(&self) -> SyncSample {
        self.postgres.synchronous_replication(soon()).await.expect("the primary responds")
    }
}

/// Returns the `sync_state` of the standby `name`, and whether it has flushed all WAL of the primary in `sample`.
fn standby(sample: &SyncSample, name: &str) -> Option<(SyncWord, bool)> {
    sample.walsender(name).map(|sender| (sender.sync, sender.flushed.is_some_and(|flushed| flushed >= sample.flushed)))
}

async fn names_set_by_engine(lab: Lab) {
    let mut primary = lab.synchronous_primary("pg1").await;
    assert_eq!(primary.names().await, "", "synchronous mode ignores the configured names");
    let replica = lab.standby("pg2", &primary).await;
    replica.eventually_streams().await;

    let shown = primary.postgres.set_synchronous_names(Some("pg2"), soon()).await.expect("set").expect("a primary");
    assert!(shown.settled && shown.names == "pg2");
    eventually("pg2 is synchronous", async || match standby(&primary.sample().await, "pg2") {
        Some((SyncWord::Sync, true)) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    primary.query("CREATE TABLE t AS SELECT 1 AS n").await;

    // Changing other settings keeps the names that the engine has set.
    primary.reconfigure(|settings| drop(settings.postgresql.parameters.insert("work_mem".to_owned(), "5MB".to_owned()))).await;
    assert_eq!((primary.names().await.as_str(), primary.query("SHOW work_mem").await.as_str()), ("pg2", "5MB"));

    let quorum = primary.postgres.set_synchronous_names(Some("ANY 1 (pg2,pg3)"), soon()).await.expect("set").expect("a primary");
    assert_eq!(standby(&quorum, "pg2").map(|(state, _)| state), Some(SyncWord::Quorum));

    // An outdated cached role does not hide what the server reports.
    primary.postgres.set_role(Role::Replica);
    let shown = primary.postgres.set_synchronous_names(Some("ANY 1 (pg2)"), soon()).await.expect("set");
    primary.postgres.set_role(Role::Primary);
    assert_eq!(shown.map(|shown| (shown.settled, shown.names)), Some((true, "ANY 1 (pg2)".to_owned())));

    primary.postgres.set_synchronous_names(None, soon()).await.expect("set");
    assert_eq!(primary.names().await, "somebody");
    primary.postgres.set_synchronous_names(Some(""), soon()).await.expect("set");
    assert_eq!(primary.names().await, "");
}

/// Must hold: X4, case 78
async fn waiting_commit(lab: Lab) {
    let primary = lab.synchronous_primary("pg1").await;
    assert!(!primary.sample().await.commits_wait);
    primary.postgres.set_synchronous_names(Some("nobody"), soon()).await.expect("set");
    let waiting = primary.sql("CREATE TABLE t AS SELECT 1 AS n");
    let released = async {
        eventually("a commit waits", async || match primary.sample().await {
            sample if sample.commits_wait => Ok(()),
            sample => Err(format!("{sample:?}")),
        })
        .await;
        // Writing the WAL record for waiting standbys never waits for synchronous replication.
        let before = primary.sample().await.flushed;
        primary.postgres.write_wal_record(soon()).await;
        eventually("the record is flushed", async || match primary.sample().await.flushed {
            flushed if flushed > before => Ok(()),
            flushed => Err(flushed.to_string()),
        })
        .await;
        primary.postgres.set_synchronous_names(Some(""), soon()).await.expect("set");
    };
    let (outcome, ()) = tokio::join!(waiting, released);
    outcome.expect("the commit returns once the names are cleared");
}

async fn agent_restart(lab: Lab) {
    let primary = lab.synchronous_primary("pg1").await;
    primary.postgres.set_synchronous_names(Some("pg2"), soon()).await.expect("set");

    let mut settings = primary.settings.clone();
    let restarted = LocalPostgres::new(Arc::new(settings.clone()), Arc::new(BootClock));
    restarted.adopt(soon()).await;
    settings.postgresql.parameters.insert("work_mem".to_owned(), "5MB".to_owned());
    restarted.apply_settings(Arc::new(settings), true).await;
    assert_eq!((primary.names().await.as_str(), primary.query("SHOW work_mem").await.as_str()), ("pg2", "5MB"));
    let shown = restarted.set_synchronous_names(Some("pg2"), soon()).await.expect("set").expect("a primary");
    assert_eq!(shown.names, "pg2");
}

/// The checkpointer of a node, suspended in the middle of a checkpoint. It resumes when this is dropped.
struct HeldCheckpoint(Pid);

impl HeldCheckpoint {
    /// Starts checkpoints on `node` until the checkpointer can be suspended during one. They are immediate checkpoints, like the one after
    /// a promotion. The dirty pages come from writes on `primary`, which may be `node` itself.
    async fn catch(node: &Node, primary: &Node) -> Self {
        const CHECKPOINTER: &str =
            "SELECT pid || ' ' || coalesce(wait_event, 'at work') FROM pg_stat_activity WHERE backend_type = 'checkpointer'";
        primary.query("CREATE TABLE filler (n int)").await;
        let shown = node.query(CHECKPOINTER).await;
        let (pid, _) = shown.split_once(' ').expect("a pid");
        let held = Self(Pid::from_raw(pid.parse().expect("a number")));
        for _ in 0..50 {
            primary.query("INSERT INTO filler SELECT generate_series(1, 200000)").await;
            if node.port != primary.port {
                primary.query("CHECKPOINT").await;
                let position = primary.query("SELECT pg_current_wal_flush_lsn()").await;
                node.eventually_has(&format!("SELECT pg_last_wal_replay_lsn() >= '{position}'"), "t").await;
            }
            // The checkpointer runs in short steps, and its state is checked after each.
            let caught = async {
                loop {
                    kill(held.0, Signal::SIGCONT).expect("the signal is sent");
                    tokio::time::sleep(Duration::from_millis(1)).await;
                    kill(held.0, Signal::SIGSTOP).expect("the signal is sent");
                    // While it holds an internal lock, a suspended checkpointer blocks new sessions or commits. It then runs another step.
                    let probe = async {
                        let state = node.query(CHECKPOINTER).await;
                        if node.port == primary.port {
                            node.query("SET synchronous_commit = local; SELECT pg_logical_emit_message(true, 'probe', 'commit')").await;
                        }
                        state
                    };
                    let state = tokio::time::timeout(Duration::from_secs(2), probe).await;
                    if state.is_ok_and(|state| !state.contains("Checkpoint")) {
                        return true;
                    }
                }
            };
            let missed = async { node.query("CHECKPOINT").await.contains("never") };
            if tokio::select! { caught = caught => caught, missed = missed => missed } {
                return held;
            }
            kill(held.0, Signal::SIGCONT).expect("the signal is sent");
        }
        panic!("no checkpoint takes long enough to be caught");
    }
}

impl Drop for HeldCheckpoint {
    fn drop(&mut self) {
        let _ = kill(self.0, Signal::SIGCONT);
    }
}

/// Commits do not wait until the checkpointer has loaded the new value, whatever the other processes show.
/// Must hold: X23
async fn names_set_during_checkpoint(lab: Lab) {
    let brief = || dcs_core::Deadline::after(Duration::from_secs(5));
    let primary = lab.synchronous_primary("pg1").await;
    let standby = lab.standby("pg2", &primary).await;

    let held = HeldCheckpoint::catch(&standby, &primary).await;
    let outcome = standby.postgres.set_synchronous_names(Some("ANY 1 (pg1)"), brief()).await;
    drop(held);
    let refused = outcome.expect_err("commits would not wait after a promotion");
    assert!(refused.to_string().contains("not every process"), "{refused}");
    let shown = standby.postgres.set_synchronous_names(Some("ANY 1 (pg1)"), soon()).await.expect("an idle checkpointer loads the value");
    assert_eq!(shown, None);

    primary.query("DROP TABLE filler").await;
    let held = HeldCheckpoint::catch(&primary, &primary).await;
    let outcome = primary.postgres.set_synchronous_names(Some("nobody"), brief()).await;
    assert_eq!(primary.names().await, "nobody");
    // No standby has that name, so only a commit that does not wait returns. The commit changes no page, because the stopped checkpointer
    // may hold a page lock.
    primary.query("SELECT pg_logical_emit_message(true, 'unprotected', 'commit')").await;
    assert!(!primary.sample().await.settled);
    let refused = outcome.expect_err("commits do not wait");
    assert!(refused.to_string().contains("not every process"), "{refused}");
    drop(held);

    let shown = primary.postgres.set_synchronous_names(Some("pg2"), soon()).await.expect("set").expect("a primary");
    assert_eq!((shown.settled, shown.names.as_str()), (true, "pg2"));
}

/// The checkpointer only turns waiting on and off, so a change between non-empty values does not depend on it.
async fn other_names_during_a_checkpoint(lab: Lab) {
    let brief = || dcs_core::Deadline::after(Duration::from_secs(2));
    let primary = lab.synchronous_primary("pg1").await;
    let standby = lab.standby("pg2", &primary).await;
    standby.eventually_streams().await;
    primary.postgres.set_synchronous_names(Some("pg2"), soon()).await.expect("set");
    let _held = HeldCheckpoint::catch(&primary, &primary).await;
    let shown = primary.postgres.set_synchronous_names(Some("ANY 1 (pg2,pg3)"), soon()).await.expect("set").expect("a primary");
    assert!(shown.settled);

    primary.postgres.set_synchronous_names(Some(""), soon()).await.expect("set");
    primary.postgres.set_synchronous_names(Some("nobody"), brief()).await.expect_err("the checkpointer may have loaded the empty value");
    let restarted = LocalPostgres::new(Arc::new(primary.settings.clone()), Arc::new(BootClock));
    restarted.adopt(soon()).await;
    assert!(
        !restarted.synchronous_replication(soon()).await.expect("a primary").settled,
        "a new agent does not know what the checkpointer has loaded"
    );

    // The checkpointer has in fact never loaded the empty value, and a commit that waits shows it.
    let confirmed = eventually("the value is confirmed", async || match restarted.synchronous_replication(soon()).await {
        Some(sample) if sample.settled => Ok(()),
        other => Err(format!("{other:?}")),
    });
    tokio::select! {
        outcome = primary.sql("SELECT pg_logical_emit_message(true, 'protected', 'commit')") => panic!("the commit did not wait: {outcome:?}"),
        () = confirmed => {}
    }
}

/// Synchronous mode is off. No standby has the configured name, but `synchronous_commit = local` keeps commits from waiting.
///
/// Must hold: case 80
async fn configured_names(lab: Lab) {
    let node = |name: &str| {
        let mut settings = lab.settings(name);
        let parameters = [("synchronous_standby_names", "somebody"), ("synchronous_commit", "local")];
        settings.postgresql.parameters.extend(parameters.map(|(name, value)| (name.to_owned(), value.to_owned())));
        lab.node_with(settings)
    };
    let (primary, standby) = (node("pg1"), node("pg2"));
    primary.bootstrap().await;
    assert_eq!(primary.names().await, "somebody");
    standby.clone_from(&primary).await;
    standby.follow(&primary).await;
    standby.eventually_catches_up_with(&primary).await;
    primary.postgres.stop(stop_request(StopMode::Fast), None).await;
    assert_eq!(standby.postgres.promote(Duration::from_secs(30), &Cancel::never()).await, PromoteOutcome::Promoted);
    assert_eq!(standby.names().await, "somebody", "the names apply from the first commit after the promotion");
}

/// A value from `ALTER SYSTEM` or the base configuration would otherwise block the node's promotion permanently.
async fn names_from_other_files(lab: Lab) {
    let primary = lab.synchronous_primary("pg1").await;
    primary.query("ALTER SYSTEM SET synchronous_standby_names = 'byhand'").await;
    let shown = primary.postgres.set_synchronous_names(Some("pg2"), soon()).await.expect("set").expect("a primary");
    assert_eq!(shown.names, "pg2");

    let original = primary.data_dir().join("postgresql.base.conf");
    let text = std::fs::read_to_string(&original).expect("the original configuration");
    std::fs::write(&original, format!("{text}\nsynchronous_standby_names = 'former'\n")).expect("written");
    primary.postgres.set_synchronous_names(Some(""), soon()).await.expect("set");
    assert_eq!(primary.names().await, "");
}

/// After a clone, the cluster's records about the node may describe the data that were replaced.
/// Must hold: X27
async fn unclaimed_clone(lab: Lab) {
    let primary = lab.synchronous_primary("pg1").await;
    let standby = lab.standby("pg2", &primary).await;
    assert!(!primary.observe().await.copied && standby.observe().await.copied);
    assert_eq!(standby.postgres.position_of(&standby.upstream(), soon()).await, None, "a standby accepts no writes");
    let (timeline, position) = standby.postgres.position_of(&primary.upstream(), soon()).await.expect("a primary reports its position");
    assert!(timeline == Timeline(1) && !position.is_zero() && position <= primary.sample().await.flushed, "{position}");

    // A new agent finds the marker in the data directory, whichever method made the clone.
    let restarted = LocalPostgres::new(Arc::new(standby.settings.clone()), Arc::new(BootClock));
    assert!(restarted.observe(false, soon()).await.copied);
    restarted.claim_data().await.expect("the marker is removed");
    assert!(!restarted.observe(false, soon()).await.copied);
}

crate::lab_tests! {
    standby_names_persist_until_engine_changes_them => names_set_by_engine;
    waiting_commit_is_detected_and_does_not_block_wal_record => waiting_commit;
    restarted_agent_keeps_standby_names => agent_restart;
    names_are_not_in_force_until_checkpointer_loads_them => names_set_during_checkpoint;
    loaded_names_can_be_replaced_during_a_checkpoint => other_names_during_a_checkpoint;
    configured_names_apply_to_every_primary_without_sync_mode => configured_names;
    clone_is_marked_as_copied_until_claimed => unclaimed_clone;
    engine_names_override_alter_system_and_base_conf => names_from_other_files;
}
