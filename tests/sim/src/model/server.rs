//! One simulated PostgreSQL server: a data directory and a process that runs independently of its agent.

use std::collections::BTreeMap;
use std::time::Duration;

use fastrand::Rng;
use ha_engine::decide::sync_names::{Kind as NamesKind, StandbyNames};
use ha_engine::ports::StopMode;
use ha_engine::ports::SyncWord;

use super::checkpointer::{Checkpointer, Load};
use super::consumer::ConsumerSender;
use super::data::{ControlState, Data, OperationFiles};
use super::wal::Kind;
use super::watch::Watched;
use crate::Name;

/// How long a standby waits before it reconnects to its upstream (`wal_retrieve_retry_interval`).
pub const RETRY: Duration = Duration::from_secs(5);
/// The idle time after which a replication connection is closed (`wal_sender_timeout`, `wal_receiver_timeout`).
pub const REPLICATION_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a standby records its replay position in its control file.
const RESTARTPOINT: Duration = Duration::from_secs(5);
/// The maximum time that the server's processes take to read the configuration after a reload.
pub const RELOADED: Duration = Duration::from_millis(100);

/// The lifecycle phase of a running server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Replays the local WAL until `until`, then becomes a primary.
    CrashRecovery { until: Duration },
    /// A standby. It accepts connections once it has replayed its local WAL and is consistent.
    Recovery { redo_until: Duration, accepting: bool },
    /// A standby that is being promoted.
    Promoting { until: Duration },
    /// A primary.
    Production,
}

/// A shutdown in progress.
#[derive(Clone, Copy, Debug)]
pub struct Stopping {
    pub mode: StopMode,
    pub clients_gone_at: Duration,
    pub checkpoint_at: Duration,
    pub gone_at: Duration,
    /// The postmaster has written `stopping` to its pid file. That status remains even if the postmaster hangs later.
    pub announced: bool,
}

/// A row that has been written but not yet acknowledged.
#[derive(Clone, Copy, Debug)]
pub struct Commit {
    pub row: u64,
    pub end: u64,
    pub waits: bool,
}

/// The upstream's end of a replication connection.
#[derive(Clone, Debug)]
pub struct Walsender {
    /// The ID of the standby's process.
    pub process: u64,
    pub written: u64,
    pub flushed: u64,
    pub replayed: u64,
    pub reported: bool,
    pub caught_up: bool,
    pub silent_since: Option<Duration>,
}

/// The standby's end of a replication connection.
#[derive(Clone, Debug, Default)]
pub struct Receiver {
    /// The upstream node and the ID of its process.
    pub connection: Option<(Name, u64)>,
    pub next_attempt: Duration,
    pub arriving: Option<(Duration, u64)>,
    pub report: Option<(Duration, [u64; 3])>,
    pub reported: [u64; 3],
    pub silent_since: Option<Duration>,
    pub has_received: bool,
    /// The maximum additional delay of messages.
    pub delay: Duration,
}

/// A running postmaster.
#[derive(Clone, Debug)]
pub struct Process {
    pub id: u64,
    pub started_at: i64,
    pub launched_at: Duration,
    pub phase: Phase,
    pub stopping: Option<Stopping>,
    pub names: StandbyNames,
    pub names_text: String,
    pub names_loaded_at: Duration,
    pub new_names: Option<(Duration, String)>,
    pub checkpointer: Checkpointer,
    /// Whether commits wait for standbys. As in PostgreSQL, the checkpointer sets this flag.
    pub waits: bool,
    pub commits: Vec<Commit>,
    pub walsenders: BTreeMap<Name, Walsender>,
    pub receiver: Receiver,
    pub next_write: Duration,
    /// The size in bytes of a bulk load that is part of the next row.
    pub bulk_load: u64,
    pub accepting_since: Duration,
    pub next_restartpoint: Duration,
    /// The standby has replayed only up to its minimum recovery point, and is not streaming yet.
    pub replays_own_log: bool,
    /// See [`FaultKind::PostgresHangs`](crate::FaultKind::PostgresHangs).
    pub hung: bool,
    /// See [`FaultKind::PostmasterHangs`](crate::FaultKind::PostmasterHangs).
    pub postmaster_hung: bool,
    pub consumer: Option<ConsumerSender>,
    pub archiver_busy_until: Duration,
    pub is_archiver_failing: bool,
    /// See [`FaultKind::QueryBlocksReplay`](crate::FaultKind::QueryBlocksReplay).
    pub has_blocking_query: bool,
}

impl Process {
    /// Whether clients could connect and write now.
    pub fn is_writable(&self, now: Duration) -> bool {
        self.phase == Phase::Production && self.stopping.is_none_or(|stop| now < stop.clients_gone_at)
    }

    /// Whether the server responds to queries.
    pub fn accepts_queries(&self) -> bool {
        self.stopping.is_none()
            && !self.hung
            && matches!(self.phase, Phase::Production | Phase::Recovery { accepting: true, .. } | Phase::Promoting { .. })
    }

    /// Whether a query keeps this standby from replaying the WAL that it has.
    pub fn is_replay_blocked(&self, data: &Data) -> bool {
        self.has_blocking_query && data.wal.replayed < data.wal.flushed
    }

    /// Whether the archiver has files left that it can archive.
    pub fn has_archiver_work(&self, data: &Data) -> bool {
        self.phase == Phase::Production && !data.archive_status.ready.is_empty() && !self.is_archiver_failing
    }

    /// Returns the `sync_state` of the standby `name`, as in `pg_stat_replication`.
    pub fn sync_state(&self, name: &str) -> SyncWord {
        let listed = |name: &str| self.names.everybody || self.names.names.contains(name);
        if !listed(name) {
            return SyncWord::Async;
        }
        match self.names.kind {
            NamesKind::Off => SyncWord::Async,
            NamesKind::Quorum => SyncWord::Quorum,
            NamesKind::Priority => {
                let mut candidates =
                    self.walsenders.iter().filter(|(name, sender)| sender.caught_up && listed(name)).map(|(name, _)| *name);
                let rank = candidates.position(|candidate| candidate == name);
                if rank.is_some_and(|rank| rank < self.names.number) { SyncWord::Sync } else { SyncWord::Potential }
            }
        }
    }

    /// Whether enough standbys have flushed up to `end`.
    fn has_copies(&self, end: u64) -> bool {
        if !self.waits {
            return true;
        }
        let counted = self.walsenders.iter().filter(|(name, sender)| {
            let counts = matches!(self.sync_state(name), SyncWord::Sync | SyncWord::Quorum);
            counts && sender.caught_up && sender.flushed >= end
        });
        counted.count() >= self.names.number.max(1)
    }
}

/// A running `pg_basebackup` or `pg_rewind`, which creates or modifies the data directory.
#[derive(Clone, Copy, Debug)]
pub struct Program {
    pub rewinds: bool,
    /// The source node and the ID of its process.
    pub source: (Name, u64),
    /// The time at which the program completes.
    pub until: Duration,
    /// The agent that started the program has exited.
    pub orphaned: bool,
}

/// An event that a server reports to the world.
#[derive(Clone, Debug)]
pub enum ServerEvent {
    /// A commit was acknowledged to its client.
    Acknowledged { row: u64, end: u64 },
    /// The server has become a primary.
    Promoted { timeline: u32, at: u64 },
    /// A server that is not shutting down has completed a requested checkpoint.
    Checkpointed,
    /// A message for the trace.
    Note(String),
}

/// PostgreSQL on one node.
#[derive(Debug)]
pub struct Server {
    pub name: Name,
    pub data: Option<Data>,
    pub operation: OperationFiles,
    pub process: Option<Process>,
    pub program: Option<Program>,
    /// Whether the last program completed successfully.
    pub built: bool,
    /// A power loss has left an incomplete base backup in the data directory.
    pub half_copy: bool,
    /// A counter of changes to `process` and `program`, which waiting tasks subscribe to.
    pub changes: Watched<u64>,
    /// The whole machine is suspended.
    pub frozen: bool,
    /// No write reaches the disk before this time.
    pub disk_stalls_until: Duration,
    /// The server exits as soon as it is started.
    pub fails_to_start: bool,
    /// Every start needs a long recovery.
    pub starts_slowly: bool,
    /// Every clean shutdown needs a long checkpoint.
    pub stops_slowly: bool,
    /// The server restores WAL from the archive when it has no upstream (`restore_command`).
    pub restores: bool,
    /// A backend that has outlived a primary's postmaster: the postmaster's launch time, and the time until which the backend can commit.
    pub orphan: Option<(Duration, Duration)>,
    /// The postmaster ignores signals.
    pub unstoppable: bool,
    /// The agent's reads of the data directory block.
    pub hangs: bool,
    /// The `pre_promote` script hangs.
    pub pre_promote_hangs: bool,
    /// See [`FaultKind::TornReads`](crate::FaultKind::TornReads).
    pub torn_reads: bool,
    /// See [`FaultKind::SlowReplay`](crate::FaultKind::SlowReplay).
    pub replays_slowly: bool,
    /// The earliest time at which a configuration reload takes effect.
    pub reloads_at: Duration,
    /// Whether the agent has, since the last start, compared histories with a leader that really lacks some of this WAL.
    pub found_diverged: bool,
    /// The last probe since the last start has found that neither the upstream nor the archive has the WAL that this standby needs.
    pub found_wal_missing: bool,
    /// Since the last start, a comparison has read a timeline and a position that do not belong together.
    pub had_torn_read: bool,
    /// The timeline that the agent has read from the store.
    pub cluster_timeline: Option<u32>,
    /// The agent has left a setting out of the files, because the server rejected it.
    pub has_withheld_setting: bool,
    /// The engine is being dropped inside a process that keeps running, so its destructors run.
    pub is_engine_dropped: bool,
    pub faults: PersistentFaults,
    processes: u64,
}

fn between(rng: &mut Rng, from: u64, to: u64) -> Duration {
    Duration::from_millis(rng.u64(from..=to))
}

impl Server {
    /// Creates a machine without a data directory.
    pub fn new(name: Name) -> Self {
        Self {
            name,
            data: None,
            operation: OperationFiles::default(),
            process: None,
            program: None,
            built: false,
            half_copy: false,
            changes: Watched::new(0),
            frozen: false,
            disk_stalls_until: Duration::ZERO,
            fails_to_start: false,
            starts_slowly: false,
            stops_slowly: false,
            restores: false,
            orphan: None,
            unstoppable: false,
            hangs: false,
            pre_promote_hangs: false,
            torn_reads: false,
            replays_slowly: false,
            reloads_at: Duration::ZERO,
            found_diverged: false,
            found_wal_missing: false,
            had_torn_read: false,
            cluster_timeline: None,
            has_withheld_setting: false,
            is_engine_dropped: false,
            faults: PersistentFaults::default(),
            processes: 0,
        }
    }

    /// Creates the running primary of another cluster, which has its own clients.
    pub fn primary_of_another_cluster(rng: &mut Rng) -> Self {
        let mut server = Self { data: Some(Data::of_another_cluster()), ..Self::new(crate::REMOTE) };
        server.launch(false, Duration::ZERO, rng);
        server
    }

    /// Wakes the tasks that wait for a change of this server.
    pub fn changed(&self) {
        self.changes.update(|count| *count += 1);
    }

    /// Whether the machine is suspended or PostgreSQL hangs.
    pub fn is_halted(&self) -> bool {
        self.frozen || self.process.as_ref().is_some_and(|process| process.hung)
    }

    /// Whether a client could write here now.
    pub fn is_writable(&self, now: Duration) -> bool {
        !self.frozen && self.process.as_ref().is_some_and(|process| process.is_writable(now))
    }

    /// Whether any process could commit here now, including a backend that has outlived its postmaster.
    pub fn can_commit(&self, now: Duration) -> bool {
        self.is_writable(now) || (!self.frozen && self.orphan.is_some())
    }

    /// Kills only the postmaster. On a primary, one backend keeps running until `until`.
    pub fn kill_postmaster(&mut self, now: Duration, until: Duration, rng: &mut Rng) {
        if let Some(process) = self.process.as_ref().filter(|process| process.is_writable(now)) {
            self.orphan = Some((process.launched_at, until));
        }
        self.crash(rng);
    }

    /// Starts the server as a standby or as a primary. Returns `false` if the data directory is missing or in use.
    pub fn launch(&mut self, standby: bool, now: Duration, rng: &mut Rng) -> bool {
        let Some(data) = self.data.as_mut().filter(|_| self.program.is_none() && self.orphan.is_none()) else { return false };
        if self.process.is_some() {
            return true;
        }
        self.processes += 1;
        (self.found_diverged, self.found_wal_missing, self.had_torn_read) = (false, false, false);
        (data.standby, data.label) = (standby, false);
        let clean = matches!(data.control.state, ControlState::ShutDown | ControlState::ShutDownInRecovery);
        let redo = now
            + match (self.starts_slowly, clean) {
                (true, _) => between(rng, 20_000, 90_000),
                (false, true) => between(rng, 30, 150),
                (false, false) => between(rng, 100, 2_000),
            };
        let phase = if standby {
            data.control.state = ControlState::InArchiveRecovery;
            Phase::Recovery { redo_until: redo, accepting: false }
        } else {
            if !clean {
                data.control.state = ControlState::InCrashRecovery;
            }
            Phase::CrashRecovery { until: redo }
        };
        let names_text = data.names.clone();
        self.process = Some(Process {
            id: self.processes,
            hung: false,
            postmaster_hung: false,
            consumer: None,
            archiver_busy_until: now,
            is_archiver_failing: false,
            has_blocking_query: false,
            started_at: i64::try_from(now.as_secs()).unwrap_or(i64::MAX),
            launched_at: now,
            phase,
            stopping: None,
            names: StandbyNames::parse(&names_text).unwrap_or_default(),
            names_text,
            names_loaded_at: now,
            new_names: None,
            checkpointer: Checkpointer::default(),
            waits: false,
            commits: Vec::new(),
            walsenders: BTreeMap::new(),
            receiver: Receiver { next_attempt: redo, ..Receiver::default() },
            next_write: now,
            bulk_load: 0,
            accepting_since: now,
            next_restartpoint: now + RESTARTPOINT,
            replays_own_log: standby
                && self.replays_slowly
                && data.control.minimum > 0
                && data.control.minimum_timeline == data.wal.timeline,
        });
        self.changed();
        true
    }

    /// Terminates the process abruptly. Unflushed WAL may be lost.
    pub fn crash(&mut self, rng: &mut Rng) {
        if let Some(process) = self.process.take()
            && let Some(data) = &mut self.data
        {
            if matches!(process.phase, Phase::Promoting { .. }) && rng.bool() {
                // The new timeline's history file already exists, and `standby.signal` has been removed.
                data.known_timeline = data.known_timeline.max(data.wal.timeline) + 1;
                data.standby = false;
            }
            let kept = rng.u64(data.wal.flushed..=data.wal.end().max(data.wal.flushed));
            data.wal.truncate(kept);
            data.wal.flushed = data.wal.end();
        }
        self.changed();
    }

    /// Sends a shutdown signal. An immediate shutdown overrides a fast one.
    pub fn stop(&mut self, mode: StopMode, now: Duration, rng: &mut Rng) {
        let Some(process) = self.process.as_mut().filter(|_| !self.unstoppable) else { return };
        if process.stopping.is_some_and(|stop| stop.mode == mode || stop.mode == StopMode::Immediate) {
            return;
        }
        let clients_gone_at = (now + between(rng, 10, 200)).min(process.stopping.map_or(Duration::MAX, |stop| stop.clients_gone_at));
        let announced = !process.hung || process.stopping.is_some_and(|stop| stop.announced);
        let stopping = match mode {
            StopMode::Immediate => Stopping {
                mode,
                clients_gone_at,
                checkpoint_at: Duration::MAX,
                gone_at: clients_gone_at.max(now) + between(rng, 10, 100),
                announced,
            },
            StopMode::Fast => {
                let checkpoint = if self.stops_slowly { between(rng, 10_000, 60_000) } else { between(rng, 20, 1_500) };
                let checkpoint_at = clients_gone_at + checkpoint;
                if self.faults.slow_checkpoints.is_some() {
                    process.checkpointer.request(Duration::ZERO);
                }
                Stopping { mode, clients_gone_at, checkpoint_at, gone_at: checkpoint_at + between(rng, 20, 200), announced }
            }
        };
        // A server in crash recovery has no sessions, and a postmaster that is shutting down accepts none.
        let has_clients = !matches!(process.phase, Phase::CrashRecovery { .. });
        process.stopping = Some(Stopping { clients_gone_at: if has_clients { clients_gone_at } else { now }, ..stopping });
        process.has_blocking_query = false;
        process.hung &= mode == StopMode::Fast;
        process.receiver.connection = None;
        self.changed();
    }

    /// Returns a number that changes while the checkpointer works, or `None` if the server is down.
    pub fn checkpoint_progress(&self, now: Duration) -> Option<u64> {
        let process = self.process.as_ref()?;
        let is_blocked = process.hung || self.faults.shutdown_stalls || now < self.disk_stalls_until;
        let shuts_down = !is_blocked && process.stopping.is_some_and(|stop| now < stop.checkpoint_at);
        let shutdown = if shuts_down { now.as_micros().try_into().unwrap_or(0) } else { 0 };
        Some(process.checkpointer.progress() + shutdown)
    }

    /// Whether a shutdown in `mode` is in progress.
    pub fn is_stopping(&self, mode: StopMode) -> bool {
        self.process.as_ref().and_then(|process| process.stopping).is_some_and(|stop| stop.mode == mode)
    }

    /// Requests a promotion. Returns `false` if the server is down, stopping or in crash recovery, or rejects the request.
    pub fn promote(&mut self, now: Duration, rng: &mut Rng) -> bool {
        let Some(process) = self.process.as_mut().filter(|process| process.stopping.is_none()) else { return false };
        match process.phase {
            Phase::Promoting { .. } | Phase::Production => return true,
            Phase::Recovery { .. } if !self.faults.rejects_promotion => {}
            Phase::Recovery { .. } | Phase::CrashRecovery { .. } => return false,
        }
        process.phase = Phase::Promoting { until: now + between(rng, 30, 800) };
        process.receiver = Receiver::default();
        self.changed();
        true
    }

    /// Writes `synchronous_standby_names` and reloads.
    pub fn set_names(&mut self, text: &str, now: Duration, rng: &mut Rng) {
        let Some(data) = &mut self.data else { return };
        text.clone_into(&mut data.names);
        if let Some(process) = &mut self.process {
            process.new_names = Some((now.max(self.reloads_at) + between(rng, 0, 60), text.to_owned()));
        }
    }

    /// Advances the server to `now`, and returns the events that occurred.
    pub fn tick(&mut self, now: Duration, rng: &mut Rng, rows: &mut u64, busy: bool) -> Vec<ServerEvent> {
        let mut events = Vec::new();
        if self.is_halted() {
            return events;
        }
        self.orphan.take_if(|(_, until)| *until <= now);
        if self.fails_to_start && self.process.as_ref().is_some_and(|process| !process.accepts_queries() && process.stopping.is_none()) {
            self.process = None;
            self.changed();
            return events;
        }
        let disk = now >= self.disk_stalls_until;
        let (Some(data), Some(process)) = (&mut self.data, &mut self.process) else { return events };
        if let Some((_, text)) = process.new_names.take_if(|(at, _)| *at <= now) {
            process.names = StandbyNames::parse(&text).unwrap_or_default();
            process.names_text = text;
            process.names_loaded_at = now;
        }
        if !process.checkpointer.is_writing(now) {
            process.waits = process.names.kind != NamesKind::Off;
        }
        for (standby, sender) in &process.walsenders {
            if let Some(position) = data.slots.get_mut(*standby) {
                *position = (*position).max(sender.flushed);
            }
        }
        let mut changed = false;
        match process.phase {
            Phase::CrashRecovery { until } if until <= now && disk => {
                data.wal.append(Kind::Noop, 60);
                data.wal.flush();
                data.control.state = ControlState::InProduction;
                data.control.checkpoint_timeline = data.wal.timeline;
                (process.phase, process.accepting_since) = (Phase::Production, now);
                changed = true;
            }
            Phase::Recovery { redo_until, accepting } => {
                if disk {
                    data.wal.flushed = data.wal.end();
                }
                if redo_until <= now && !process.has_blocking_query {
                    process.replays_own_log &= self.replays_slowly;
                    data.wal.replayed = if process.replays_own_log { data.control.minimum.min(data.wal.flushed) } else { data.wal.flushed };
                    if !accepting && data.wal.replayed >= data.control.minimum {
                        process.phase = Phase::Recovery { redo_until, accepting: true };
                        process.accepting_since = now;
                        changed = true;
                    }
                }
                if process.next_restartpoint <= now && disk {
                    process.next_restartpoint = now + RESTARTPOINT;
                    data.control.minimum = data.control.minimum.max(data.wal.replayed);
                    data.control.minimum_timeline = data.wal.timeline;
                }
            }
            Phase::Promoting { .. } if process.is_replay_blocked(data) => {}
            Phase::Promoting { until } if until <= now && disk && !self.faults.promotion_stalls && !self.faults.slow_command => {
                data.wal.flush();
                if data.wal.end() < data.control.minimum {
                    events.push(ServerEvent::Note("PostgreSQL ends: its log does not reach a consistent state".to_owned()));
                    self.process = None;
                    self.changed();
                    return events;
                }
                let at = data.wal.end();
                // A node whose promotion is unknown here may have chosen the same timeline ID.
                data.known_timeline = data.known_timeline.max(data.wal.timeline) + 1;
                data.wal.switch_to(data.known_timeline, now);
                data.wal.flush();
                data.control.state = ControlState::InProduction;
                // Until the first checkpoint, only the minimum recovery point shows the new timeline in the control file.
                (data.control.minimum, data.control.minimum_timeline) = (data.wal.end(), data.wal.timeline);
                data.standby = false;
                process.has_blocking_query = false;
                (process.phase, process.accepting_since) = (Phase::Production, now);
                events.push(ServerEvent::Promoted { timeline: data.wal.timeline, at });
                changed = true;
            }
            _ => {}
        }
        if process.phase == Phase::Production {
            if busy && process.is_writable(now) && process.stopping.is_none() && process.next_write <= now {
                process.next_write = now + between(rng, 50, 800);
                *rows += 1;
                let end = data.wal.append(Kind::Row(*rows), rng.u64(60..200) + std::mem::take(&mut process.bulk_load));
                process.commits.push(Commit { row: *rows, end, waits: false });
            }
            if disk && rng.u8(..) < 200 {
                data.wal.flush();
            }
            if process.is_writable(now) {
                // A backend checks once whether it must wait for standbys. After that, its wait ends only when enough standbys have
                // flushed the commit, or when synchronous replication is turned off.
                let mut commits = std::mem::take(&mut process.commits);
                commits.retain_mut(|commit| {
                    if commit.end > data.wal.flushed {
                        return true;
                    }
                    let waits = !process.has_copies(commit.end);
                    commit.waits = waits;
                    if !waits {
                        events.push(ServerEvent::Acknowledged { row: commit.row, end: commit.end });
                    }
                    waits
                });
                process.commits = commits;
            } else {
                process.commits.clear();
            }
        }
        changed |= disk && self.advance_checkpoint(now, &mut events);
        changed |= self.advance_shutdown(now, disk, &mut events);
        if changed {
            self.changed();
        }
        events
    }

    /// Returns whether a checkpoint was completed.
    fn advance_checkpoint(&mut self, now: Duration, events: &mut Vec<ServerEvent>) -> bool {
        let (Some(data), Some(process)) = (&mut self.data, &mut self.process) else { return false };
        if process.stopping.is_some_and(|stop| stop.mode == StopMode::Immediate || self.faults.shutdown_stalls) {
            return false;
        }
        let timeline = (process.phase == Phase::Production).then_some(data.wal.timeline);
        let Some(checkpoint) = process.checkpointer.tick(now, self.faults.slow_checkpoints, timeline) else { return false };
        if let Some(timeline) = checkpoint.timeline {
            data.control.checkpoint_timeline = timeline;
            (data.control.minimum, data.control.minimum_timeline) = (0, 0);
        }
        events.extend(process.stopping.is_none().then_some(ServerEvent::Checkpointed));
        true
    }

    fn advance_shutdown(&mut self, now: Duration, disk: bool, events: &mut Vec<ServerEvent>) -> bool {
        let (Some(data), Some(process)) = (&mut self.data, &mut self.process) else { return false };
        let is_held_up = self.faults.shutdown_stalls || self.faults.slow_command || process.checkpointer.has_requests();
        let Some(stop) = process.stopping.filter(|stop| stop.mode == StopMode::Immediate || !is_held_up) else {
            return false;
        };
        let primary = process.phase == Phase::Production;
        // The shutdown checkpoint follows the exit of a logical WAL sender, which waits for the confirmation of all changes.
        let is_confirmed = data.consumer_slot.is_none_or(|slot| slot.confirmed >= data.wal.flushed);
        process.consumer.take_if(|_| now >= stop.clients_gone_at && is_confirmed);
        if stop.mode == StopMode::Fast && process.consumer.is_some() {
            return false;
        }
        let mut changed = false;
        if stop.mode == StopMode::Fast && now >= stop.checkpoint_at && disk && data.control.state == ControlState::InProduction && primary {
            data.wal.flush();
            data.shutdown_checkpoint();
            changed = true;
        }
        let shipped = process.walsenders.values().all(|sender| sender.flushed >= data.wal.end());
        let waits = stop.mode == StopMode::Fast
            && primary
            && (!shipped || process.has_archiver_work(data) || data.control.state != ControlState::ShutDown);
        if now < stop.gone_at || (!disk && stop.mode == StopMode::Fast) || waits {
            return changed;
        }
        if stop.mode == StopMode::Fast && matches!(process.phase, Phase::Recovery { .. }) {
            data.wal.flush();
            data.control.state = ControlState::ShutDownInRecovery;
            data.control.minimum = data.control.minimum.max(data.wal.replayed);
            data.control.minimum_timeline = data.wal.timeline;
        }
        events.push(ServerEvent::Note(format!("postmaster has ended, {}", data.control.state.as_str())));
        let kept = data.wal.flushed;
        data.wal.truncate(kept);
        self.process = None;
        true
    }
}

/// Faults of a machine that persist across restarts of PostgreSQL.
#[derive(Debug, Default)]
pub struct PersistentFaults {
    pub rejects_promotion: bool,
    pub promotion_stalls: bool,
    pub shutdown_stalls: bool,
    pub slow_command: bool,
    pub overloaded: bool,
    /// See [`FaultKind::SlowCheckpoints`](crate::FaultKind::SlowCheckpoints). The server stays healthy.
    pub slow_checkpoints: Option<Load>,
    pub longest_lease: Option<Duration>,
    pub cut_from_repository: bool,
    pub slow_archiver: bool,
    pub rejects_setting: bool,
}

impl PersistentFaults {
    /// Whether any active fault affects PostgreSQL.
    pub fn any(&self) -> bool {
        self.rejects_promotion || self.promotion_stalls || self.shutdown_stalls || self.slow_command || self.overloaded
    }
}
