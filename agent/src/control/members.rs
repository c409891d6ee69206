//! Operations on one member: restart, reinitialize and reload.

use std::time::Duration;

use dcs_core::model::{Member, Role, ScheduledTime, ServerState};
use http::Method;
use serde_json::{Map, json};
use tokio::time::{Instant, sleep};

use super::agents::Answer;
use super::client::{Client, STEP_TIMEOUT};
use super::error::{Error, ErrorKind};
use super::requests::POLL_INTERVAL;
use super::settle::OtherAgents;
use crate::format::status::Status;

/// A member that spends this long without data and without a running copy has failed to clone. After a successful copy, a member is in
/// that state only briefly.
const NO_DATA_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a client without a timeout waits for a member that does not respond. Its agent may be restarting.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The conditions of a restart. The default has none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[must_use]
pub struct Restart {
    pub(crate) pending: bool,
    pub(crate) older_than: Option<String>,
    pub(crate) timeout: Option<String>,
}

impl Restart {
    /// Restarts only if a changed parameter requires a restart.
    pub fn if_pending(self) -> Self {
        Self { pending: true, ..self }
    }

    /// Restarts only if the running server is older than `version`, such as `17.4`.
    pub fn if_older_than(self, version: impl Into<String>) -> Self {
        Self { older_than: Some(version.into()), ..self }
    }

    /// Fails over if a primary takes longer than this to start. The default is `primary_start_timeout`.
    pub fn start_timeout(self, timeout: Duration) -> Self {
        Self { timeout: Some(timeout.as_secs().max(1).to_string()), ..self }
    }
}

/// The options for reinitializing a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[must_use]
pub struct Reinitialize {
    pub(crate) force: bool,
    pub(crate) from_leader: bool,
}

impl Reinitialize {
    /// Cancels a task that the member is running.
    pub fn cancel_running_task(self) -> Self {
        Self { force: true, ..self }
    }

    /// Copies the leader with `pg_basebackup`, whatever methods are configured.
    pub fn copy_leader(self) -> Self {
        Self { from_leader: true, ..self }
    }
}

/// The result of a reload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reloaded {
    /// The agent has applied its files.
    Applied,
    /// The agent will reload its files, but does not report the result, because it is Patroni.
    Scheduled,
}

/// Converts a version to the number in `server_version`. The format is `X.Y` since PostgreSQL 10, and `X.Y.Z` before.
pub(crate) fn version_number(version: &str) -> Result<u64, Error> {
    let parts: Option<Vec<u32>> = version.split('.').map(|part| part.trim().parse().ok()).collect();
    let problem = match parts.as_deref() {
        None => format!("Invalid PostgreSQL version: {version}"),
        Some([major, minor]) if *major >= 10 => return Ok(u64::from(*major) * 10_000 + u64::from(*minor)),
        Some([first, second, minor]) => return Ok(u64::from(*first) * 10_000 + u64::from(*second) * 100 + u64::from(*minor)),
        Some(_) => format!("Invalid PostgreSQL version format: X.Y or X.Y.Z is accepted: {version}"),
    };
    Err(Error::new(ErrorKind::Invalid, problem))
}

/// A member's progress towards running its new server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Progress {
    Running,
    /// The member is copying the data, which has no time limit.
    Copying,
    /// PostgreSQL is stopping or replaying WAL, or the agent is removing or syncing data.
    Working,
    Waiting,
    Failed(&'static str),
}

/// Evaluates the successive statuses of a member that restarts or reinitializes its server.
#[derive(Clone, Debug, Default)]
struct NewServer {
    /// The start time of the server that must be replaced.
    former_start: Option<String>,
    /// Whether a failed start may still be that of the former server.
    may_show_former_failure: bool,
    without_data: Duration,
}

impl NewServer {
    /// Creates the tracker for a reinitialization. `before` is the member's status before the request.
    fn replacing(before: &Status) -> Self {
        let former_start = before.postmaster_start_time.clone();
        Self { former_start, may_show_former_failure: before.has_failed_to_start(), without_data: Duration::ZERO }
    }

    /// Evaluates the next `status`, which was requested `interval` after the previous one.
    fn observe(&mut self, status: &Status, interval: Duration) -> Progress {
        let state = status.state().parse();
        if matches!(state, Ok(ServerState::CreatingReplica)) {
            self.may_show_former_failure = false;
            return Progress::Copying;
        }
        let is_without_data = status.role() == Some(Role::Uninitialized);
        // The time to remove the old data or to sync the copy depends on the data size, so it does not count towards the timeout.
        if is_without_data && status.has_task() {
            return Progress::Working;
        }
        if is_without_data {
            self.without_data += interval;
        }
        let is_former = self.former_start.is_some() && self.former_start == status.postmaster_start_time;
        match state {
            Ok(ServerState::Running) if !is_former => Progress::Running,
            Ok(ServerState::Running) if status.has_no_task() => Progress::Failed("has kept its data; read its log"),
            Ok(ServerState::StartFailed | ServerState::RestartFailed) if !self.may_show_former_failure => {
                Progress::Failed("could not start PostgreSQL; read its log")
            }
            _ if self.without_data >= NO_DATA_TIMEOUT => Progress::Failed("could not copy the data, and keeps trying; read its log"),
            Ok(ServerState::Stopping | ServerState::Starting) => Progress::Working,
            _ => Progress::Waiting,
        }
    }
}

/// A member that is expected to run a new server.
pub(crate) struct AwaitedServer {
    pub(crate) member: Member,
    server: NewServer,
    responded_at: Instant,
    /// When the member was last seen in a step whose duration depends on the data size.
    progressed_at: Instant,
}

impl AwaitedServer {
    /// `before` is the member's status before the request, or the default if the former server has already stopped.
    pub(crate) fn new(member: Member, before: &Status) -> Self {
        Self { member, server: NewServer::replacing(before), responded_at: Instant::now(), progressed_at: Instant::now() }
    }
}

impl Client {
    /// Restarts the server of `member`, and waits until it runs.
    pub async fn restart(&self, member: &str, restart: Restart) -> Result<(), Error> {
        let names = [member.to_owned()];
        let member = self.member(member).await?;
        if restart.pending {
            self.settle_config(&names, OtherAgents::before_pending_restart(std::slice::from_ref(&member))).await?;
        }
        self.restart_member(&member, &restart).await?;
        self.await_member_keys(&names).await;
        Ok(())
    }

    /// Replaces the data of the replica `member` with a new copy, and waits until its server runs. The copy itself has no time limit.
    pub async fn reinitialize(&self, member: &str, options: Reinitialize) -> Result<(), Error> {
        let names = [member.to_owned()];
        let member = self.member(member).await?;
        let before = self.status(&member).await?;
        self.request_reinitialize(&member, options).await?;
        self.await_server(AwaitedServer::new(member, &before)).await?;
        self.await_member_keys(&names).await;
        Ok(())
    }

    /// Makes the agent of `member` reload its files. Fails with [`ErrorKind::Invalid`] if the agent cannot apply them.
    pub async fn reload(&self, member: &str) -> Result<Reloaded, Error> {
        self.request_reload(&self.member(member).await?, true).await
    }

    pub(super) async fn member(&self, name: &str) -> Result<Member, Error> {
        let unknown = || Error::new(ErrorKind::UnknownMember, format!("{name} is not a member of cluster {}", self.name));
        self.existing_view().await?.member(&name.into()).cloned().ok_or_else(unknown)
    }

    /// Requests a restart, and returns the response.
    pub(crate) async fn request_restart(&self, member: &Member, restart: &Restart, at: Option<ScheduledTime>) -> Result<Answer, Error> {
        let fields = [
            ("restart_pending", json!(restart.pending.then_some(true))),
            ("postgres_version", json!(restart.older_than)),
            ("schedule", json!(at.map(|at| at.to_string()))),
            ("timeout", json!(restart.timeout)),
        ];
        let body: Map<_, _> =
            fields.into_iter().filter(|(_, value)| !value.is_null()).map(|(key, value)| (key.to_owned(), value)).collect();
        self.send(member, Method::POST, "restart", Some(&body.into())).await
    }

    /// Restarts the member's server and waits until it runs.
    pub(super) async fn restart_member(&self, member: &Member, restart: &Restart) -> Result<(), Error> {
        match self.request_restart(member, restart, None).await {
            Err(error) if error.kind == ErrorKind::Unfinished && error.status.is_some() => {
                self.await_server(AwaitedServer::new(member.clone(), &Status::default())).await
            }
            outcome => outcome.map(drop),
        }
    }

    pub(crate) async fn request_reinitialize(&self, member: &Member, options: Reinitialize) -> Result<(), Error> {
        let body = json!({ "force": options.force, "from_leader": options.from_leader });
        self.send(member, Method::POST, "reinitialize", Some(&body)).await.map(drop)
    }

    /// Waits until the member runs its new server.
    async fn await_server(&self, mut awaited: AwaitedServer) -> Result<(), Error> {
        let name = awaited.member.name.clone();
        let named = |error: Error| Error { message: format!("{name}: {}", error.message), ..error };
        while !self.poll_server(&mut awaited, POLL_INTERVAL).await.map_err(named)? {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns whether the member runs its new server, or the reason to stop waiting for it. `interval` is the time between two calls.
    ///
    /// A running copy has no time limit. Unless the client has a timeout, neither has a shutdown or WAL replay.
    pub(crate) async fn poll_server(&self, awaited: &mut AwaitedServer, interval: Duration) -> Result<bool, Error> {
        let is_overdue = awaited.progressed_at.elapsed() >= self.limit.unwrap_or(STEP_TIMEOUT);
        let status = match self.status(&awaited.member).await {
            Ok(status) => status,
            Err(error) => {
                let has_timed_out = if self.limit.is_some() { is_overdue } else { awaited.responded_at.elapsed() >= UNREACHABLE_TIMEOUT };
                return if has_timed_out { Err(Error::new(ErrorKind::Unfinished, error.message)) } else { Ok(false) };
            }
        };
        awaited.responded_at = Instant::now();
        match awaited.server.observe(&status, interval) {
            Progress::Running => return Ok(true),
            Progress::Failed(problem) => return Err(Error::new(ErrorKind::Failed, format!("it {problem}"))),
            Progress::Copying => awaited.progressed_at = Instant::now(),
            Progress::Working if self.limit.is_none() => awaited.progressed_at = Instant::now(),
            Progress::Working | Progress::Waiting if is_overdue => {
                let problem = format!("it has no new server, and is in the state `{}`; read its log", status.state());
                return Err(Error::new(ErrorKind::Unfinished, problem));
            }
            Progress::Working | Progress::Waiting => {}
        }
        Ok(false)
    }

    /// Discards the member's scheduled restart.
    pub(crate) async fn flush_restart(&self, member: &Member) -> Result<(), Error> {
        let response = self.call(member, Method::DELETE, Some("restart"), None).await?;
        if response.status < 400 { Ok(()) } else { Err(response.into()) }
    }

    /// Returns the member's response to a request for its published URL.
    pub(crate) async fn published_status(&self, member: &Member) -> Result<Answer, Error> {
        self.call(member, Method::GET, None, None).await
    }

    /// Makes the member's agent reload its files. With `wait`, an agent that supports it reports the result.
    pub(crate) async fn request_reload(&self, member: &Member, wait: bool) -> Result<Reloaded, Error> {
        let response = self.send(member, Method::POST, if wait { "reload?wait=true" } else { "reload" }, None).await?;
        Ok(if response.status == 202 { Reloaded::Scheduled } else { Reloaded::Applied })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each row has the status before the request, the statuses after it, and the expected result for the last one.
    #[test]
    fn reinitialization_completes_only_when_new_server_runs() {
        let running =
            |start: &str, task: Option<&str>| json!({"state": "running", "postmaster_start_time": start, "quorate": {"task": task}});
        let state = |state: &str| json!({"state": state, "role": "replica"});
        let typed = |status: &serde_json::Value| serde_json::from_value::<Status>(status.clone()).unwrap();
        let old = running("old", None);
        let empty = json!({"state": "stopped", "role": "uninitialized"});
        let copying = json!({"state": "creating replica", "role": "uninitialized"});
        for (before, after, expected) in [
            (&old, vec![running("old", Some("reinitialize"))], "Waiting"),
            (&old, vec![json!({"state": "running", "postmaster_start_time": "old"})], "Waiting"),
            (&old, vec![old.clone()], "has kept its data"),
            (&old, vec![copying.clone(); 100], "Copying"),
            (&old, vec![json!({"state": "stopped", "role": "uninitialized", "quorate": {"task": "reinitialize"}}); 100], "Working"),
            (&old, vec![copying.clone(), empty.clone()], "Waiting"),
            (&old, vec![empty.clone(), copying.clone(), empty.clone(), empty.clone()], "could not copy"),
            (&old, vec![copying.clone(), empty.clone(), state("starting")], "Working"),
            (&old, vec![copying.clone(), empty.clone(), running("new", None)], "Running"),
            (&old, vec![state("start failed")], "could not start"),
            (&state("start failed"), vec![state("start failed")], "Waiting"),
            (&state("start failed"), vec![copying.clone(), state("start failed")], "could not start"),
        ] {
            let mut server = NewServer::replacing(&typed(before));
            let verdicts = Vec::from_iter(after.iter().map(|status| server.observe(&typed(status), Duration::from_secs(10))));
            assert!(format!("{:?}", verdicts.last()).contains(expected), "{after:?}: {verdicts:?}");
        }
    }

    #[test]
    fn version_has_two_parts_since_10_and_three_before() {
        for (good, number) in [("10.1", 100_001), ("17.0", 170_000), ("9.5.2", 90_502)] {
            assert_eq!(version_number(good).ok(), Some(number), "{good}");
        }
        for (bad, message) in [
            ("a.b", "Invalid PostgreSQL version: a.b"),
            ("", "Invalid PostgreSQL version: "),
            ("9.6", "Invalid PostgreSQL version format: X.Y or X.Y.Z is accepted: 9.6"),
            ("10", "Invalid PostgreSQL version format: X.Y or X.Y.Z is accepted: 10"),
        ] {
            assert_eq!(version_number(bad).map_err(|failure| failure.to_string()), Err(message.to_owned()));
        }
    }
}
