//! The cached status behind REST responses. Concurrent requests share one query.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::ServerState;

use super::observe::MONITOR;
use super::query;
use crate::postgres::client::connection::SqlError;
use crate::postgres::{LocalPostgres, locked};
use crate::types::server::{LocalState, ServerStatus, StatusReport};

/// The last report, and the lock for producing the next.
#[derive(Debug, Default)]
pub(crate) struct Cache {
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

    pub(crate) async fn shared_report(&self, max_age: Duration, deadline: Deadline) -> Arc<StatusReport> {
        if let Some(report) = self.fresh_report(max_age) {
            return report;
        }
        let turn = deadline.bound("another asker", self.reports.turn.lock()).await;
        // The previous lock holder may have refreshed the report.
        if let Some(report) = self.fresh_report(max_age) {
            return report;
        }
        // Take the time before the query: the result may be that old.
        let read_at = self.clock.now();
        if turn.is_err() {
            // The server was not queried, so do not cache this result.
            return Arc::new(StatusReport { read_at, server: None });
        }
        let local = self.state.borrow().clone();
        let report = Arc::new(StatusReport { read_at, server: self.ask_status(deadline).await });
        *locked(&self.reports.last) = Some((local, Arc::clone(&report)));
        report
    }

    async fn ask_status(&self, deadline: Deadline) -> Option<ServerStatus> {
        if !matches!(self.server_state(), ServerState::Running | ServerState::Restarting | ServerState::Starting | ServerState::StopFailed)
        {
            return None;
        }
        let sql = query::status_sql(self.major().await?);
        let (target, began) = (self.target(), tokio::time::Instant::now());
        let answer = match self.restapi.query(&target, &sql, deadline).await {
            // Use the loop's existing connection. A replica that has reached `max_connections` is still a valid candidate.
            Err(error) if error.leaves_open_sessions(began.elapsed()) => {
                // Only the wait times out. Dropping the statement would close the connection, and the loop could not open another.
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
