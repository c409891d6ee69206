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

/// How long to wait before requesting an immediate checkpoint.
const PATIENCE: Duration = Duration::from_millis(300);

/// The longest wait for the configured value to take effect, unless something overrides it.
const OVERRULED: Duration = Duration::from_secs(1);

/// Timeout for the sample that precedes a reload.
const BEFORE_RELOAD: Duration = Duration::from_secs(1);

/// How long the connection that requests a checkpoint stays open. The checkpoint continues without it.
const HURRY: Duration = Duration::from_secs(60);

/// The first version whose checkpointer shows that it rests between writes.
const SHOWS_WRITE_DELAY: u32 = 150_000;

/// Reads all standby state in one statement, for consistency.
///
/// Each process reloads the configuration independently. After a tenth of a second, all that check for a reload have done so. The
/// checkpointer has reloaded when it is seen in one of the two wait events at which it checks.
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

/// The answer to [`SAMPLE`].
struct Shown {
    names: String,
    /// Whether every server process has reloaded them.
    settled: bool,
    /// The rest, from a primary.
    sample: Option<SyncSample>,
}

fn read_checkpointer(row: &Row) -> Option<Reading> {
    let (commits_wait, rests) = (row.flag(4), row.flag(8));
    Some(Reading {
        checkpointer: row.text(7)?.to_owned(),
        loaded_at: row.value(6)?,
        has_names: !row.text(1)?.is_empty(),
        is_confirmed: row.flag(2) && (rests || commits_wait),
    })
}

fn read_answer(row: &Row, waiting: &mut CommitWaiting) -> Option<Shown> {
    match read_checkpointer(row) {
        Some(reading) => waiting.see(reading, Instant::now()),
        None => waiting.forget(),
    }
    let names = row.text(1)?.to_owned();
    let loaded = row.flag(2) && (names.is_empty() || waiting.is_on());
    let Some(flushed) = row.value(3) else {
        return Some(Shown { names, settled: loaded, sample: None });
    };
    let walsenders = row.text(5).map(read_walsenders).unwrap_or_default();
    let settled = loaded && go_by(&names, &walsenders);
    let level = CommitLevel::of_setting(row.text(0)?);
    let sample = SyncSample { level, names: names.clone(), settled, flushed, commits_wait: row.flag(4), walsenders };
    Some(Shown { names, settled, sample: Some(sample) })
}

/// Whether every WAL sender has reloaded `text`: it is a candidate if and only if `text` names it. A sender that has not reported yet gives
/// no evidence.
fn go_by(text: &str, walsenders: &[Walsender]) -> bool {
    let names = StandbyNames::parse(text).unwrap_or_default();
    let named = |sender: &Walsender| names.everybody || names.names.contains(&sender.application_name);
    walsenders.iter().filter(|sender| sender.flushed.is_some()).all(|sender| named(sender) == (sender.sync != SyncWord::Async))
}

/// WAL senders in JSON form. What cannot be read is left out: it will not be counted on.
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
        self.show_synchronous_replication(deadline).await?.sample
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

    async fn show_synchronous_replication(&self, deadline: Deadline) -> Option<Shown> {
        match self.heartbeat.query(&self.target(), SAMPLE, deadline).await {
            Ok((rows, _)) => read_answer(rows.first()?, &mut self.cached().commit_waiting),
            Err(error) => {
                tracing::debug!("could not read the synchronous replication status: {error}");
                None
            }
        }
    }

    /// Keeps what is known about the checkpointer across the reload that follows, if the value stays non-empty.
    pub(super) async fn announce_reload(&self) {
        let stays_on = {
            let cached = self.cached();
            cached.commit_waiting.is_on() && cached.parameters.get(SyncNames::PARAMETER).is_some_and(|names| !names.is_empty())
        };
        // The sample detects an operator's reload, which this one would hide.
        if stays_on && self.show_synchronous_replication(Deadline::after(BEFORE_RELOAD)).await.is_some() {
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
        self.make_sure_of_parameters()
            .await
            .map_err(|error| OperationFailed(format!("could not read the parameters of the already running server: {error}")))?;
        let wanted = self.cache_synchronous_names(text);
        if self.server_state() != ServerState::Running {
            // The next start writes it.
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
        let is_right = |names: &str| names == wanted || (!decided && begin.elapsed() >= OVERRULED);
        let mut last = None;
        let mut hurried = self.cached().running_version.is_none_or(|version| version >= SHOWS_WRITE_DELAY);
        while !deadline.has_passed() {
            match self.show_synchronous_replication(deadline).await {
                Some(shown) if shown.settled && is_right(&shown.names) => return Ok(shown.sample),
                Some(shown) => last = Some(shown.names),
                None => {}
            }
            if !hurried && begin.elapsed() >= PATIENCE {
                hurried = true;
                self.hurry_checkpoint();
            }
            tokio::time::sleep(POLL).await;
        }
        Err(OperationFailed(match last {
            Some(shown) if shown != wanted => format!("the server still has '{shown}'"),
            Some(_) => "not every process of the server is known to have reloaded it".to_owned(),
            None => "the server does not answer".to_owned(),
        }))
    }

    /// Before PostgreSQL 15, a spread checkpoint, which usually takes minutes, hides whether the checkpointer has reloaded. Requesting
    /// another checkpoint makes it finish quickly.
    fn hurry_checkpoint(&self) {
        let (session, target) = (std::sync::Arc::clone(&self.heartbeat), self.target());
        // Detached: the server finishes the checkpoint in its own time.
        drop(tokio::spawn(async move {
            let limit = Deadline::after(HURRY);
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

    /// Clears the names on a standby, where the value from its time as a primary would only obstruct a manual promotion.
    pub(crate) fn forget_synchronous_names(&self) {
        let settings = self.settings();
        self.cached().synchronous_names = None;
        let names = SyncNames::of_standby(&settings);
        names.apply(&mut self.cached().parameters, &settings.postgresql);
    }
}

#[cfg(test)]
mod tests {
    use super::{go_by, read_walsenders};
    use crate::types::sync_sample::{SyncWord, Walsender};

    #[test]
    fn walsenders_are_read_and_damaged_ones_left_out() {
        let json = r#"[{"application_name":"b","sync_state":"quorum","write_lsn":"0/3000060","flush_lsn":"0/3000000","replay_lsn":null},
            {"sync_state":"sync"}]"#;
        let senders = read_walsenders(json);
        assert_eq!(senders.len(), 1);
        assert_eq!((senders[0].application_name.as_str(), senders[0].sync), ("b", SyncWord::Quorum));
        assert_eq!((senders[0].flushed.map(|lsn| lsn.0), senders[0].replayed), (Some(0x0300_0000), None));
    }

    #[test]
    fn every_wal_sender_shows_whether_it_has_read_the_text() {
        use SyncWord::{Async, Potential, Quorum, Sync};
        for (what, text, senders, expected) in [
            ("nobody streams", "b", &[][..], true),
            ("it is named and takes part", "b", &[("B", Sync), ("c", Async)], true),
            ("in waiting is taking part", "1 (b,c)", &[("b", Sync), ("c", Potential)], true),
            ("one has not read that it is named", "ANY 1 (b,c)", &[("b", Quorum), ("c", Async)], false),
            ("one has not read that it is not", "c", &[("b", Sync), ("c", Sync)], false),
            ("everybody is named", "*", &[("b", Sync), ("x", Async)], false),
            ("nobody is named any more", "", &[("b", Sync)], false),
        ] {
            let sender = |(name, sync): &(&str, SyncWord)| Walsender {
                application_name: (*name).to_owned(),
                sync: *sync,
                written: None,
                flushed: Some(dcs_core::model::Lsn(1)),
                replayed: None,
            };
            let mut senders: Vec<Walsender> = senders.iter().map(sender).collect();
            assert_eq!(go_by(text, &senders), expected, "{what}");
            senders.iter_mut().for_each(|sender| sender.flushed = None);
            assert!(go_by(text, &senders), "{what}, and nobody has reported yet");
        }
    }
}
