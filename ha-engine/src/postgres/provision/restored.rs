//! Checks that the data restored by a custom replica method can follow the source.

use std::time::Duration;

use dcs_core::model::{Lsn, Timeline};
use dcs_core::{Deadline, chain};

use crate::cancel::Cancel;
use crate::postgres::datadir::data_dir;
use crate::postgres::datadir::wal::{self, Segments};
use crate::postgres::{LocalPostgres, PROGRAM_TIMEOUT, blocking};
use crate::types::observation::Upstream;
use crate::types::server::ControlData;

/// Timeout for fetching the backup history file with `restore_command`.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(60);

impl LocalPostgres {
    /// Returns the reason why the restored data can never follow `source`, or `None` if it can or if that is unknown. Diverged data that is
    /// not a backup is accepted, because it can be rewound.
    pub(super) async fn why_cannot_follow(&self, source: &Upstream, cancel: &Cancel) -> Option<String> {
        let data_dir = self.data_dir();
        let (path, programs) = (data_dir.clone(), self.cached().programs.clone());
        let upgraded = programs.filter(|programs| programs.directory == self.settings().postgresql.bin_dir).map(|programs| programs.major);
        let restored = blocking(move || data_dir::major_version(&path)).await.map(|major| major / 10_000);
        if let Some((restored, _)) = restored.zip(upgraded).filter(|(restored, upgraded)| restored != upgraded) {
            return Some(format!("the backup is of PostgreSQL {restored}; take a new backup"));
        }
        let control = self.control.read(self.program("pg_controldata"), &data_dir, Deadline::after(PROGRAM_TIMEOUT)).await.ok()?;
        let deadline = Deadline::after(PROGRAM_TIMEOUT);
        let response = self.lineage_of(source, deadline).await;
        let (mut walsender, identity, lineage) =
            response.inspect_err(|error| tracing::warn!("cannot compare the restored data with {}: {}", source.name, chain(error))).ok()?;
        if let Some(restored) = control.system_id().filter(|restored| restored.as_str() != identity.system_id) {
            return Some(format!("the restored data belong to another cluster ({restored})"));
        }
        let is_standby = walsender.is_in_recovery(deadline).await.ok()?;
        drop(walsender);
        let label = blocking(move || std::fs::read_to_string(data_dir.join("backup_label"))).await.ok()?;
        let start = wal::backup_position(&label, "START")?;
        let of_control =
            [(control.checkpoint_timeline, control.checkpoint), (control.minimum_recovery_timeline, control.minimum_recovery_end)];
        let of_control = of_control.into_iter().filter_map(|(timeline, lsn)| Some((timeline?.0, lsn)));
        let mut reached = of_control.chain([start]).chain(self.end_of_backup(start, &control, cancel).await);
        // A source that is a standby may not have reached the backup's timeline yet.
        let is_unknown = |timeline| is_standby && Timeline(timeline) > identity.timeline;
        let (timeline, lsn) = reached.find(|(timeline, lsn)| !lineage.contains(*timeline, *lsn) && !is_unknown(*timeline))?;
        Some(format!("the backup reaches {lsn} on timeline {timeline}, which is not in the history of {}; take a new backup", source.name))
    }

    /// Returns the end position of the backup that began at `start`, if the archive has its backup history file.
    async fn end_of_backup(&self, (timeline, start): (u32, Lsn), control: &ControlData, cancel: &Cancel) -> Option<(u32, Lsn)> {
        let segments = Segments::of(control)?;
        let name = format!("{}.{:08X}.backup", segments.name(timeline, segments.number(start)), start.0 % segments.size());
        let command = self.restore_commands().into_iter().next()?;
        let content = self.fetch_from_archive(&command, &name, cancel, RESTORE_TIMEOUT).await.ok()??;
        wal::backup_position(&String::from_utf8_lossy(&content), "STOP")
    }
}
