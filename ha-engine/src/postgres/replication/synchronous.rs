//! Observes synchronous replication on the server and sets `synchronous_standby_names`.

use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::{Lsn, ServerState};
use serde_json::Value;
use tokio::time::Instant;

use crate::postgres::LocalPostgres;
use crate::postgres::client::connection::Row;
use crate::postgres::client::session::Work;
use crate::postgres::config::commit_waiting::{CommitWaiting, Reading};
use crate::postgres::config::parameters::SyncNames;
use crate::types::server::{OperationFailed, ReplicationConnection};
use crate::types::sync_names::StandbyNames;
use crate::types::sync_sample::{CommitLevel, SyncSample, SyncWord, Walsender};

/// How often to check whether the server has reloaded.
const POLL: Duration = Duration::from_millis(10);

/// How long to wait for the reload before requesting an immediate checkpoint.
const CHECKPOINT_REQUEST_DELAY: Duration = Duration::from_millis(300);

/// How long to wait for the configured value to take effect, before assuming that something overrides it.
const OVERRIDE_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for the sample that precedes a reload.
const PRE_RELOAD_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the connection that requests a checkpoint stays open. The checkpoint continues without it.
const CHECKPOINT_CONNECTION_TIMEOUT: Duration = Duration::from_secs(60);

/// The first version in which the checkpointer reports a wait event while it sleeps between writes.
const SHOWS_WRITE_DELAY: u32 = 150_000;

/// Reads all standby state in one statement, for consistency.
///
/// Each process reloads the configuration independently. After a tenth of a second, all that check for a reload have done so. The
/// checkpointer has reloaded when it is seen in one of the two wait events at which it checks for a reload.
const SAMPLE: &str = "SELECT pg_catalog.current_setting('synchronous_commit'), \
    pg_catalog.current_setting('synchronous_standby_names'), \
    pg_catalog.clock_timestamp() - pg_catalog.pg_conf_load_time() >= '100 ms'::pg_catalog.interval, \
    CASE WHEN pg_catalog.pg_is_in_recovery() THEN NULL ELSE pg_catalog.pg_current_wal_flush_lsn() END, \
    EXISTS (SELECT 1 FROM pg_catalog.pg_stat_get_activity(NULL) AS a WHERE a.wait_event = 'SyncRep'), \
    (SELECT pg_catalog.json_agg(s) FROM (SELECT a.application_name, w.sync_state, w.write_lsn, w.flush_lsn, w.replay_lsn \
    FROM pg_catalog.pg_stat_get_wal_senders() AS w, pg_catalog.pg_stat_get_activity(w.pid) AS a \
    WHERE w.state = 'streaming') AS s), \
    (EXTRACT(EPOCH FROM pg_catalog.pg_conf_load_time()) * 1000000)::pg_catalog.int8, \
    (SELECT pg_catalog.max(pg_catalog.concat(a.pid, ' ', EXTRACT(EPOCH FROM a.backend_start))) \
    FROM pg_catalog.pg_stat_get_activity(NULL) AS a WHERE a.backend_type = 'checkpointer'), \
    EXISTS (SELECT 1 FROM pg_catalog.pg_stat_get_activity(NULL) AS a WHERE a.backend_type = 'checkpointer' \
    AND a.wait_event IN ('CheckpointerMain', 'CheckpointWriteDelay'))";

const CONNECTIONS: &str = "SELECT w.pid, a.application_name, pg_catalog.host(a.client_addr), s.slot_name, w.flush_lsn \
    FROM pg_catalog.pg_stat_get_wal_senders() AS w JOIN pg_catalog.pg_stat_get_activity(NULL) AS a ON a.pid = w.pid \
    LEFT JOIN pg_catalog.pg_replication_slots AS s ON s.active_pid = w.pid AND NOT s.temporary WHERE w.state = 'streaming'";

/// The result of [`SAMPLE`].
struct SyncStatus {
    names: String,
    /// Whether every server process has reloaded `names`.
    settled: bool,
    /// The full sample. `None` on a standby.
    sample: Option<SyncSample>,
}

fn read_checkpointer(row: &Row) -> Option<Reading> {
    let (commits_wait, is_sleeping) = (row.flag(4), row.flag(8));
    Some(Reading {
        checkpointer: row.text(7)?.to_owned(),
        loaded_at: row.value(6)?,
        has_names: !row.text(1)?.is_empty(),
        is_confirmed: row.flag(2) && (is_sleeping || commits_wait),
    })
}

fn read_sync_status(row: &Row, waiting: &mut CommitWaiting) -> Option<SyncStatus> {
    match read_checkpointer(row) {
        Some(reading) => waiting.observe(reading, Instant::now()),
        None => waiting.forget(),
    }
    let names = row.text(1)?.to_owned();
    let loaded = row.flag(2) && (names.is_empty() || waiting.is_on());
    let Some(flushed) = row.value(3) else {
        return Some(SyncStatus { names, settled: loaded, sample: None });
    };
    let walsenders = row.text(5).map(read_walsenders).unwrap_or_default();
    let settled = loaded && all_senders_reloaded(&names, &walsenders);
    let level = CommitLevel::of_setting(row.text(0)?);
    let sample = SyncSample { level, names: names.clone(), settled, flushed, commits_wait: row.flag(4), walsenders };
    Some(SyncStatus { names, settled, sample: Some(sample) })
}

/// Whether every WAL sender has reloaded `text`, so that it is a synchronous candidate if and only if `text` names it. A sender whose
/// standby has not reported a flush position yet is ignored.
fn all_senders_reloaded(text: &str, walsenders: &[Walsender]) -> bool {
    let names = StandbyNames::parse(text).unwrap_or_default();
    let named = |sender: &Walsender| names.everybody || names.names.contains(&sender.application_name);
    walsenders.iter().filter(|sender| sender.flushed.is_some()).all(|sender| named(sender) == (sender.sync != SyncWord::Async))
}

/// Parses WAL senders from a JSON array. Malformed entries are skipped, so they never count as synchronous standbys.
fn read_walsenders(json: &str) -> Vec<Walsender> {
    let Ok(Value::Array(senders)) = serde_json::from_str(json) else { return Vec::new() };
    senders
        .iter()
        .filter_map(|sender| {
            let text = |key: &str| sender.get(key).and_then(Value::as_str);
            let lsn = |key: &str| text(key).and_then(|lsn| lsn.parse::<Lsn>().ok());
            Some(Walsender {
                application_name: text("application_name")?.to_owned(),
                sync: SyncWord::of_column(text("sync_state").unwrap_or_default()),
                written: lsn("write_lsn"),
                flushed: lsn("flush_lsn"),
                replayed: lsn("replay_lsn"),
            })
        })
        .collect()
}

impl LocalPostgres {
    pub(crate) async fn sample_synchronous_replication(&self, deadline: Deadline) -> Option<SyncSample> {
        self.query_synchronous_status(deadline).await?.sample
    }

    pub(crate) async fn list_replication_connections(&self, deadline: Deadline) -> Option<Vec<ReplicationConnection>> {
        let (rows, _) = self.heartbeat.query(&self.target(), CONNECTIONS, deadline).await.ok()?;
        let read = |row: &Row| {
            Some(ReplicationConnection {
                pid: row.value(0)?,
                application_name: row.text(1)?.to_owned(),
                address: row.value(2),
                slot: row.value(3),
                flushed: row.value(4),
            })
        };
        Some(rows.iter().filter_map(read).collect())
    }

    async fn query_synchronous_status(&self, deadline: Deadline) -> Option<SyncStatus> {
        match self.heartbeat.query(&self.target(), SAMPLE, deadline).await {
            Ok((rows, _)) => read_sync_status(rows.first()?, &mut self.cached().commit_waiting),
            Err(error) => {
                tracing::debug!("could not read the synchronous replication status: {error}");
                None
            }
        }
    }

    /// Preserves the known checkpointer state across the upcoming reload, if `synchronous_standby_names` stays non-empty.
    pub(super) async fn prepare_for_reload(&self) {
        let stays_on = {
            let cached = self.cached();
            cached.commit_waiting.is_on() && cached.parameters.get(SyncNames::PARAMETER).is_some_and(|names| !names.is_empty())
        };
        // Take a sample first to detect a reload by the operator, which the agent's own reload would hide.
        if stays_on && self.query_synchronous_status(Deadline::after(PRE_RELOAD_TIMEOUT)).await.is_some() {
            self.cached().commit_waiting.expect_reload(Instant::now());
        } else {
            self.cached().commit_waiting.forget();
        }
    }

    /// Records the value for the next write of the configuration, and returns it.
    pub(crate) fn cache_synchronous_names(&self, text: Option<&str>) -> String {
        let settings = self.settings();
        let names = text.map_or(SyncNames::Configured, |text| SyncNames::Decided(text.to_owned()));
        let mut cached = self.cached();
        cached.synchronous_names = text.map(str::to_owned);
        names.apply(&mut cached.parameters, &settings.postgresql);
        let cached = &mut *cached;
        cached.parameters.substitute(&cached.substitutes);
        cached.parameters.get(SyncNames::PARAMETER).unwrap_or_default().to_owned()
    }

    pub(crate) async fn decide_synchronous_names(
        &self,
        text: Option<&str>,
        deadline: Deadline,
    ) -> Result<Option<SyncSample>, OperationFailed> {
        self.ensure_parameters_loaded()
            .await
            .map_err(|error| OperationFailed(format!("could not read the parameters of the already running server: {error}")))?;
        let wanted = self.cache_synchronous_names(text);
        if self.server_state() != ServerState::Running {
            // The next start writes the setting.
            return Err(OperationFailed("PostgreSQL is not running".to_owned()));
        }
        if self.current_names(deadline).await.as_deref() != Some(wanted.as_str()) {
            self.write_postgresql_conf(None)
                .await
                .map_err(|error| OperationFailed(format!("postgresql.conf could not be written: {error}")))?;
            if !self.reload_server(true).await {
                return Err(OperationFailed("could not signal PostgreSQL to reload its configuration".to_owned()));
            }
        }
        self.wait_for_names(&wanted, text.is_some(), deadline).await
    }

    /// Waits until every server process uses `wanted`. If nothing was `decided`, an override such as `ALTER SYSTEM` is accepted too.
    async fn wait_for_names(&self, wanted: &str, decided: bool, deadline: Deadline) -> Result<Option<SyncSample>, OperationFailed> {
        let begin = Instant::now();
        let is_expected = |names: &str| names == wanted || (!decided && begin.elapsed() >= OVERRIDE_TIMEOUT);
        let mut last = None;
        let mut skip_checkpoint_request = self.cached().running_version.is_none_or(|version| version >= SHOWS_WRITE_DELAY);
        while !deadline.has_passed() {
            match self.query_synchronous_status(deadline).await {
                Some(status) if status.settled && is_expected(&status.names) => return Ok(status.sample),
                Some(status) => last = Some(status.names),
                None => {}
            }
            if !skip_checkpoint_request && begin.elapsed() >= CHECKPOINT_REQUEST_DELAY {
                skip_checkpoint_request = true;
                self.request_immediate_checkpoint();
            }
            tokio::time::sleep(POLL).await;
        }
        Err(OperationFailed(match last {
            Some(names) if names != wanted => format!("the server still has '{names}'"),
            Some(_) => "not every process of the server is known to have reloaded it".to_owned(),
            None => "the server does not answer".to_owned(),
        }))
    }

    /// Before PostgreSQL 15, a spread checkpoint, which usually takes minutes, hides whether the checkpointer has reloaded. Requesting
    /// another checkpoint makes it finish quickly.
    fn request_immediate_checkpoint(&self) {
        let (session, target) = (std::sync::Arc::clone(&self.heartbeat), self.target());
        // The task is detached: the caller does not wait for the checkpoint to finish.
        drop(tokio::spawn(async move {
            let limit = Deadline::after(CHECKPOINT_CONNECTION_TIMEOUT);
            let checkpoint = async { session.separate(&target, Work::Long, limit).await?.checkpoint(limit).await };
            if let Err(error) = checkpoint.await {
                tracing::debug!("could not request an immediate checkpoint: {error}");
            }
        }));
    }

    async fn current_names(&self, deadline: Deadline) -> Option<String> {
        let sql = "SELECT pg_catalog.current_setting('synchronous_standby_names')";
        let (rows, _) = self.heartbeat.query(&self.target(), sql, deadline).await.ok()?;
        rows.first()?.text(0).map(str::to_owned)
    }

    /// Clears `synchronous_standby_names` on a standby, where the value from its time as a primary would only obstruct a manual promotion.
    pub(crate) fn forget_synchronous_names(&self) {
        let settings = self.settings();
        self.cached().synchronous_names = None;
        let names = SyncNames::of_standby(&settings);
        names.apply(&mut self.cached().parameters, &settings.postgresql);
    }
}

#[cfg(test)]
mod tests {
    use super::{all_senders_reloaded, read_walsenders};
    use crate::types::sync_sample::{SyncWord, Walsender};

    #[test]
    fn walsender_parsing_skips_malformed_entries() {
        let json = r#"[{"application_name":"b","sync_state":"quorum","write_lsn":"0/3000060","flush_lsn":"0/3000000","replay_lsn":null},
            {"sync_state":"sync"}]"#;
        let senders = read_walsenders(json);
        assert_eq!(senders.len(), 1);
        assert_eq!((senders[0].application_name.as_str(), senders[0].sync), ("b", SyncWord::Quorum));
        assert_eq!((senders[0].flushed.map(|lsn| lsn.0), senders[0].replayed), (Some(0x0300_0000), None));
    }

    #[test]
    fn sync_state_shows_whether_senders_have_reloaded() {
        use SyncWord::{Async, Potential, Quorum, Sync};
        for (what, text, senders, expected) in [
            ("no standby is streaming", "b", &[][..], true),
            ("the named standby is synchronous", "b", &[("B", Sync), ("c", Async)], true),
            ("a potential standby counts as a candidate", "1 (b,c)", &[("b", Sync), ("c", Potential)], true),
            ("a named standby is still asynchronous", "ANY 1 (b,c)", &[("b", Quorum), ("c", Async)], false),
            ("a removed standby is still synchronous", "c", &[("b", Sync), ("c", Sync)], false),
            ("the wildcard names every standby", "*", &[("b", Sync), ("x", Async)], false),
            ("the list has been cleared", "", &[("b", Sync)], false),
        ] {
            let sender = |(name, sync): &(&str, SyncWord)| Walsender {
                application_name: (*name).to_owned(),
                sync: *sync,
                written: None,
                flushed: Some(dcs_core::model::Lsn(1)),
                replayed: None,
            };
            let mut senders: Vec<Walsender> = senders.iter().map(sender).collect();
            assert_eq!(all_senders_reloaded(text, &senders), expected, "{what}");
            senders.iter_mut().for_each(|sender| sender.flushed = None);
            assert!(all_senders_reloaded(text, &senders), "{what}, and no standby has reported yet");
        }
    }
}
