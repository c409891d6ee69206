//! The monitoring query: one statement for everything that a cycle needs.

use dcs_core::model::{Lsn, Timeline};
use serde_json::Value;

use crate::postgres::client::connection::Row;
use crate::types::observation::{Monitor, PrimaryMonitor, STREAMING, SlotObservation, StandbyMonitor};
use crate::types::wal::CONFLICT_SLOT;

/// Columns of [`positions`], in order.
mod column {
    pub(crate) const TIMELINE: usize = 0;
    pub(crate) const FLUSHED: usize = 1;
    /// Evaluated before the replay position, so that the position includes all local WAL if this flag reports that its replay is done.
    pub(crate) const OWN_LOG: usize = 2;
    pub(crate) const REPLAYED: usize = 3;
    pub(crate) const RECEIVED: usize = 4;
    pub(crate) const PAUSED: usize = 5;
    pub(crate) const RECEIVED_TIMELINE: usize = 6;
    pub(crate) const WRITTEN: usize = 7;
    pub(crate) const RECEIVER_STATE: usize = 8;
    pub(crate) const RESTORE_COMMAND: usize = 9;
    /// The first column after the positions.
    pub(crate) const NEXT: usize = 10;
}

/// Whether a standby is still replaying the WAL that it had at startup. It requests or waits for more WAL only after that.
/// `RecoveryWalAll` is the name of the wait event in PostgreSQL 12.
const REPLAYS_OWN_LOG: &str = "pg_catalog.pg_is_in_recovery() AND pg_catalog.pg_last_wal_receive_lsn() IS NULL \
    AND NOT EXISTS (SELECT 1 FROM pg_catalog.pg_stat_get_activity(NULL) AS a WHERE a.backend_type = 'startup' \
    AND a.wait_event IN ('RecoveryWalStream', 'RecoveryRetrieveRetryInterval', 'RecoveryWalAll'))";

/// Returns the WAL position columns that every query begins with. `r` is the WAL receiver.
fn positions(major: u32) -> String {
    // PostgreSQL 13 added the written position, which is ahead of the flushed one.
    let written = if major >= 130_000 { "r.written_lsn" } else { "NULL" };
    format!(
        "SELECT CASE WHEN pg_catalog.pg_is_in_recovery() THEN NULL \
         ELSE pg_catalog.substr(pg_catalog.pg_walfile_name(pg_catalog.pg_current_wal_lsn()), 1, 8) END, \
         CASE WHEN pg_catalog.pg_is_in_recovery() THEN NULL ELSE pg_catalog.pg_current_wal_flush_lsn() END, \
         {REPLAYS_OWN_LOG}, pg_catalog.pg_last_wal_replay_lsn(), pg_catalog.pg_last_wal_receive_lsn(), \
         pg_catalog.pg_is_in_recovery() AND pg_catalog.pg_is_wal_replay_paused(), \
         CASE WHEN r.latest_end_lsn IS NULL THEN NULL ELSE r.received_tli END, \
         {written}, r.status, pg_catalog.current_setting('restore_command')"
    )
}

/// Returns the query for the slots that the agent may manage. It excludes temporary slots, the failover slots that PostgreSQL 17
/// synchronizes itself, and PostgreSQL's internal slot.
pub(crate) fn slots_sql(major: u32) -> String {
    let wal_status = if major >= 130_000 { "wal_status" } else { "NULL AS wal_status" };
    let failover = if major >= 170_000 { " AND NOT failover" } else { "" };
    let reserved = if major >= 190_000 { format!(" AND slot_name <> '{CONFLICT_SLOT}'") } else { String::new() };
    format!(
        "SELECT slot_name, slot_type, database, plugin, active, xmin, catalog_xmin, restart_lsn, \
         confirmed_flush_lsn, {wal_status} FROM pg_catalog.pg_replication_slots WHERE NOT temporary{failover}{reserved}"
    )
}

/// Returns the monitoring query for one cycle.
pub(crate) fn monitor_sql(major: u32, standby_leader: bool, with_slots: bool) -> String {
    let control = if standby_leader { "(SELECT timeline_id FROM pg_catalog.pg_control_checkpoint())" } else { "NULL" };
    let slots = if with_slots { format!("(SELECT pg_catalog.json_agg(s) FROM ({}) AS s)", slots_sql(major)) } else { "NULL".to_owned() };
    format!("{}, {control}, {slots} FROM pg_catalog.pg_stat_get_wal_receiver() AS r", positions(major))
}

/// Parses the result of [`monitor_sql`]. Slots are `None` if they were not requested.
pub(crate) fn read_monitor(row: &Row, with_slots: bool) -> (Monitor, Option<Vec<SlotObservation>>) {
    let mut monitor = read_positions(row);
    if let Monitor::Standby(standby) = &mut monitor {
        standby.control_timeline = row.value(column::NEXT).and_then(Timeline::known);
    }
    let slots = with_slots.then(|| row.text(column::NEXT + 1).map_or_else(|| Some(Vec::new()), read_slots)).flatten();
    (monitor, slots)
}

fn read_positions(row: &Row) -> Monitor {
    let lsn = |column| row.value::<Lsn>(column);
    let timeline = row.text(column::TIMELINE).and_then(|digits| u32::from_str_radix(digits, 16).ok());
    if let Some(timeline) = timeline.and_then(Timeline::known) {
        return Monitor::Primary(PrimaryMonitor { timeline, lsn: lsn(column::FLUSHED).unwrap_or_default() });
    }
    let replication_state = if row.text(column::RECEIVER_STATE) == Some(STREAMING) {
        Some(STREAMING.to_owned())
    } else {
        row.text(column::RESTORE_COMMAND).filter(|command| !command.is_empty()).map(|_| "in archive recovery".to_owned())
    };
    Monitor::Standby(StandbyMonitor {
        replayed: lsn(column::REPLAYED).unwrap_or_default(),
        received: lsn(column::RECEIVED).max(lsn(column::WRITTEN)).unwrap_or_default(),
        flushed: lsn(column::RECEIVED).unwrap_or_default(),
        replays_own_log: row.flag(column::OWN_LOG),
        replay_paused: row.flag(column::PAUSED),
        received_timeline: row.value(column::RECEIVED_TIMELINE).and_then(Timeline::known),
        control_timeline: None,
        replication_state,
    })
}

/// Parses the rows of [`slots_sql`] from a JSON array, skipping malformed slots. Returns `None` if `json` is not an array.
pub(crate) fn read_slots(json: &str) -> Option<Vec<SlotObservation>> {
    let Ok(Value::Array(slots)) = serde_json::from_str(json) else { return None };
    let slots = slots
        .iter()
        .filter_map(|slot| {
            let text = |key: &str| slot.get(key).and_then(Value::as_str).map(str::to_owned);
            let flag = |key: &str| slot.get(key).and_then(Value::as_bool).unwrap_or(false);
            let lsn = |key: &str| text(key).and_then(|lsn| lsn.parse().ok());
            let transaction = |key: &str| text(key).and_then(|number| number.parse().ok());
            Some(SlotObservation {
                name: text("slot_name")?,
                logical: text("slot_type")? == "logical",
                database: text("database"),
                plugin: text("plugin"),
                active: flag("active"),
                xmin: transaction("xmin"),
                catalog_xmin: transaction("catalog_xmin"),
                restart_lsn: lsn("restart_lsn"),
                confirmed_flush_lsn: lsn("confirmed_flush_lsn"),
                lost: text("wal_status").is_some_and(|status| status == "lost"),
            })
        })
        .collect();
    Some(slots)
}

/// Returns the query behind REST responses: positions, timestamps and replication connections.
pub(crate) fn status_sql(major: u32) -> String {
    let time =
        |expression: &str| format!("pg_catalog.to_char({expression}, 'YYYY-MM-DD HH24:MI:SS.USTZH:TZM'), EXTRACT(EPOCH FROM {expression})");
    format!(
        "{positions}, {started}, {replayed}, r.latest_end_lsn, \
         (SELECT pg_catalog.json_agg(s) FROM (SELECT \
         (SELECT rolname FROM pg_catalog.pg_authid WHERE oid = a.usesysid) AS usename, a.application_name, \
         a.client_addr, w.state, w.sync_state, w.sync_priority \
         FROM pg_catalog.pg_stat_get_wal_senders() AS w, pg_catalog.pg_stat_get_activity(w.pid) AS a) AS s) \
         FROM pg_catalog.pg_stat_get_wal_receiver() AS r",
        positions = positions(major),
        started = time("pg_catalog.pg_postmaster_start_time()"),
        replayed = time("pg_catalog.pg_last_xact_replay_timestamp()"),
    )
}

/// The result of [`status_sql`]. It omits the server version, which the connection provides.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Status {
    /// The WAL positions.
    pub(crate) monitor: Monitor,
    /// When the postmaster started, as text and as seconds since the epoch.
    pub(crate) started: (String, f64),
    /// Timestamp of the last replayed transaction.
    pub(crate) replayed: Option<(String, f64)>,
    /// The latest WAL end reported to the WAL receiver.
    pub(crate) latest_end: Option<Lsn>,
    /// The replication connections.
    pub(crate) replication: Vec<Value>,
}

/// Parses the result of [`status_sql`]. Returns `None` if the start time is missing, which a valid result always includes.
pub(crate) fn read_status(row: &Row) -> Option<Status> {
    let time = |column: usize| {
        let text = row.text(column)?.replace(".000000", "");
        Some((text, row.value(column + 1)?))
    };
    let replication = row.text(column::NEXT + 5).and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default();
    Some(Status {
        monitor: read_positions(row),
        started: time(column::NEXT)?,
        replayed: time(column::NEXT + 2),
        latest_end: row.value(column::NEXT + 4),
        replication,
    })
}

#[cfg(test)]
mod tests {
    use super::{monitor_sql, read_slots};
    use crate::types::observation::TransactionId;

    #[test]
    fn slot_parsing_skips_malformed_entries() {
        let json = r#"[{"slot_name":"a","slot_type":"physical","database":null,"plugin":null,"active":true,
            "xmin":null,"catalog_xmin":"744","restart_lsn":"0/3000060","confirmed_flush_lsn":null,"wal_status":"reserved"},
            {"slot_type":"physical"}]"#;
        let slots = read_slots(json).expect("an array");
        assert_eq!(slots.len(), 1);
        assert_eq!((slots[0].xmin, slots[0].catalog_xmin), (None, Some(TransactionId(744))));
        assert_eq!((slots[0].name.as_str(), slots[0].active, slots[0].lost), ("a", true, false));
        assert_eq!(slots[0].restart_lsn, Some("0/3000060".parse().expect("an LSN")));
    }

    /// Must hold: P14-7
    #[test]
    fn query_uses_only_columns_of_server_version() {
        let old = monitor_sql(120_000, false, true);
        assert!(!old.contains("written_lsn") && old.contains("NULL AS wal_status") && !old.contains("failover"));
        assert!(monitor_sql(170_000, true, true).contains("AND NOT failover"));
    }
}
