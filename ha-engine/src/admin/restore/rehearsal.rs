//! Rehearses a restore of the latest backup, using only the repository.
//!
//! Without a target, a recovery would end at the first gap in the archive and report no error. The rehearsal therefore marks the end of the
//! WAL with a restore point, and must reach that point.

use anyhow::{Result, ensure};
use tokio::time::Instant;

use super::recovery::choice::Choice;
use super::recovery::{Purpose, Recovery};
use super::{abort_if_disk_fills, own_repository};
use crate::admin::Node;
use crate::admin::archiver;
use crate::admin::disk::Work;
use crate::admin::local::login::Login;
use crate::admin::until_cancelled;
use crate::types::operation::request::RecoveryTarget;

impl Node {
    /// Runs the rehearsal and returns its report. The restored copy is removed when the caller closes the stage.
    pub(crate) async fn rehearse_restore(&self, id: u64, work: Work<'_>) -> Result<Vec<String>> {
        let name = format!("quorate_rehearsal_{id}");
        let target = RecoveryTarget::Name(name.clone());
        if let Some(repository) = own_repository(work) {
            until_cancelled(work.cancel, self.ensure_recoverable(repository)).await??;
        }
        let places = self.open_stage(id).await?;
        let recovery = Recovery { purpose: Purpose::Rehearsal, ..self.prepare_recovery(&places, &target, None, work).await? };
        let rehearse = async {
            let began = Instant::now();
            recovery.run_method().await?;
            let restore_time = began.elapsed();

            // Create the restore point only after the restore, so that it is certain to follow the restored backup.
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
        let report = abort_if_disk_fills(&places, rehearse).await;
        self.note_damage(recovery.choice().into_iter().flat_map(Choice::damaged_labels));
        let report = [report?, recovery.notes_on_backup()].concat();
        recovery.server.stop(work.cancel).await?;
        let is_sound = recovery.choice().is_none_or(|choice| choice.damage().is_empty());
        ensure!(is_sound, "{}, which recovers. Run `quoratectl check`", recovery.notes_on_backup().join("; "));
        Ok(report)
    }

    /// Creates a restore point and waits until it is archived. After a stall, the recovery shows how far the archive reaches.
    async fn archive_restore_point(&self, name: &str) -> Result<()> {
        let login = Login::of(&self.postgres);
        login.query(None, &format!("SELECT pg_create_restore_point('{name}')")).await?;
        login.query(None, "SELECT pg_switch_wal()").await?;
        self.await_archiver(archiver::STALL_TIMEOUT).await.map(drop)
    }
}
