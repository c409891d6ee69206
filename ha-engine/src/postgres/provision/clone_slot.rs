//! Manages the replication slots that a clone uses on its source.
//!
//! Every base backup, even a failed one, makes a primary switch its WAL segment. The member's own slot would retain all those segments.

use std::time::Duration;

use dcs_core::keys::slot_name_from_member;
use dcs_core::{Deadline, chain};

use crate::postgres::client::connection::{CONNECT_TIMEOUT, literal};
use crate::postgres::client::walsender::{SlotResult, Walsender, WalsenderError};
use crate::postgres::{LocalPostgres, PROGRAM_TIMEOUT};
use crate::types::observation::Upstream;

/// How long the WAL sender of a failed base backup may take to release its slot.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(100);

impl LocalPostgres {
    /// Returns the option that lets `pg_basebackup` run without an additional slot on `node`, if one applies. By default it creates a
    /// temporary slot.
    pub(super) async fn slot_option(&self, node: &Upstream, configured: &[String]) -> Option<String> {
        let is_slot_option = |option: &String| ["--slot", "--no-slot", "--create-slot"].iter().any(|name| option.starts_with(name));
        if configured.iter().any(is_slot_option) {
            return None;
        }
        if let Some(slot) = self.own_slot_on(node)
            && self.is_slot_available(node, &slot).await
        {
            return Some(format!("--slot={slot}"));
        }
        // Leave any other error to `pg_basebackup`, which reports it better.
        if !matches!(self.try_temporary_slot(node).await, Ok(SlotResult::LimitReached)) {
            return None;
        }
        tracing::warn!("{} has no free replication slot, so the base backup uses none; raise `max_replication_slots`", node.name);
        Some("--no-slot".to_owned())
    }

    /// Recreates this member's slot on `node`, so that it retains no WAL from before the last checkpoint. This node must have no data.
    ///
    /// Only SQL or a standby's feedback can advance a slot. The replication user may have no access to a database, and feedback could
    /// confirm a synchronous commit that this node does not have.
    pub(super) async fn release_wal_on(&self, node: &Upstream) {
        let Some(slot) = self.own_slot_on(node) else { return };
        let deadline = Deadline::after(PROGRAM_TIMEOUT);
        let recreate = async {
            let mut source = self.open_walsender(node, deadline).await?;
            let release = Deadline::after(RELEASE_TIMEOUT);
            let mut dropped = source.drop_named_slot(&slot, deadline).await?;
            while dropped == SlotResult::Active && !release.has_passed() {
                tokio::time::sleep(POLL).await;
                dropped = source.drop_named_slot(&slot, deadline).await?;
            }
            if dropped == SlotResult::Done {
                source.create_slot(&slot, deadline).await?;
            }
            source.close(deadline).await;
            Ok::<_, WalsenderError>(())
        };
        if let Err(error) = recreate.await {
            tracing::info!("the slot {slot} on {} may still keep the WAL of the failed clone: {}", node.name, chain(&error));
        }
    }

    /// Returns the name of this member's slot on `node`. The slot on the remote member of a standby cluster belongs to no single node.
    fn own_slot_on(&self, node: &Upstream) -> Option<String> {
        let settings = self.settings();
        (settings.postgresql.use_slots && !node.remote).then(|| slot_name_from_member(settings.name.as_str()))
    }

    /// Whether `slot` is known to exist, and to be neither in use nor invalid.
    async fn is_slot_available(&self, node: &Upstream, slot: &str) -> bool {
        let sql = format!(
            "SELECT 1 FROM pg_catalog.pg_replication_slots s WHERE slot_name = {} AND slot_type = 'physical' AND NOT active \
             AND restart_lsn IS NOT NULL AND pg_catalog.to_json(s) ->> 'wal_status' IS DISTINCT FROM 'lost'",
            literal(slot)
        );
        let deadline = Deadline::after(CONNECT_TIMEOUT);
        let Ok(mut connection) = self.connect_to_member(node, deadline).await else { return false };
        connection.query(&sql, deadline).await.is_ok_and(|rows| !rows.is_empty())
    }

    async fn try_temporary_slot(&self, node: &Upstream) -> Result<SlotResult, WalsenderError> {
        let deadline = Deadline::after(CONNECT_TIMEOUT);
        let mut source = self.open_walsender(node, deadline).await?;
        let slot = format!("quorate_trial_{:08x}", fastrand::u32(..));
        let created = source.create_temporary_slot(&slot, deadline).await?;
        // Drop the slot explicitly: the server's own cleanup may not have run by the time `pg_basebackup` needs a free slot.
        if created == SlotResult::Done {
            source.drop_named_slot(&slot, deadline).await?;
        }
        source.close(deadline).await;
        Ok(created)
    }

    async fn open_walsender(&self, node: &Upstream, deadline: Deadline) -> Result<Walsender, WalsenderError> {
        Walsender::open(&self.upstream_target(node, &self.settings().postgresql.authentication.replication), deadline).await
    }
}
