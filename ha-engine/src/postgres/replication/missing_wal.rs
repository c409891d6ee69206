//! Finds out whether a standby can still get the WAL that it needs next.

use std::time::Duration;

use dcs_core::model::Lsn;
use dcs_core::{Deadline, chain};

use crate::cancel::Cancel;
use crate::postgres::datadir::wal::{self, Segments};
use crate::postgres::{LocalPostgres, PROGRAM_TIMEOUT, blocking};
use crate::types::observation::Upstream;
use crate::types::server::OperationFailed;
use crate::types::wal::MissingSegment;

/// Timeout for fetching one segment with `restore_command`.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(120);

impl LocalPostgres {
    pub(crate) async fn find_missing_segment(
        &self,
        upstream: &Upstream,
        position: Option<Lsn>,
        cancel: &Cancel,
    ) -> Result<Option<MissingSegment>, OperationFailed> {
        let (deadline, segments) = (Deadline::after(PROGRAM_TIMEOUT), self.segments().await?);
        let (timeline, reached, needed) = match position {
            Some(position) => self.identify_own_timeline(deadline).await.map(|timeline| (timeline.0, position, position)),
            None => self.start_of_recovery(segments).await,
        }
        .ok_or_else(|| OperationFailed("the local WAL position is unknown".to_owned()))?;
        let failed = |error| OperationFailed(chain(&error));
        let (walsender, identity, lineage) = self.lineage_of(upstream, deadline).await.map_err(failed)?;
        // A node with WAL that the upstream never had has diverged. Other rules handle that case and protect its data.
        let is_same_cluster = self.system_id(deadline).await.is_some_and(|own| own.as_str() == identity.system_id);
        if !is_same_cluster || !lineage.contains(timeline, reached) || needed >= identity.position {
            return Ok(None);
        }
        if walsender.has_wal(lineage.at(needed), needed, deadline).await.map_err(failed)? {
            return Ok(None);
        }
        let name = lineage.file(segments, segments.number(needed));
        let sql = "SELECT pg_catalog.current_setting('restore_command')";
        let command = match self.heartbeat.query(&self.target(), sql, deadline).await {
            Ok((rows, _)) => rows.first().and_then(|row| row.text(0)).map(str::to_owned),
            Err(_) => self.configured_value("restore_command").await,
        }
        .ok_or_else(|| OperationFailed("cannot read restore_command".to_owned()))?;
        if command.is_empty() {
            return Ok(Some(MissingSegment { name, archive_is_silent: false }));
        }
        let archive_has =
            async |name: &str| self.fetch_from_archive(&command, name, cancel, RESTORE_TIMEOUT).await.map(|content| content.is_some());
        if archive_has(&name).await? {
            return Ok(None);
        }
        // The exit status does not distinguish an outage from a missing file, but finding a later file rules out an outage. Try files at
        // doubling distances from the end of the upstream's WAL.
        let later = (0..u64::BITS).map_while(|power| segments.number(identity.position).checked_sub(1 << power));
        for number in later.take_while(|number| *number > segments.number(needed)) {
            if archive_has(&lineage.file(segments, number)).await? {
                // The outage may have ended just now.
                return Ok((!archive_has(&name).await?).then_some(MissingSegment { name, archive_is_silent: false }));
            }
        }
        Ok(Some(MissingSegment { name, archive_is_silent: true }))
    }

    /// Returns the timeline and position at which recovery began, and the start of the first segment from there on that `pg_wal` lacks. For
    /// a server that does not accept connections yet.
    async fn start_of_recovery(&self, segments: Segments) -> Option<(u32, Lsn, Lsn)> {
        let data_dir = self.data_dir();
        let (label, files) = blocking(move || (std::fs::read_to_string(data_dir.join("backup_label")), wal::files(&data_dir))).await;
        let (timeline, start) = match label {
            Ok(label) => wal::backup_position(&label, "START")?,
            Err(_) => {
                let control = self.read_control_data(Deadline::after(PROGRAM_TIMEOUT)).await.ok()?;
                (control.checkpoint_timeline?.0, control.value("Latest checkpoint's REDO location")?.parse().ok()?)
            }
        };
        let present = segments.numbers(&files.ok()?);
        let needed = (segments.number(start)..).find(|number| !present.contains(number))?;
        Some((timeline, start, segments.start(needed)))
    }
}
