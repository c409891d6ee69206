//! Safety properties that hold for every generated situation.

use dcs_core::model::{MemberName, Role, ServerState};
use dcs_core::{Acquisition, Renewal};
use proptest::prelude::*;
use serde_json::json;

use super::{Situation, lease, standby_answer};
use crate::decide::journal::{Outcome, Rule};
use crate::decide::state::action::{Ask, Command, DemoteKind, Task};
use crate::decide::state::memory::{Critical, RewindState};
use crate::types::observation::{DataDir, Monitor, PeerAnswer, PeerStatus, Postmaster, StoreFailed, TaskKind};

/// The random choices from which `situation` builds a `Situation`. Each number selects one of several alternatives.
#[derive(Clone, Debug)]
pub(super) struct Choices {
    server: u8,
    role: u8,
    state: u8,
    leader: u8,
    request: (u8, u8),
    renewal: u8,
    acquisition: u8,
    peers: (u8, u8),
    task: u8,
    rewind: u8,
    critical: u8,
    flags: [bool; 10],
}

pub(super) fn any_choices() -> impl Strategy<Value = Choices> {
    let first = (0..4u8, 0..6u8, 0..15u8, 0..4u8, (0..4u8, 0..4u8), 0..3u8);
    let second = (0..3u8, (0..5u8, 0..5u8), 0..7u8, 0..7u8, 0..4u8, any::<[bool; 10]>());
    (first, second).prop_map(|((server, role, state, leader, request, renewal), (acquisition, peers, task, rewind, critical, flags))| {
        Choices { server, role, state, leader, request, renewal, acquisition, peers, task, rewind, critical, flags }
    })
}

fn name(number: u8) -> Option<&'static str> {
    ["a", "b", "c"].get(usize::from(number)).copied()
}

fn peer(number: u8) -> PeerAnswer {
    match number {
        0 => PeerAnswer::Unreachable,
        1 => standby_answer(900),
        2 => standby_answer(1000),
        3 => standby_answer(1100),
        _ => match standby_answer(0) {
            PeerAnswer::Status(status) => PeerAnswer::Status(PeerStatus { in_recovery: false, ..status }),
            PeerAnswer::Unreachable => PeerAnswer::Unreachable,
        },
    }
}

pub(super) fn situation(choices: &Choices) -> Situation {
    let roles = [Role::Primary, Role::Replica, Role::Demoted, Role::Promoted, Role::Uninitialized, Role::StandbyLeader];
    let role = roles[usize::from(choices.role)];
    let mut situation = match choices.server {
        0 => Situation::primary(),
        1 => Situation::replica(),
        2 => Situation::stopped(role),
        _ => {
            let mut failed = Situation::replica();
            failed.obs.server.monitor = Monitor::Failed;
            failed
        }
    };
    situation.obs.server.role = role;
    situation.obs.server.state = ServerState::ALL[usize::from(choices.state)];
    if let Some(leader) = name(choices.leader) {
        situation = situation.led_by(leader);
    }
    if choices.request != (3, 3) {
        situation = situation.requested(name(choices.request.0), name(choices.request.1));
    }
    situation.renewal = match choices.renewal {
        0 => Ok(Renewal::Renewed(lease())),
        1 => Ok(Renewal::Lost),
        _ => Err(StoreFailed),
    };
    situation.acquisition = match choices.acquisition {
        0 => Ok(Acquisition::Won(lease())),
        1 => Ok(Acquisition::Lost(Some(MemberName::from("b")))),
        _ => Err(StoreFailed),
    };
    situation = situation.peer("b", peer(choices.peers.0)).peer("c", peer(choices.peers.1)).control_state("in production");
    let task = match choices.task {
        0 => Some(TaskKind::Promote { pre_promote_pending: true }),
        1 => Some(TaskKind::Restart),
        2 => Some(TaskKind::Demote),
        3 => Some(TaskKind::Other),
        _ => None,
    };
    if let Some(kind) = task {
        situation = situation.busy(kind);
    }
    situation.state.repair.rewind = [
        RewindState::Initial,
        RewindState::Checkpoint,
        RewindState::Check,
        RewindState::Need,
        RewindState::NotNeed,
        RewindState::Success,
        RewindState::Failed,
    ][usize::from(choices.rewind)];
    situation.state.server.critical =
        [Critical::Idle, Critical::Pending, Critical::Done(true), Critical::Done(false)][usize::from(choices.critical)];
    let [nofailover, paused, lost, empty, recovering, bootstrapping, managed, initialized, written, rebuild] = choices.flags;
    if nofailover {
        situation = situation.tagged("nofailover", json!(true));
    }
    if paused {
        situation = situation.paused();
    }
    if empty {
        situation.obs.server.data_dir = DataDir::Empty;
        situation.obs.server.postmaster = Postmaster::None;
        situation.obs.server.monitor = Monitor::NotAsked;
    }
    situation.store_lost = lost;
    situation.state.server.recovering = recovering;
    situation.state.server.bootstrapping = bootstrapping;
    situation.state.server.managed = managed;
    situation.writes_succeed = written;
    situation.obs.rewind_policy.rebuild_diverged = rebuild;
    situation.obs.rewind_policy.can_rewind = !rebuild;
    if !initialized {
        situation.view.initialize = None;
    }
    situation
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16 * ProptestConfig::default().cases))]

    /// Must hold: SAF3, SAF4
    #[test]
    fn promotion_requires_acquisition_or_renewal_in_same_cycle(choices in any_choices()) {
        let mut situation = situation(&choices);
        let decision = situation.decide();
        if matches!(decision.task, Some(Task::Promote { .. })) {
            prop_assert!(decision.state.lock.lease.is_some());
            let proven = situation.asked.contains(&Ask::AcquireLock) || situation.asked.contains(&Ask::RenewLock);
            prop_assert!(proven, "the lock was neither acquired nor renewed: {:?}", situation.asked);
            prop_assert!(!situation.store_lost);
            let nofailover = situation.obs.tags.nofailover();
            prop_assert!(!nofailover || situation.view.leader_name().is_some(), "a nofailover node must not take a free lock");
        }
    }

    /// If a decision never stopped making requests, the agent would log a message that asks for a bug report.
    ///
    /// Must hold: SAF22, LIV10
    #[test]
    fn every_decision_terminates_and_is_deterministic(choices in any_choices()) {
        // `Situation::decide` asserts both properties.
        situation(&choices).decide();
    }

    /// The node must hold or take the lock, or be a primary in maintenance mode.
    /// Must hold: SAF17
    #[test]
    fn request_is_cleared_only_by_lock_holder_or_paused_primary(choices in any_choices()) {
        let mut situation = situation(&choices);
        situation.decide();
        let cleared = situation.asked.iter().any(|ask| matches!(ask, Ask::WriteFailover(request, _) if request.is_empty()));
        let leads = situation.view.leader_name().is_some_and(|leader| leader == "a");
        let took = situation.asked.contains(&Ask::AcquireLock) && situation.acquisition.is_ok();
        prop_assert!(!cleared || leads || took || (situation.cfg.pause && situation.obs.server.is_primary()));
    }

    /// Must hold: SAF18
    #[test]
    fn paused_agent_starts_stops_or_promotes_only_on_request(choices in any_choices()) {
        let mut situation = situation(&choices).paused();
        situation.view.failover = None;
        situation.state.server.bootstrapping = false;
        // A rewind that began before maintenance mode would be completed, so the test excludes it.
        situation.state.repair.rewind = RewindState::Initial;
        let decision = situation.decide();
        prop_assert_eq!(&decision.task, &None, "{}", decision.message);
        let stops = decision.commands.iter().any(|command| matches!(command, Command::Demote(_) | Command::StopImmediately));
        prop_assert!(!stops || situation.obs.server.data_dir == DataDir::Empty, "{}", decision.message);
    }

    /// Must hold: SAF2
    #[test]
    fn primary_without_lock_stops_unless_paused(choices in any_choices()) {
        let mut situation = situation(&choices);
        situation.obs.task = None;
        situation.state.server.bootstrapping = false;
        let running_primary = situation.obs.server.is_primary()
            && situation.obs.server.postmaster.is_running()
            && matches!(situation.obs.server.data_dir, DataDir::Present { .. })
            && !situation.obs.server.state.is_starting();
        let another_leads = situation.view.leader_name().is_some_and(|leader| leader != "a");
        let decision = situation.decide();
        if running_primary && another_leads && !situation.cfg.pause {
            let stops = decision.commands.iter().any(|command| {
                matches!(command, Command::Demote(DemoteKind::ImmediateNoLock | DemoteKind::Offline))
            });
            prop_assert!(stops, "{}", decision.message);
        }
    }

    /// Must hold: SAF14
    #[test]
    fn data_is_removed_only_if_configured_or_requested(choices in any_choices()) {
        let mut situation = situation(&choices);
        let decision = situation.decide();
        if let Some(Task::Reinitialize { .. }) = decision.task {
            prop_assert!(situation.obs.rewind_policy.rebuild_diverged);
        }
        if let Some(Task::Clone { .. }) = decision.task {
            prop_assert_eq!(situation.obs.server.data_dir, DataDir::Empty);
        }
    }

    /// Must hold: SAF15
    #[test]
    fn lock_is_released_only_when_server_cannot_write(choices in any_choices()) {
        let mut situation = situation(&choices);
        let decision = situation.decide();
        if let Some(released) = decision.commands.iter().position(|command| matches!(command, Command::ReleaseLock(_))) {
            let writing = situation.obs.server.is_primary()
                && matches!(situation.obs.server.monitor, Monitor::Primary(_))
                && !situation.cfg.pause;
            let stopped_before = decision.commands.iter().take(released).any(|command| {
                matches!(command, Command::StopImmediately | Command::Demote(_))
            });
            prop_assert!(!writing || stopped_before || decision.state.lock.released_at.is_some(), "{}", decision.message);
        }
    }

    /// Must hold: SAF19
    #[test]
    fn standby_cluster_never_promotes_any_node(choices in any_choices()) {
        let mut situation = situation(&choices);
        situation.cfg.standby_cluster = super::global(json!({"standby_cluster": {"host": "elsewhere"}})).standby_cluster;
        let decision = situation.decide();
        prop_assert!(!matches!(decision.task, Some(Task::Promote { .. } | Task::Bootstrap)), "{}", decision.message);
        let follows_as_leader = match &decision.task {
            Some(Task::Follow { plan, .. } | Task::Clone { follow: plan, .. }) => plan.role == Role::StandbyLeader,
            _ => false,
        };
        let holds_lock = situation.view.leader_name().is_some_and(|leader| leader == "a");
        prop_assert!(!follows_as_leader || holds_lock, "{}", decision.message);
    }

    #[test]
    fn store_outage_starts_no_task_and_demotes_no_standby(choices in any_choices()) {
        let mut situation = situation(&choices);
        situation.store_lost = true;
        let decision = situation.decide();
        prop_assert_eq!(&decision.task, &None);
        if !situation.obs.server.is_or_becomes_primary() {
            prop_assert!(!decision.commands.iter().any(|command| matches!(command, Command::Demote(_))));
        }
    }

    #[test]
    fn every_change_has_journal_record(choices in any_choices()) {
        let mut situation = situation(&choices);
        let decision = situation.decide();
        let took_lock = situation.asked.contains(&Ask::AcquireLock) || situation.asked.contains(&Ask::TakeLock);
        let rules: Vec<Rule> = decision.journal.iter().map(|record| record.rule).collect();
        let took_lock = took_lock && situation.acquisition.is_ok();
        let changes = decision.task.is_some() || took_lock || decision.commands.iter().any(|command| {
            matches!(command, Command::Demote(_) | Command::ReleaseLock(_) | Command::Exit(_) | Command::WriteInitialize(..)
                | Command::WriteConfig | Command::WriteHistory(_) | Command::FollowByReload(_) | Command::StopImmediately)
        });
        if changes {
            prop_assert!(rules.iter().any(|rule| rule.outcome() != Outcome::Noticed), "{}: {rules:?}", decision.message);
        }
        prop_assert!(!rules.contains(&Rule::Task), "{} has no rule of its own", decision.message);
    }

    #[test]
    fn running_node_records_election_outcome_when_lock_is_free(choices in any_choices()) {
        let mut situation = situation(&choices);
        situation.store_lost = false;
        situation.obs.task = None;
        situation.state.server.bootstrapping = false;
        situation.state.server.recovering = false;
        situation.view.leader = None;
        let runs = situation.obs.server.postmaster.is_running()
            && matches!(situation.obs.server.data_dir, DataDir::Present { .. });
        let decision = situation.decide();
        let exits = decision.commands.iter().any(|command| matches!(command, Command::Exit(_)));
        if runs && !exits {
            // If the store fails during the election, that failure is recorded instead.
            let is_recorded = decision.journal.iter().any(|record| {
                record.rule.name().starts_with("race.") || matches!(record.rule, Rule::StoreLost | Rule::DemoteStoreLost)
            });
            prop_assert!(is_recorded, "{}: {:?}", decision.message, decision.journal);
        }
    }
}
