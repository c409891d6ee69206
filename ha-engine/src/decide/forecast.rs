//! Predicts the election that would follow the loss of the leader, by running the leader race for each standby.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::Moment;
use dcs_core::model::{ClusterView, Member, MemberName, Role, ServerState, SystemId};

use super::cycle::{Cycle, Input, Interrupt, Now};
use super::election::race;
use super::journal::Rule;
use super::state::action::{Answer, Answers, Ask};
use super::state::memory::State;
use super::sync::electorate::Electorate;
use crate::settings::GlobalConfig;
use crate::types::observation::{
    DataDir, Monitor, Observation, PeerAnswer, PeerStatus, PeerTarget, Postmaster, RewindPolicy, ServerObservation, StandbyMonitor,
    WatchdogObservation,
};

/// How a standby would do in the election.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Prospect {
    /// It would try to take the lock. If several would, the store decides.
    Wins,
    /// It would defer to a standby with more WAL or a higher priority.
    Defers,
    /// It would stay out.
    Excluded {
        /// The rule, if the journal has one for it.
        rule: Option<Rule>,
        /// The reason, as a clause about the member.
        reason: String,
    },
}

/// The predicted election.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Forecast {
    /// Every member except the leader.
    pub standbys: Vec<(MemberName, Prospect)>,
    /// Whether `/sync` restricts the election to standbys that have every synchronous commit.
    pub synchronous: bool,
    /// The longest time until the election, if the leader's machine has failed.
    pub wait: Duration,
}

impl Forecast {
    /// The standbys that would try to take the lock.
    pub fn winners(&self) -> impl Iterator<Item = &MemberName> {
        self.standbys.iter().filter(|(_, prospect)| *prospect == Prospect::Wins).map(|(name, _)| name)
    }

    /// How many standbys could take over. One that defers to a standby that cannot win does not count.
    pub fn eligible(&self) -> usize {
        let deferring = self.standbys.iter().filter(|(_, prospect)| *prospect == Prospect::Defers).count();
        match self.winners().count() {
            0 => 0,
            winners => winners + deferring,
        }
    }
}

/// The members to poll.
pub fn targets(view: &ClusterView) -> Vec<PeerTarget> {
    view.members.iter().filter_map(super::peers::target).collect()
}

/// The election if the leader of `view` vanished now. `polled` has the members' current responses.
pub fn forecast(view: &ClusterView, cfg: &GlobalConfig, scope: &str, polled: &[(MemberName, PeerAnswer)]) -> Forecast {
    let is_standby = |name: &MemberName| view.leader_name() != Some(name);
    let members = view.members.iter().filter(|member| is_standby(&member.name)).cloned().collect();
    let election = Election {
        before: Arc::new(view.clone()),
        after: Arc::new(ClusterView { leader: None, failover: None, members, ..view.clone() }),
        polled: polled.iter().filter(|(name, _)| is_standby(name)).collect(),
        cfg,
        scope,
    };
    let standbys = election.after.members.iter().map(|member| (member.name.clone(), election.prospect(member))).collect();
    // A standby that receives no more WAL backs off for one cycle at most.
    let wait = cfg.ttl + cfg.primary_race_backoff().min(cfg.loop_wait);
    Forecast { standbys, synchronous: Electorate::of(view, cfg).is_some(), wait }
}

/// The cluster before and after the leader's lock and member key expire.
struct Election<'a> {
    before: Arc<ClusterView>,
    after: Arc<ClusterView>,
    polled: Vec<&'a (MemberName, PeerAnswer)>,
    cfg: &'a GlobalConfig,
    scope: &'a str,
}

impl Election<'_> {
    fn answer_of(&self, member: &MemberName) -> PeerAnswer {
        self.polled.iter().find(|(name, _)| name == member).map_or(PeerAnswer::Unreachable, |(_, answer)| answer.clone())
    }

    fn prospect(&self, member: &Member) -> Prospect {
        let excluded = |reason: &str| Prospect::Excluded { rule: None, reason: reason.to_owned() };
        match self.answer_of(&member.name) {
            PeerAnswer::Unreachable => excluded("its agent or its PostgreSQL does not respond"),
            PeerAnswer::Status(status) if status.is_or_becomes_primary() => {
                excluded("it is or is becoming a primary without the leader lock")
            }
            PeerAnswer::Status(status) if status.position.is_zero() => excluded("it does not report a WAL position yet"),
            PeerAnswer::Status(status) => self.race(member, &status).unwrap_or_else(|| excluded("its watchdog is required but unusable")),
        }
    }

    /// Runs the race as `member` would. `None` if it stays out without a journal record, which only the watchdog rule does.
    fn race(&self, member: &Member, status: &PeerStatus) -> Option<Prospect> {
        // The agents have then been running for at least one `ttl`.
        let now = Now { moment: Moment::ZERO + self.cfg.ttl, wall: jiff::Timestamp::UNIX_EPOCH };
        let obs = self.observation(member, status, now.moment);
        let (input, mut context) = (Input::from(obs), State::default());
        (context.cluster.last_locked_view, context.replication.sync_applies) = (Some(Arc::clone(&self.before)), true);
        context.sites.own = member.record.site().map(str::to_owned);
        context.sites.named.current = self.before.leader_member().and_then(|leader| leader.record.site()).map(str::to_owned);
        let mut answers = Answers::default();
        loop {
            let mut c = Cycle::new(&input, self.cfg, &context, now, &answers, Arc::clone(&self.after));
            let asks = match race::should_i_lead(&mut c) {
                Ok(true) => return Some(Prospect::Wins),
                Ok(false) => return c.journal.pop().map(|record| refusal(record.rule, &record.what)),
                Err(Interrupt::Ask(asks)) => asks,
                Err(Interrupt::StoreFailed) => return None,
            };
            for ask in asks {
                let answer = match &ask {
                    Ask::Poll(targets) => Answer::Peers(targets.iter().map(|to| (to.name.clone(), self.answer_of(&to.name))).collect()),
                    Ask::OwnTimeline => Answer::OwnTimeline(status.timeline),
                    // The race reads a history file only to add to `/history`, and asks nothing else without a failover request.
                    _ => Answer::HistoryFile(None),
                };
                answers.add(ask, answer);
            }
        }
    }

    /// What `member` would observe of itself, as far as the race reads it.
    fn observation(&self, member: &Member, status: &PeerStatus, now: Moment) -> Observation {
        let PeerStatus { position, timeline, .. } = *status;
        let standby =
            StandbyMonitor { replayed: position, received: position, flushed: position, received_timeline: timeline, ..Default::default() };
        let server = ServerObservation {
            state: ServerState::Running,
            role: Role::Replica,
            since: Moment::ZERO,
            postmaster: Postmaster::Running { pid: 0, started_at: 0 },
            data_dir: DataDir::Present { recovery_file: true, backup_label: false, half_rewound: false },
            unfinished: false,
            copied: false,
            system_id: self.before.initialize.as_deref().and_then(SystemId::parse),
            monitor: Monitor::Standby(standby),
            slots: None,
            major_version: None,
            pending_restart: Default::default(),
        };
        Observation {
            me: member.name.clone(),
            scope: self.scope.to_owned(),
            cycle_started: now,
            tags: status.tags.clone(),
            api_url: String::new(),
            view: Ok(Arc::clone(&self.after)),
            started_at: Moment::ZERO,
            promise: None,
            server,
            watchdog: WatchdogObservation { wanted: false, running: false, usable: !status.watchdog_failed },
            synchronous: None,
            slot_report: None,
            server_version: None,
            task: None,
            may_bootstrap: false,
            rewind_policy: RewindPolicy::default(),
            use_slots: false,
            has_leaderless_method: false,
        }
    }
}

fn refusal(rule: Rule, what: &str) -> Prospect {
    match rule {
        Rule::RaceBehind | Rule::RacePriority => Prospect::Defers,
        _ => Prospect::Excluded { rule: Some(rule), reason: what.split_once(": ").map_or(what, |(_, reason)| reason).to_owned() },
    }
}

#[cfg(test)]
mod tests {
    use dcs_core::model::{Leader, Lsn, Revision, SyncRecord, Tags, Timeline};
    use serde_json::{Value, json};

    use super::*;
    use crate::decide::tests::{global, member};

    /// The prospects of `b` and `c`, which stand at these positions (0: down) while `a` leads at 2,000,000.
    fn prospects(config: Value, sync: Option<(&[&str], u64)>, positions: [u64; 2], tags_of_b: Value) -> Vec<String> {
        let mut view = ClusterView { members: ["a", "b", "c"].map(member).into(), ..ClusterView::default() };
        view.leader = Some(Leader { name: "a".into(), revision: Revision::from(1_i64), handle: None });
        view.status.last_lsn = Lsn(2_000_000);
        view.members[1].record.tags = Tags(tags_of_b.as_object().cloned().unwrap_or_default());
        for (member, site) in view.members.iter_mut().zip(["east", tags_of_b["site"].as_str().unwrap_or("east"), "east"]) {
            member.record.other.insert("site".to_owned(), site.into());
        }
        if let Some((standbys, quorum)) = sync {
            view.sync.record =
                SyncRecord { leader: Some("a".into()), standbys: standbys.iter().map(|name| (*name).into()).collect(), quorum };
            view.sync.revision = Some(Revision::from(1_i64));
        }
        let answer = |(member, position): (&Member, u64)| {
            let (tags, timeline) = (member.record.tags.clone(), Some(Timeline(1)));
            let in_recovery = member.name != "a";
            let status =
                PeerStatus { in_recovery, position: Lsn(position), timeline, tags, watchdog_failed: false, scope: None, system_id: None };
            (member.name.clone(), if position == 0 { PeerAnswer::Unreachable } else { PeerAnswer::Status(status) })
        };
        let polled: Vec<_> = view.members.iter().zip([1, positions[0], positions[1]]).map(answer).collect();
        let word = |(_, prospect)| match prospect {
            Prospect::Excluded { rule, .. } => rule.map_or("down", Rule::name).to_owned(),
            other => format!("{other:?}"),
        };
        forecast(&view, &global(config), "demo", &polled).standbys.into_iter().map(word).collect()
    }

    #[test]
    fn the_forecast_follows_the_election_rules() {
        const END: u64 = 2_000_000;
        let (none, on, quorum) = (|| json!({}), || json!({"synchronous_mode": true}), || json!({"synchronous_mode": "quorum"}));
        for (config, sync, positions, tags, expected) in [
            (none(), None, [END, END], none(), ["Wins", "Wins"]),
            (none(), None, [END - 1, END], none(), ["Defers", "Wins"]),
            (none(), None, [END, END], json!({"failover_priority": 2}), ["Wins", "Defers"]),
            (none(), None, [END, END - 1], json!({"nofailover": true}), ["race.nofailover", "Wins"]),
            (none(), None, [END, END], json!({"failover_priority": 2, "site": "west"}), ["Defers", "Wins"]),
            (none(), None, [END, 0], json!({"promoting": true}), ["down", "down"]),
            (none(), None, [1, 0], none(), ["race.lag", "down"]),
            (json!({"pause": true}), None, [END, END], none(), ["race.paused", "race.paused"]),
            (on(), Some((&["b"][..], 0)), [END - 1, END], none(), ["Wins", "race.not_synchronous"]),
            (on(), Some((&["b"][..], 0)), [0, END], none(), ["down", "race.not_synchronous"]),
            (quorum(), Some((&["b", "c"][..], 1)), [END, END - 1], none(), ["Wins", "Defers"]),
            (quorum(), Some((&["b", "c"][..], 1)), [END, 0], none(), ["race.no_quorum", "down"]),
        ] {
            assert_eq!(prospects(config.clone(), sync, positions, tags), expected, "{config} {sync:?} {positions:?}");
        }
    }
}
