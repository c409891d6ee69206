//! The primary's maintenance of the `quorate.backup` repository: taking backups, recording the retention, and expiring backups.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use anyhow::{Context as _, Result, bail, ensure};

use super::kind::is_full_due;
use super::log;
use super::readings::{Reading, Survey, missing_stanza_remedy};
use crate::admin::local::output::listing;
use crate::admin::repository::catalogue::expiry::Expiry;
use crate::admin::repository::catalogue::{Catalogue, annotation};
use crate::admin::repository::port::Stanza;
use crate::admin::{Loaded, Operator, Refusal};
use crate::settings::{BackupPolicy, Repository};
use crate::types::backup::{Backup, BackupReason, FinishedBackup};

impl Operator {
    /// Takes the backup that `claim` describes.
    pub(super) async fn back_up_to(&self, repository: &Repository, claim: &Backup, policy: &BackupPolicy) -> Result<FinishedBackup> {
        let tool = self.backups.stanza(repository).await?;
        let position = self.backups.wal_position().await?;
        let backups = self.engine.gate.borrow().record.backups.clone();
        let catalogue = prepare_stanza(&*tool, position.system_id, backups.last_success.is_none() || repository.may_recreate).await?;
        tool.record_damage().await?;

        let own = position.branch(&catalogue);
        let is_followed = match &own {
            Some(own) => tool.latest_timeline(own).await?.is_ok_and(|latest| latest <= own.timeline),
            None => true,
        };
        let is_full = own.is_none_or(|own| is_full_due(&own, policy.full_schedule.as_ref(), claim.started()));
        let mut annotations = vec![(annotation::SEGMENT_SIZE, position.segments.size().to_string())];
        // An operator's request confirms that the repository belongs to this cluster.
        if is_followed || claim.reason == BackupReason::Request {
            annotations.push((annotation::CURRENT, annotation::YES.to_owned()));
        }
        annotations.extend(catalogue.former_retention().max(policy.retention_days).map(|days| (annotation::RETENTION, days.to_string())));

        tool.back_up(is_full, &annotations).await?;
        self.verify_backup(&*tool, &catalogue).await
    }

    /// Verifies that the repository has a complete backup that it did not have `before`.
    async fn verify_backup(&self, tool: &dyn Stanza, before: &Catalogue) -> Result<FinishedBackup> {
        let position = self.backups.wal_position().await?;
        let after = tool.catalogue().await?;
        let new = after.backups.iter().rfind(|backup| before.backup(&backup.label).is_none());
        let new = new.context("pgBackRest has reported success, but the repository has no new backup")?;
        let is_complete = position.branch(&after).is_some_and(|own| own.backups().any(|backup| backup.label == new.label));
        ensure!(is_complete, "the archive lacks the WAL of the new backup {}; check `archive_command`", new.label);
        let mut damage = None;
        if new.has_page_errors {
            let files = tool.damaged_files(&new.label).await;
            damage = Some(listing("they are in these files", &files).unwrap_or("pgBackRest names no file".to_owned()));
        }
        Ok(FinishedBackup { label: Some(new.label.clone()), damage })
    }

    /// Expires backups, and acts on the latest reading unless it was already `handled`. Runs between backups, which need pgBackRest's lock.
    pub(super) async fn maintain_repository(&self, handled: &mut Option<Arc<Reading>>) {
        let Some(repository) = self.repository() else { return };
        // A restore may be reading a backup that would expire.
        let is_operating = self.active().is_some();
        if !is_operating && self.readings.is_expiry_due.swap(false, Ordering::Relaxed) {
            log(self.expire_and_report(&repository).await);
        }
        let is_current = |reading: &Arc<Reading>| Some(&reading.basis) == self.basis().as_ref();
        let is_new = |reading: &Arc<Reading>| handled.as_ref().is_none_or(|last| !Arc::ptr_eq(last, reading));
        let Some(reading) = self.reading().filter(is_current).filter(is_new) else { return };
        *handled = Some(Arc::clone(&reading));
        log(self.schedule_needed_backup(&reading).await);
        log(self.record_state(&repository, &reading).await);
    }

    async fn schedule_needed_backup(&self, reading: &Reading) -> Result<()> {
        let Some(reason) = reading.result.as_ref().ok().and_then(|report| report.needed_backup()) else { return Ok(()) };
        let backups = self.engine.gate.borrow().record.backups.clone();
        // Another tool's backups are not in the catalogue, and the first backup is due anyway.
        if self.host.settings().backup_command.is_some() || backups.last_success.is_none() || backups.owed.is_some() {
            return Ok(());
        }
        let mark_due = |Loaded { record, .. }: &mut Loaded| {
            if record.backups.last_success.as_ref().map(|last| last.id) == reading.basis.last_success {
                record.backups.mark_due(reason, self.engine.clock.wall());
            }
            Ok(())
        };
        self.publish_backups(self.write(&self.stop.token(), mark_due).await?.record.backups);
        Ok(())
    }

    /// Records damaged backups and a longer retention in the repository. The store may be lost before the next backup.
    async fn record_state(&self, repository: &Repository, reading: &Reading) -> Result<()> {
        let (Ok(report), Some((newest, recorded))) = (&reading.result, &reading.record) else { return Ok(()) };
        let tool = self.backups.stanza(repository).await?;
        tool.record_damage().await?;
        let Some(Expiry { days, former_days, .. }) = &report.expiry else { return Ok(()) };
        if let Some(longest) = days.max(former_days).filter(|longest| Some(*longest) > *recorded) {
            tool.annotate(newest, annotation::RETENTION, &longest.to_string()).await?;
            self.request_reading();
        }
        Ok(())
    }

    /// Expires backups, and records the error separately. A failed expiry does not count as a failed backup: otherwise, credentials without
    /// permission to delete would cause an endless series of backups.
    async fn expire_and_report(&self, repository: &Repository) -> Result<()> {
        let error = async { self.expire(&*self.backups.stanza(repository).await?).await }.await.err().map(|error| format!("{error:#}"));
        self.request_reading();
        if let Some(error) = &error {
            self.report_backup(format!("the expiry has failed: {error}"), true);
        }
        if self.engine.gate.borrow().record.backups.expiry_error == error {
            return Ok(());
        }
        let note = |Loaded { record, .. }: &mut Loaded| {
            record.backups.expiry_error.clone_from(&error);
            Ok(())
        };
        self.publish_backups(self.write(&self.stop.token(), note).await?.record.backups);
        Ok(())
    }

    async fn expire(&self, tool: &dyn Stanza) -> Result<()> {
        let Survey { report, .. } = self.survey(tool, Some(&self.backups.wal_position().await?)).await?;
        let Some(expiry) = report.expiry.filter(|expiry| expiry.days.is_some() && expiry.former_days.is_none()) else { return Ok(()) };
        let deletions = expiry.deletions();
        // Only a deletion frees WAL, so the only other reason to continue is to retry a failed expiry.
        if deletions.is_empty() && self.engine.gate.borrow().record.backups.expiry_error.is_none() {
            return Ok(());
        }
        for label in &deletions {
            tool.delete(label).await?;
            self.report_backup(format!("expired the backup {label}, and those that depend on it"), false);
        }
        let catalogue = tool.catalogue().await?;
        if let Some(label) = deletions.iter().find(|label| catalogue.backup(label).is_some()) {
            bail!("pgBackRest has reported success, but the repository still has the backup {label}");
        }
        if let Some(full_count) = catalogue.full_count().filter(|_| catalogue.may_expire_wal()) {
            tool.delete_old_wal(full_count).await?;
        }
        Ok(())
    }

    /// Accepts the `confirmed` expiry: records its shorter retention and releases its last sound backup. The primary then runs the expiry.
    #[doc(hidden)]
    pub async fn confirm_expiry(&self, confirmed: Expiry) -> Result<(), Refusal> {
        self.record_confirmation(confirmed).await.map_err(|error| Refusal::Conflict(format!("{error:#}")))
    }

    async fn record_confirmation(&self, confirmed: Expiry) -> Result<()> {
        let own = self.repository().filter(|_| self.engine.primary_lease().is_some());
        let Some(repository) = own else { bail!("only a primary with `quorate.backup` expires backups") };
        let record = self.load().await?.record;
        ensure!(record.backups.running.is_none(), "a backup is running; try again when it has ended");
        ensure!(record.active().is_none(), "a restore or an upgrade is in progress; try again when it has ended");

        let tool = self.backups.stanza(&repository).await?;
        let Survey { catalogue, report } = self.survey(&*tool, Some(&self.backups.wal_position().await?)).await?;
        let present = report.expiry.filter(|expiry| expiry.days == confirmed.days && expiry.outdated == confirmed.outdated);
        let Some((Expiry { days: Some(days), last_sound, .. }, newest)) = present.zip(catalogue.backups.last()) else {
            bail!("the retention or the backups have changed since they were listed; run the command again");
        };
        tool.annotate(&newest.label, annotation::RETENTION, &days.to_string()).await?;
        if let Some(sound) = last_sound {
            tool.annotate(&sound.label, annotation::RELEASED, annotation::YES).await?;
        }
        let accept = |Loaded { record, .. }: &mut Loaded| {
            record.backups.member_retention = None;
            record.backups.expiry_error = None;
            Ok(())
        };
        let backups = self.deadline().bound("the store", self.write(&self.stop.token(), accept)).await??.record.backups;
        self.readings.is_expiry_due.store(true, Ordering::Relaxed);
        self.publish_backups(backups);
        self.request_reading();
        self.engine.wake();
        Ok(())
    }

    /// Publishes the retention from this node's own pgBackRest options to the primary, if it is longer than the cluster's. Earlier releases
    /// kept the retention in those options, and the operator may still rely on it.
    pub(super) async fn publish_own_retention(&self) -> Result<()> {
        let own = self.repository().and_then(|repository| repository.own_retention());
        let known = self.retention();
        let has_cluster = self.engine.last_view().is_some_and(|view| view.system_id().is_some());
        if !has_cluster || own <= known.days.max(known.of_members) {
            return Ok(());
        }
        let raise = |Loaded { record, .. }: &mut Loaded| {
            record.backups.member_retention = record.backups.member_retention.max(own);
            Ok(())
        };
        self.publish_backups(self.deadline().bound("the store", self.write(&self.stop.token(), raise)).await??.record.backups);
        Ok(())
    }
}

/// Ensures that the stanza accepts the WAL of the system `system_id`. Returns the catalogue.
async fn prepare_stanza(tool: &dyn Stanza, system_id: u64, may_create: bool) -> Result<Catalogue> {
    let catalogue = tool.catalogue().await?;
    let repository = tool.repository();
    let action = match catalogue.systems.last() {
        Some(current) if current.id == system_id => return Ok(catalogue),
        None if may_create => "stanza-create",
        // Creating a new stanza would hide a missing mount.
        None => bail!("{repository} has no backup.info for {}: {}", repository.stanza, missing_stanza_remedy(tool)),
        // The coordinator of an upgrade has switched the stanza, and failed before it could switch back.
        Some(current) if catalogue.system(system_id).is_some() && !current.has_wal() => "stanza-upgrade",
        Some(current) => bail!(
            "the stanza {} in {repository} belongs to another database system, of PostgreSQL {}. After a manual upgrade, run `{}`; \
                 otherwise choose another repository",
            repository.stanza,
            current.major,
            tool.display_command("--no-online stanza-upgrade")
        ),
    };
    tool.register(action).await?;
    tool.catalogue().await
}
