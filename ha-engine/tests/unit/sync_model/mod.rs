//! A model of a cluster that runs the real synchronous replication rules.
//!
//! Standbys lag, disconnect and stay on old timelines. Agents die between any two steps, and the lock changes hands repeatedly.
//! `synchronous_standby_names` takes effect with a delay, and `/sync` writes may arrive late. Every promoted node must have every
//! acknowledged commit. Disabling any one rule makes some history lose a commit.

mod elections;
mod histories;
mod server;

use dcs_core::model::{ClusterView, Revision};
use dcs_core::model::{HistoryLine, Lsn, Member, MemberName, SyncRecord, SyncState, Timeline};

use super::promotion::prepare;
use super::quorum::{is_safe, quorum_of};
use super::testing::member;
use super::{Next, StepInput, SyncSettings, awaits_voters, next_step};
use crate::decide::election::elect::Verdict;
use crate::decide::election::facts::{self, Election};
use crate::decide::state::sync_proof::{Proof, Retention};
use crate::decide::tests::global;
use crate::ports::PeerReport;
use crate::settings::{GlobalConfig, SyncMode};
use crate::types::observation::{PeerAnswer, PeerStatus};
use crate::types::sync_names::{Kind, Names, StandbyNames};
use crate::types::sync_sample::{SyncSample, SyncWord, Walsender};

/// The safety rules that are enabled.
#[derive(Clone, Copy, PartialEq)]
struct Rules {
    /// X2: positions are projected onto the newest timeline.
    lineage: bool,
    /// X4: in quorum mode every change of `synchronous_standby_names` restarts the proof.
    fresh_proof: bool,
    /// X5: `/sync` is rewritten before a promotion.
    key_before_promotion: bool,
    /// X21: a node that was elected by an older `/sync` releases the lock.
    bound_verdict: bool,
    /// X22: after a write with an unknown outcome, `/sync` is written again before any change relies on it.
    confirmed_key: bool,
    /// X23: no standby is proven before commits wait.
    text_in_force: bool,
}

const ALL: Rules =
    Rules { lineage: true, fresh_proof: true, key_before_promotion: true, bound_verdict: true, confirmed_key: true, text_in_force: true };

/// A server and its agent.
#[derive(Clone)]
struct Node {
    name: MemberName,
    /// The flushed WAL records. Each number is used once, and later records have larger numbers.
    log: Vec<u32>,
    timeline: u32,
    /// The history file: the switch points of the earlier timelines.
    history: Vec<HistoryLine>,
    up: bool,
    /// Whether the node streams from the primary.
    streams: bool,
    /// The position that the node has acknowledged to the primary.
    reported_position: Option<u64>,
}

impl Node {
    /// Moves this standby to the timeline of `source` that contains its position, with that timeline's history file.
    fn take_timeline_of(&mut self, source: &Self) {
        let position = length(&self.log);
        let switch = source.history.iter().find(|line| position <= line.lsn.0);
        self.timeline = switch.map_or(source.timeline, |line| line.timeline);
        self.history = source.history.iter().filter(|line| line.timeline < self.timeline).cloned().collect();
    }
}

/// A random event in a history.
#[derive(Clone, Copy)]
enum Event {
    Write,
    Receive,
    Report,
    Move,
    /// The new `synchronous_standby_names` takes effect.
    Settle,
    /// A write of `/sync` arrives after its writer has timed out.
    Arrive,
    Connect,
    Disconnect,
    /// The primary's agent restarts and loses its proof state.
    RestartAgent,
    /// The primary writes `/history`.
    PublishHistory,
    LosePrimary,
    Down,
    Up,
    Configure,
    Tag,
    Race,
}

/// The base weight of each event. Every history multiplies the weights by its own factors, so that some have slow agents, some slow
/// standbys, and some an unreliable network.
const EVENTS: [(Event, u32); 16] = [
    (Event::Write, 20),
    (Event::Receive, 20),
    (Event::Report, 16),
    (Event::Move, 12),
    (Event::Settle, 8),
    (Event::Arrive, 3),
    (Event::Connect, 12),
    (Event::Disconnect, 2),
    (Event::RestartAgent, 1),
    (Event::PublishHistory, 4),
    (Event::LosePrimary, 5),
    (Event::Down, 3),
    (Event::Up, 3),
    (Event::Configure, 1),
    (Event::Tag, 1),
    (Event::Race, 12),
];

/// The state of the current primary.
struct Primary {
    at: usize,
    text: String,
    names: StandbyNames,
    /// The setting that commits follow. A new value takes effect with a delay.
    in_force: StandbyNames,
    /// Whether every write of `/sync` has a known outcome.
    confirmed: bool,
    /// The number of log records that have been acknowledged to clients.
    acknowledged_len: usize,
    /// The event count at the time of the promotion.
    since: usize,
    proof: Proof,
}

struct World {
    rules: Rules,
    rng: fastrand::Rng,
    nodes: Vec<Node>,
    members: Vec<Member>,
    cfg: GlobalConfig,
    sync: SyncRecord,
    revision: u64,
    /// The writes of `/sync` that are in flight, each with its expected revision.
    late: Vec<(SyncRecord, u64)>,
    /// Whether a write may time out and arrive later.
    late_writes: bool,
    history: Vec<HistoryLine>,
    primary: Option<Primary>,
    acknowledged: Vec<u32>,
    next: u32,
    events: usize,
    weights: Vec<(Event, u32)>,
    /// The number of events for which a new primary waits for its voters.
    voter_timeout: usize,
    /// The probability that a candidate reaches another node during an election, in eighths.
    reach_eighths: u8,
}

/// The violation that ended a history early.
#[derive(Debug)]
#[expect(dead_code, reason = "shown by a failing test")]
enum Violation {
    /// A node was promoted without an acknowledged commit.
    Commit { node: MemberName, commit: u32, sync: SyncRecord },
    /// A possible winner may lack a commit that is being acknowledged (SAF9).
    Safety { sync: SyncRecord, in_force: StandbyNames },
    /// All nodes are up, and none may lead.
    Leader { sync: SyncRecord },
}

fn length(log: &[u32]) -> u64 {
    u64::try_from(log.len()).expect("the length fits in u64")
}

impl World {
    fn new(seed: u64, rules: Rules) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let count = rng.usize(3..=5);
        let names: Vec<String> = ('a'..).take(count).map(String::from).collect();
        let node = |name: &String| Node {
            name: MemberName::from(name.as_str()),
            log: Vec::new(),
            timeline: 1,
            history: Vec::new(),
            up: true,
            streams: false,
            reported_position: None,
        };
        let mut cfg = global(serde_json::json!({}));
        cfg.synchronous_mode = if rng.u8(0..4) == 0 { SyncMode::On } else { SyncMode::Quorum };
        cfg.synchronous_node_count = rng.u32(1..=2);
        cfg.synchronous_mode_strict = rng.bool();
        let primary = Primary {
            at: 0,
            text: String::new(),
            names: StandbyNames::default(),
            in_force: StandbyNames::default(),
            confirmed: false,
            acknowledged_len: 0,
            since: 0,
            proof: Proof::default(),
        };
        Self {
            rules,
            nodes: names.iter().map(node).collect(),
            members: names.iter().map(|name| member(name)).collect(),
            cfg,
            sync: SyncRecord { leader: Some(MemberName::from("a")), ..SyncRecord::default() },
            revision: 1,
            late: Vec::new(),
            late_writes: true,
            history: Vec::new(),
            primary: Some(primary),
            acknowledged: Vec::new(),
            next: 0,
            events: 0,
            weights: EVENTS.iter().map(|(event, weight)| (*event, weight * [1, 2, 4, 12][rng.usize(0..4)])).collect(),
            voter_timeout: rng.usize(0..40),
            reach_eighths: rng.u8(3..=8),
            rng,
        }
    }

    fn chance(&mut self, one_in: u32) -> bool {
        self.rng.u32(0..one_in) == 0
    }

    fn number(&mut self) -> u32 {
        self.next += 1;
        self.next
    }

    // ---- the store -------------------------------------------------------------------------------------------------

    /// Writes `/sync` if it has the expected revision.
    fn put(&mut self, record: SyncRecord, expected: u64) {
        if self.revision == expected {
            (self.sync, self.revision) = (record, self.revision + 1);
        }
    }

    /// Delivers one of the writes that are in flight.
    fn deliver_late_write(&mut self) {
        if !self.late.is_empty() {
            let (record, expected) = self.late.swap_remove(self.rng.usize(0..self.late.len()));
            self.put(record, expected);
        }
    }

    /// Checks that every possible winner has the commits that are being acknowledged.
    fn check_safety(&self) -> Result<(), Violation> {
        let Some(primary) = &self.primary else { return Ok(()) };
        let voters: Names = self.sync.standbys.iter().cloned().collect();
        let mine = self.sync.leader.as_ref() == Some(&self.nodes[primary.at].name);
        let (number, named) = (primary.in_force.number_of_named(), primary.in_force.named());
        if mine && is_safe(quorum_of(&self.sync), &voters, number, &named) {
            return Ok(());
        }
        Err(Violation::Safety { sync: self.sync.clone(), in_force: primary.in_force.clone() })
    }

    fn write(&mut self) {
        let number = self.number();
        if let Some(primary) = &self.primary {
            self.nodes[primary.at].log.push(number);
        }
        self.acknowledge_commits();
    }

    /// Connects a standby, and rewinds the records that the primary does not have.
    fn connect(&mut self, standby: usize) {
        let Some(primary) = &self.primary else { return };
        let source = self.nodes[primary.at].clone();
        let node = &mut self.nodes[standby];
        if standby == primary.at || !node.up {
            return;
        }
        let common = node.log.iter().zip(&source.log).take_while(|(own, theirs)| own == theirs).count();
        node.log.truncate(common);
        node.take_timeline_of(&source);
        (node.streams, node.reported_position) = (true, None);
    }

    fn receive(&mut self, standby: usize, max_records: usize) {
        let Some(primary) = &self.primary else { return };
        let source = self.nodes[primary.at].clone();
        let node = &mut self.nodes[standby];
        if node.up && node.streams {
            let end = source.log.len().min(node.log.len() + max_records);
            let begin = node.log.len();
            node.log.extend_from_slice(&source.log[begin..end]);
            node.take_timeline_of(&source);
        }
    }

    fn report_position(&mut self, standby: usize) {
        let node = &mut self.nodes[standby];
        if node.up && node.streams {
            node.reported_position = Some(length(&node.log));
        }
        self.acknowledge_commits();
    }

    // ---- the agent of the primary ----------------------------------------------------------------------------------

    fn wanted(&self) -> SyncSettings {
        SyncSettings::of(&self.cfg)
    }

    /// Runs one step of the pass. Returns `false` if there was nothing to do.
    fn run_step(&mut self) -> bool {
        if self.rules.confirmed_key && self.primary.as_ref().is_some_and(|primary| !primary.confirmed) {
            self.revision += 1;
        }
        let expected = self.revision;
        let times_out = self.late_writes && self.rng.u8(0..4) == 0;
        let sample = self.sample();
        let Some(primary) = &self.primary else { return false };
        let led_by_me = self.sync.leader.as_ref() == Some(&self.nodes[primary.at].name) || !self.rules.key_before_promotion;
        let early = self.events < primary.since + self.voter_timeout;
        if early && awaits_voters(self.cfg.synchronous_mode, led_by_me, &primary.names, &sample) {
            return false;
        }
        let scene = StepInput {
            me: &self.nodes[primary.at].name.clone(),
            members: &self.members,
            wanted: self.wanted(),
            record: &self.sync,
            sample: &sample,
            proof: &primary.proof,
            extra: None,
        };
        let retention = if self.rules.fresh_proof { Retention::of(self.cfg.synchronous_mode) } else { Retention::AlwaysKeep };
        let step = next_step(&scene, &primary.names, retention);
        if let Some(primary) = &mut self.primary {
            (primary.proof, primary.confirmed) = (step.proof, true);
        }
        if step.record_needed {
            self.write();
        }
        match step.next {
            Next::Stop(_) => return false,
            Next::Write(record, ..) if times_out => {
                self.late.push((record, expected));
                if let Some(primary) = &mut self.primary {
                    primary.confirmed = false;
                }
                // The fault that keeps the store from responding may also disconnect standbys.
                if self.rng.bool() {
                    for node in &mut self.nodes {
                        if self.rng.bool() {
                            (node.streams, node.reported_position) = (false, None);
                        }
                    }
                }
            }
            Next::Write(record, ..) => self.put(record, expected),
            Next::Set(text, _) => self.set_names(&text),
        }
        true
    }

    /// Removes the primary, which is fenced, crashed or partitioned. Its data is unchanged.
    fn lose_primary(&mut self, crashed: bool) {
        if let Some(primary) = self.primary.take() {
            self.nodes[primary.at].up = !crashed;
        }
        for node in &mut self.nodes {
            (node.streams, node.reported_position) = (false, None);
        }
    }

    // ---- events ------------------------------------------------------------------------------------------------------

    /// Returns the nodes that `event` can happen to.
    fn eligible_nodes(&self, event: Event) -> Vec<usize> {
        let primary = self.primary.as_ref().map(|primary| primary.at);
        let fits = |index: usize, node: &Node| match event {
            Event::Receive | Event::Report | Event::Disconnect => node.up && node.streams,
            Event::Connect => primary.is_some_and(|primary| primary != index) && node.up && !node.streams,
            Event::Write | Event::Move | Event::Settle | Event::RestartAgent | Event::PublishHistory | Event::LosePrimary => {
                primary == Some(index)
            }
            Event::Down => node.up && primary != Some(index),
            Event::Up => !node.up,
            Event::Race => primary.is_none() && node.up,
            Event::Arrive => !self.late.is_empty(),
            Event::Configure | Event::Tag => true,
        };
        self.nodes.iter().enumerate().filter(|(index, node)| fits(*index, node)).map(|(index, _)| index).collect()
    }

    fn event(&mut self) -> Result<(), Violation> {
        self.events += 1;
        let possible: Vec<(Event, u32, Vec<usize>)> = self
            .weights
            .iter()
            .map(|(event, weight)| (*event, *weight, self.eligible_nodes(*event)))
            .filter(|(_, _, nodes)| !nodes.is_empty())
            .collect();
        let mut drawn = self.rng.u32(0..possible.iter().map(|(_, weight, _)| weight).sum());
        let chosen = possible.iter().find(|(_, weight, _)| {
            let hit = drawn < *weight;
            drawn = drawn.saturating_sub(*weight);
            hit
        });
        let Some((event, _, nodes)) = chosen else { return Ok(()) };
        let node = nodes[self.rng.usize(0..nodes.len())];
        match event {
            Event::Write => self.write(),
            Event::Receive => {
                let max_records = self.rng.usize(1..=6);
                self.receive(node, max_records);
                if self.rng.bool() {
                    self.report_position(node);
                }
            }
            Event::Report => self.report_position(node),
            Event::Move => drop(self.run_step()),
            Event::Settle => self.apply_names(),
            Event::Arrive => self.deliver_late_write(),
            Event::Connect => self.connect(node),
            Event::Disconnect => (self.nodes[node].streams, self.nodes[node].reported_position) = (false, None),
            Event::RestartAgent => {
                if let Some(primary) = &mut self.primary {
                    (primary.proof, primary.confirmed) = (Proof::default(), false);
                }
            }
            Event::PublishHistory => {
                if let Some(primary) = &self.primary {
                    self.history.clone_from(&self.nodes[primary.at].history);
                }
            }
            Event::LosePrimary => {
                let crashed = self.rng.bool();
                self.lose_primary(crashed);
            }
            Event::Down => {
                self.nodes[node].up = false;
                (self.nodes[node].streams, self.nodes[node].reported_position) = (false, None);
            }
            Event::Up => self.nodes[node].up = true,
            Event::Configure => match self.rng.u8(0..8) {
                0 => {
                    let quorum = self.cfg.synchronous_mode == SyncMode::Quorum;
                    self.cfg.synchronous_mode = if quorum { SyncMode::On } else { SyncMode::Quorum };
                }
                1..4 => self.cfg.synchronous_node_count = self.rng.u32(1..=2),
                _ => self.cfg.synchronous_mode_strict = self.rng.bool(),
            },
            Event::Tag => {
                let nosync = self.rng.bool();
                self.members[node].record.tags.0.insert("nosync".to_owned(), nosync.into());
            }
            Event::Race => self.race(node, true)?,
        }
        Ok(())
    }

    /// Makes every standby connect, receive all WAL and acknowledge it.
    fn sync_all_standbys(&mut self) {
        for index in 0..self.nodes.len() {
            if !self.nodes[index].streams {
                self.connect(index);
            }
            self.receive(index, 10_000);
            self.report_position(index);
        }
    }

    /// Brings every node up, connects it, and returns the number of steps needed to reach the goal.
    fn settle(&mut self) -> Result<usize, Violation> {
        for index in 0..self.nodes.len() {
            self.nodes[index].up = true;
            self.members[index].record.tags.0.clear();
        }
        self.late_writes = false;
        while !self.late.is_empty() {
            self.deliver_late_write();
        }
        for _ in 0..2 {
            for index in 0..self.nodes.len() {
                self.race(index, false)?;
            }
        }
        if self.primary.is_none() {
            return Err(Violation::Leader { sync: self.sync.clone() });
        }
        // A value left over from a mode change takes one more step.
        let primary = self.primary.as_ref();
        let mixed = primary.is_some_and(|primary| match self.cfg.synchronous_mode {
            SyncMode::Quorum => primary.names.kind == Kind::Priority,
            _ => primary.names.kind == Kind::Quorum || self.sync.quorum > 0,
        });
        let (mut moves, mut idle) = (0_usize, 0);
        self.apply_names();
        self.sync_all_standbys();
        while idle < 3 {
            if self.run_step() {
                (moves, idle) = (moves + 1, 0);
            } else {
                idle += 1;
            }
            self.apply_names();
            self.sync_all_standbys();
            assert!(moves < 20, "the goal is not reached: /sync {:?}, {:?}", self.sync, self.primary.as_ref().map(|primary| &primary.text));
        }
        self.late_writes = true;
        Ok(moves.saturating_sub(usize::from(mixed)))
    }
}
