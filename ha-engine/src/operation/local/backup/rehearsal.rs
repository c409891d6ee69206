//! Rehearses a restore of the latest backup, with nothing but the repository.
//!
//! Without a target, a recovery would end at the first gap in the archive and report no error. The rehearsal therefore marks the end of the
//! WAL with a restore point, and must reach that.

use std::time::Duration;

use anyhow::Result;
use dcs_core::Deadline;
use tokio::time::{Instant, sleep};

use crate::operation::local::login::{Login, text};
use crate::operation::local::recovery::{Purpose, Recovery};
use crate::operation::local::restore::while_there_is_room;
use crate::operation::local::{Node, Work};
use crate::operation::until_cancelled;
use crate::postgres::datadir::wal::{self, Status};
use crate::types::operation::request::RecoveryTarget;

/// How long the archiver gets for the restore point. After a failure, PostgreSQL pauses for a minute.
const ARCHIVER: Duration = Duration::from_secs(70);
const POLL: Duration = Duration::from_millis(50);

impl Node {
    /// Returns the report. The caller removes the copy with the stage.
    pub(crate) async fn rehearse_restore(&self, id: u64, work: Work<'_>) -> Result<Vec<String>> {
        let name = format!("quorate_rehearsal_{id}");
        let target = RecoveryTarget::Name(name.clone());
        let places = self.open_stage(id).await?;
        let recovery = Recovery { purpose: Purpose::Rehearsal, ..self.recovery_beside(&places, &target, work).await? };
        let rehearse = async {
            let began = Instant::now();
            recovery.run_method().await?;
            let restore_time = began.elapsed();

            // Only now is the point certain to follow the restored backup.
            let marked_at = self.postgres.clock.wall();
            until_cancelled(work.cancel, self.archive_restore_point(&name)).await??;

            let began = Instant::now();
            let recovered = recovery.complete(recovery.inspect_backup().await?).await?;
            let replay_time = began.elapsed();

            let [total, restore, replay] = [restore_time + replay_time, restore_time, replay_time].map(|time| time.as_secs_f64());
            let mut report = vec![
                format!("the restore took {total:.1} s: {restore:.1} s for the backup, and {replay:.1} s to replay and verify"),
                format!("the copy had all commits up to {}, with {}", marked_at.strftime("%Y-%m-%d %H:%M:%S UTC"), recovered.last_commit()),
            ];
            report.extend(recovered.unusable_note());
            Ok(report)
        };
        let report = while_there_is_room(&places, rehearse).await?;
        recovery.server.stop(work.cancel).await?;
        Ok(report)
    }

    /// If the archiver does not finish in time, the recovery shows how far the archive reaches.
    async fn archive_restore_point(&self, name: &str) -> Result<()> {
        self.progress.say("waiting for the archiver");
        let login = Login::of(&self.postgres);
        let rows = login.query(None, &format!("SELECT pg_walfile_name(pg_create_restore_point('{name}'))")).await?;
        login.query(None, "SELECT pg_switch_wal()").await?;
        let segment = rows.first().map(|row| text(row, 0)).unwrap_or_default();
        let queued = wal::status_file(&self.postgres.data_dir(), &segment, Status::Ready);
        let deadline = Deadline::after(ARCHIVER);
        while tokio::fs::try_exists(&queued).await? && !deadline.has_passed() {
            sleep(POLL).await;
        }
        Ok(())
    }
}
