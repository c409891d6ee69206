//! Operations on one member: restart, reinitialize and reload.

use std::time::Duration;

use dcs_core::model::{Member, Role, ScheduledTime, ServerState};
use http::Method;
use serde_json::{Map, Value, json};

use super::error::{Error, ErrorKind};
use super::session::{POLL_INTERVAL, Session};
use crate::format::status_json::Status;

/// A member that spends this long without data and without a running copy has failed to clone. After a successful copy, a member is in
/// that state only briefly.
const NO_DATA_TIMEOUT: Duration = Duration::from_secs(30);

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
    /// The agent will reload its files, but does not report the result, because it is Patroni or an older Quorate.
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
pub(crate) enum Progress {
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
pub(crate) struct NewServer {
    /// The start time of the server that must be replaced.
    former_start: Option<Value>,
    /// Whether a failed start may still be that of the former server.
    may_show_former_failure: bool,
    without_data: Duration,
}

impl NewServer {
    /// Creates the tracker for a reinitialization. `before` is the member's status before the request.
    pub(crate) fn replacing(before: &Value) -> Self {
        let former_start = Some(before["postmaster_start_time"].clone()).filter(|time| !time.is_null());
        Self { former_start, may_show_former_failure: Status(before).has_failed_to_start(), without_data: Duration::ZERO }
    }

    /// Evaluates the next `status`, which was requested `interval` after the previous one.
    pub(crate) fn observe(&mut self, status: &Value, interval: Duration) -> Progress {
        let state = Status(status).state().parse();
        if matches!(state, Ok(ServerState::CreatingReplica)) {
            self.may_show_former_failure = false;
            return Progress::Copying;
        }
        let is_without_data = status["role"] == Role::Uninitialized.as_str();
        // The time to remove the old data or to sync the copy depends on the data size, so it does not count towards the timeout.
        if is_without_data && Status(status).has_task() {
            return Progress::Working;
        }
        if is_without_data {
            self.without_data += interval;
        }
        let is_former = self.former_start.as_ref() == Some(&status["postmaster_start_time"]);
        match state {
            Ok(ServerState::Running) if !is_former => Progress::Running,
            Ok(ServerState::Running) if Status(status).has_no_task() => Progress::Failed("has kept its data; read its log"),
            Ok(ServerState::StartFailed | ServerState::RestartFailed) if !self.may_show_former_failure => {
                Progress::Failed("could not start PostgreSQL; read its log")
            }
            _ if self.without_data >= NO_DATA_TIMEOUT => Progress::Failed("could not copy the data, and keeps trying; read its log"),
            Ok(ServerState::Stopping | ServerState::Starting) => Progress::Working,
            _ => Progress::Waiting,
        }
    }
}

impl Session<'_> {
    pub(super) async fn member(self, name: &str) -> Result<Member, Error> {
        let unknown = || Error::new(ErrorKind::UnknownMember, format!("{name} is not a member of cluster {}", self.cluster.name));
        self.cluster.existing_view().await?.member(&name.into()).cloned().ok_or_else(unknown)
    }

    /// Requests a restart, and returns the response.
    pub(crate) async fn request_restart(
        self,
        member: &Member,
        restart: &Restart,
        at: Option<ScheduledTime>,
    ) -> Result<super::agents::Answer, Error> {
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
    pub(super) async fn restart(self, member: &Member, restart: &Restart) -> Result<(), Error> {
        match self.request_restart(member, restart, None).await {
            Err(error) if error.kind == ErrorKind::Unfinished && error.status.is_some() => {
                self.await_server(member, NewServer::default()).await
            }
            outcome => outcome.map(drop),
        }
    }

    pub(crate) async fn request_reinitialize(self, member: &Member, options: Reinitialize) -> Result<(), Error> {
        let body = json!({ "force": options.force, "from_leader": options.from_leader });
        self.send(member, Method::POST, "reinitialize", Some(&body)).await.map(drop)
    }

    /// Reinitializes the member and waits until its new server runs.
    pub(super) async fn reinitialize(self, member: &Member, options: Reinitialize) -> Result<(), Error> {
        let before = self.status(member).await?;
        self.request_reinitialize(member, options).await?;
        self.await_server(member, NewServer::replacing(&before)).await
    }

    /// Waits until the member runs its new server. A running copy has no time limit.
    async fn await_server(self, member: &Member, mut server: NewServer) -> Result<(), Error> {
        let name = &member.name;
        let mut wait = self.wait();
        loop {
            let status = match self.status(member).await {
                Ok(status) => status,
                // Its agent may be restarting.
                Err(error) => {
                    wait.sleep_or_fail(error).await?;
                    continue;
                }
            };
            match server.observe(&status, POLL_INTERVAL) {
                Progress::Running => return Ok(()),
                Progress::Copying => wait = self.wait(),
                Progress::Working | Progress::Waiting => {}
                Progress::Failed(problem) => return Err(Error::new(ErrorKind::Failed, format!("{name} {problem}"))),
            }
            wait.sleep_or_fail(format!("{name} is in the state `{}`", Status(&status).state())).await?;
        }
    }

    /// Makes the member's agent reload its files. With `wait`, an agent that supports it reports the result.
    pub(crate) async fn reload(self, member: &Member, wait: bool) -> Result<Reloaded, Error> {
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
            let mut server = NewServer::replacing(before);
            let verdicts = Vec::from_iter(after.iter().map(|status| server.observe(status, Duration::from_secs(10))));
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
