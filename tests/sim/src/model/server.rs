//! One simulated PostgreSQL: a data directory, and a process on it that goes on by itself, whatever its agent does.

use std::collections::BTreeMap;
use std::time::Duration;

use fastrand::Rng;
use ha_engine::decide::sync::names::{Kind as NamesKind, StandbyNames};
use ha_engine::decide::sync::sample::SyncWord;
use ha_engine::ports::StopMode;

use super::data::{ControlState, Data, OperationFiles};
use super::wal::Kind;
use super::watch::Watched;
use crate::Name;

/// How long a standby waits before it tries its upstream again (`wal_retrieve_retry_interval`).
pub const RETRY: Duration = Duration::from_secs(5);
/// After this time without a word a replication connection is over (`wal_sender_timeout`, `wal_receiver_timeout`).
pub const SILENCE: Duration = Duration::from_secs(60);
/// How often a standby notes in its control file how far it is.
const RESTARTPOINT: Duration = Duration::from_secs(5);
/// After a reload every process has read the configuration within this time.
pub const RELOADED: Duration = Duration::from_millis(100);

/// What a process is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Replays what is there until `until`, then becomes a primary.
    CrashRecovery { until: Duration },
    /// A standby; accepts connections once it has replayed what it has and is consistent.
    Recovery { redo_until: Duration, accepting: bool },
    /// A standby that becomes a primary.
    Promoting { until: Duration },
    /// A primary.
    Production,
}

/// A stop that was asked for.
#[derive(Clone, Copy, Debug)]
pub struct Stopping {
    pub mode: StopMode,
    pub clients_gone_at: Duration,
    pub checkpoint_at: Duration,
    pub gone_at: Duration,
    /// The postmaster has written `stopping` to its pid file, which says so even if it hangs later.
    pub announced: bool,
}

/// A row that was written and not acknowledged.
#[derive(Clone, Copy, Debug)]
pub struct Commit {
    pub row: u64,
    pub end: u64,
    pub waits: bool,
}

/// A standby's connection, as its upstream sees it.
#[derive(Clone, Debug)]
pub struct Walsender {
    /// Which process of the standby it is.
    pub process: u64,
    pub written: u64,
    pub flushed: u64,
    pub replayed: u64,
    pub reported: bool,
    pub caught_up: bool,
    pub silent_since: Option<Duration>,
}

/// A standby's connection, as it sees it.
#[derive(Clone, Debug, Default)]
pub struct Receiver {
    /// Whom it streams from: the node and its process.
    pub connection: Option<(Name, u64)>,
    pub next_attempt: Duration,
    pub arriving: Option<(Duration, u64)>,
    pub report: Option<(Duration, [u64; 3])>,
    pub reported: [u64; 3],
    pub silent_since: Option<Duration>,
    pub has_received: bool,
    /// How late messages are, at most.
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
    /// Until then the checkpointer hurries through a checkpoint, and reads no configuration.
    pub hurries_until: Duration,
    /// Whether commits wait for anybody: the checkpointer says so.
    pub waits: bool,
    pub commits: Vec<Commit>,
    pub walsenders: BTreeMap<Name, Walsender>,
    pub receiver: Receiver,
    pub next_write: Duration,
    /// The size in bytes of a bulk load that is part of the next row.
    pub bulk_load: u64,
    pub accepting_since: Duration,
    pub next_restartpoint: Duration,
    /// A standby that has replayed only up to its minimum recovery point, and does not stream yet.
    pub replays_own_log: bool,
    /// See [`What::PostgresHangs`](crate::What::PostgresHangs).
    pub hung: bool,
    /// See [`What::PostmasterHangs`](crate::What::PostmasterHangs).
    pub deaf: bool,
}

impl Process {
    /// Whether clients could connect and write now.
    pub fn is_writable(&self, now: Duration) -> bool {
        self.phase == Phase::Production && self.stopping.is_none_or(|stop| now < stop.clients_gone_at)
    }

    /// Whether it answers queries.
    pub fn answers(&self) -> bool {
        self.stopping.is_none()
            && !self.hung
            && matches!(self.phase, Phase::Production | Phase::Recovery { accepting: true, .. } | Phase::Promoting { .. })
    }

    /// How a standby takes part in synchronous replication.
    pub fn sync_word(&self, name: &str) -> SyncWord {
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
            let counts = matches!(self.sync_word(name), SyncWord::Sync | SyncWord::Quorum);
            counts && sender.caught_up && sender.flushed >= end
        });
        counted.count() >= self.names.number.max(1)
    }
}

/// A program that makes or changes the data directory: `pg_basebackup`, or `pg_rewind`.
#[derive(Clone, Copy, Debug)]
pub struct Program {
    pub rewinds: bool,
    /// Whose data it reads: the node and its process.
    pub source: (Name, u64),
    /// When it has done its work.
    pub until: Duration,
    /// The agent that had started it is gone.
    pub left: bool,
}

/// What happened on a server that others want to know.
#[derive(Clone, Debug)]
pub enum Happening {
    /// A client was told that its row is safe.
    Acknowledged { row: u64, end: u64 },
    /// It has become a primary.
    Promoted { timeline: u32, at: u64 },
    /// Worth a line in the history.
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
    /// Whether the last program has done its work.
    pub built: bool,
    /// Half a copy is in the way: the power was lost meanwhile.
    pub half_copy: bool,
    /// Counts changes of process and program, for who waits for them.
    pub changes: Watched<u64>,
    /// The whole machine stands still.
    pub frozen: bool,
    /// Nothing reaches the disk until then.
    pub disk_stalls_until: Duration,
    /// It ends as soon as it is started.
    pub fails_to_start: bool,
    /// There is much to recover, whenever it starts.
    pub starts_slowly: bool,
    /// There is much to write, whenever it stops in order.
    pub stops_slowly: bool,
    /// It gets its log from the archive if nobody streams it (`restore_command`).
    pub restores: bool,
    /// A backend has outlived the postmaster of a primary: when that was launched, and until when the backend can commit.
    pub orphan: Option<(Duration, Duration)>,
    /// The postmaster ignores signals.
    pub unstoppable: bool,
    /// Looking at the data directory blocks.
    pub hangs: bool,
    /// `pre_promote` does not end.
    pub pre_promote_hangs: bool,
    /// See [`What::TornReads`](crate::What::TornReads).
    pub torn_reads: bool,
    /// See [`What::SlowReplay`](crate::What::SlowReplay).
    pub replays_slowly: bool,
    /// It reads its configuration no earlier than this.
    pub reloads_at: Duration,
    /// Whether a comparison since the last start was with a leader whose history really lacks some of this WAL.
    pub found_diverged: bool,
    pub ailments: Ailments,
    processes: u64,
}

fn between(rng: &mut Rng, from: u64, to: u64) -> Duration {
    Duration::from_millis(rng.u64(from..=to))
}

impl Server {
    /// A machine with nothing on it.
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
            ailments: Ailments::default(),
            processes: 0,
        }
    }

    /// Another cluster's, with clients of its own.
    pub fn primary_of_another_cluster(rng: &mut Rng) -> Self {
        let mut server = Self { data: Some(Data::of_another_cluster()), ..Self::new(crate::REMOTE) };
        server.launch(false, Duration::ZERO, rng);
        server
    }

    /// Tells who waits that something is different.
    pub fn changed(&self) {
        self.changes.update(|count| *count += 1);
    }

    /// Whether the machine sleeps or PostgreSQL hangs.
    pub fn stands_still(&self) -> bool {
        self.frozen || self.process.as_ref().is_some_and(|process| process.hung)
    }

    /// Whether a client could write here now.
    pub fn is_writable(&self, now: Duration) -> bool {
        !self.frozen && self.process.as_ref().is_some_and(|process| process.is_writable(now))
    }

    /// Whether any process could commit here now, a backend without a postmaster included.
    pub fn can_commit(&self, now: Duration) -> bool {
        self.is_writable(now) || (!self.frozen && self.orphan.is_some())
    }

    /// Kills the postmaster alone. On a primary one backend keeps running until `until`.
    pub fn kill_postmaster(&mut self, now: Duration, until: Duration, rng: &mut Rng) {
        if let Some(process) = self.process.as_ref().filter(|process| process.is_writable(now)) {
            self.orphan = Some((process.launched_at, until));
        }
        self.crash(rng);
    }

    /// Starts a process on the data; as a standby, or as the primary that it was. `false`: there is no data, or somebody works on it.
    pub fn launch(&mut self, standby: bool, now: Duration, rng: &mut Rng) -> bool {
        let Some(data) = self.data.as_mut().filter(|_| self.program.is_none() && self.orphan.is_none()) else { return false };
        if self.process.is_some() {
            return true;
        }
        self.processes += 1;
        self.found_diverged = false;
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
            deaf: false,
            started_at: i64::try_from(now.as_secs()).unwrap_or(i64::MAX),
            launched_at: now,
            phase,
            stopping: None,
            names: StandbyNames::parse(&names_text).unwrap_or_default(),
            names_text,
            names_loaded_at: now,
            new_names: None,
            hurries_until: now,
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

    /// The process ends without a word; what was not safe on disk may be gone.
    pub fn crash(&mut self, rng: &mut Rng) {
        if let Some(process) = self.process.take()
            && let Some(data) = &mut self.data
        {
            if matches!(process.phase, Phase::Promoting { .. }) && rng.bool() {
                // The new timeline has its history file already, and `standby.signal` is gone.
                data.known_timeline = data.known_timeline.max(data.wal.timeline) + 1;
                data.standby = false;
            }
            let kept = rng.u64(data.wal.flushed..=data.wal.end().max(data.wal.flushed));
            data.wal.truncate(kept);
            data.wal.flushed = data.wal.end();
        }
        self.changed();
    }

    /// Sends the signal of a stop. A harsher one replaces a gentle one.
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
                Stopping { mode, clients_gone_at, checkpoint_at, gone_at: checkpoint_at + between(rng, 20, 200), announced }
            }
        };
        // A server in crash recovery has no sessions, and a postmaster that is shutting down accepts none.
        let has_clients = !matches!(process.phase, Phase::CrashRecovery { .. });
        process.stopping = Some(Stopping { clients_gone_at: if has_clients { clients_gone_at } else { now }, ..stopping });
        process.hung &= mode == StopMode::Fast;
        process.receiver.connection = None;
        self.changed();
    }

    /// Whether a stop of this kind is under way.
    pub fn is_stopping(&self, mode: StopMode) -> bool {
        self.process.as_ref().and_then(|process| process.stopping).is_some_and(|stop| stop.mode == mode)
    }

    /// Requests a promotion. `false`: this is no standby.
    pub fn promote(&mut self, now: Duration, rng: &mut Rng) -> bool {
        let Some(process) = self.process.as_mut().filter(|process| process.stopping.is_none()) else { return false };
        match process.phase {
            Phase::Promoting { .. } | Phase::Production => return true,
            Phase::Recovery { .. } if !self.ailments.rejects_promotion => {}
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

    /// Lets time pass.
    pub fn tick(&mut self, now: Duration, rng: &mut Rng, rows: &mut u64, busy: bool) -> Vec<Happening> {
        let mut happenings = Vec::new();
        if self.stands_still() {
            return happenings;
        }
        self.orphan.take_if(|(_, until)| *until <= now);
        if self.fails_to_start && self.process.as_ref().is_some_and(|process| !process.answers() && process.stopping.is_none()) {
            self.process = None;
            self.changed();
            return happenings;
        }
        let disk = now >= self.disk_stalls_until;
        let (Some(data), Some(process)) = (&mut self.data, &mut self.process) else { return happenings };
        if let Some((_, text)) = process.new_names.take_if(|(at, _)| *at <= now) {
            process.names = StandbyNames::parse(&text).unwrap_or_default();
            process.names_text = text;
            process.names_loaded_at = now;
        }
        if process.hurries_until <= now {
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
                if redo_until <= now {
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
            Phase::Promoting { until } if until <= now && disk && !self.ailments.promotion_stalls && !self.ailments.slow_command => {
                data.wal.flush();
                if data.wal.end() < data.control.minimum {
                    happenings.push(Happening::Note("PostgreSQL ends: its log does not reach a consistent state".to_owned()));
                    self.process = None;
                    self.changed();
                    return happenings;
                }
                let at = data.wal.end();
                // Another node that nobody has heard of may have chosen the same.
                data.known_timeline = data.known_timeline.max(data.wal.timeline) + 1;
                data.wal.switch_to(data.known_timeline, now);
                data.wal.flush();
                data.control.state = ControlState::InProduction;
                // Until its first checkpoint only this tells of the new timeline.
                (data.control.minimum, data.control.minimum_timeline) = (data.wal.end(), data.wal.timeline);
                data.standby = false;
                (process.phase, process.accepting_since) = (Phase::Production, now);
                happenings.push(Happening::Promoted { timeline: data.wal.timeline, at });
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
                // A backend looks once whether there is somebody to wait for; then only enough copies end its wait, or
                // that nobody is to be waited for any more.
                let mut commits = std::mem::take(&mut process.commits);
                commits.retain_mut(|commit| {
                    if commit.end > data.wal.flushed {
                        return true;
                    }
                    let waits = !process.has_copies(commit.end);
                    commit.waits = waits;
                    if !waits {
                        happenings.push(Happening::Acknowledged { row: commit.row, end: commit.end });
                    }
                    waits
                });
                process.commits = commits;
            } else {
                process.commits.clear();
            }
        }
        changed |= self.progress_of_stop(now, disk, &mut happenings);
        if changed {
            self.changed();
        }
        happenings
    }

    fn progress_of_stop(&mut self, now: Duration, disk: bool, happenings: &mut Vec<Happening>) -> bool {
        let (Some(data), Some(process)) = (&mut self.data, &mut self.process) else { return false };
        let is_held_up = self.ailments.shutdown_stalls || self.ailments.slow_command;
        let Some(stop) = process.stopping.filter(|stop| stop.mode == StopMode::Immediate || !is_held_up) else {
            return false;
        };
        let primary = process.phase == Phase::Production;
        let mut changed = false;
        if stop.mode == StopMode::Fast && now >= stop.checkpoint_at && disk && data.control.state == ControlState::InProduction && primary {
            data.wal.flush();
            data.shutdown_checkpoint();
            changed = true;
        }
        let shipped = process.walsenders.values().all(|sender| sender.flushed >= data.wal.end());
        let waits = stop.mode == StopMode::Fast && primary && (!shipped || data.control.state != ControlState::ShutDown);
        if now < stop.gone_at || (!disk && stop.mode == StopMode::Fast) || waits {
            return changed;
        }
        if stop.mode == StopMode::Fast && matches!(process.phase, Phase::Recovery { .. }) {
            data.wal.flush();
            data.control.state = ControlState::ShutDownInRecovery;
            data.control.minimum = data.control.minimum.max(data.wal.replayed);
            data.control.minimum_timeline = data.wal.timeline;
        }
        happenings.push(Happening::Note(format!("postmaster has ended, {}", data.control.state.words())));
        let kept = data.wal.flushed;
        data.wal.truncate(kept);
        self.process = None;
        true
    }
}

/// Faults of a machine that outlast a restart of PostgreSQL.
#[derive(Debug, Default)]
pub struct Ailments {
    pub rejects_promotion: bool,
    pub promotion_stalls: bool,
    pub shutdown_stalls: bool,
    pub slow_command: bool,
    pub overloaded: bool,
    pub longest_lease: Option<Duration>,
}

impl Ailments {
    /// Whether any of them affects PostgreSQL.
    pub fn any(&self) -> bool {
        self.rejects_promotion || self.promotion_stalls || self.shutdown_stalls || self.slow_command || self.overloaded
    }
}
