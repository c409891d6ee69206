//! Tests of the decision rules, and the `Situation` builder that they share.

mod busy;
mod consistency;
pub(super) mod desired_slots;
mod empty_nodes;
mod failsafe;
mod handover;
mod journal;
mod leader;
mod logical_slots;
mod pause;
mod properties;
mod race;
mod reconnect;
mod replica;
mod restart;
mod sites;
mod slots;
mod standby;
mod stopped;
mod store;
mod synchronous;
mod watchdog;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dcs_core::model::{
    ClusterView, DynamicConfig, FailoverKey, FailoverRequest, History, HistoryLine, Leader, Lsn, Member, MemberName, MemberRecord,
    Revision, Role, ServerState, SystemId, Tags, Timeline,
};
use dcs_core::{Acquisition, LeaderLease, Moment, Renewal};
use serde_json::{Map, Value, json};

use super::state::action::{Answer, Answers, Ask, Command, Decision, SyncWrite};
use super::state::failsafe::Extension;
use super::state::memory::{Fetch, State};
use super::{Now, step};
use crate::ports::{PeerReport, Standing};
use crate::settings::GlobalConfig;
use crate::types::exclusion::Promise;
use crate::types::observation::{
    DataDir, Monitor, Observation, PeerAnswer, PeerStatus, PeerTarget, Postmaster, PrimaryMonitor, RewindPolicy, RunningTask,
    ServerObservation, StandbyMonitor, StoreFailed, TaskKind, WatchdogObservation,
};
use crate::types::server::{ControlData, DivergenceFacts, RecoveryDiff};
use crate::types::severity::Severity;
use crate::types::sync_names::{Kind, StandbyNames};
use crate::types::sync_sample::{SyncSample, SyncWord};

const SYSTEM_ID: &str = "7000000000000000001";

/// The inputs of one decision: the observation, and the responses to the decision's requests.
pub(super) struct Situation {
    pub(super) obs: Observation,
    pub(super) view: ClusterView,
    pub(super) store_lost: bool,
    pub(super) cfg: GlobalConfig,
    pub(super) state: State,
    pub(super) wall: jiff::Timestamp,
    pub(super) now: Moment,
    pub(super) renewal: Result<Renewal, StoreFailed>,
    pub(super) acquisition: Result<Acquisition, StoreFailed>,
    pub(super) peers: BTreeMap<String, PeerAnswer>,
    pub(super) standings: BTreeMap<&'static str, Standing>,
    pub(super) control: Option<ControlData>,
    /// The failsafe promise that this node has made by the time it requests the lock.
    pub(super) promised: Option<Promise>,
    /// The result of a failsafe request.
    pub(super) failsafe_result: Option<Extension>,
    pub(super) divergence: Option<DivergenceFacts>,
    /// The leader's position, or `None` if the leader does not respond.
    pub(super) leader_position: Option<(Timeline, Lsn)>,
    pub(super) recovery_diff: RecoveryDiff,
    pub(super) own_timeline: Option<Timeline>,
    pub(super) writes_succeed: bool,
    /// The timeline history files, as pairs of request and response.
    pub(super) files: Vec<(Ask, Answer)>,
    /// Whether `synchronous_standby_names` can be changed.
    pub(super) names_settable: bool,
    /// Whether the watchdog can be armed, or is not required.
    pub(super) watchdog_works: bool,
    /// Whether a failed write of `/sync` has an unknown outcome, and so may still be applied.
    pub(super) write_outcome_unknown: bool,
    /// The view that a reload within the cycle returns, if it differs from `view`.
    pub(super) reloaded: Option<ClusterView>,
    /// Every request that the decisions have made so far.
    pub(super) asked: Vec<Ask>,
}

/// Returns the state of an agent that has won any lock that names it, and whose crashed standby has already failed to start.
fn state(has_managed_server: bool) -> State {
    let mut state = State::default();
    (state.lock.is_verified, state.timelines.shared.assumed, state.repair.started_for_rewind) = (true, true, true);
    state.server.managed = has_managed_server;
    state
}

fn lease() -> LeaderLease {
    LeaderLease::granted(Moment::from_origin(Duration::from_secs(1000)), Duration::from_secs(30))
}

pub(in crate::decide) fn global(document: Value) -> GlobalConfig {
    let Value::Object(document) = document else { panic!("the document must be a JSON object") };
    GlobalConfig::from_document(&document).expect("the document is valid").0
}

pub(crate) fn member(name: &str) -> Member {
    Member {
        name: MemberName::from(name),
        revision: Revision::from(1_i64),
        handle: None,
        record: MemberRecord {
            conn_url: Some(format!("postgres://{name}.example:5432/postgres")),
            api_url: Some(format!("http://{name}.example:8008/patroni")),
            state: Some("running".to_owned()),
            role: Some("replica".to_owned()),
            version: Some("4.1.6".to_owned()),
            ..MemberRecord::default()
        },
    }
}

pub(super) fn standby_answer(position: u64) -> PeerAnswer {
    PeerAnswer::Status(PeerStatus {
        in_recovery: true,
        position: Lsn(position),
        timeline: Some(Timeline(1)),
        tags: Tags::default(),
        watchdog_failed: false,
        scope: None,
        system_id: None,
    })
}

impl Situation {
    /// Returns node `a` in a cluster of `a`, `b` and `c`. Its server is running and reports `monitor`. The lock is free.
    fn with(role: Role, monitor: Monitor) -> Self {
        let server = ServerObservation {
            state: ServerState::Running,
            role,
            since: Moment::ZERO,
            postmaster: Postmaster::Running { pid: 42, started_at: 1 },
            data_dir: DataDir::Present { recovery_file: role == Role::Replica, backup_label: false, half_rewound: false },
            unfinished: false,
            copied: false,
            system_id: SystemId::parse(SYSTEM_ID),
            monitor,
            slots: Some(Vec::new()),
            major_version: Some(150_000),
            pending_restart: BTreeMap::new(),
        };
        let view = ClusterView {
            initialize: Some(SYSTEM_ID.to_owned()),
            config: Some(DynamicConfig { revision: Revision::from(1_i64), data: Some(Map::from_iter([("ttl".to_owned(), json!(30))])) }),
            members: vec![member("a"), member("b"), member("c")],
            history: Some(History { revision: Revision::from(1_i64), lines: Vec::new(), raw: json!([]) }),
            ..ClusterView::default()
        };
        let obs = Observation {
            me: MemberName::from("a"),
            scope: "batman".to_owned(),
            cycle_started: Moment::from_origin(Duration::from_secs(1000)),
            tags: Tags::default(),
            api_url: "http://a.example:8008/patroni".to_owned(),
            view: Err(StoreFailed),
            started_at: Moment::ZERO,
            promise: None,
            server,
            watchdog: WatchdogObservation { wanted: false, running: false, usable: true },
            synchronous: None,
            slot_report: None,
            server_version: None,
            task: None,
            may_bootstrap: true,
            rewind_policy: RewindPolicy { can_rewind: true, rebuild_diverged: false },
            use_slots: true,
            has_leaderless_method: false,
            store_hosts: 0,
            member_file: None,
            store_error: None,
            promotion_waits: false,
            stop_is_being_prepared: false,
            switchover_candidate: None,
            settings_pending: false,
            leftover_slots: Vec::new(),
            failover_slots: Vec::new(),
            oldest_wal: None,
            archive_report: None,
            archive_is_busy: false,
            missing_segment: None,
        };
        Self {
            obs,
            view,
            store_lost: false,
            cfg: global(json!({})),
            state: state(true),
            wall: jiff::Timestamp::from_second(1_800_000_000).expect("in range"),
            now: Moment::from_origin(Duration::from_secs(1001)),
            renewal: Ok(Renewal::Renewed(lease())),
            acquisition: Ok(Acquisition::Won(lease())),
            peers: BTreeMap::new(),
            standings: BTreeMap::new(),
            control: None,
            promised: None,
            failsafe_result: None,
            divergence: None,
            leader_position: None,
            recovery_diff: RecoveryDiff::None,
            own_timeline: Some(Timeline(1)),
            writes_succeed: true,
            files: Vec::new(),
            names_settable: true,
            watchdog_works: true,
            write_outcome_unknown: false,
            reloaded: None,
            asked: Vec::new(),
        }
    }

    pub(super) fn primary() -> Self {
        Self::with(Role::Primary, Monitor::Primary(PrimaryMonitor { timeline: Timeline(1), lsn: Lsn(1000) }))
    }

    pub(super) fn replica() -> Self {
        let standby = StandbyMonitor {
            replayed: Lsn(1000),
            received: Lsn(1000),
            received_timeline: Some(Timeline(1)),
            replication_state: Some("streaming".to_owned()),
            ..StandbyMonitor::default()
        };
        Self::with(Role::Replica, Monitor::Standby(standby))
    }

    /// Returns a node whose server is down. `role` is the server's last role.
    pub(super) fn stopped(role: Role) -> Self {
        let mut situation = Self::with(role, Monitor::NotAsked);
        situation.obs.server.postmaster = Postmaster::None;
        situation.obs.server.slots = None;
        situation
    }

    pub(super) fn led_by(mut self, name: &str) -> Self {
        self.view.leader = Some(Leader { name: MemberName::from(name), revision: Revision::from(5_i64), handle: None });
        for member in &mut self.view.members {
            if member.name == name {
                member.record.role = Some("primary".to_owned());
                member.record.timeline = Some(Timeline(1));
            }
        }
        if name == "a" {
            self.state.lock.lease = Some(lease());
        }
        self
    }

    /// Records that this node has already tried to fetch WAL from the other members.
    pub(super) fn after_fetch(mut self) -> Self {
        self.state.replication.fetch = Fetch::Ended;
        self
    }

    pub(super) fn paused(mut self) -> Self {
        self.cfg.pause = true;
        self.state.cluster.was_paused = true;
        self
    }

    pub(super) fn tagged(mut self, name: &str, value: Value) -> Self {
        self.obs.tags.0.insert(name.to_owned(), value);
        self
    }

    pub(super) fn peer(mut self, name: &str, answer: PeerAnswer) -> Self {
        self.peers.insert(name.to_owned(), answer);
        self
    }

    pub(super) fn requested(mut self, leader: Option<&str>, candidate: Option<&str>) -> Self {
        self.view.failover = Some(FailoverKey {
            revision: Revision::from(7_i64),
            request: FailoverRequest {
                leader: leader.map(MemberName::from),
                candidate: candidate.map(MemberName::from),
                scheduled_at: None,
            },
        });
        self
    }

    pub(super) fn history(mut self, lines: &[(u32, u64)]) -> Self {
        let lines: Vec<HistoryLine> = lines
            .iter()
            .map(|(timeline, lsn)| HistoryLine {
                timeline: *timeline,
                lsn: Lsn(*lsn),
                reason: String::new(),
                timestamp: Some("then".to_owned()),
                new_leader: Some("x".to_owned()),
            })
            .collect();
        self.view.history = Some(History { revision: Revision::from(2_i64), raw: json!([1]), lines });
        self
    }

    pub(super) fn busy(mut self, kind: TaskKind) -> Self {
        self.obs.task = Some(RunningTask { name: "a task".to_owned(), kind, since: self.now });
        self
    }

    pub(super) fn control_state(mut self, state: &str) -> Self {
        self.control = Some(ControlData {
            lines: vec![("Database cluster state".to_owned(), state.to_owned())],
            cluster_state: state.to_owned(),
            checkpoint: Lsn(900),
            checkpoint_timeline: Some(Timeline(1)),
            minimum_recovery_end: Lsn(0),
            minimum_recovery_timeline: None,
            rewindable: true,
        });
        self
    }

    /// Returns the sample once `synchronous_standby_names` is `text`: every named standby is synchronous.
    fn sample_with(&self, text: &str) -> Option<SyncSample> {
        let names = StandbyNames::parse(text).expect("the standby names are valid");
        let sync_state = if names.kind == Kind::Quorum { SyncWord::Quorum } else { SyncWord::Sync };
        let mut sample = self.obs.synchronous.clone()?;
        sample.names = text.to_owned();
        for sender in &mut sample.walsenders {
            sender.sync = if names.names.contains(&sender.application_name) { sync_state } else { SyncWord::Async };
        }
        Some(sample)
    }

    fn answer(&self, ask: &Ask) -> Answer {
        match ask {
            Ask::RenewLock => Answer::Renewal(self.renewal),
            Ask::AcquireLock | Ask::TakeLock => match &self.promised {
                Some(promise) => Answer::Promised(promise.clone()),
                None => Answer::Acquisition(self.acquisition.clone()),
            },
            Ask::Load(_) => Answer::View(Ok(Arc::new(self.reloaded.clone().unwrap_or_else(|| self.view.clone())))),
            Ask::ClaimBootstrap | Ask::WriteFailover(..) | Ask::DeleteSync(_) | Ask::ClaimData => Answer::Written(self.writes_succeed),
            Ask::WriteSync(..) => Answer::SyncWritten(match self.writes_succeed {
                true => SyncWrite::Applied(Revision::from(99_i64)),
                false if self.write_outcome_unknown => SyncWrite::Unknown,
                false => SyncWrite::Refused,
            }),
            Ask::UseConfiguredNames | Ask::PresetSynchronousNames(_) => Answer::NamesSet { done: self.names_settable, sample: None },
            Ask::SetSynchronousNames { text, .. } => Answer::NamesSet { done: self.names_settable, sample: self.sample_with(text) },
            Ask::Poll(targets) | Ask::PollWithin(targets, _) => Answer::Peers(
                targets
                    .iter()
                    .map(|PeerTarget { name, .. }| {
                        let answer = self.peers.get(name.as_str()).cloned().unwrap_or(PeerAnswer::Unreachable);
                        PeerReport::new(name.clone(), answer, self.standings.get(name.as_str()).copied())
                    })
                    .collect(),
            ),
            Ask::Word(_) => Answer::Word(self.failsafe_result.clone()),
            Ask::ControlData => Answer::ControlData(self.control.clone()),
            Ask::Divergence(_) => Answer::Divergence(self.divergence.clone()),
            Ask::Position(_) => Answer::Position(self.leader_position),
            Ask::RecoveryDiff(_) => Answer::RecoveryDiff(self.recovery_diff),
            Ask::WaitForLock(_) => Answer::Waited,
            Ask::OwnTimeline => Answer::OwnTimeline(self.own_timeline),
            Ask::HistoryFile(_) => {
                let known = self.files.iter().find(|(asked, _)| asked == ask);
                known.map_or(Answer::HistoryFile(None), |(_, file)| file.clone())
            }
            Ask::ActivateWatchdog => Answer::WatchdogActivated(self.watchdog_works),
        }
    }

    /// Runs one decision, and responds to each of its requests.
    pub(super) fn decide(&mut self) -> Decision {
        self.obs.view = if self.store_lost { Err(StoreFailed) } else { Ok(Arc::new(self.view.clone())) };
        let now = Now { moment: self.now, wall: self.wall };
        let mut answers = Answers::default();
        for _ in 0..32 {
            let step = || step(&self.obs, &self.cfg, &self.state, now, &answers);
            match step() {
                Ok(decision) => {
                    assert_eq!(format!("{:?}", step()), format!("{:?}", Ok::<_, ()>(&decision)), "`step` must be deterministic");
                    return decision;
                }
                Err(asks) => {
                    assert!(!asks.is_empty(), "a step without a decision must make a request");
                    for ask in asks {
                        self.asked.push(ask.clone());
                        let answer = self.answer(&ask);
                        answers.add(ask, answer);
                    }
                }
            }
        }
        panic!("the decision does not stop making requests: {:?}", self.asked);
    }

    /// Runs one decision. If it reserves a timeline ID and postpones the promotion, stores the reservation and decides again.
    pub(super) fn decide_after_reservation(&mut self) -> Decision {
        let decision = self.decide();
        let Some(Command::WriteHistory(value)) = decision.commands.iter().find(|command| matches!(command, Command::WriteHistory(_)))
        else {
            return decision;
        };
        if let Some(task) = &decision.task {
            let expected = super::election::history::published(&self.view).max(self.own_timeline.unwrap_or(Timeline(1)));
            assert!(
                matches!(task, super::state::action::Task::Promote { taken } if taken.unwrap_or(expected) == expected),
                "a promotion that skips a timeline ID must wait for the reservation: {task:?}"
            );
            return decision;
        }
        let (raw, lines) = dcs_core::codec::decode_history(value.to_string().as_bytes()).value;
        self.view.history = Some(History { revision: 2_i64.into(), raw, lines });
        self.decide()
    }

    /// Runs one decision, and returns its status line.
    pub(super) fn status_line(&mut self) -> String {
        self.decide().message
    }
}

/// Returns the decision's commands, except for log lines and the publication of the member key and `/status`.
pub(super) fn effects(decision: &Decision) -> Vec<&Command> {
    decision
        .commands
        .iter()
        .filter(|command| !matches!(command, Command::Log(..) | Command::TouchMember | Command::WriteStatus(_)))
        .collect()
}

/// Whether the decision logs a line at `severity` that contains `text`.
pub(super) fn has_log_line(decision: &Decision, severity: Severity, text: &str) -> bool {
    decision.commands.iter().any(|command| matches!(command, Command::Log(level, line) if *level == severity && line.contains(text)))
}
