//! Starts, confirms and watches a major upgrade or a restore. The agents complete the operation even if this client exits.

use std::time::Duration;

use dcs_core::model::{ClusterView, Member, MemberName, Role, ServerState};
use ha_engine::admin::{Assessment, FORMER_DATA, Operation, Phase, Request};
use ha_engine::decide::observation::STREAMING;
use ha_engine::settings::SyncMode;
use http::Method;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::client::Client;
use super::error::{Error, ErrorKind};
use super::preflight::diagnostics;
use super::requests::{Wait, leader_first};
use crate::format::status::config_of;

/// The timeout of a request that only reads or writes the operation's record.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// How long the members get to return to service after a rollback.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(90);

/// A standby that has started usually streams within this time.
const STREAMING_GRACE: Duration = Duration::from_secs(5);

/// The timeout of a progress request, and the bounds of the interval between two such requests.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(10);
const MIN_PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
const MAX_PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

const UNLOGGED_TABLES_EMPTIED: &str = "the unlogged tables were emptied, because the primary has started in recovery or was replaced";

/// Receives the operation at each change of its phase.
pub(crate) type Observer<'a> = &'a mut (dyn FnMut(&Operation) + Send);

impl Client {
    /// Returns the current or last major upgrade, restore or rehearsal.
    pub async fn operation(&self) -> Result<Option<Operation>, Error> {
        let (view, operation) = self.view_and_operation().await?;
        if operation.is_none() {
            self.check_exists(&view)?;
        }
        Ok(operation)
    }

    /// Returns the view of the cluster, and its current or last operation.
    pub(crate) async fn view_and_operation(&self) -> Result<(ClusterView, Option<Operation>), Error> {
        let loaded = self.dcs.load_with_operation(self.deadline()).await;
        let (view, key) = loaded.map_err(|error| self.store_error(&error))?;
        self.engine.iter().for_each(|engine| engine.wake_if_changed(&view));
        Ok((view, Operation::read(&key).map_err(|message| Error::new(ErrorKind::Store, message))?))
    }

    /// Sends `POST /operation/{route}` to each agent in turn, leader first, until one accepts or refuses it. Each request is
    /// safe to repeat.
    pub(super) async fn post_operation<T: DeserializeOwned>(&self, route: &str, body: Value) -> Result<T, Error> {
        let this = if route == "check" || self.limit.is_some() { self.clone() } else { self.at_most(REQUEST_TIMEOUT) };
        let mut failure = Error::new(ErrorKind::Unreachable, format!("no agent of cluster {} is running", self.name));
        for member in leader_first(&self.existing_view().await?) {
            failure = match this.send(&member, Method::POST, &format!("operation/{route}"), Some(&body)).await {
                Ok(response) => {
                    return serde_json::from_str(&response.text).map_err(|error| Error::new(ErrorKind::Failed, error.to_string()));
                }
                Err(error) if error.kind == ErrorKind::Unsupported => {
                    let message = format!("{} runs Patroni; replace it with Quorate first", member.name);
                    return Err(Error { message, ..error });
                }
                Err(error) if error.is_refusal() => return Err(error),
                Err(error) => error,
            };
        }
        Err(failure)
    }

    /// Runs the checks of `request` on every member, and changes nothing. An upgrade is rehearsed on a copy of the schema.
    pub async fn check_operation(&self, request: &Request) -> Result<Assessment, Error> {
        self.post_operation("check", json!(request)).await
    }

    /// Reports the progress of the leader's agent within a long step, at growing intervals. Never returns.
    pub(crate) async fn follow_progress<T>(&self, report: &(dyn Fn(&str) + Sync)) -> T {
        let this = self.at_most(PROGRESS_TIMEOUT);
        let started = tokio::time::Instant::now();
        let mut last = None;
        loop {
            tokio::time::sleep(progress_interval(started.elapsed())).await;
            // Errors are ignored: an operation survives the loss of an agent.
            let Ok(view) = self.view().await else { continue };
            let Some(leader) = view.leader_member() else { continue };
            let Ok(response) = this.send(leader, Method::POST, "operation/progress", Some(&json!({}))).await else { continue };
            let current: Option<String> = serde_json::from_str(&response.text).unwrap_or_default();
            current.iter().filter(|_| current != last).for_each(|text| report(text));
            last = current;
        }
    }

    /// Starts an operation, or resumes the one with the same request, and waits until it is at least [ready](super::Phase::Ready). The
    /// cluster stays in service, and keeps its old data after [`ErrorKind::Failed`]. A restore that has finished is run again.
    pub async fn prepare_operation(&self, request: &Request) -> Result<Operation, Error> {
        self.prepare(request, &mut |_| ()).await
    }

    /// Starts or resumes the operation, reports its phases to `observer`, and returns it once it is prepared.
    pub(crate) async fn prepare(&self, request: &Request, observer: Observer<'_>) -> Result<Operation, Error> {
        let Some(last) = self.view_and_operation().await?.1.filter(|last| last.phase == Phase::RolledBack && !last.acknowledged) else {
            return self.start_operation(request, observer).await;
        };
        // The operator has not seen the result of the last rollback. Wait for the members, because `start` requires them to be in service.
        let members = self.await_members(&last, || self.wait_at_most(ROLLBACK_TIMEOUT)).await;
        let loss = self.unlogged_loss(&last, &members).await?.map(|loss| format!("since the earlier {} began, {loss}", last.request));
        let started = match self.acknowledge_rollback(&last).await? {
            Some(damage) => Err(Error::new(ErrorKind::Failed, format!("the earlier {} was rolled back, but {damage}", last.request))),
            None => self.start_operation(request, observer).await,
        };
        let mut operation = started.map_err(|error| with_loss(error, loss.as_deref()))?;
        operation.assessment.notes.extend(loss);
        Ok(operation)
    }

    async fn start_operation(&self, request: &Request, observer: Observer<'_>) -> Result<Operation, Error> {
        let operation: Operation = self.post_operation("start", json!(request)).await?;
        if operation.phase == Phase::Preparing {
            observer(&operation);
        }
        self.watch(operation, Phase::Ready, observer).await
    }

    /// Cuts over, and waits until the members are back in service. The agents continue if the future is dropped. The client's timeout
    /// applies to each phase, except those that depend on the size of the data.
    pub async fn complete_operation(&self, prepared: &Operation, mut progress: impl FnMut(&Operation) + Send) -> Result<Operation, Error> {
        self.existing_view().await?;
        let mut operation = prepared.clone();
        if operation.phase == Phase::Ready {
            operation = self.post_operation("confirm", json!({"id": operation.id})).await?;
        }
        if !operation.phase.has_ended() {
            progress(&operation);
        }
        let operation = self.watch(operation, Phase::Done, &mut progress).await?;
        let unfinished = |error: Error| Error { message: format!("the {} has succeeded, but {error}", operation.request), ..error };
        let members = self.await_members(&operation, || self.wait()).await;
        let loss = self.unlogged_loss(&operation, &members).await.map_err(unfinished)?;
        let settled = members.map_err(|error| unfinished(with_loss(error, loss)))?;
        let mut operation: Operation = self.post_operation("confirm", json!({"id": operation.id})).await.unwrap_or(operation);
        operation.assessment.notes.extend(settled.notes());
        operation.assessment.notes.extend(loss.map(str::to_owned));
        Ok(operation)
    }

    /// Rolls `operation` back. Fails with [`ErrorKind::Conflict`] once it has been committed.
    pub async fn abort_operation(&self, operation: &Operation) -> Result<(), Error> {
        let operation = self.post_operation("abort", json!({"id": operation.id})).await?;
        self.await_rollback(&operation).await
    }

    /// Waits until the operation has reached `goal`. A rollback is an error.
    async fn watch(&self, mut operation: Operation, goal: Phase, observer: Observer<'_>) -> Result<Operation, Error> {
        let mut wait = self.wait();
        while operation.phase < goal {
            wait.sleep_or_fail(format!("{operation}; run the command again to keep waiting")).await?;
            // With embedded Raft, a restart of an agent can interrupt the store.
            let Ok((view, current)) = self.view_and_operation().await else { continue };
            let current = match current.filter(|current| current.id >= operation.id) {
                Some(current) if current.id == operation.id => current,
                Some(other) => return Err(Error::new(ErrorKind::Conflict, format!("the {} has replaced it", other.request))),
                None => continue,
            };
            if current.phase > operation.phase && current.phase < goal {
                observer(&current);
            }
            // The duration of these phases depends on the data size, and the agents monitor their progress.
            let is_long = !matches!(current.phase, Phase::Ready | Phase::Committed | Phase::Starting);
            let is_working = is_long && !view.is_unlocked();
            if is_working || current.phase > operation.phase {
                wait = self.wait();
            }
            operation = current;
        }
        if operation.phase != Phase::RolledBack {
            return Ok(operation);
        }
        let state = match self.await_rollback(&operation).await {
            Ok(()) => "The cluster's data are unchanged".to_owned(),
            Err(error) => format!("It is rolled back, but {error}"),
        };
        let (request, reason) = (&operation.request, operation.error.as_deref().unwrap_or_default());
        let outcome = if matches!(request, Request::Rehearse { .. }) { "has failed" } else { "did not happen" };
        Err(Error::new(ErrorKind::Failed, format!("the {request} {outcome}: {reason}\n{state}")))
    }

    /// Waits for the members after a rollback, and fails with the problems that remain. The running agents have verified their old data by
    /// then.
    async fn await_rollback(&self, operation: &Operation) -> Result<(), Error> {
        let members = self.await_members(operation, || self.wait_at_most(ROLLBACK_TIMEOUT)).await;
        let loss = self.unlogged_loss(operation, &members).await?;
        let members = match (members, loss) {
            (Ok(_), None) => Ok(()),
            (Ok(_), Some(loss)) => Err(Error::new(ErrorKind::Failed, loss)),
            (Err(error), loss) => Err(with_loss(error, loss)),
        };
        match (self.acknowledge_rollback(operation).await?, members) {
            (None, members) => members,
            (Some(damage), Ok(())) => Err(Error::new(ErrorKind::Failed, damage)),
            (Some(damage), Err(error)) => Err(Error { message: format!("{damage}; and {}", error.message), ..error }),
        }
    }

    /// Acknowledges the rollback once its result is known, and returns the damage that the agents have found in the old data.
    async fn acknowledge_rollback(&self, operation: &Operation) -> Result<Option<String>, Error> {
        let Some(stored) = self.view_and_operation().await?.1.filter(|stored| stored.id == operation.id) else {
            return Err(Error::new(ErrorKind::Conflict, "another operation has replaced its record; read the agents' logs for its result"));
        };
        let problems = &stored.assessment.problems;
        // An agent that has not finished may still find damage, which the next command must report.
        let is_verified = stored.members().all(|(_, has_finished)| has_finished);
        if is_verified || !problems.is_empty() {
            // A failure is harmless: without the acknowledgment, the next command only waits again.
            let _ = self.post_operation::<Operation>("confirm", json!({"id": operation.id})).await;
        }
        Ok((!problems.is_empty()).then(|| problems.join("; and ")))
    }

    /// Returns a note if the unlogged tables were emptied. Reads the store again only if the wait for `members` did not see the primary's
    /// timeline.
    async fn unlogged_loss(&self, operation: &Operation, members: &Result<Settled, Error>) -> Result<Option<&'static str>, Error> {
        let mut is_emptied = members.as_ref().ok().and_then(|settled| settled.has_emptied_unlogged_tables);
        if is_emptied.is_none() {
            let view = self.view().await?;
            is_emptied = operation.has_emptied_unlogged_tables(&view);
        }
        Ok((is_emptied == Some(true)).then_some(UNLOGGED_TABLES_EMPTIED))
    }

    /// Waits until the members are back in service. The timeout restarts while a member clones or stops: a clone has no time limit, and the
    /// agent monitors the progress of a shutdown.
    async fn await_members(&self, operation: &Operation, new_wait: impl Fn() -> Wait) -> Result<Settled, Error> {
        let mut wait = new_wait();
        loop {
            let reason = match self.view_and_operation().await {
                Ok((view, Some(current))) if current.id == operation.id => {
                    if view.members.iter().any(is_cloning_or_stopping) {
                        wait = new_wait();
                    }
                    let absent = current.members().filter(|(name, _)| view.member(&(*name).into()).is_none());
                    let delayed = if wait.elapsed() > STREAMING_GRACE { self.delayed_standbys(&view).await } else { Vec::new() };
                    let Some(reason) = unsettled(&view, &current, &delayed) else {
                        let absent = absent.map(|(name, _)| name.to_owned()).collect();
                        return Ok(Settled { absent, delayed, has_emptied_unlogged_tables: current.has_emptied_unlogged_tables(&view) });
                    };
                    reason
                }
                Ok(_) => return Ok(Settled::default()),
                Err(error) => error.message,
            };
            wait.sleep_or_fail(reason).await?;
        }
    }

    /// Returns the standbys that do not stream because of `recovery_min_apply_delay`. PostgreSQL starts its WAL receiver only after it has
    /// replayed the local WAL, and the local WAL of a new clone can contain a commit.
    async fn delayed_standbys(&self, view: &ClusterView) -> Vec<MemberName> {
        let is_detached = |member: &&Member| {
            member.record.is_running() && member.record.role() == Some(Role::Replica) && !streams(member) && !member.record.tags.nostream()
        };
        let mut delayed = Vec::new();
        for member in view.members.iter().filter(is_detached) {
            if diagnostics(&self.agents, member).await.is_some_and(|found| found.is_delaying_replay) {
                delayed.push(member.name.clone());
            }
        }
        delayed
    }
}

/// Returns the interval between two progress reports, which grows with the `elapsed` time.
pub(super) fn progress_interval(elapsed: Duration) -> Duration {
    (elapsed / 20).clamp(MIN_PROGRESS_INTERVAL, MAX_PROGRESS_INTERVAL)
}

/// The state of the cluster when the members were back in service.
#[derive(Default)]
struct Settled {
    /// The members whose agents are down.
    absent: Vec<String>,
    /// The standbys that do not stream yet because of `recovery_min_apply_delay`.
    delayed: Vec<MemberName>,
    /// Whether the unlogged tables were emptied. `None` if another operation has replaced the record.
    has_emptied_unlogged_tables: Option<bool>,
}

impl Settled {
    /// Returns a note for each member that was not streaming when the wait ended.
    fn notes(&self) -> Vec<String> {
        let absent = self.absent.iter().map(|name| format!("the agent of {name} is down; it catches up when it starts"));
        let delayed = self.delayed.iter().map(|name| format!("{name} receives no WAL until its `recovery_min_apply_delay` has passed"));
        absent.chain(delayed).collect()
    }
}

fn is_cloning_or_stopping(member: &Member) -> bool {
    [ServerState::CreatingReplica, ServerState::Stopping].iter().any(|state| member.record.state.as_deref() == Some(state.as_str()))
}

fn with_loss(error: Error, loss: Option<&str>) -> Error {
    match loss {
        Some(loss) => Error { message: format!("{}; and {loss}", error.message), ..error },
        None => error,
    }
}

fn streams(member: &Member) -> bool {
    member.record.replication_state.as_deref() == Some(STREAMING)
}

/// Returns the reason why the cluster is not yet back in service after `operation`. The `delayed` standbys need not stream yet.
fn unsettled(view: &ClusterView, operation: &Operation, delayed: &[MemberName]) -> Option<String> {
    if matches!(operation.request, Request::Rehearse { .. }) {
        let mut cleaning = operation.members().filter(|(name, has_finished)| !has_finished && view.member(&(*name).into()).is_some());
        return cleaning.next().map(|(name, _)| format!("{name} has not deleted the copy; read its log"));
    }
    let has_succeeded = operation.phase == Phase::Done;
    let is_primary = |member: &Member| member.record.role() == Some(Role::Primary) && view.leader_name() == Some(&member.name);
    for (name, has_finished) in operation.members() {
        let Some(member) = view.member(&name.into()) else { continue };
        let is_kept = matches!(&operation.request, Request::Upgrade { keep: Some(keep), .. } if keep == name);
        let stays_stopped = member.record.other.contains_key(FORMER_DATA) && (is_kept || !has_succeeded);
        let needs_no_stream = member.record.tags.nostream() || delayed.contains(&member.name) || !has_succeeded;
        let serves = member.record.is_running() && (is_primary(member) || streams(member) || needs_no_stream);
        if !(has_finished && (serves || stays_stopped)) {
            return Some(format!("{name} is not back in service; read its log"));
        }
    }
    if !view.members.iter().any(|member| is_primary(member) && member.record.is_running()) {
        return Some("the cluster has no primary".to_owned());
    }
    if operation.has_emptied_unlogged_tables(view).is_none() {
        return Some("the primary has not published its timeline".to_owned());
    }
    let config = config_of(view);
    let may_confirm = |member: &&Member| streams(member) && !member.record.tags.nosync() && !member.record.tags.nofailover();
    let candidates: Vec<&Member> =
        view.members.iter().filter(may_confirm).filter(|member| member.record.tags.replicatefrom().is_none()).collect();
    let needs_sync_standby =
        has_succeeded && config.synchronous_mode != SyncMode::Off && config.synchronous_node_count > 0 && !candidates.is_empty();
    (needs_sync_standby && !view.members.iter().any(|member| streams(member) && view.sync.lists(&member.name)))
        .then(|| "no standby is synchronous".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ctl::testing::view;

    /// Any other standby must stream. A note names the delayed one.
    #[test]
    fn running_delayed_standby_counts_as_back_in_service() {
        let operation = json!({
            "id": 1, "request": {"kind": "upgrade", "to": 18}, "phase": "done", "coordinator": "pg0", "assessment": {},
            "acknowledged": false, "members": {"pg0": "finished", "pg1": "finished"},
        });
        let operation: Operation = serde_json::from_value(operation).unwrap();
        for (state, delayed, is_settled) in [("running", "pg1", true), ("running", "pg2", false), ("stopped", "pg1", false)] {
            let standby = json!({"role": "replica", "state": state}).to_string();
            let view = view(&[("leader", "pg0"), ("members/pg0", r#"{"role": "primary", "state": "running"}"#), ("members/pg1", &standby)]);
            let expected = (!is_settled).then_some("pg1 is not back in service; read its log");
            assert_eq!(unsettled(&view, &operation, &[delayed.into()]).as_deref(), expected, "{state}, {delayed}");
        }
        let settled = Settled { delayed: vec!["pg1".into()], ..Settled::default() };
        assert_eq!(settled.notes(), ["pg1 receives no WAL until its `recovery_min_apply_delay` has passed"]);
    }
}
