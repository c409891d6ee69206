//! The cached status behind REST responses. Concurrent requests share one query.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::ServerState;

use super::observe::MONITOR_TIMEOUT;
use super::query;
use crate::postgres::client::connection::SqlError;
use crate::postgres::{LocalPostgres, locked};
use crate::types::server::{LocalState, ServerStatus, StatusReport};

/// The last report, and the lock that serializes refreshes.
#[derive(Debug, Default)]
pub(crate) struct Cache {
    /// The last report and the state in which it was read. A restart or a promotion changes that state, which invalidates the report.
    last: Mutex<Option<(LocalState, Arc<StatusReport>)>>,
    refresh_lock: tokio::sync::Mutex<()>,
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
        let refresh_lock = deadline.bound("another asker", self.reports.refresh_lock.lock()).await;
        // The previous lock holder may have refreshed the report.
        if let Some(report) = self.fresh_report(max_age) {
            return report;
        }
        // Read the clock before the query, because the result may be that old.
        let read_at = self.clock.now();
        if refresh_lock.is_err() {
            // The server was not queried, so do not cache this result.
            return Arc::new(StatusReport { read_at, server: None });
        }
        let local = self.state.borrow().clone();
        let report = Arc::new(StatusReport { read_at, server: self.query_server_status(deadline).await });
        *locked(&self.reports.last) = Some((local, Arc::clone(&report)));
        report
    }

    async fn query_server_status(&self, deadline: Deadline) -> Option<ServerStatus> {
        if !matches!(self.server_state(), ServerState::Running | ServerState::Restarting | ServerState::Starting | ServerState::StopFailed)
        {
            return None;
        }
        let sql = query::status_sql(self.major().await?);
        let (target, began) = (self.target(), tokio::time::Instant::now());
        let response = match self.restapi.query(&target, &sql, deadline).await {
            // Use the HA loop's existing connection. A replica that has reached `max_connections` is still a valid candidate.
            Err(error) if error.leaves_open_sessions(began.elapsed()) => {
                // Only the wait may time out. Dropping the query would close the connection, and the HA loop could not open another.
                let (session, sql) = (Arc::clone(&self.heartbeat), sql.clone());
                let query_task = tokio::spawn(async move { session.query(&target, &sql, Deadline::after(MONITOR_TIMEOUT)).await });
                deadline.bound("the loop's connection", query_task).await.ok().and_then(Result::ok).unwrap_or(Err(SqlError::TimedOut))
            }
            response => response,
        };
        let (rows, server_version) = match response {
            Ok(response) => response,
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
