//! Brings one PgBouncer to the wanted state: observes it, and runs the [steps] that follow.

use std::time::Duration;

use dcs_core::Deadline;

use super::console::{Console, ConsoleError};
use super::files::{FileError, Files};
use super::route::{Hold, Routing};
use super::steps::{self, Entry, Pauses, Progress, Step};
use crate::config::RouterSettings;

/// How long connections to the old primary may take to close before all connections of their database are dropped.
const CLOSE_GRACE: Duration = Duration::from_millis(500);
/// The longest wait for server logins before a pause.
const LONGEST_LOGIN: Duration = Duration::from_secs(10);

/// How a pass ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pass {
    /// PgBouncer is as wanted, or has stopped. In a hold, no transaction can reach the primary.
    Settled,
    /// Server connections have yet to close.
    Waiting,
    /// Something failed.
    Failed,
}

/// One PgBouncer.
#[derive(Debug)]
pub(super) struct Pooler {
    settings: RouterSettings,
    pub(super) files: Files,
    console: Option<Console>,
    pauses: Pauses,
    progress: Progress,
    /// A console that has never answered may be misconfigured, and proves no drain.
    has_connected: bool,
    needs_sync: bool,
    kill_at: Option<Deadline>,
    /// The problems of the last pass. Each is logged when it appears.
    problems: Vec<String>,
}

impl Pooler {
    pub(super) async fn new(settings: RouterSettings, files: Files) -> Result<Self, FileError> {
        let pauses = files.pauses().await?;
        Ok(Self {
            settings,
            files,
            console: None,
            pauses,
            progress: Progress::default(),
            has_connected: false,
            needs_sync: false,
            kill_at: None,
            problems: Vec::new(),
        })
    }

    /// Whether the router has paused any database.
    pub(super) fn is_paused(&self) -> bool {
        !self.pauses.paused.is_empty()
    }

    /// Runs one pass.
    pub(super) async fn reconcile(&mut self, routing: &Routing) -> Pass {
        let databases = self.settings.databases.clone();
        let entries: Vec<_> = databases.iter().map(|database| Entry::of(database, routing)).collect();
        let mut problems = Vec::new();
        match self.files.ensure_entries(&entries).await {
            Ok(true) => (self.progress, self.needs_sync) = (Progress { file_changed: true, ..Progress::default() }, true),
            Ok(false) => {}
            Err(error) => problems.push(error.to_string()),
        }
        let pass = self.drive(&entries, routing.hold.as_ref(), &mut problems).await.unwrap_or_else(|error| {
            problems.push(error.to_string());
            if self.has_connected && matches!(error, ConsoleError::Down(_)) { Pass::Settled } else { Pass::Failed }
        });
        if pass != Pass::Waiting && std::mem::take(&mut self.needs_sync) {
            problems.extend(self.files.sync().await.err().map(|error| error.to_string()));
        }
        for problem in problems.iter().filter(|problem| !self.problems.contains(problem)) {
            tracing::warn!("{problem}");
        }
        if problems.is_empty() && !self.problems.is_empty() {
            tracing::info!("PgBouncer follows the router again");
        }
        self.problems = problems;
        pass
    }

    async fn drive(&mut self, entries: &[Entry<'_>], hold: Option<&Hold>, problems: &mut Vec<String>) -> Result<Pass, ConsoleError> {
        let console = match self.console.take() {
            Some(console) => console,
            None => self.connect(problems).await?,
        };
        (self.progress.cannot_pause, self.progress.may_kill) = (false, self.kill_at.is_some_and(Deadline::has_passed));
        // Half of the drain's time is left for transactions.
        let for_logins = hold.map_or(Duration::ZERO, |hold| Deadline::at(hold.drain_by).remaining() / 2);
        let logins_by = Deadline::after(for_logins.min(LONGEST_LOGIN));
        let (mut failed, mut reloaded) = (false, false);
        let last = loop {
            let pools = console.pools(hold.is_some() || self.is_paused()).await?;
            let misrouted = entries.iter().filter(|entry| entry.is_misrouted(&pools)).map(|entry| entry.database.name.clone());
            self.progress.ignored = misrouted.filter(|name| reloaded || self.progress.ignored.contains(name)).collect();
            match steps::next(entries, &pools, &self.pauses, &self.progress) {
                Step::Pause(name) => {
                    if let Err(problem) = self.pause(&console, &name, logins_by).await? {
                        (self.progress.cannot_pause, failed) = (true, problem.is_some());
                        problems.extend(problem);
                    }
                }
                Step::MarkMoved(name) => {
                    self.pauses.moved.insert(name);
                    problems.extend(self.record().await.err());
                }
                Step::Reload => {
                    match console.run("RELOAD").await {
                        Err(refusal @ ConsoleError::Refused { .. }) => problems.push(refusal.to_string()),
                        outcome => drop(outcome?),
                    }
                    (reloaded, self.progress.file_changed) = (true, false);
                }
                Step::Kill(name) => {
                    tracing::warn!("dropping all connections of database {name}, because some still lead to the old primary");
                    console.run_on("KILL", &name).await?;
                }
                Step::Resume(name) => console.run_on("RESUME", &name).await?,
                Step::Forget(name) => {
                    self.pauses.paused.remove(&name);
                    self.pauses.moved.remove(&name);
                    problems.extend(self.record().await.err());
                }
                last @ (Step::AwaitDrain | Step::AwaitClose | Step::Done) => break last,
            }
        };
        self.console = Some(console);
        self.kill_at = (last == Step::AwaitClose).then(|| self.kill_at.unwrap_or_else(|| Deadline::after(CLOSE_GRACE)));
        let include = self.files.include.display();
        problems.extend(self.progress.ignored.iter().map(|name| {
            format!("PgBouncer did not load the route of {name}: add `%include {include}`, remove any other entry {name}, and reload it")
        }));
        Ok(match last {
            _ if failed => Pass::Failed,
            Step::Done => Pass::Settled,
            _ => Pass::Waiting,
        })
    }

    /// Logs in. After a restart of PgBouncer, any pause is the operator's.
    async fn connect(&mut self, problems: &mut Vec<String>) -> Result<Console, ConsoleError> {
        let console = Console::open(&self.settings.console).await?;
        let pgbouncer = Console::instance(&self.settings.console).await;
        if pgbouncer.is_some() && self.pauses.pgbouncer.is_some() && pgbouncer != self.pauses.pgbouncer && self.is_paused() {
            self.pauses = Pauses::default();
            problems.extend(self.record().await.err());
        }
        (self.pauses.pgbouncer, self.has_connected) = (pgbouncer, true);
        self.progress.ignored.clear();
        Ok(console)
    }

    async fn record(&self) -> Result<(), String> {
        self.files.record(&self.pauses).await.map_err(|error| error.to_string())
    }

    /// Records a pause, then makes it. The inner error is a refusal, with the problem unless the operator has paused everything.
    async fn pause(&mut self, console: &Console, name: &str, logins_by: Deadline) -> Result<Result<(), Option<String>>, ConsoleError> {
        self.pauses.paused.insert(name.to_owned());
        if let Err(problem) = self.record().await {
            return Ok(Err(Some(problem)));
        }
        match console.pause(&self.settings.console, name, logins_by).await {
            Err(refusal @ ConsoleError::Refused { .. }) => Ok(Err((!refusal.is_global_pause()).then(|| refusal.to_string()))),
            outcome => outcome.map(Ok),
        }
    }
}
