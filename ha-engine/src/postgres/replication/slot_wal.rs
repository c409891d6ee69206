//! Fetches the files that the copy of a logical slot needs from the leader.
//!
//! A slot decodes from its `restart_lsn`, which may lie before the standby's base backup. It also needs the snapshot that the leader has
//! saved at that position: without it, decoding silently skips the transactions that commit before it has built a new one.

use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::Lsn;

use crate::cancel::Cancel;
use crate::postgres::client::connection::{CONNECT_TIMEOUT, Connection, NO_TIMEOUT_OPTIONS, from_hex, literal};
use crate::postgres::datadir::wal::{self, Segments};
use crate::postgres::datadir::{durable, layout, volumes};
use crate::postgres::{LocalPostgres, PROGRAM_TIMEOUT, blocking};
use crate::types::observation::Upstream;
use crate::types::server::OperationFailed;

/// The time limit of one round. No further segment is fetched after it, so that the other slots can advance.
const ROUND_TIME_LIMIT: Duration = Duration::from_secs(20);
/// The number of bytes to read per query.
const CHUNK: usize = 1 << 20;

const RESTART_POSITIONS: &str = "SELECT slot_name, restart_lsn FROM pg_catalog.pg_replication_slots \
    WHERE slot_type = 'logical' AND restart_lsn IS NOT NULL AND NOT temporary";

/// The slots whose WAL is still incomplete.
#[derive(Debug, Default)]
pub(super) struct Incomplete {
    /// The slots for which the next round continues to fetch WAL.
    pub(super) unfinished: Vec<String>,
    /// The slots whose WAL the leader has removed, because their consumers have advanced.
    pub(super) outdated: Vec<String>,
}

fn failed(error: impl ToString) -> OperationFailed {
    OperationFailed(error.to_string())
}

/// Returns the first segment of the unbroken sequence in `files` that ends just before the segment of `position`.
fn first_segment(segments: Segments, files: &std::collections::BTreeSet<String>, position: Lsn) -> u64 {
    let (present, current) = (segments.numbers(files), segments.number(position));
    wal::first_consecutive(0..current, |number| present.contains(number))
}

/// Reads a file from the leader's data directory. Returns `None` if it does not exist, or is removed during the read.
async fn read_file(leader: &mut Connection, path: &str) -> Result<Option<Vec<u8>>, OperationFailed> {
    let mut content = Vec::new();
    loop {
        let sql = format!("SELECT encode(pg_read_binary_file({}, {}, {CHUNK}, true), 'hex')", literal(path), content.len());
        let rows = leader.query(&sql, Deadline::after(PROGRAM_TIMEOUT * 3)).await.map_err(failed)?;
        let Some(text) = rows.first().and_then(|row| row.text(0)).map(str::to_owned) else { return Ok(None) };
        let chunk = blocking(move || from_hex(&text)).await.ok_or_else(|| failed("the response is not hexadecimal"))?;
        content.extend_from_slice(&chunk);
        if chunk.len() < CHUNK {
            return Ok(Some(content));
        }
    }
}

impl LocalPostgres {
    pub(crate) async fn find_oldest_wal(&self, replayed: Lsn) -> Option<Lsn> {
        let (segments, data_dir) = (self.segments().await.ok()?, self.data_dir());
        let files = blocking(move || wal::files(&data_dir)).await.ok()?;
        Some(segments.start(first_segment(segments, &files, replayed)))
    }

    /// Fetches the snapshots and WAL segments that this standby's logical slots lack.
    pub(super) async fn fetch_slot_files(&self, leader: &Upstream, cancel: &Cancel) -> Result<Incomplete, OperationFailed> {
        let (deadline, segments) = (Deadline::after(PROGRAM_TIMEOUT), self.segments().await?);
        let (rows, _) = self.heartbeat.query(&self.target(), RESTART_POSITIONS, deadline).await.map_err(failed)?;
        let slots: Vec<(String, Lsn)> = rows.iter().filter_map(|row| row.value(0).zip(row.value(1))).collect();
        let position = self.query_monitor(false, deadline).await.map_err(failed)?.0.lsn().unwrap_or_default();
        let oldest = self.find_oldest_wal(position).await.ok_or_else(|| failed("cannot list pg_wal"))?;
        let mut source = self.connect_to_leader(leader, NO_TIMEOUT_OPTIONS, Deadline::after(CONNECT_TIMEOUT * 2)).await.map_err(failed)?;
        for (_, restart) in &slots {
            self.fetch_snapshot(&mut source, *restart).await?;
        }
        let Some(needed) = slots.iter().map(|(_, restart)| *restart).min().filter(|needed| *needed < oldest) else {
            return Ok(Incomplete::default());
        };
        let timeline = self.identify_own_timeline(deadline).await.ok_or_else(|| failed("the local timeline is unknown"))?;
        let lineage = self.lineage(timeline).await.ok_or_else(|| failed("cannot read the local history file"))?;
        let needing = |number| slots.iter().filter(|(_, at)| segments.number(*at) <= number).map(|(name, _)| name.clone()).collect();
        tracing::info!("fetching the WAL between {needed} and {oldest} from {} for the logical slots", leader.name);
        let round = Deadline::after(ROUND_TIME_LIMIT);
        // Fetch the newest segment first, so that the local WAL never has a gap.
        for number in (segments.number(needed)..segments.number(oldest)).rev() {
            if cancel.is_cancelled() || round.has_passed() {
                return Ok(Incomplete { unfinished: needing(number), ..Incomplete::default() });
            }
            let (name, data_dir) = (lineage.file(segments, number), self.data_dir());
            let Some(content) = read_file(&mut source, &format!("pg_wal/{name}")).await? else {
                return Ok(Incomplete { outdated: needing(number), ..Incomplete::default() });
            };
            let install = move || match volumes::space(&data_dir.join("pg_wal")) {
                Some(space) if space.available < space.used / 9 => Err(failed("less than a tenth of the WAL volume is available")),
                _ if content.len() as u64 != segments.size() => Err(failed(format!("{name} is incomplete"))),
                _ => wal::install(&data_dir, &name, &content).map_err(failed),
            };
            blocking(install).await?;
        }
        Ok(Incomplete::default())
    }

    /// Fetches the snapshot at `restart`. The leader has none for a slot that has not advanced since its creation, which needs none.
    async fn fetch_snapshot(&self, source: &mut Connection, restart: Lsn) -> Result<(), OperationFailed> {
        let name = format!("pg_logical/snapshots/{}.snap", restart.to_string().replace('/', "-"));
        let (data_dir, path) = (self.data_dir(), self.data_dir().join(&name));
        if tokio::fs::try_exists(&path).await.unwrap_or(false) {
            return Ok(());
        }
        let Some(content) = read_file(source, &name).await? else { return Ok(()) };
        blocking(move || durable::write(&path, &content, &layout::file_mode(&data_dir))).await.map_err(failed)
    }
}
