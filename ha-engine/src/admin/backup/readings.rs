//! The task that reads the repository on every node, and keeps pgBackRest's configuration file up to date.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until, timeout};

use crate::admin::repository::catalogue::Catalogue;
use crate::admin::repository::catalogue::branch::Branch;
use crate::admin::repository::catalogue::branch::Position;
use crate::admin::repository::catalogue::expiry::Retention;
use crate::admin::repository::catalogue::report::{Primary, RepositoryReport};
use crate::admin::repository::port::Stanza;
use crate::admin::{Operator, Refusal, until_cancelled};
use crate::settings::Repository;

/// The interval between two reads of the repository, after a success and after a failure.
const READ_INTERVAL: Duration = Duration::from_secs(10 * 60);
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Requests reuse a reading for this long, or for this multiple of the read's duration if that is longer. This limits the load from
/// `GET /check`, which needs no credentials.
const MIN_CACHE_TIME: Duration = Duration::from_secs(1);
const CACHE_TIME_FACTOR: u32 = 5;

/// How long a client's request waits for a reading.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(40);

const NO_REPOSITORY: &str = "the node's file has no `quorate.backup`, so the agent reads no repository; see \"Back up\" in the manual";

/// The result of the latest read of the repository, and the signal that requests another read.
#[derive(Debug, Default)]
pub(in crate::admin) struct Readings {
    latest: watch::Sender<Option<Arc<Reading>>>,
    refresh_requested: Notify,
    /// Whether the primary must expire backups. Set after a backup or an operator's confirmation.
    pub(super) is_expiry_due: std::sync::atomic::AtomicBool,
}

#[derive(Debug)]
pub(super) struct Reading {
    pub(super) basis: Basis,
    ended: Instant,
    duration: Duration,
    pub(super) result: Result<RepositoryReport, String>,
    /// The label of the newest backup, and the retention that is recorded in the repository.
    pub(super) record: Option<(String, Option<u32>)>,
}

/// The inputs of a reading other than the repository's content. If any of them changes, the reading is stale.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Basis {
    repository: Repository,
    pub(super) is_primary: bool,
    has_taken_over_archive: bool,
    retention_days: Option<u32>,
    member_retention: Option<u32>,
    /// The ID of the last successful backup.
    pub(super) last_success: Option<u64>,
    cutover: Option<u64>,
    damaged: BTreeSet<String>,
}

/// The catalogue of the repository, and the report that is derived from it.
pub(super) struct Survey {
    pub(super) catalogue: Catalogue,
    pub(super) report: RepositoryReport,
}

impl Operator {
    pub(super) fn repository(&self) -> Option<Repository> {
        self.host.settings().repository
    }

    pub(super) fn basis(&self) -> Option<Basis> {
        let repository = self.repository()?;
        let record = self.engine.gate.borrow().record.clone();
        Some(Basis {
            repository,
            is_primary: self.engine.primary_lease().is_some(),
            has_taken_over_archive: self.engine.wal_status().has_taken_over_archive,
            retention_days: self.config().backups().retention_days,
            member_retention: record.backups.member_retention,
            last_success: record.backups.last_success.map(|backup| backup.id),
            cutover: record.cutover.map(|cutover| cutover.id),
            damaged: self.backups.damaged_backups(),
        })
    }

    /// Returns the latest reading, if it is of the repository that is currently configured.
    pub(super) fn reading(&self) -> Option<Arc<Reading>> {
        let repository = self.repository()?;
        self.readings.latest.borrow().clone().filter(|reading| reading.basis.repository == repository)
    }

    /// Requests a new read of the repository.
    pub(super) fn request_reading(&self) {
        self.readings.refresh_requested.notify_one();
    }

    /// Waits up to `limit` for a recent reading of the repository. Returns whether there is one.
    #[doc(hidden)]
    pub async fn refresh_repository(&self, limit: Duration) -> bool {
        let requested_at = Instant::now();
        let is_recent = |reading: &Reading| requested_at <= reading.ended + MIN_CACHE_TIME.max(reading.duration * CACHE_TIME_FACTOR);
        let mut readings = self.readings.latest.subscribe();
        let wait = async {
            while let Some(basis) = self.basis() {
                if readings.borrow_and_update().as_ref().is_some_and(|reading| reading.basis == basis && is_recent(reading)) {
                    return true;
                }
                self.request_reading();
                let _ = readings.changed().await;
            }
            false
        };
        timeout(limit, wait).await.unwrap_or_default()
    }

    /// Returns the report on the repository, or `None` while the agent is still reading it.
    #[doc(hidden)]
    pub async fn repository_report(&self) -> Result<Option<RepositoryReport>, Refusal> {
        if self.repository().is_none() {
            return Err(Refusal::Invalid(NO_REPOSITORY.to_owned()));
        }
        if !self.refresh_repository(REQUEST_TIMEOUT).await {
            return Ok(None);
        }
        self.reading().map(|reading| reading.result.clone().map_err(Refusal::Invalid)).transpose()
    }

    /// Reads the repository regularly, on request, and after a change that affects the result, until [`Operator::stop`].
    pub(in crate::admin) async fn watch_repository(&self) {
        let _ = until_cancelled(&self.stop.token(), async { tokio::join!(self.read_loop(), self.configure_loop()) }).await;
    }

    async fn read_loop(&self) {
        let mut cycles = self.engine.subscribe();
        let mut is_requested = false;
        while cycles.has_changed().is_ok() {
            cycles.mark_unchanged();
            let last = self.readings.latest.borrow().clone();
            let due_at = last.as_ref().map(|last| last.ended + if last.result.is_ok() { READ_INTERVAL } else { RETRY_INTERVAL });
            let basis = self.basis();
            let is_current = last.is_some_and(|last| Some(&last.basis) == basis.as_ref()) && due_at > Some(Instant::now());
            let has_repository = basis.is_some();
            if let Some(basis) = basis.filter(|_| is_requested || !is_current) {
                self.readings.latest.send_replace(Some(Arc::new(self.read(basis).await)));
                is_requested = false;
                continue;
            }
            tokio::select! {
                biased;
                () = self.readings.refresh_requested.notified() => is_requested = true,
                _ = cycles.changed() => {}
                () = sleep_until(due_at.unwrap_or_else(Instant::now)), if has_repository => {}
            }
        }
    }

    /// Updates pgBackRest's configuration file after each reload, even while a read is blocked on the repository.
    async fn configure_loop(&self) {
        let mut cycles = self.engine.subscribe();
        let mut configured = None;
        loop {
            let settings = Arc::clone(&cycles.borrow_and_update().settings);
            let wanted = self.host.settings().repository.map(|repository| (repository, settings.global.document.clone()));
            if let Some((repository, _)) = wanted.as_ref().filter(|_| wanted != configured) {
                // An error is reported by the next read of the repository.
                configured = self.backups.stanza(repository).await.ok().and(wanted.clone());
            }
            super::log(self.publish_own_retention().await);
            if cycles.changed().await.is_err() {
                return;
            }
        }
    }

    async fn read(&self, basis: Basis) -> Reading {
        let began = Instant::now();
        let survey = async {
            let tool = self.backups.stanza(&basis.repository).await?;
            // A server that is starting or stopping has no position.
            let position = if basis.is_primary { self.backups.wal_position().await.ok() } else { None };
            let survey = self.survey(&*tool, position.as_ref()).await?;
            if survey.report.has_stanza {
                tool.ensure_writable().await?;
            } else {
                let (repository, remedy) = (&basis.repository, missing_stanza_remedy(&*tool));
                ensure!(basis.last_success.is_none() || repository.may_recreate, "{repository} has no backups of this cluster; {remedy}");
            }
            anyhow::Ok(survey)
        };
        let survey = survey.await;
        let record = survey.as_ref().ok().and_then(|Survey { catalogue, .. }| {
            catalogue.backups.last().map(|newest| (newest.label.clone(), catalogue.recorded_retention()))
        });
        let result = survey.map(|survey| survey.report).map_err(|error| format!("{error:#}"));
        Reading { basis, ended: Instant::now(), duration: began.elapsed(), result, record }
    }

    /// Reads the catalogue and builds the report. Only the primary passes a `position`.
    pub(super) async fn survey(&self, tool: &dyn Stanza, position: Option<&Position>) -> Result<Survey> {
        let is_handing_over = !self.engine.wal_status().has_taken_over_archive;
        let catalogue = tool.catalogue().await?;
        let own = match position {
            Some(position) => position.branch(&catalogue),
            None => self.branch_of_leader(&catalogue),
        };
        let mut report = RepositoryReport::of(&catalogue, own.as_ref());
        report.repository = tool.repository().to_string();
        if let (Some(own), Some(position)) = (&own, position) {
            // The WAL of a former primary may not have reached the archive yet.
            let archived_until = if is_handing_over { 0 } else { position.archived_until };
            report.add_primary_findings(
                own,
                &Primary { archived_until, latest: tool.latest_timeline(own).await?, retention: self.retention() },
            );
            if let Some(newest) = report.newest() {
                report.lack_of_space = self.backups.lack_of_space(newest.database_bytes).await;
            }
        }
        Ok(Survey { catalogue, report })
    }

    fn branch_of_leader<'a>(&self, catalogue: &'a Catalogue) -> Option<Branch<'a>> {
        let view = self.engine.last_view()?;
        let system = catalogue.system(view.system_id()?.as_str().parse().ok()?)?;
        let timeline = view.leader_member()?.record.timeline?.0;
        system.timelines().contains(&timeline).then(|| Branch::of(catalogue, system, timeline))
    }

    pub(super) fn retention(&self) -> Retention {
        Retention {
            days: self.config().backups().retention_days,
            of_members: self.engine.gate.borrow().record.backups.member_retention,
            now: self.engine.clock.wall().as_second(),
        }
    }
}

pub(super) fn missing_stanza_remedy(tool: &dyn Stanza) -> String {
    format!("mount the repository, or if its content is lost, run `{}` on the primary", tool.display_command("--no-online stanza-create"))
}
