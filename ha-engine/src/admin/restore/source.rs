//! Chooses the system, the timeline and the backups for a restore, a rehearsal or the recovery of a lost cluster.

use std::path::Path;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use dcs_core::model::Timeline;

use super::recovery::Recovery;
use super::recovery::choice::{Choice, Source, Unreachable};
use crate::admin::Node;
use crate::admin::disk::Work;
use crate::admin::local::swap::Places;
use crate::admin::repository::PgBackRest;
use crate::admin::repository::catalogue::branch::Branch;
use crate::admin::repository::catalogue::expiry::Retention;
use crate::admin::repository::catalogue::report::{Primary, RepositoryReport};
use crate::admin::repository::catalogue::rivals::LastCommits;
use crate::admin::repository::catalogue::{Catalogue, System};
use crate::postgres::{blocking, locked};
use crate::settings::repository::Server;
use crate::settings::{RecoverySettings, Repository};
use crate::types::operation::request::RecoveryTarget;

/// The name of pgBackRest's configuration file for the source repository, in the work directory.
pub(in crate::admin) const CONFIGURATION: &str = "source.conf";

/// The last attempt to recover a lost cluster.
#[derive(Debug)]
pub(in crate::admin) struct Attempt {
    settings: RecoverySettings,
    catalogue: Catalogue,
    /// The error, once the attempt has shown that this catalogue does not reach the target.
    failure: Option<Unreachable>,
}

/// The repository of a lost cluster.
pub(in crate::admin) struct SourceRepository {
    tool: PgBackRest,
    catalogue: Catalogue,
    system: System,
    /// The new cluster's own repository, if its stanza exists.
    own: Option<(PgBackRest, Catalogue)>,
}

fn unreachable(error: impl std::fmt::Display) -> anyhow::Error {
    anyhow!(Unreachable(error.to_string()))
}

impl Node {
    /// Chooses the backups for a restore of this primary, along the `former` timeline or else the current one.
    pub(in crate::admin) async fn choose_own(
        &self,
        repository: &Repository,
        target: &RecoveryTarget,
        former: Option<Timeline>,
    ) -> Result<Choice> {
        let tool = self.pgbackrest(repository).await?;
        let position = self.wal_position().await?;
        let catalogue = self.catalogue(&tool).await?;
        let own = position.branch(&catalogue).with_context(|| format!("{repository} has no backup of this cluster"))?;
        let branch = former.map_or_else(|| own.clone(), |timeline| Branch::of(&catalogue, own.system, timeline.0));
        Choice::of(&tool, &branch, Some(target))
    }

    /// Fails for a time before the oldest backup of this major version, which a restore in the running cluster cannot reach.
    pub(in crate::admin) async fn ensure_version_at(&self, repository: &Repository, target: &RecoveryTarget) -> Result<()> {
        let Some(time) = target.instant() else { return Ok(()) };
        let own = self.wal_position().await?.system_id;
        let catalogue = self.catalogue(&self.pgbackrest(repository).await?).await?;
        let system = catalogue.system_at(Some(time))?;
        ensure!(
            system.id == own,
            "the cluster ran PostgreSQL {} at that time; see \"Restore without a primary\" in the manual",
            system.major
        );
        Ok(())
    }

    /// Fails unless the recovery of a lost cluster would follow this primary's timeline to its end.
    pub(in crate::admin) async fn ensure_recoverable(&self, repository: &Repository) -> Result<()> {
        let tool = self.pgbackrest(repository).await?;
        let position = self.wal_position().await?;
        let catalogue = self.catalogue(&tool).await?;
        let system = catalogue.system_at(None)?;
        let own = position.branch(&catalogue).filter(|own| own.system.id == system.id);
        let own = own.context("a recovery would restore another database system, because that has the newest backup; take a backup")?;

        let retention = Retention { days: None, of_members: None, now: 0 };
        let primary = Primary { archived_until: position.archived_until, latest: self.latest_timeline(&tool, &own).await?, retention };
        let mut report = RepositoryReport::default();
        report.add_primary_findings(&own, &primary);
        if let Some(problem) = report.wrong_timeline {
            bail!("a recovery would not return this cluster's data, because {problem}. Stop the other cluster, and take a backup");
        }
        // Only a later segment proves a gap. At the end of the archive, a former primary may still be archiving.
        let has_later_segment = own.backups().next_back().is_some_and(|newest| own.gap_after(newest, None).is_some());
        if let Some((first, _)) = report.gap.filter(|_| has_later_segment) {
            bail!("the archive has a gap or is behind: it lacks {first}. Repair the archiver, and take a backup");
        }
        Ok(())
    }

    /// Reads the catalogue of `quorate.recovery.source`, if that is set. `major` is the version of the node's programs.
    pub(in crate::admin) async fn open_source(
        &self,
        places: &Places,
        settings: &RecoverySettings,
        major: u32,
        work: Work<'_>,
    ) -> Result<Option<SourceRepository>> {
        let Some(source) = &settings.source else { return Ok(None) };
        self.progress.set_text("reading the repository");
        let own = self.open_own_stanza(settings, work).await?;
        let policy = self.postgres.settings().global.backups();
        let server = Server { data_dir: &places.new_data(), port: 5432, processes: blocking(move || policy.processes()).await };
        let tool = PgBackRest::configure(source, places.work.join(CONFIGURATION), server).await?;
        let catalogue = tool.catalogue().await?;

        let is_repeated = |last: &&Attempt| last.settings == *settings && last.catalogue == catalogue;
        if let Some(failure) = locked(&self.last_recovery).as_ref().filter(is_repeated).and_then(|last| last.failure.clone()) {
            bail!(failure);
        }
        *locked(&self.last_recovery) = Some(Attempt { settings: settings.clone(), catalogue: catalogue.clone(), failure: None });

        ensure!(!catalogue.backups.is_empty(), Unreachable(format!("{source} has no backups of `{}`", source.stanza)));
        let time = settings.target_time.clone().and_then(|time| RecoveryTarget::Time(time).instant());
        let system = catalogue.system_at(time).map_err(unreachable)?.clone();
        ensure!(system.major == major, "the backup is of PostgreSQL {}, not {major}; set `postgresql.bin_dir` on every node", system.major);
        Ok(Some(SourceRepository { tool, catalogue, system, own }))
    }

    /// Opens the new cluster's own stanza if it exists, and fails unless its reuse is confirmed. All copies of a cluster have the same
    /// system identifier, so pgBackRest would let them archive into one stanza.
    async fn open_own_stanza(&self, settings: &RecoverySettings, work: Work<'_>) -> Result<Option<(PgBackRest, Catalogue)>> {
        let Some(repository) = &work.settings.repository else { return Ok(None) };
        let tool = self.pgbackrest(repository).await?;
        let catalogue = tool.catalogue().await?;
        if catalogue.systems.is_empty() {
            return Ok(None);
        }
        ensure!(
            settings.may_reuse_repository,
            "the new cluster's repository already has backups of {}. Recover from those, choose another repository, or confirm that their \
             cluster is permanently gone (--reuse-repo, or the chart's recovery.reuseRepository)",
            repository.stanza
        );
        Ok(Some((tool, catalogue)))
    }

    /// Records an unreachable target, so that the next attempt fails immediately unless the repository has changed.
    pub(in crate::admin) fn remember_attempt<T>(&self, outcome: &Result<T>) {
        let mut last = locked(&self.last_recovery);
        match (outcome, last.as_mut()) {
            (Ok(_), _) => *last = None,
            (Err(error), Some(attempt)) => attempt.failure = error.downcast_ref::<Unreachable>().cloned().or(attempt.failure.take()),
            (Err(_), None) => {}
        }
    }
}

impl SourceRepository {
    /// Sets the timeline and the backups of `recovery`.
    pub(super) async fn choose(&self, recovery: &mut Recovery<'_>) -> Result<()> {
        if let Some(timeline) = recovery.timeline {
            ensure!(self.system.timelines().contains(&timeline.0), Unreachable(format!("the archive has no timeline {timeline}")));
            return self.use_timeline(recovery, timeline.0);
        }
        self.choose_up_to(recovery, Timeline(u32::MAX)).await
    }

    /// Chooses the timeline on which the cluster last ran, among the timelines up to `limit`.
    pub(super) async fn choose_up_to(&self, recovery: &mut Recovery<'_>, limit: Timeline) -> Result<()> {
        let catalogue = self.catalogue.up_to(self.system.id, limit.0);
        let system = catalogue.system(self.system.id).unwrap_or(&self.system);
        let suspects = catalogue.suspects(system);
        let mut last_commits = LastCommits::new();
        if !suspects.is_empty() {
            // pgBackRest fetches WAL only into a data directory, so restore a backup first. The final restore reuses most of its files.
            self.use_timeline(recovery, self.reaching_timeline(limit.0, recovery.target))?;
            recovery.run_method().await?;
            last_commits = self.tool.last_commits(suspects, &recovery.server.data).await?;
        }
        let remedy = "Choose one with --from-timeline, or the chart's recovery.timeline";
        let latest = catalogue.latest_timeline(system, &last_commits).map_err(|error| unreachable(format!("{error}. {remedy}")))?;
        // Only a target time can be on a timeline that the cluster has abandoned.
        let timeline = if recovery.target.is_some() { self.reaching_timeline(latest, recovery.target) } else { latest };
        self.use_timeline(recovery, timeline)
    }

    /// Returns the highest timeline up to `limit` that has a backup before the `target`.
    fn reaching_timeline(&self, limit: u32, target: Option<&RecoveryTarget>) -> u32 {
        let has_backup = |timeline: &u32| !Branch::of(&self.catalogue, &self.system, *timeline).candidates(target).is_empty();
        let reaching = self.system.timelines().into_iter().filter(|timeline| *timeline <= limit).rfind(has_backup);
        reaching.unwrap_or(self.highest_up_to(Timeline(limit)))
    }

    fn highest_up_to(&self, limit: Timeline) -> u32 {
        self.system.timelines().into_iter().rfind(|timeline| *timeline <= limit.0).unwrap_or(1)
    }

    fn use_timeline(&self, recovery: &mut Recovery<'_>, timeline: u32) -> Result<()> {
        let mut choice = Choice::of(&self.tool, &Branch::of(&self.catalogue, &self.system, timeline), recovery.target)?;
        // An earlier copy of the same source may have archived into the new cluster's repository.
        let used = self.own.as_ref().and_then(|(_, own)| own.system(self.system.id)).map(System::last_used_timeline);
        choice.last_used_timeline = choice.last_used_timeline.max(used.unwrap_or_default());
        recovery.timeline = Some(Timeline(timeline));
        recovery.source = Source::Catalogue(choice.into());
        Ok(())
    }

    /// Switches a reused stanza to the recovered `data`, if it was last used for another version or cluster.
    pub(in crate::admin) async fn take_over_stanza(&self, data: &Path) -> Result<()> {
        match &self.own {
            Some((tool, own)) if own.systems.last().is_some_and(|current| current.id != self.system.id) => {
                tool.register("stanza-upgrade", data).await
            }
            _ => Ok(()),
        }
    }
}
