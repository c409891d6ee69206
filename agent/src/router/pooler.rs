//! Manages one include file and the PgBouncer processes that read it. New options stay in the file only if every process loads them.

use std::collections::BTreeSet;

use futures::future::join_all;

use super::files::{FileError, Files};
use super::process::{Pass, Process};
use super::route::{Drain, Routing};
use super::steps::{Entries, Wanted};
use crate::config::{Database, RouterSettings};
use crate::format::router::State;

/// The maximum number of names that a message lists.
const MAX_LISTED_NAMES: usize = 5;

/// The outcome of making PgBouncer load the configured entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Trial {
    Pending,
    Accepted,
    Rejected,
    /// PgBouncer has not loaded the working entries either, so the new options are not the cause. The trial is repeated once it does.
    Inconclusive,
}

#[derive(Debug)]
pub(super) struct Pooler {
    pub(super) files: Files,
    processes: Vec<Process>,
    configured: Entries,
    /// The last entries that PgBouncer has loaded.
    working: Entries,
    trial: Trial,
    needs_sync: bool,
    /// The state after the last pass. Each problem is logged once, when it first appears.
    pub(super) state: State,
}

impl Pooler {
    pub(super) async fn new(settings: RouterSettings, files: Files) -> Result<Self, FileError> {
        let mut processes = Vec::new();
        for (number, console) in settings.consoles.into_iter().enumerate() {
            processes.push(Process::new(console, files.pauses(number)).await?);
        }
        let working = files.working_entries(&settings.databases).await?;
        let configured: Entries = settings.databases.into_iter().collect();
        if working.by_name.contains_key(Database::ANY) && !configured.by_name.contains_key(Database::ANY) {
            tracing::warn!("the entry `*` was removed: restart PgBouncer, which otherwise keeps its last address for unlisted databases");
        }
        Ok(Self { files, processes, configured, working, trial: Trial::Pending, needs_sync: false, state: State::default() })
    }

    /// Takes over the state that `former` has kept for the same PgBouncer processes.
    pub(super) fn inherit_state(&mut self, former: &Self) {
        self.processes.iter_mut().zip(&former.processes).for_each(|(process, former)| process.inherit_state(former));
    }

    /// Whether the router has paused any database.
    pub(super) fn is_paused(&self) -> bool {
        self.processes.iter().any(Process::is_paused)
    }

    /// Whether an entry may list only one server; `None` if no console is open.
    pub(super) fn needs_one_host(&self) -> Option<bool> {
        self.processes.iter().filter_map(|process| Some(process.setup()?.needs_one_host())).max()
    }

    /// Runs one pass. Also returns the drains that are complete.
    pub(super) async fn reconcile<'a>(&mut self, routing: &'a Routing) -> (Pass, Vec<&'a Drain>) {
        let uses_configured = self.may_use_configured();
        let entries = if uses_configured { &self.configured } else { &self.working };
        let (wanted, mut problems) = (Wanted { entries, marker: &self.files.marker, routing }, Vec::new());
        match self.files.ensure_entries(wanted).await {
            Ok(true) => {
                self.needs_sync = true;
                self.processes.iter_mut().for_each(Process::note_new_file);
            }
            Ok(false) => {}
            Err(error) => problems.push(error.to_string()),
        }
        let is_trial = entries.checksum != self.working.checksum;
        let passes = join_all(self.processes.iter_mut().map(|process| process.reconcile(wanted, is_trial))).await;
        if passes.contains(&Pass::Rejected) {
            self.trial = Trial::Rejected;
            return Box::pin(self.reconcile(routing)).await;
        }
        let is_drained = |drain: &&Drain| self.processes.iter().all(|process| wanted.is_drained(&process.observed, &drain.address));
        let (drained, busy): (Vec<_>, Vec<_>) = routing.drains.iter().filter(|_| !passes.contains(&Pass::Failed)).partition(is_drained);
        let is_ignored = self.processes.iter().any(|process| process.ignored().contains(wanted.marker));
        let is_loaded = !is_ignored && routing.route.is_some() && self.is_connected();
        let mut state = self.describe(wanted);
        match self.trial {
            Trial::Pending if uses_configured && is_loaded => {
                (self.trial, self.working) = (Trial::Accepted, self.configured.clone());
                problems.extend(self.files.save_working_entries(&self.working).await.err().map(|error| error.to_string()));
            }
            Trial::Rejected if is_ignored => self.trial = Trial::Inconclusive,
            Trial::Rejected => problems.push(self.rejection()),
            Trial::Inconclusive if is_loaded => self.trial = Trial::Pending,
            _ => {}
        }
        if !self.is_paused() && std::mem::take(&mut self.needs_sync) {
            problems.extend(self.files.sync().await.err().map(|error| error.to_string()));
        }
        state.problems.extend(problems);
        log_problems(&self.state.problems, &state.problems);
        self.state = state;
        (passes.into_iter().chain(busy.first().map(|_| Pass::Waiting)).max().unwrap_or(Pass::Settled), drained)
    }

    fn is_connected(&self) -> bool {
        self.processes.iter().any(|process| process.setup().is_some())
    }

    /// Whether the configured entries may be written to the file. Options that could keep PgBouncer from starting are withheld until a
    /// running PgBouncer can verify them.
    fn may_use_configured(&self) -> bool {
        match self.trial {
            Trial::Pending => self.is_connected() || self.changed().all(Database::is_portable),
            Trial::Accepted => true,
            Trial::Rejected | Trial::Inconclusive => false,
        }
    }

    fn changed(&self) -> impl Iterator<Item = &Database> {
        self.configured.by_name.values().filter(|entry| self.working.by_name.get(&entry.name) != Some(entry))
    }

    fn rejection(&self) -> String {
        let names = list(self.changed().map(|entry| &entry.name));
        format!("PgBouncer rejected the new options of {names} and keeps the last working entries; read its log, correct them, and reload")
    }

    /// Builds the state to report from what the consoles returned in this pass.
    fn describe(&self, wanted: Wanted<'_>) -> State {
        let mut state = State { is_holding: self.is_paused() || wanted.routing.hold.is_some(), ..State::default() };
        let (mut in_session_mode, consoles) = (BTreeSet::new(), self.processes.len());
        for process in &self.processes {
            let mut problems = process.problems.clone();
            if !process.ignored().is_empty() {
                let (names, include) = (list(process.ignored().iter()), self.files.include.display());
                let remedy = format!("add `%include {include}`, remove other entries with these names, and reload it");
                problems.push(format!("PgBouncer did not load the route of {names}: {remedy}"));
            }
            let is_ambiguous = process.endpoint.socket().is_none() && process.setup().is_some_and(|setup| setup.shares_port());
            if process.listeners > consoles || (is_ambiguous && process.listeners != 1) {
                let remedy = "give each its own `unix_socket_dir`, and list those in `quorate.router.console`";
                problems
                    .push(format!("the router cannot reach every PgBouncer process that shares the port with `so_reuseport`: {remedy}"));
            }
            let prefix = if consoles > 1 { format!("{}: ", process.endpoint) } else { String::new() };
            state.problems.extend(problems.iter().map(|problem| format!("{prefix}{problem}")));
            let Some(setup) = process.setup() else { continue };
            let retry = setup.get("server_login_retry").parse::<f64>().unwrap_or_default();
            state.login_retry_seconds = state.login_retry_seconds.max(retry.ceil() as u64);
            let mut routes = BTreeSet::new();
            for (entry, pool) in wanted.entries.by_name.values().filter_map(|entry| Some((entry, process.observed.pools.get(&entry.name)?)))
            {
                routes.extend(pool.address.as_ref().map(|address| (entry.read_only, address)));
                if pool.mode == "session" || (pool.mode.is_empty() && setup.get("pool_mode") == "session") {
                    in_session_mode.insert(&entry.name);
                }
            }
            for (read_only, address) in routes {
                if read_only { &mut state.reads } else { &mut state.writes }.extend(address.servers());
            }
        }
        State { in_session_mode: list(in_session_mode.into_iter()), ..state }
    }
}

fn list<'a>(mut names: impl Iterator<Item = &'a String>) -> String {
    let first = names.by_ref().take(MAX_LISTED_NAMES).map(String::as_str).collect::<Vec<_>>().join(", ");
    match names.count() {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

fn log_problems(before: &[String], now: &[String]) {
    for problem in now.iter().filter(|problem| !before.contains(problem)) {
        tracing::warn!("{problem}");
    }
    if now.is_empty() && !before.is_empty() {
        tracing::info!("PgBouncer follows the router again");
    }
}
