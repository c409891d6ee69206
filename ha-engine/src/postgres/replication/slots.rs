//! Physical replication slots.

use dcs_core::Deadline;
use dcs_core::model::Lsn;

use crate::postgres::client::connection::{CONNECT_TIMEOUT, SqlError, literal};
use crate::postgres::datadir::layout;
use crate::postgres::monitor::query;
use crate::postgres::{LocalPostgres, blocking};
use crate::types::observation::{SlotObservation, Upstream};
use crate::types::severity::Severity;
use crate::types::slots::{SlotDrop, SlotPlan};
use crate::types::wal::CONFLICT_SLOT;

impl LocalPostgres {
    /// Removes the conflict slot before a start as a standby. On a former primary that slot never advances, so with `hot_standby_feedback`
    /// it would hold back the new primary's vacuum indefinitely. PostgreSQL creates the slot again after a promotion.
    pub(crate) async fn remove_conflict_slot(&self, major: u32) {
        if major < 190_000 {
            return;
        }
        let slot = self.data_dir().join("pg_replslot").join(CONFLICT_SLOT);
        // PostgreSQL removes a directory with this suffix when it starts, and would refuse one that is half removed.
        let rename = move || {
            let discarded = slot.with_extension("tmp");
            layout::remove(&discarded)?;
            std::fs::rename(&slot, &discarded)
        };
        match blocking(rename).await {
            Ok(()) => tracing::info!("removed the slot {CONFLICT_SLOT}, which only a primary needs"),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => tracing::warn!("cannot remove the slot {CONFLICT_SLOT}, which can hold back the primary's vacuum: {error}"),
        }
    }

    /// Applies `plan`, and returns the resulting slots. Changes start only during the first half of the time, so that only a slow server
    /// reaches the deadline. The next cycle plans the rest.
    pub(crate) async fn maintain_slots(&self, plan: &SlotPlan, deadline: Deadline) -> Vec<SlotObservation> {
        let begin_until = Deadline::after(deadline.remaining() / 2);
        let in_time = || !begin_until.has_passed();
        let mut kept = Vec::new();
        for drop in plan.drop.iter().take_while(|_| in_time()) {
            if !self.drop_slot(drop, deadline).await {
                kept.push(&drop.name);
            }
        }
        for name in plan.create.iter().filter(|name| !kept.contains(name)).take_while(|_| in_time()) {
            self.create_slot(name, deadline).await;
        }
        for (name, position) in plan.advance.iter().take_while(|_| in_time()) {
            self.advance_slot(name, *position, deadline).await;
        }
        self.read_slots(deadline).await
    }

    /// Returns the failover slots of this standby that date from its time as a primary. No new one can appear during recovery, so each
    /// postmaster is queried only until it has none.
    pub(crate) async fn find_leftover_failover_slots(&self, deadline: Deadline) -> Vec<String> {
        let pid = self.postmaster().await.map(|process| process.pid());
        if self.major().await < Some(170_000) || self.cached().without_leftover_slots == pid {
            return Vec::new();
        }
        let sql = "SELECT slot_name, pg_catalog.current_setting('sync_replication_slots')::boolean \
            FROM pg_catalog.pg_replication_slots WHERE failover AND NOT synced AND pg_catalog.pg_is_in_recovery()";
        let Ok(rows) = self.run(sql, deadline).await else { return Vec::new() };
        if rows.is_empty() {
            self.cached().without_leftover_slots = pid;
        }
        // With `sync_replication_slots` off, these slots block nothing and may be the only copy.
        rows.iter().filter(|row| row.flag(1)).filter_map(|row| row.value(0)).collect()
    }

    pub(crate) async fn find_failover_slots(&self, deadline: Deadline) -> Vec<String> {
        if self.major().await < Some(170_000) {
            return Vec::new();
        }
        let rows = self.run("SELECT slot_name FROM pg_catalog.pg_replication_slots WHERE failover", deadline).await;
        rows.unwrap_or_default().iter().filter_map(|row| row.value(0)).collect()
    }

    async fn run(&self, sql: &str, deadline: Deadline) -> Result<Vec<crate::postgres::client::connection::Row>, SqlError> {
        self.heartbeat.query(&self.target(), sql, deadline).await.map(|(rows, _)| rows)
    }

    /// Drops the slot unless it is active, in one statement to avoid a race with a new consumer. Returns whether the slot is gone.
    async fn drop_slot(&self, drop: &SlotDrop, deadline: Deadline) -> bool {
        let name = &drop.name;
        match drop.severity {
            Severity::Warning | Severity::Error => tracing::warn!("{}", drop.reason),
            Severity::Info | Severity::Debug => tracing::info!("{}", drop.reason),
        }
        let slot = literal(name);
        let sql = format!(
            "WITH slots AS (SELECT slot_name, active FROM pg_catalog.pg_replication_slots WHERE slot_name = {slot}), \
             dropped AS (SELECT pg_catalog.pg_drop_replication_slot(slot_name), true AS dropped FROM slots WHERE NOT active) \
             SELECT active, COALESCE(dropped, false) FROM slots FULL OUTER JOIN dropped ON true"
        );
        match self.run(&sql, deadline).await.map(|rows| rows.first().map(|row| (row.flag(0), row.flag(1)))) {
            Ok(None | Some((_, true))) => {
                tracing::info!("Dropped replication slot '{name}'");
                return true;
            }
            Ok(Some((true, false))) => tracing::warn!("Unable to drop replication slot '{name}', slot is active"),
            Ok(Some((false, false))) => tracing::error!("Failed to drop replication slot '{name}'"),
            Err(error) => tracing::error!("Failed to drop replication slot '{name}': {error}"),
        }
        false
    }

    async fn create_slot(&self, name: &str, deadline: Deadline) {
        let slot = literal(name);
        let sql = format!(
            "SELECT pg_catalog.pg_create_physical_replication_slot({slot}, true) WHERE NOT EXISTS \
             (SELECT 1 FROM pg_catalog.pg_replication_slots WHERE slot_type = 'physical' AND slot_name = {slot})"
        );
        if let Err(error) = self.run(&sql, deadline).await {
            tracing::error!("Failed to create physical replication slot '{name}': {error}");
        }
    }

    async fn advance_slot(&self, name: &str, position: Lsn, deadline: Deadline) {
        let sql = format!("SELECT pg_catalog.pg_replication_slot_advance({}, '{position}')", literal(name));
        if let Err(error) = self.run(&sql, deadline).await {
            tracing::error!("Error while advancing replication slot {name} to position '{position}': {error}");
        }
    }

    async fn read_slots(&self, deadline: Deadline) -> Vec<SlotObservation> {
        let Some(major) = self.major().await else { return Vec::new() };
        let sql = format!("SELECT pg_catalog.json_agg(s) FROM ({}) AS s", query::slots_sql(major));
        match self.run(&sql, deadline).await {
            Ok(rows) => rows.first().and_then(|row| row.text(0).and_then(query::read_slots)).unwrap_or_default(),
            Err(error) => {
                tracing::warn!("replication slots could not be read: {error}");
                Vec::new()
            }
        }
    }

    /// Whether `upstream` has `slot` with a row in `pg_replication_slots` that meets `condition`. Returns `None` if the query fails.
    pub(crate) async fn find_slot_on(&self, upstream: &Upstream, slot: &str, condition: &'static str, deadline: Deadline) -> Option<bool> {
        let sql = format!("SELECT 1 FROM pg_catalog.pg_replication_slots WHERE slot_name = {} AND {condition}", literal(slot));
        let request = async {
            let deadline = deadline.at_most(CONNECT_TIMEOUT * 2);
            let mut connection = self.connect_to_member(upstream, deadline).await?;
            connection.query(&sql, deadline).await
        };
        match request.await {
            Ok(rows) => Some(!rows.is_empty()),
            Err(error) => {
                tracing::debug!("slots of {} could not be read: {error}", upstream.name);
                None
            }
        }
    }
}
