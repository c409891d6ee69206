//! Handles commands and configuration changes.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::{ClusterView, DynamicConfig, Role, ServerState};
use serde_json::{Map, Value};
use tokio::task::JoinHandle;

use super::handle::reload::ReloadError;
use super::handle::{Command, RestartAnswer};
use super::{Engine, Next, operation};
use crate::decide::events::Event;
use crate::decide::journal::{Record, Rule};
use crate::decide::operator::restart::{refusal, start_refusal};
use crate::decide::state::action::{Rebuild, Task};
use crate::decide::{Follower, reinitialize_source};
use crate::settings::{EffectiveSettings, GlobalConfig, Membership, SettingsError, SettingsSource, by_role};
use crate::types::observation::Postmaster;
use crate::types::reinitialize::ReinitializeRefusal;
use crate::types::restart::{RestartRequest, ScheduledRestart};

/// How long the loop waits for the local configuration files to be read.
const CONFIG_READ_TIMEOUT: Duration = Duration::from_secs(1);

impl Engine {
    pub(super) async fn handle_command(&mut self, command: Command) -> Next {
        match command {
            Command::Wake => Next::Run,
            Command::Reload(reply) => {
                self.config.reloads.push(reply);
                Next::Run
            }
            Command::Note(record) => {
                self.note(record);
                Next::KeepSleeping
            }
            Command::Shutdown => {
                self.shutting_down = true;
                Next::Run
            }
            Command::Restart(request, reply) => {
                if let Some((response, reason)) = self.restart_refusal(&request).await {
                    tracing::info!("not proceeding with the restart: {reason}");
                    self.note(Record::new(Rule::RestartRefused, format!("a restart request was refused: {reason}")));
                    // The requester may be gone.
                    let _ = reply.send(response);
                    return Next::KeepSleeping;
                }
                let timeout = request.timeout.unwrap_or(self.settings.global.restart_timeout());
                self.note(Record::new(Rule::RestartAsked, "a requested restart is starting"));
                self.start_task(Task::Restart { timeout }, Some(reply));
                Next::Run
            }
            Command::ScheduleRestart { at, filters, reply } => {
                let is_accepted = self.state.scheduled_restart().is_none();
                if !is_accepted {
                    self.note(Record::new(Rule::RestartRefused, "another restart is already scheduled").fact("asked_for", at));
                } else {
                    self.note(Record::new(Rule::RestartScheduled, format!("a restart is scheduled at {at}")));
                    // A restart that began before the request does not satisfy it, so the postmaster that is being stopped is not recorded.
                    let current =
                        self.server.as_ref().filter(|server| self.tasks.job.is_none() && server.since == self.postgres.local().since);
                    let postmaster_started_at = current.and_then(|server| match server.postmaster {
                        Postmaster::Running { started_at, .. } => Some(started_at),
                        _ => None,
                    });
                    self.report(Event::RestartScheduled(Some(ScheduledRestart { at, postmaster_started_at, filters })));
                    self.publish_change().await;
                }
                let _ = reply.send(is_accepted);
                Next::Run
            }
            Command::DeleteScheduledRestart(reply) => {
                let existed = self.state.scheduled_restart().is_some();
                self.report(Event::RestartScheduled(None));
                if existed {
                    self.note(Record::new(Rule::RestartCancelled, "the scheduled restart is cancelled on request"));
                    self.publish_change().await;
                }
                let _ = reply.send(existed);
                Next::KeepSleeping
            }
            Command::Reinitialize { force, from_leader, reply } => {
                let refusal = self.reinitialize(force, from_leader).await;
                let started = refusal.is_none();
                self.note(match &refusal {
                    Some(reason) => Record::new(Rule::ReinitializeRefused, format!("a reinitialize request was refused: {reason}")),
                    None => Record::new(Rule::Reinitialize, "reinitializing this node on request; its data directory is removed"),
                });
                let _ = reply.send(refusal);
                if started { Next::Run } else { Next::KeepSleeping }
            }
        }
    }

    /// Returns the response and the reason if a restart is refused. Filters that do not match this node take precedence over "busy".
    async fn restart_refusal(&self, request: &RestartRequest) -> Option<(RestartAnswer, String)> {
        if self.operation.suspended {
            let response =
                if self.is_parked() { RestartAnswer::StaysOut(operation::PARKED) } else { RestartAnswer::Busy(operation::TASK.to_owned()) };
            return Some((response, self.published.message.clone()));
        }
        // Use the published state: settings are applied after a cycle has observed the server.
        let server = self.current_server()?;
        let version = if request.postgres_version.is_some() { self.server_version().await } else { None };
        match (refusal(request, &server, version.or(server.major_version)), &self.tasks.job) {
            (Some(unmet), _) => Some((RestartAnswer::ConditionsNotMet, unmet.to_owned())),
            (None, Some(job)) => Some((RestartAnswer::Busy(job.name().to_owned()), format!("{} is in progress", job.name()))),
            (None, None) => {
                start_refusal(&self.state, &server, self.is_paused()).map(|reason| (RestartAnswer::StaysOut(reason), reason.to_owned()))
            }
        }
    }

    /// Returns the version of the running server, e.g. 150018, or `None` if it does not respond.
    pub(super) async fn server_version(&self) -> Option<u32> {
        let report = self.postgres.report(Duration::from_secs(1), self.short_write()).await;
        report.server.as_ref().map(|server| server.server_version)
    }

    /// Starts a reinitialization. Returns the reason if it is refused.
    async fn reinitialize(&mut self, force: bool, from_leader: bool) -> Option<ReinitializeRefusal> {
        let view = match self.load(Deadline::after(self.settings.global.retry_timeout)).await {
            Ok(view) => view,
            Err(error) => {
                self.store_failed(&error);
                return Some(ReinitializeRefusal::Other("the store is not available, can not reinitialize".to_owned()));
            }
        };
        if view.is_unlocked() {
            return Some(ReinitializeRefusal::NoLeader);
        }
        if view.leader_name() == Some(&self.me) {
            return Some(ReinitializeRefusal::IsLeader);
        }
        if self.operation.suspended {
            return self.reinitialize_suspended();
        }
        if let Ok(Membership::VolumeMissing(reason)) = self.short_write().bound("the member file", self.source.membership()).await {
            return Some(ReinitializeRefusal::Other(reason));
        }
        if force {
            self.cancel_task().await;
        }
        if let Some(job) = &self.tasks.job {
            return Some(ReinitializeRefusal::Busy(job.name().to_owned()));
        }
        let methods = &self.settings.postgresql.create_replica_methods;
        let source = reinitialize_source(&view, &self.me, self.source.site().as_deref(), from_leader, methods, fastrand::usize(..));
        let follow = Follower::of(&self.settings).plan(&view);
        self.start_task(Task::Reinitialize { reason: Rebuild::Requested, source, follow }, None);
        None
    }

    /// Applies the configuration of a loaded view: global settings immediately, the others after the cycle.
    pub(super) fn adopt_config(&mut self, view: &ClusterView) {
        let Some(DynamicConfig { revision, data: Some(document) }) = &view.config else {
            return;
        };
        if self.config.revision.as_ref() == Some(revision) || document.is_empty() {
            return;
        }
        let is_first = self.config.revision.replace(revision.clone()).is_none();
        self.config.is_rejected = false;
        self.report_config_problems(document, is_first);
        // The modes of an unusable document are applied, so returning from it to the previous document is a change too.
        if *document == self.config.dynamic && *document == self.settings.global.document {
            return;
        }
        match self.source.effective(document) {
            Ok(settings) => {
                self.config.dynamic.clone_from(document);
                self.adopt_settings(settings);
                self.config.unsaved_dynamic = true;
            }
            Err(error) => {
                tracing::error!("Exception when setting dynamic_configuration: {error}");
                self.config.is_rejected = true;
                self.settings = with_modes_of(&self.settings, document);
            }
        }
    }

    fn adopt_settings(&mut self, settings: Arc<EffectiveSettings>) {
        self.report(Event::TtlChanging(settings.global.ttl));
        if self.state.lease().is_some() {
            self.update_lease_guards();
            self.publish();
        }
        self.dcs.set_timing(settings.global.timing());
        self.guards.watchdog.configure(&settings);
        self.settings = settings;
        self.config.unapplied_settings = true;
        self.config.settled.send_replace(false);
    }

    /// Logs and journals the problems in `document` that the current dynamic configuration does not have.
    fn report_config_problems(&mut self, document: &Map<String, Value>, is_first: bool) {
        let known = if is_first { Vec::new() } else { self.source.review(&self.settings.global.document) };
        for problem in self.source.review(document).into_iter().filter(|problem| !known.contains(problem)) {
            let message = format!("dynamic configuration: {problem}");
            tracing::warn!("{message}");
            self.note(Record::new(Rule::RequestRefused, message));
        }
    }

    /// After a cycle: reloads the local files if requested, applies new settings to the server and caches the dynamic configuration.
    pub(super) async fn apply_changed_settings(&mut self) {
        self.reload_local().await;
        self.retry_withheld_settings();
        let local = self.postgres.local();
        if local.state == ServerState::Running {
            let role = by_role::suffix(local.role);
            self.config.unapplied_settings |=
                std::mem::replace(&mut self.config.role_applied, role) != role && by_role::is_used(&self.settings.postgresql);
        }
        if (self.config.unapplied_settings || self.config.forced_reload)
            && !self.operation.suspended
            && self.apply_settings_in_time(self.config.forced_reload).await
        {
            (self.config.unapplied_settings, self.config.forced_reload) = (false, false);
        }
        self.config.settled.send_replace(self.config.applying.is_none() && self.config.reading.is_none());
        self.save_dynamic().await;
        if self.config.reading.is_none() {
            for reply in self.config.reloading.drain(..) {
                // The requester may have stopped waiting.
                let _ = reply.send(());
            }
        }
    }

    /// Reloads the local files if requested. The file system may hang, so a slow read continues in the background and a later cycle takes
    /// its result.
    async fn reload_local(&mut self) {
        if self.config.reading.as_ref().is_some_and(|previous| !previous.is_finished()) {
            return;
        }
        let mut reading = match self.config.reading.take() {
            // A read that began before this request may be stale.
            _ if !self.config.reloads.is_empty() => {
                self.config.reloading.append(&mut self.config.reloads);
                self.spawn_with_source(|source| source.reload_local())
            }
            Some(finished) => finished,
            None => return,
        };
        let deadline = self.deadline_before_renewal(self.clock.now()).at_most(CONFIG_READ_TIMEOUT);
        let Ok(read) = deadline.bound("the local configuration", &mut reading).await else {
            tracing::warn!("reading the local configuration is slow; continuing in the background");
            self.config.reading = Some(reading);
            return;
        };
        let read =
            read.unwrap_or_else(|error| Err(SettingsError { message: format!("the configuration reader ended unexpectedly: {error}") }));
        let failure = read.and_then(|changed| self.take_local(changed)).err();
        if let Some(error) = &failure {
            tracing::error!("Exception when reloading local configuration, the previous one stays in effect: {error}");
        }
        self.config.last_reload.send_replace(failure.map(|error| ReloadError::Rejected(error.message)));
        self.config.forced_reload = true;
    }

    /// Runs `work` in the background, on a blocking thread if the settings source may block.
    fn spawn_with_source<T: Send + 'static>(&self, work: impl FnOnce(&dyn SettingsSource) -> T + Send + 'static) -> JoinHandle<T> {
        let source = Arc::clone(&self.source);
        if source.may_block() {
            return tokio::task::spawn_blocking(move || work(&*source));
        }
        tokio::spawn(async move { work(&*source) })
    }

    fn take_local(&mut self, changed: bool) -> Result<(), SettingsError> {
        if !changed {
            tracing::info!("No local configuration items changed.");
            return Ok(());
        }
        let settings = self.source.take_local(&self.config.dynamic)?;
        let document = &self.settings.global.document;
        let settings = if *document == self.config.dynamic { settings } else { with_modes_of(&settings, document) };
        self.adopt_settings(settings);
        Ok(())
    }

    /// Writes the dynamic configuration to the cache file. The loop waits for a slow disk only as long as the next renewal allows.
    pub(super) async fn save_dynamic(&mut self) {
        if self.config.saving.as_ref().is_some_and(|previous| !previous.is_finished()) {
            return;
        }
        let mut saving = match self.config.saving.take() {
            Some(finished) => finished,
            None if !self.config.unsaved_dynamic || self.operation.suspended || self.postgres.local().role == Role::Uninitialized => return,
            None => {
                // Clear the flag before the write. A newer document sets it again.
                self.config.unsaved_dynamic = false;
                let document = self.config.dynamic.clone();
                self.spawn_with_source(move |source| source.store_dynamic_cache(&document))
            }
        };
        let deadline = self.deadline_before_renewal(self.clock.now());
        match deadline.bound("the configuration cache", &mut saving).await {
            Ok(Ok(Ok(()))) => return,
            Ok(Ok(Err(error))) => tracing::error!("Exception when saving file: {error}"),
            Ok(Err(error)) => tracing::error!("the writer of the configuration cache ended unexpectedly: {error}"),
            Err(_) => {
                self.config.saving = Some(saving);
                return;
            }
        }
        self.config.unsaved_dynamic = true;
    }
}

/// Returns `settings` with the modes that can be read from an otherwise unusable `document`, most importantly `pause`.
fn with_modes_of(settings: &EffectiveSettings, document: &Map<String, Value>) -> Arc<EffectiveSettings> {
    let previous = &settings.global;
    // The local file may have overridden these.
    let (lease_guard, keep_divergent_wal) = (previous.lease_guard, previous.keep_divergent_wal.clone());
    let global = GlobalConfig { lease_guard, keep_divergent_wal, ..previous.with_modes_of(document) };
    Arc::new(EffectiveSettings { global, ..settings.clone() })
}
