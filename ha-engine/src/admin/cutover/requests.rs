//! Handles a client's requests to check, start, confirm or abort an operation. Any agent accepts them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use serde_json::{Value, json};

use super::plan;
use crate::admin::disk::Work;
use crate::admin::{Loaded, Operator, Refusal};
use crate::types::operation::request::{Assessment, RecoveryTarget, Request};
use crate::types::operation::{Operation, Phase};
use crate::types::zoned_time::ZonedTime;

/// The timeout for a probe of another agent.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout for another agent's checks, which include the upgrade rehearsal.
const CHECKS_TIMEOUT: Duration = Duration::from_secs(6 * 60 * 60);

impl Operator {
    /// Returns the operation in progress, as the engine last loaded it.
    pub fn active(&self) -> Option<Operation> {
        self.engine.gate.borrow().record.active().cloned()
    }

    /// Returns the current or last operation. Also wakes this node's task, so that it checks for its next step.
    ///
    /// # Errors
    ///
    /// The store cannot be read.
    pub async fn status(&self) -> Result<Option<Operation>, Refusal> {
        let operation = self.load().await?.record.operation;
        self.wake.notify_one();
        Ok(operation)
    }

    /// Returns a description of the long-running step or check on this node, if there is one.
    pub async fn progress(&self) -> Option<String> {
        self.disk.progress().await
    }

    /// Runs the checks of `request` on every member, and changes nothing.
    ///
    /// # Errors
    ///
    /// The request is invalid, or another operation is in progress.
    pub async fn check(&self, request: Request) -> Result<Assessment, Refusal> {
        let loaded = self.load().await?;
        let operation = self.admit(&self.normalized(request).await?, &loaded).await?;
        let mut all = operation.assessment.clone();
        if all.problems.is_empty() {
            let requests =
                operation.members.keys().map(|name| self.call(name, &loaded, "assess", json!(operation.request), CHECKS_TIMEOUT));
            for (name, response) in operation.members.keys().zip(join_all(requests).await) {
                let found = response.and_then(|body| serde_json::from_slice(&body).map_err(|error| error.to_string()));
                all.add(name, found.unwrap_or_else(Assessment::refusal));
            }
        }
        all.page_format = None;
        Ok(all)
    }

    /// Runs the checks of `request` on this node.
    ///
    /// # Errors
    ///
    /// As for [`Operator::check`].
    pub async fn assess(self: Arc<Self>, request: Request) -> Result<Assessment, Refusal> {
        let loaded = self.load().await?;
        let operation = self.plan(&self.normalized(request).await?, &loaded);
        // Run the checks in a separate task, so that they clean up even if the client disconnects.
        let checks = tokio::spawn(async move {
            self.assess_node(&operation, &loaded, Work { settings: &self.host.settings(), cancel: &self.stop.token() }).await
        });
        Ok(checks.await.map_err(anyhow::Error::from)?)
    }

    pub(super) async fn assess_node(&self, operation: &Operation, loaded: &Loaded, work: Work<'_>) -> Assessment {
        let (names, coordinates) = (Vec::from_iter(operation.members.keys().cloned()), operation.coordinator == self.me());
        let former = loaded.record.cutover.as_ref().filter(|_| operation.request.goes_back()).map(|cutover| cutover.former_major);
        let unreachable = if coordinates { None } else { self.probe(&operation.coordinator, loaded).await.err() };
        let mut found = self.disk.assess(&operation.request, coordinates.then_some(&names), former, work).await;
        found.problems.extend(unreachable);
        if operation.links(self.me()) && found.problems.is_empty() {
            match self.disk.page_format(work).await {
                Ok(format) => found.page_format = Some((self.me().to_owned(), format)),
                Err(error) => found.problems.push(format!("{error:#}")),
            }
        }
        if coordinates && !operation.request.is_rehearsal() && !self.engine.routers.has_any() {
            found.notes.push("no router is connected, so clients are disconnected instead of held".to_owned());
        }
        found
    }

    /// Records an operation for `request`, or returns the existing operation that this request resumes.
    ///
    /// # Errors
    ///
    /// The request is invalid, the cluster's state does not allow it, or another operation is in progress.
    pub async fn start(&self, request: Request) -> Result<Operation, Refusal> {
        let request = self.normalized(request).await?;
        let loaded = self.load().await?;
        if let Some(last) = loaded.record.operation.as_ref().filter(|last| plan::resumes(&request, last, &loaded.view)) {
            return Ok(last.clone());
        }
        let operation = self.admit(&request, &loaded).await?;
        if !operation.assessment.problems.is_empty() {
            return Err(Refusal::Invalid(operation.assessment.problems.join("; and ")));
        }
        // The backup task may write to the record at any time, so compare only the operation.
        let begin = |current: &mut Loaded| {
            if current.record.operation == loaded.record.operation {
                current.record.begin(operation.clone());
            }
            Ok(())
        };
        let stop = self.stop.token();
        let written = self.deadline().bound("the store", self.write(&stop, begin)).await.map_err(anyhow::Error::from)??;
        if written.record.operation.is_none_or(|stored| stored.id != operation.id || stored.request != operation.request) {
            return Err(Refusal::Conflict("the operation record was changed concurrently; try again".to_owned()));
        }
        // The probe wakes the members. A member that misses it finds the record in its next cycle.
        self.probe_all(&operation, &loaded).await;
        Ok(operation)
    }

    async fn admit(&self, request: &Request, loaded: &Loaded) -> Result<Operation, Refusal> {
        // Allow `--go-back` while an upgrade is still starting: it is needed most when the new version does not start.
        let blocks = |active: &&Operation| !(request.goes_back() && active.request.is_upgrade() && active.phase >= Phase::Starting);
        if let Some(active) = loaded.record.active().filter(blocks) {
            return Err(Refusal::Busy(format!("the {} is already in progress; resume it, or abort it", active.request)));
        }
        let mut operation = self.plan(request, loaded);
        operation.assessment.problems.extend(self.probe_all(&operation, loaded).await);
        Ok(operation)
    }

    /// Allows the operation `id` to cut over if it is ready, or acknowledges its result if it has ended.
    ///
    /// # Errors
    ///
    /// `id` is not the current operation, or the operation is still being prepared.
    pub async fn confirm(&self, id: u64) -> Result<Operation, Refusal> {
        let operation = self
            .update_current(id, |operation| match operation.phase {
                Phase::Ready => operation.phase = Phase::Confirmed,
                phase => operation.acknowledged = phase.has_ended(),
            })
            .await?;
        match operation.phase {
            Phase::Preparing => Err(Refusal::Conflict("the operation is still being prepared".to_owned())),
            _ => Ok(operation),
        }
    }

    /// Rolls the operation `id` back.
    ///
    /// # Errors
    ///
    /// `id` is not the current operation, or the operation has been committed.
    pub async fn abort(&self, id: u64) -> Result<Operation, Refusal> {
        let operation = self.update_current(id, |operation| operation.roll_back("it was aborted")).await?;
        let remedy = operation.request.kept().map(|name| format!("; `--go-back` returns to {name}")).unwrap_or_default();
        match operation.phase {
            Phase::RolledBack => Ok(operation),
            _ => Err(Refusal::Conflict(format!("the {} has been committed, and cannot be aborted{remedy}", operation.request))),
        }
    }

    async fn update_current(&self, id: u64, change: impl Fn(&mut Operation) + Sync) -> Result<Operation, Refusal> {
        let stop = self.stop.token();
        let loaded = self.deadline().bound("the store", self.update(id, &stop, change)).await.map_err(anyhow::Error::from)??;
        self.wake.notify_one();
        let current = loaded.record.operation.filter(|operation| operation.id == id);
        current.ok_or_else(|| Refusal::Conflict(format!("{id} is not the current operation")))
    }

    pub(super) fn plan(&self, request: &Request, loaded: &Loaded) -> Operation {
        let document = loaded.view.config.as_ref().and_then(|config| config.data.as_ref());
        let config = document.map_or_else(|| self.config(), |document| self.config().with_modes_of(document));
        let now = self.engine.clock.wall().as_second().unsigned_abs().max(self.disk.ledger().applied.saturating_add(1));
        plan::plan(request, &loaded.view, &config, &loaded.record, now)
    }

    /// Probes every member of `operation`, and returns an error message for each one that cannot take part.
    pub(super) async fn probe_all(&self, operation: &Operation, loaded: &Loaded) -> Vec<String> {
        join_all(operation.members.keys().map(|name| self.probe(name, loaded))).await.into_iter().filter_map(Result::err).collect()
    }

    pub(super) async fn probe(&self, name: &str, loaded: &Loaded) -> Result<(), String> {
        self.call(name, loaded, "status", json!({}), PROBE_TIMEOUT).await.map(drop)
    }

    /// Sends a request to the agent of the member `name`.
    pub(super) async fn call(&self, name: &str, loaded: &Loaded, route: &str, body: Value, limit: Duration) -> Result<Bytes, String> {
        let url = loaded.view.member(&name.into()).and_then(|member| member.record.api_url.as_deref());
        match self.host.post(url.ok_or_else(|| format!("{name} publishes no REST API"))?, route, &body, limit).await {
            Ok((200, body)) => Ok(body),
            Ok((404 | 501, _)) => Err(format!("{name} runs Patroni; replace it with Quorate first")),
            Ok((status @ (401 | 403), _)) => {
                Err(format!("the agent of {name} refuses {} (status {status}); check `ctl` and `restapi.allowlist`", self.me()))
            }
            Ok((status, _)) => Err(format!("the agent of {name} responds with status {status}; read its log")),
            Err(error) => Err(format!("the agent of {name} does not respond ({error}); start it, or wait until its member key expires")),
        }
    }

    async fn normalized(&self, request: Request) -> Result<Request, Refusal> {
        let zoned = match &request {
            Request::Restore { target: RecoveryTarget::Time(text) } => ZonedTime::parse(text),
            _ => None,
        };
        let Some(zoned) = zoned else { return request.normalized().map_err(Refusal::Invalid) };
        let log_timezone = self.engine.postgres.diagnose(&[], self.deadline()).await.log_timezone;
        // `resolve` reads the time zone files, so it blocks.
        let resolved = tokio::task::spawn_blocking(move || zoned.resolve(log_timezone.as_deref())).await.map_err(anyhow::Error::from)?;
        resolved.and_then(|time| Request::restore(RecoveryTarget::Time(time.to_string())).normalized()).map_err(Refusal::Invalid)
    }
}
