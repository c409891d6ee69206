//! The report behind REST answers. However many ask, the server is asked once.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::ServerState;

use super::connection::SqlError;
use super::observe::MONITOR;
use super::{LocalPostgres, locked, query};
use crate::ports::{LocalState, ServerStatus, StatusReport};

/// The server has no room for another connection.
const TOO_MANY_CONNECTIONS: &str = "53300";

/// The last report, and the turn of whoever makes the next one.
#[derive(Debug, Default)]
pub(super) struct Cache {
    /// With the state in which it was read: a restart or a promotion invalidates it.
    last: Mutex<Option<(LocalState, Arc<StatusReport>)>>,
    turn: tokio::sync::Mutex<()>,
}

impl LocalPostgres {
    fn fresh_report(&self, max_age: Duration) -> Option<Arc<StatusReport>> {
        let now = self.clock.now();
        let last = locked(&self.reports.last);
        let (local, report) = last.as_ref()?;
        (*local == *self.state.borrow() && now.saturating_since(report.read_at) <= max_age).then(|| Arc::clone(report))
    }

    pub(super) async fn shared_report(&self, max_age: Duration, deadline: Deadline) -> Arc<StatusReport> {
        if let Some(report) = self.fresh_report(max_age) {
            return report;
        }
        let turn = deadline.bound("another asker", self.reports.turn.lock()).await;
        // Whoever had the turn before may have asked for us too.
        if let Some(report) = self.fresh_report(max_age) {
            return report;
        }
        // Read before asking: an answer is as old as its question.
        let read_at = self.clock.now();
        if turn.is_err() {
            // Nobody asked the server: this is no answer for others.
            return Arc::new(StatusReport { read_at, server: None });
        }
        let local = self.state.borrow().clone();
        let report = Arc::new(StatusReport { read_at, server: self.ask_status(deadline).await });
        *locked(&self.reports.last) = Some((local, Arc::clone(&report)));
        report
    }

    async fn ask_status(&self, deadline: Deadline) -> Option<ServerStatus> {
        if !matches!(self.server_state(), ServerState::Running | ServerState::Restarting | ServerState::Starting) {
            return None;
        }
        let sql = query::status_sql(self.major().await?);
        let target = self.target();
        let answer = match self.restapi.query(&target, &sql, deadline).await {
            // The loop has had its connection for long. A replica that clients have filled up is still worth electing.
            Err(SqlError::Connect { code: Some(code), .. }) if code == TOO_MANY_CONNECTIONS => {
                // Only the waiting ends early: who gives up a statement gives up the connection, and the loop would not get another.
                let (session, sql) = (Arc::clone(&self.heartbeat), sql.clone());
                let asked = tokio::spawn(async move { session.query(&target, &sql, Deadline::after(MONITOR)).await });
                deadline.bound("the loop's connection", asked).await.ok().and_then(Result::ok).unwrap_or(Err(SqlError::Late))
            }
            answer => answer,
        };
        let (rows, server_version) = match answer {
            Ok(answer) => answer,
            Err(error) => {
                tracing::debug!("the status of PostgreSQL could not be read: {error}");
                return None;
            }
        };
        let status = query::read_status(rows.first()?)?;
        let (postmaster_start_time, postmaster_start_epoch) = status.started;
        Some(ServerStatus {
            postmaster_start_time,
            postmaster_start_epoch,
            server_version,
            monitor: status.monitor,
            replayed_timestamp: status.replayed,
            latest_end_lsn: status.latest_end,
            replication: status.replication,
        })
    }
}
