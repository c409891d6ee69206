//! Derives a health verdict from rounds of probes. The code does no I/O, and takes the time as an argument.

use std::time::Duration;

use dcs_core::Moment;
use dcs_core::model::{Lsn, Role};

use super::{Health, Level, Probe, Probes, Stage};
use crate::settings::HealthPolicy;

/// The time between two rounds of probes.
pub(crate) const PERIOD: Duration = Duration::from_secs(2);
/// How long a crash counts towards `quorate.max_crashes`.
const CRASH_WINDOW: Duration = Duration::from_secs(600);

/// The state of the storage in one round of probes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Storage {
    /// The storage probe completed.
    Responsive,
    /// The storage probe did not complete, but other writes did.
    Slow,
    /// No write completed.
    Stalled,
}

/// How long a probe has failed to complete. It adds up rounds, because time in which the agent or the storage stood still is no evidence.
#[derive(Clone, Copy, Debug, Default)]
struct Delay {
    /// The time since the probe first failed to complete, or `None` if it completed in the last round.
    waiting: Option<Duration>,
    /// The part of that time since the last sign of progress.
    stuck: Duration,
}

impl Delay {
    fn after(self, waits: bool, progress: bool, elapsed: Duration) -> Self {
        match (waits, self.waiting) {
            (false, _) => Self::default(),
            (true, None) => Self { waiting: Some(Duration::ZERO), stuck: Duration::ZERO },
            (true, Some(so_far)) => {
                Self { waiting: Some(so_far + elapsed), stuck: if progress { Duration::ZERO } else { self.stuck + elapsed } }
            }
        }
    }

    /// Like [`Self::after`], for a probe that slow storage delays. While the storage is slow, only the storage probe can report a hang.
    fn after_with_storage(self, storage: Storage, waits: bool, progress: bool, elapsed: Duration) -> Self {
        let next = self.after(waits, progress || storage == Storage::Slow, elapsed);
        match storage {
            // This round neither adds to the evidence nor refutes it: otherwise repeated brief stalls would hide a hang.
            Storage::Stalled => Self { stuck: next.stuck.min(self.stuck), ..next },
            Storage::Responsive | Storage::Slow => next,
        }
    }

    fn is_slow(self) -> bool {
        self.waiting.is_some_and(|waiting| waiting >= PERIOD / 2)
    }
}

/// The evidence about one postmaster.
#[derive(Clone, Debug, Default)]
struct Server {
    last: Probes,
    probed_at: Moment,
    role: Option<Role>,
    position: Option<Lsn>,
    checkpointer: Option<i32>,
    /// Whether the agent was logged in when its query last ended. A login that hangs may be the agent's own problem.
    had_session: bool,
    /// See [`Health::rejected`]. `None` if the last completed query succeeded.
    rejected: Option<Duration>,
    query: Delay,
    connection: Delay,
    login: Delay,
    storage: Delay,
    wal: Delay,
    /// The stall of recovery, checkpoints and shutdown.
    work: Delay,
    /// Like `work`, but counted only while a server process is blocked.
    blocked_work: Delay,
}

/// The accumulated results of all probes so far.
#[derive(Clone, Debug, Default)]
pub(crate) struct Evidence {
    server: Option<Server>,
    crashes: Vec<Moment>,
    probed_at: Moment,
}

impl Evidence {
    /// Records a crash of the primary.
    pub(crate) fn add_crash(&mut self, now: Moment) {
        self.crashes.push(now);
    }

    /// Adds a round of probes; `None` means that no postmaster is running.
    pub(crate) fn add(&mut self, probes: Option<Probes>, role: Role, now: Moment) {
        self.crashes.retain(|at| role != Role::Replica && now.saturating_since(*at) < CRASH_WINDOW);
        self.probed_at = now;
        let known = self.server.take();
        let Some(probes) = probes else { return };
        let fresh = || Server { last: probes.clone(), probed_at: now, ..Server::default() };
        let mut server = known.filter(|known| known.last.postmaster == probes.postmaster).unwrap_or_else(fresh);
        if role == Role::Primary && server.checkpointer.zip(probes.checkpointer).is_some_and(|(before, now)| before != now) {
            self.crashes.push(now);
        }
        server.add(probes, role, now);
        self.server = Some(server);
    }

    /// Returns the health verdict under `policy`.
    pub(crate) fn verdict(&self, policy: &HealthPolicy) -> Health {
        let mut findings = match &self.server {
            Some(server) => server.findings(policy),
            None => vec![(Level::Degraded, "PostgreSQL is not running".to_owned())],
        };
        findings.extend(self.server.as_ref().and_then(|server| server.login_finding(policy)));
        let crashes = self.crashes.len();
        // A primary that no other node has replaced serves clients again after its recovery, so it must not stay failed.
        let is_recent = self.crashes.last().is_some_and(|at| self.probed_at < *at + PERIOD * 3);
        let crash_loop = is_recent && policy.max_crashes.is_some_and(|limit| crashes >= limit);
        if crashes > 1 || (crashes == 1 && policy.max_crashes.is_some()) {
            findings.push((failed_if(crash_loop), format!("crashes of the primary in the last 10 minutes: {crashes}")));
        }
        findings.sort_by_key(|(level, _)| std::cmp::Reverse(*level));
        let server = self.server.as_ref();
        Health {
            level: findings.first().map_or(Level::Healthy, |(level, _)| *level),
            evidence: findings.into_iter().map(|(_, text)| text).collect(),
            server: server.map(|server| (server.last.postmaster, server.last.stage)),
            crash_loop,
            hung: server.is_some_and(|server| {
                let stalls_only = HealthPolicy { failover_on_full_disk: false, ..*policy };
                !server.storage.is_slow() && server.findings(&stalls_only).iter().any(|(level, _)| *level == Level::Failed)
            }),
            storage_stalled: server.is_some_and(|server| server.storage.is_slow()),
            unblocked: server.is_some_and(|server| server.last.unblocked),
            replay_stalled: server.is_some_and(|server| server.role != Some(Role::Primary) && server.wal.is_slow()),
            idle: server.map_or(Duration::ZERO, |server| server.work.stuck),
            unresponsive: server.is_some_and(|server| !server.query.stuck.is_zero() && !server.connection.stuck.is_zero()),
            stuck: server.map_or(Duration::ZERO, |server| server.query.stuck.max(server.connection.stuck)),
            rejected: server.and_then(|server| server.rejected).unwrap_or_default(),
            fails_logins: server.is_some_and(|server| server.fails_logins(policy)),
        }
    }
}

const fn failed_if(failed: bool) -> Level {
    if failed { Level::Failed } else { Level::Degraded }
}

impl Server {
    fn add(&mut self, probes: Probes, role: Role, now: Moment) {
        // Time in which the agent did not run, on a paused virtual machine for example, is no evidence against the server.
        let elapsed = now.saturating_since(self.probed_at).min(PERIOD * 2);
        let last = &self.last;
        let silent = |probe: &Probe| *probe == Probe::Silent && probes.stage != Stage::Starting;
        let advanced = probes.position.is_some() && probes.position != self.position;
        let hung_for = self.query.stuck.max(self.connection.stuck);
        let writes_wal = advanced || probes.wal_writes.zip(last.wal_writes).is_some_and(|(now, before)| now != before);
        // In these cases a missing response may affect only the agent's own connections.
        let may_serve = probes.unblocked || (writes_wal && role == Role::Primary);
        let storage = match (silent(&probes.storage), writes_wal || probes.device != last.device) {
            (false, _) => Storage::Responsive,
            (true, true) => Storage::Slow,
            (true, false) => Storage::Stalled,
        };
        self.storage = self.storage.after(storage != Storage::Responsive, storage == Storage::Slow, elapsed);
        let accepts = may_serve || probes.children != last.children;
        self.connection = self.connection.after_with_storage(storage, silent(&probes.connection), accepts, elapsed);
        self.query = self.query.after_with_storage(storage, silent(&probes.query), may_serve || probes.busy || !self.had_session, elapsed);
        if probes.query != Probe::Silent {
            self.had_session = probes.query == Probe::Passed;
            self.wal = self.wal.after_with_storage(storage, probes.backlog && !advanced, false, elapsed);
        }
        self.login = self.login.after(probes.login_error.is_some() && probes.stage == Stage::Ready, false, elapsed);
        self.rejected = match probes.query {
            Probe::Passed => None,
            Probe::Silent => self.rejected,
            Probe::Error(_) => Some(self.rejected.map_or(Duration::ZERO, |so_far| so_far + elapsed)),
        };
        let replays = advanced && role != Role::Primary;
        let is_new_phase = probes.stage != last.stage || self.role != Some(role);
        let has_progressed = replays || probes.work != last.work;
        self.work = self.work.after(!is_new_phase, has_progressed, elapsed);
        self.blocked_work = self.blocked_work.after_with_storage(storage, !is_new_phase, has_progressed || probes.unblocked, elapsed);
        // A shutdown that follows a hang gets a new `hang_timeout` only by making progress.
        if (last.stage, probes.stage) == (Stage::Ready, Stage::Stopping) && probes.work == last.work && !hung_for.is_zero() {
            self.work = Delay { waiting: Some(hung_for), stuck: hung_for };
            self.blocked_work = self.work;
        }
        self.position = probes.position.or(self.position);
        self.checkpointer = probes.checkpointer.or(self.checkpointer);
        (self.last, self.probed_at, self.role) = (probes, now, Some(role));
    }

    fn fails_logins(&self, policy: &HealthPolicy) -> bool {
        policy.detects_hangs && self.login.stuck >= policy.hang_timeout
    }

    /// Returns the finding for failing logins. A leader stays degraded, because its existing sessions still commit and a switchover ends
    /// them cleanly. A failed leader would be killed.
    fn login_finding(&self, policy: &HealthPolicy) -> Option<(Level, String)> {
        let error = self.last.login_error.as_ref().filter(|_| self.login.waiting.is_some())?;
        // A standby that also rejects the agent's query reports no position, so it is already ineligible.
        let appears_eligible = self.role == Some(Role::Replica) && self.rejected.is_none();
        let level = failed_if(self.fails_logins(policy) && appears_eligible);
        Some((level, format!("new sessions fail, which a restart of PostgreSQL may repair: {error}")))
    }

    fn findings(&self, policy: &HealthPolicy) -> Vec<(Level, String)> {
        let hangs = |stall: Delay| policy.detects_hangs && stall.stuck >= policy.hang_timeout;
        let stalled = |stall: Delay, slow: &str, hung: &str| {
            stall.is_slow().then(|| (failed_if(hangs(stall)), if hangs(stall) { hung } else { slow }.to_owned()))
        };
        let error = |probe: &Probe, level: Level, what: &str| match probe {
            Probe::Error(error) => Some((level, format!("{what}: {error}"))),
            Probe::Passed | Probe::Silent => None,
        };
        let with_cause = |text: &str| match self.last.awaited.as_ref().filter(|_| self.last.unblocked && !self.work.stuck.is_zero()) {
            Some(awaited) => format!("{text}: waiting for {awaited}"),
            None => text.to_owned(),
        };
        let mut findings = vec![
            stalled(self.storage, "storage is slow", "a write to the data or WAL volume does not complete"),
            error(&self.last.storage, failed_if(self.last.disk_full && policy.failover_on_full_disk), "the storage probe failed"),
        ];
        match (self.last.stage, self.role) {
            (Stage::Starting, _) => findings.push(Some((Level::Degraded, "PostgreSQL is starting".to_owned()))),
            (Stage::Stopping, _) if hangs(self.blocked_work) => {
                findings.push(Some((Level::Failed, "the shutdown makes no progress".to_owned())))
            }
            (Stage::Stopping, _) => findings.push(Some((Level::Degraded, with_cause("PostgreSQL is shutting down")))),
            (Stage::Ready, role) => findings.extend([
                stalled(self.connection, "new connections are slow", "the postmaster does not accept connections"),
                stalled(self.query, "queries are slow", "queries get no answer"),
                match role {
                    Some(Role::Primary) => stalled(self.wal, "WAL writes are slow", "commits wait, and no WAL is written"),
                    Some(Role::Promoted) => {
                        stalled(self.blocked_work, &with_cause("the promotion is slow"), "the promotion makes no progress")
                    }
                    _ => self.wal.is_slow().then(|| (Level::Degraded, "WAL replay is stalled".to_owned())),
                },
                error(&self.last.connection, Level::Degraded, "the connection probe failed"),
                error(&self.last.query, Level::Degraded, "the agent's query failed"),
            ]),
        }
        findings.into_iter().flatten().collect()
    }
}
