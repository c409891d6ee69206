//! Brings one PgBouncer process to the wanted state: observes the process, and runs the necessary [steps].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dcs_core::Deadline;
use ha_engine::postgres::pipeline::Endpoint;

use super::console::{ALL_PAUSED, Console, ConsoleError, Setup, command};
use super::files::{FileError, PauseFile};
use super::probes::{self, Prober};
use super::steps::{self, Observed, Pauses, Pool, Progress, Server, Step, Wanted};
use crate::certificates::{self, Changes};
use crate::config::Database;

/// The maximum wait for server logins before a pause: during a drain, while writers wait for a new route, and in all other cases.
const LOGIN_WAIT_IN_DRAIN: Duration = Duration::from_secs(10);
const LOGIN_WAIT_WHILE_HELD: Duration = Duration::from_secs(1);
const LOGIN_WAIT: Duration = Duration::from_secs(2);
/// The setting that is lowered to 1 before a pause. A busy pool then starts no new login, and keeps its connections.
const LIMIT_SETTING: &str = "max_db_connections";
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The interval between two reads of PgBouncer's settings.
const SETUP_PERIOD: Duration = Duration::from_secs(3);
/// The number of sessions to open per process after a change, if several processes share the console's port. Each session reaches a random
/// process, so this many are likely to reach all of them.
const SESSIONS_PER_PROCESS: usize = 16;

/// The result of a pass, ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Pass {
    /// PgBouncer is in the wanted state, or has stopped.
    Settled,
    /// A console command or a file operation failed.
    Failed,
    /// Work is still in progress, so the next pass should run soon.
    Waiting,
    /// PgBouncer has not loaded new options. Its databases are still paused.
    Rejected,
}

/// One PgBouncer process.
#[derive(Debug)]
pub(super) struct Process {
    pub(super) endpoint: Endpoint,
    console: Option<Console>,
    record: PauseFile,
    pauses: Pauses,
    progress: Progress,
    prober: Prober,
    is_all_paused: bool,
    /// Whether a login has ever succeeded. Otherwise the console may be misconfigured, so a refused connection does not prove a drain.
    has_connected: bool,
    /// Whether any connection may lead to a server that was removed from the route.
    may_be_stranded: bool,
    next_setup: Deadline,
    certificates: Changes,
    next_certificate_check: Deadline,
    /// The number of console sessions opened since the include file changed.
    session_count: usize,
    /// The number of processes that listen on this PgBouncer's port with `so_reuseport`.
    pub(super) listeners: usize,
    /// The last observation; empty if the console failed.
    pub(super) observed: Observed,
    /// The problems of the last pass.
    pub(super) problems: Vec<String>,
}

impl Process {
    pub(super) async fn new(endpoint: Endpoint, record: PauseFile) -> Result<Self, FileError> {
        Ok(Self {
            endpoint,
            console: None,
            pauses: record.read().await?,
            record,
            progress: Progress::default(),
            prober: Prober::default(),
            is_all_paused: false,
            has_connected: false,
            may_be_stranded: true,
            next_setup: Deadline::after(Duration::ZERO),
            certificates: Changes::default(),
            next_certificate_check: Deadline::after(Duration::ZERO),
            session_count: 0,
            listeners: 0,
            observed: Observed::default(),
            problems: Vec::new(),
        })
    }

    /// Takes over the state of the certificate watch from `former`.
    pub(super) fn inherit_state(&mut self, former: &Self) {
        self.certificates = former.certificates.clone();
        self.progress.has_new_certificates = former.progress.has_new_certificates;
    }

    /// Whether the router has paused any database.
    pub(super) fn is_paused(&self) -> bool {
        !self.pauses.paused.is_empty()
    }

    /// Returns PgBouncer's version and settings, or `None` if no session is open.
    pub(super) fn setup(&self) -> Option<&Setup> {
        self.console.as_ref().map(|console| &console.setup)
    }

    /// Returns the entries that PgBouncer has not loaded.
    pub(super) fn ignored(&self) -> &BTreeSet<String> {
        &self.progress.ignored
    }

    pub(super) fn note_new_file(&mut self) {
        (self.progress, self.session_count) = (Progress::default(), 0);
    }

    /// Runs one pass. `is_trial` means that the caller has working options to fall back to.
    pub(super) async fn reconcile(&mut self, wanted: Wanted<'_>, is_trial: bool) -> Pass {
        self.problems.clear();
        self.drive(wanted, is_trial).await.unwrap_or_else(|error| {
            self.problems.push(error.to_string());
            self.observed = Observed::default();
            if self.has_connected && matches!(error, ConsoleError::Down(_)) { Pass::Settled } else { Pass::Failed }
        })
    }

    async fn drive(&mut self, wanted: Wanted<'_>, is_trial: bool) -> Result<Pass, ConsoleError> {
        let is_idle = !self.is_paused() && wanted.routing.hold.is_none();
        let must_reconnect =
            is_idle && self.endpoint.socket().is_none() && self.listeners > 1 && self.session_count < SESSIONS_PER_PROCESS * self.listeners;
        let mut console = match self.console.take().filter(|_| !must_reconnect) {
            Some(console) => console,
            None => self.connect().await?,
        };
        if is_idle && self.next_setup.has_passed() {
            console.read_setup().await?;
            let shared = console.setup.get("listen_port").parse().ok().filter(|_| console.setup.shares_port());
            self.listeners = if let Some(port) = shared { probes::listeners(port).await } else { 0 };
            self.next_setup = Deadline::after(SETUP_PERIOD);
        }
        if is_idle && self.next_certificate_check.has_passed() {
            if self.certificates.check(console.setup.tls_files()).await {
                tracing::info!("the certificate files of PgBouncer have changed: reloading it");
                self.progress.has_new_certificates = true;
            }
            self.next_certificate_check = Deadline::after(certificates::PERIOD);
        }
        (self.progress.cannot_pause, self.progress.has_dropped) = (false, false);
        let mut has_reloaded = false;
        let pass = loop {
            if let Some(limit) = self.pauses.limit {
                self.run(&mut console, &[format!("SET {LIMIT_SETTING} = {limit}")]).await?;
                self.pauses.limit = None;
            }
            self.observe(&mut console, wanted, has_reloaded).await?;
            if is_trial && self.progress.ignored.contains(wanted.marker) {
                break Pass::Rejected;
            }
            match steps::next(wanted, &self.observed, &self.pauses, &self.progress) {
                Step::Pause { names, abandon } => self.pause(&mut console, wanted, names, &abandon).await?,
                Step::MarkMoved(names) => {
                    self.pauses.moved.extend(names);
                    self.save().await;
                }
                Step::Reload => {
                    // PgBouncer may refuse unusable certificate files. Their next change triggers another attempt.
                    self.progress.has_new_certificates = false;
                    self.run(&mut console, &["RELOAD".to_owned()]).await?;
                    (has_reloaded, self.may_be_stranded) = (true, true);
                }
                Step::Drop(servers) => self.drop_connections(&mut console, &servers).await?,
                Step::Resume(names) => {
                    let commands: Vec<String> = names.iter().map(|name| command("RESUME", name)).collect();
                    if let Some(refusal) = console.run(&commands).await?.pop_first() {
                        return Err(ConsoleError::Failed(refusal));
                    }
                    self.is_all_paused &= !names.contains(Database::ANY);
                }
                Step::Forget(names) => {
                    (self.pauses.paused, self.pauses.moved) = (&self.pauses.paused - &names, &self.pauses.moved - &names);
                    self.save().await;
                }
                Step::Done if self.progress.cannot_pause && !self.problems.is_empty() => break Pass::Failed,
                Step::Done if !must_reconnect => break Pass::Settled,
                Step::Done | Step::AwaitProbe => break Pass::Waiting,
            }
        };
        self.console = Some(console);
        Ok(pass)
    }

    async fn observe(&mut self, console: &mut Console, wanted: Wanted<'_>, has_reloaded: bool) -> Result<(), ConsoleError> {
        let mut seen =
            Observed { pools: console.pools().await?, reload_affects_all: console.setup.reload_affects_all(), ..Observed::default() };
        let any = Pool { paused: self.is_all_paused, ..seen.pools.get(wanted.marker).cloned().unwrap_or_default() };
        seen.pools.insert(Database::ANY.to_owned(), any);
        if self.may_be_stranded || self.is_paused() || !wanted.routing.drains.is_empty() {
            seen.servers = console.servers().await?;
        }
        if !seen.servers.is_empty() {
            seen.names = console.names().await?;
        }
        let mut peers = BTreeMap::new();
        for (_, server, may_write) in wanted.stranded(&seen, &self.pauses) {
            *peers.entry(server.peer).or_default() |= may_write;
        }
        (seen.probes, self.may_be_stranded) = (self.prober.results(&peers), seen.servers.iter().any(|server| server.is_obsolete));
        let outdated = wanted.outdated(&seen);
        self.progress.ignored = if has_reloaded { outdated } else { &outdated & &self.progress.ignored };
        self.observed = seen;
        Ok(())
    }

    /// Logs in to the console. If PgBouncer has restarted, the recorded pauses are discarded: any current pause is the operator's.
    async fn connect(&mut self) -> Result<Console, ConsoleError> {
        let mut console = Console::open(&self.endpoint).await?;
        let pgbouncer = probes::instance(&self.endpoint).await;
        if pgbouncer.is_some() && self.pauses.pgbouncer.is_some() && pgbouncer != self.pauses.pgbouncer && self.is_paused() {
            self.pauses = Pauses::default();
            self.save().await;
        }
        self.is_all_paused = self.pauses.paused.contains(Database::ANY) && console.is_all_paused().await?;
        (self.pauses.pgbouncer, self.has_connected, self.may_be_stranded) = (pgbouncer, true, true);
        self.session_count += 1;
        self.progress.ignored.clear();
        Ok(console)
    }

    async fn save(&mut self) -> bool {
        self.record.write(&self.pauses).await.map_err(|error| self.problems.push(error.to_string())).is_ok()
    }

    /// Runs `commands` and returns whether PgBouncer accepted all. A refusal is reported unless the operator has paused all databases.
    async fn run(&mut self, console: &mut Console, commands: &[String]) -> Result<bool, ConsoleError> {
        let refusals = console.run(commands).await?;
        let refusal = refusals.iter().find(|refusal| *refusal != ALL_PAUSED).zip(commands.first());
        self.problems.extend(refusal.map(|(refusal, command)| format!("PgBouncer refused `{command}`: {refusal}")));
        Ok(refusals.is_empty())
    }

    /// Records the pauses, then pauses the databases. PgBouncer rejects clients after `PAUSE` has aborted a server login, so this first
    /// lowers the connection limit to stop new logins, and waits for those in progress. The caller restores the limit.
    async fn pause(
        &mut self,
        console: &mut Console,
        wanted: Wanted<'_>,
        mut names: BTreeSet<String>,
        abandon: &BTreeSet<String>,
    ) -> Result<(), ConsoleError> {
        let login_deadline =
            Deadline::after(match wanted.routing.drains.iter().map(|drain| Deadline::at(drain.deadline).remaining()).max() {
                _ if self.is_paused() || !abandon.is_empty() => LOGIN_WAIT_WHILE_HELD,
                // Half of the drain's time is left for transactions.
                Some(left) => (left / 2).clamp(LOGIN_WAIT_WHILE_HELD, LOGIN_WAIT_IN_DRAIN),
                None => LOGIN_WAIT,
            });
        // The operator's pause must not be recorded as the router's.
        if names.contains(Database::ANY) && console.is_all_paused().await? {
            self.progress.cannot_pause = true;
            return Ok(());
        }
        self.pauses.paused.extend(names.iter().cloned());
        console.read_setup().await?;
        // A limit of 1 may have been set by another cluster's router, which will restore the real value.
        self.pauses.limit = console.setup.get(LIMIT_SETTING).parse().ok().filter(|limit| *limit >= 0 && *limit != 1);
        self.progress.cannot_pause = !self.save().await;
        if self.pauses.limit.is_some() && !self.progress.cannot_pause {
            self.run(console, &[format!("SET {LIMIT_SETTING} = 1")]).await?;
        }
        // Entries with a login in progress since the start. Nothing is paused until these end, so a slow login delays no other client.
        let mut slow = names.clone();
        while !names.is_empty() && !self.progress.cannot_pause {
            let entry_of = |database| if wanted.entries.by_name.contains_key(&database) { database } else { Database::ANY.to_owned() };
            let logins = if login_deadline.has_passed() { BTreeSet::new() } else { console.logins().await? };
            let busy: BTreeSet<String> = logins.into_iter().map(entry_of).filter(|name| !abandon.contains(name)).collect();
            slow.retain(|name| busy.contains(name));
            // PgBouncer refuses further pauses once all databases are paused, so `*` is last. Small batches keep the login list current.
            let is_ready = |name: &&String| {
                slow.is_empty() && !busy.contains(*name) && (*name != Database::ANY || (names.len() == 1 && busy.is_empty()))
            };
            let ready: Vec<String> = names.iter().filter(is_ready).take(128).cloned().collect();
            if ready.is_empty() {
                tokio::time::sleep(POLL_INTERVAL).await;
            } else if self.run(console, &ready.iter().map(|name| command("PAUSE", name)).collect::<Vec<_>>()).await? {
                self.is_all_paused |= ready == [Database::ANY];
                ready.iter().for_each(|name| _ = names.remove(name));
            } else {
                self.progress.cannot_pause = true;
            }
        }
        Ok(())
    }

    /// Disconnects the clients of `servers`. Before version 1.24, this disconnects all clients of the affected databases.
    async fn drop_connections(&mut self, console: &mut Console, servers: &[Server]) -> Result<(), ConsoleError> {
        self.progress.has_dropped = true;
        let clients = if console.setup.can_kill_clients() { console.clients().await? } else { BTreeMap::new() };
        let commands: Vec<String> =
            servers.iter().filter_map(|server| clients.get(&server.id)).map(|id| format!("KILL_CLIENT {id}")).collect();
        if !commands.is_empty() {
            tracing::warn!("disconnecting {} clients whose transactions are on a lost server", commands.len());
            // Refusals are ignored, because a client may have disconnected in the meantime.
            console.run(&commands).await?;
        }
        let others = servers.iter().filter(|server| !clients.contains_key(&server.id));
        for (database, peer) in others.map(|server| (&server.database, server.peer)).collect::<BTreeMap<_, _>>() {
            // `KILL` is refused while all databases are paused, and it pauses its own database. The temporary resume is safe, because
            // PgBouncer serves no client in the middle of a batch.
            let if_all_paused = |verb: &str| self.is_all_paused.then(|| verb.to_owned());
            let resume = (!self.observed.is_paused(database)).then(|| command("RESUME", database));
            let commands: Vec<String> =
                [if_all_paused("RESUME"), Some(command("KILL", database)), resume, if_all_paused("PAUSE")].into_iter().flatten().collect();
            if self.run(console, &commands).await? {
                tracing::warn!("dropped all connections of database {database}, because some led to the lost server {peer}");
            }
        }
        Ok(())
    }
}
