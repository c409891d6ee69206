//! Compares the local timeline history with the leader's.

use std::cmp::Ordering;

use dcs_core::model::{HistoryLine, Lsn, Timeline};
use dcs_core::{Deadline, chain};

use super::{history, waldump};
use crate::postgres::LocalPostgres;
use crate::postgres::client::connection::{CONNECT_TIMEOUT, SHORT_OPTIONS, SqlError};
use crate::postgres::client::walsender::{Identity, Walsender};
use crate::postgres::datadir::control_data::LocalPosition;
use crate::types::observation::{Monitor, Upstream};
use crate::types::server::{DivergenceFacts, Inconclusive};

/// The number of history lines that are logged before the relevant one.
const CONTEXT_LINES: usize = 3;

fn inconclusive(reason: impl Into<String>) -> Inconclusive {
    Inconclusive(reason.into())
}

/// The state of the comparison source, as an SQL login shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SourceRole {
    Primary,
    OutOfConnections,
    /// The server is in recovery, or the login has failed for another reason.
    Unusable,
}

impl LocalPostgres {
    pub(crate) async fn compare_histories(&self, leader: &Upstream, deadline: Deadline) -> Result<DivergenceFacts, Inconclusive> {
        let (local, checkpoint_end) = self.local_position(deadline).await?;
        // The replication connection needs no free SQL connection, and checks the role too.
        if self.role_of_source(leader, deadline).await == SourceRole::Unusable {
            return Err(inconclusive(format!("{} cannot be used for a comparison now", leader.name)));
        }
        let (leader_timeline, leader_history) = self.read_leader_history(leader, local.timeline, deadline).await?;
        let namesake =
            self.detect_timeline_collision(leader, local, leader_timeline, leader_history.as_deref().unwrap_or_default(), deadline).await;
        Ok(DivergenceFacts {
            local_timeline: local.timeline,
            local_lsn: local.lsn,
            local_in_recovery: local.in_recovery,
            checkpoint_end,
            leader_timeline,
            leader_history,
            namesake,
        })
    }

    /// Returns the local position and, for a former primary, the end of its checkpoint record.
    async fn local_position(&self, deadline: Deadline) -> Result<(LocalPosition, Option<Lsn>), Inconclusive> {
        let mut running = None;
        if self.postmaster().await.is_some() {
            running = self.running_position(deadline).await;
            if running.is_none() {
                if !self.server_state().is_starting() {
                    return Err(inconclusive("cannot query the WAL position of the local server"));
                }
                tracing::info!("PostgreSQL is still starting, will use pg_controldata as a fallback");
            }
        }
        let position = match running {
            Some(position) => Some(position),
            None => self.read_control_data(deadline).await.ok().and_then(|data| data.local_position()),
        };
        let or_none = |value: Option<String>| value.unwrap_or_else(|| "None".to_owned());
        tracing::info!(
            "Local timeline={} lsn={}",
            or_none(position.map(|position| position.timeline.to_string())),
            or_none(position.map(|position| position.lsn.to_string()))
        );
        let position = position.ok_or_else(|| inconclusive("the local position is unknown"))?;
        let end = if position.in_recovery { None } else { self.checkpoint_end(position.timeline, position.lsn).await };
        Ok((position, end))
    }

    async fn running_position(&self, deadline: Deadline) -> Option<LocalPosition> {
        let replayed = || async move {
            match self.query_monitor(false, deadline).await {
                Ok((Monitor::Standby(standby), _)) => Some(standby.replayed),
                // A running primary is never compared with a leader.
                Ok(_) => None,
                Err(error) => {
                    tracing::debug!("the replay position could not be read: {error}");
                    None
                }
            }
        };
        let (timeline, lsn) = read_timeline_and_position(|| self.identify_own_timeline(deadline), replayed).await?;
        Some(LocalPosition { in_recovery: true, timeline, lsn })
    }

    /// Returns the end of the last checkpoint record of a cleanly stopped primary.
    async fn checkpoint_end(&self, timeline: Timeline, checkpoint: Lsn) -> Option<Lsn> {
        let (stdout, stderr) = self.dump_wal(timeline, checkpoint, 2).await?;
        let end = waldump::checkpoint_end(&stdout, &stderr, checkpoint);
        if end.is_none() {
            tracing::error!("Failed to parse pg_waldump output");
            tracing::error!(" stdout={stdout}");
            tracing::error!(" stderr={stderr}");
        }
        end
    }

    /// Whether `leader` accepts an SQL session and is writable.
    pub(crate) async fn is_not_in_recovery(&self, leader: &Upstream, deadline: Deadline) -> bool {
        self.role_of_source(leader, deadline).await == SourceRole::Primary
    }

    async fn role_of_source(&self, leader: &Upstream, deadline: Deadline) -> SourceRole {
        let sql = "SELECT pg_catalog.pg_is_in_recovery()";
        let request = async {
            let deadline = deadline.at_most(CONNECT_TIMEOUT * 2);
            let mut connection = self.connect_to_leader(leader, SHORT_OPTIONS, deadline).await?;
            connection.query(sql, deadline).await
        };
        match request.await {
            Ok(rows) if rows.first().is_some_and(|row| !row.flag(0)) => SourceRole::Primary,
            Ok(_) => {
                tracing::info!("Leader is still in_recovery and therefore can't be used for rewind");
                SourceRole::Unusable
            }
            Err(SqlError::Connect { reason, .. }) if reason.contains("does not allow writes") => {
                tracing::info!("Leader is still in_recovery and therefore can't be used for rewind");
                SourceRole::Unusable
            }
            Err(error) if error.is_out_of_connections() => {
                tracing::warn!("{} has no free connection, which a rewind needs: {error}", leader.name);
                SourceRole::OutOfConnections
            }
            Err(error) => {
                tracing::error!("Exception when working with leader: {error}");
                SourceRole::Unusable
            }
        }
    }

    async fn read_leader_history(
        &self,
        leader: &Upstream,
        local: Timeline,
        deadline: Deadline,
    ) -> Result<(Timeline, Option<Vec<HistoryLine>>), Inconclusive> {
        let settings = self.settings();
        let target = self.upstream_target(leader, &settings.postgresql.authentication.replication).writable();
        let request = async {
            let mut walsender = Walsender::open(&target, deadline).await?;
            let identity = walsender.identify(deadline).await?;
            let timeline = identity.timeline;
            tracing::info!("primary_timeline={timeline}");
            let history = match local.cmp(&timeline) {
                Ordering::Less => walsender.history(timeline, deadline).await?,
                // Needed only to detect a timeline ID collision. Without it, equal IDs count as one timeline.
                _ if timeline > Timeline(1) => walsender.history(timeline, deadline).await.ok().flatten(),
                _ => None,
            };
            Ok::<_, crate::postgres::client::walsender::WalsenderError>((identity, history))
        };
        let (Identity { system_id, timeline, .. }, history) = request.await.map_err(|error| {
            let reason = chain(&error);
            tracing::error!("Exception when working with primary via replication connection: {reason}");
            inconclusive(reason)
        })?;
        // The address now belongs to another cluster. Its history is unrelated, and must never be a rewind source.
        if self.system_id(deadline).await.is_some_and(|own| own.as_str() != system_id) {
            return Err(inconclusive(format!("the server at the address of {} belongs to another cluster ({system_id})", leader.name)));
        }
        let lines = history.map(|text| history::parse(&text)).unwrap_or_default();
        if local >= timeline {
            return Ok((timeline, Some(lines).filter(|lines| !lines.is_empty())));
        }
        if lines.is_empty() {
            return Err(inconclusive(format!("{} has no history of its timeline {timeline}", leader.name)));
        }
        log_history(&lines, local);
        Ok((timeline, Some(lines)))
    }
}

/// Reads a standby's timeline and a position on that timeline. No query returns both, and replay may cross a timeline switch between
/// two queries. So this reads the timeline before and after the position, and retries until the two match.
async fn read_timeline_and_position<T, L>(mut timeline: impl FnMut() -> T, mut position: impl FnMut() -> L) -> Option<(Timeline, Lsn)>
where
    T: Future<Output = Option<Timeline>>,
    L: Future<Output = Option<Lsn>>,
{
    let mut before = timeline().await?;
    loop {
        let (lsn, after) = (position().await?, timeline().await?);
        if after == before {
            return Some((after, lsn));
        }
        before = after;
    }
}

/// Logs the part of the leader's history around the `local` timeline.
fn log_history(lines: &[HistoryLine], local: Timeline) {
    let format_line = |line: &HistoryLine| format!("{}\t{}\t{}", line.timeline, line.lsn, line.reason);
    let relevant = lines.iter().position(|line| line.timeline >= local.0).unwrap_or(lines.len());
    let first = relevant.saturating_sub(CONTEXT_LINES);
    let end = if relevant + CONTEXT_LINES + 1 >= lines.len() { lines.len() } else { relevant + 2 };
    let mut text: Vec<String> = lines[first..end].iter().map(format_line).collect();
    if let Some(last) = lines.last().filter(|_| end < lines.len()) {
        text.extend(["...".to_owned(), format_line(last)]);
    }
    tracing::info!("primary: history={}", text.join("\n"));
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::ready;

    use super::*;

    /// A position is never paired with a timeline that ended before it.
    /// Must hold: X32
    #[tokio::test]
    async fn timeline_and_position_stay_consistent_across_switch() {
        for switch_at in 0..5 {
            let reads = Cell::new(0);
            let standby = || if reads.replace(reads.get() + 1) < switch_at { (Timeline(1), Lsn(100)) } else { (Timeline(2), Lsn(150)) };
            let read = read_timeline_and_position(|| ready(Some(standby().0)), || ready(Some(standby().1))).await;
            assert!([Some((Timeline(1), Lsn(100))), Some((Timeline(2), Lsn(150)))].contains(&read), "{switch_at}: {read:?}");
        }
    }
}
