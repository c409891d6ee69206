//! Scheduled and conditional restarts, and scheduled switchovers.

use std::time::Duration;

use dcs_core::model::{PendingRestart, ScheduledTime};
use jiff::tz::Offset;
use serde_json::{Map, Value, json};

use super::{Situation, has_log_line};
use crate::decide::journal::Rule;
use crate::decide::operator::restart::refusal;
use crate::decide::state::action::Task;
use crate::types::observation::{Postmaster, TaskKind};
use crate::types::restart::{RestartRequest, ScheduledRestart};
use crate::types::severity::Severity;

/// Schedules a restart `seconds` from now, as if it was requested while the situation's postmaster was running.
fn with_scheduled_restart(mut situation: Situation, seconds: i64, filters: Value) -> Situation {
    let at = jiff::Timestamp::from_second(situation.wall.as_second() + seconds).expect("in range");
    let filters: Map<String, Value> = filters.as_object().cloned().expect("an object");
    situation.state.server.scheduled_restart =
        Some(ScheduledRestart { at: ScheduledTime::new(at, Offset::UTC), postmaster_started_at: Some(1), filters });
    situation
}

fn leader() -> Situation {
    Situation::primary().led_by("a")
}

/// Must hold: X15
#[test]
fn scheduled_restart_waits_on_timer_while_lock_is_renewed() {
    let far = with_scheduled_restart(leader(), 100, json!({})).decide();
    assert!(has_log_line(&far, Severity::Info, "Awaiting restart at 2027-01-15T08:01:40+00:00 (in 100 seconds)"));
    assert_eq!((far.wake_at, far.task), (None, None));

    let mut soon = with_scheduled_restart(leader(), 4, json!({}));
    let decision = soon.decide();
    assert_eq!(decision.wake_at, Some(soon.now + Duration::from_secs(4)));
    assert!(decision.task.is_none() && decision.state.server.scheduled_restart.is_some());
    assert!(decision.state.lock.lease.is_some(), "the lock was renewed in this cycle");
}

#[test]
fn due_restart_runs_once_on_leader_and_replica() {
    for situation in [leader(), Situation::replica().led_by("b")] {
        for late in [0, -15] {
            let fresh = Situation { view: situation.view.clone(), obs: situation.obs.clone(), ..Situation::primary() };
            let mut due = with_scheduled_restart(fresh, late, json!({"timeout": 77}));
            due.state.cluster.last_locked_view = Some(std::sync::Arc::new(due.view.clone()));
            let decision = due.decide();
            assert_eq!(decision.message, "restart initiated");
            assert_eq!(decision.task, Some(Task::Restart { timeout: Duration::from_secs(77) }));
            assert_eq!(decision.state.server.start_timeout, Some(Duration::from_secs(77)));
            assert!(decision.state.server.recovering && decision.state.server.scheduled_restart.is_none());
            assert!(decision.journal.iter().any(|record| record.rule == Rule::RestartDue));
        }
    }
}

#[test]
fn stale_or_superseded_restart_is_dropped_and_logged() {
    let stale = with_scheduled_restart(leader(), -16, json!({})).decide();
    assert!(has_log_line(&stale, Severity::Warning, "Found a stale restart value, cleaning up:"));
    let mut other = with_scheduled_restart(leader(), 100, json!({}));
    other.obs.server.postmaster = Postmaster::Running { pid: 43, started_at: 2 };
    let restarted = other.decide();
    assert!(has_log_line(&restarted, Severity::Info, "Cancelling scheduled restart: postgres restart has already happened at 2"));
    for decision in [stale, restarted] {
        assert!(decision.task.is_none() && decision.state.server.scheduled_restart.is_none());
        assert!(decision.journal.iter().any(|record| record.rule == Rule::RestartDropped));
    }
}

#[test]
fn due_restart_with_unmet_conditions_is_dropped() {
    for filters in [json!({"role": "replica"}), json!({"restart_pending": true}), json!({"postgres_version": "15.0"})] {
        let mut situation = with_scheduled_restart(leader(), 0, filters.clone());
        situation.obs.server_version = Some(150_018);
        let decision = situation.decide();
        assert!(decision.task.is_none() && decision.state.server.scheduled_restart.is_none(), "{filters}");
        assert!(decision.journal.iter().any(|record| record.rule == Rule::RestartRefused), "{filters}");
    }
}

#[test]
fn restart_stays_scheduled_while_paused_busy_or_leaderless() {
    let unlocked = Situation::replica().tagged("nofailover", json!(true));
    for situation in [leader().paused(), leader().busy(TaskKind::Other), unlocked] {
        for due in [0, -1000] {
            let fresh = Situation {
                view: situation.view.clone(),
                obs: situation.obs.clone(),
                cfg: situation.cfg.clone(),
                state: situation.state.clone(),
                ..Situation::primary()
            };
            let mut waiting = with_scheduled_restart(fresh, due, json!({}));
            let decision = waiting.decide();
            assert!(!matches!(decision.task, Some(Task::Restart { .. })), "{}", decision.message);
            assert!(decision.state.server.scheduled_restart.is_some(), "{}", decision.message);
        }
    }
}
#[test]
fn each_unmet_restart_condition_has_own_message() {
    let plain = Situation::primary().obs.server;
    let mut pending = plain.clone();
    pending.pending_restart.insert("max_connections".to_owned(), PendingRestart { old_value: "50".into(), new_value: "60".into() });
    let any = RestartRequest::default;
    for (request, server, refused) in [
        (any(), &plain, None),
        (RestartRequest { role: Some("primary".to_owned()), ..any() }, &plain, None),
        (RestartRequest { role: Some("replica".to_owned()), ..any() }, &plain, Some("host role mismatch")),
        (RestartRequest { postgres_version: Some(150_019), ..any() }, &plain, None),
        (RestartRequest { postgres_version: Some(150_018), ..any() }, &plain, Some("postgres version mismatch")),
        (RestartRequest { restart_pending: true, ..any() }, &plain, Some("pending restart flag is not set")),
        (RestartRequest { restart_pending: true, ..any() }, &pending, None),
    ] {
        assert_eq!(refusal(&request, server, Some(150_018)), refused, "{request:?}");
    }
}

/// The leader changes before the time of a scheduled switchover.
/// Must hold: case 85
#[test]
fn scheduled_switchover_of_former_leader_is_cleared_when_due() {
    let mut situation = leader().requested(Some("b"), None);
    if let Some(key) = &mut situation.view.failover {
        key.request.scheduled_at = Some(ScheduledTime::new(situation.wall, Offset::UTC));
    }
    let decision = situation.decide();
    assert!(has_log_line(&decision, Severity::Warning, "switchover: leader name does not match: b != a"));
    assert!(has_log_line(&decision, Severity::Info, "Cleaning up failover key") && decision.task.is_none());
}

#[test]
fn restart_due_during_another_restart_runs_afterwards() {
    for (running_for, expected) in [(1, true), (600, false)] {
        let mut situation = with_scheduled_restart(leader(), -700, json!({}));
        situation.state.server.scheduled_restart.as_mut().expect("a restart is scheduled").postmaster_started_at = None;
        situation.obs.server.since = situation.now;
        situation.now = situation.now + Duration::from_secs(running_for);
        situation.renewal = Ok(dcs_core::Renewal::Renewed(dcs_core::LeaderLease::granted(situation.now, situation.cfg.ttl)));
        assert_eq!(matches!(situation.decide().task, Some(Task::Restart { .. })), expected, "{running_for}");
    }
}

#[test]
fn restart_for_pending_settings_waits_for_reload() {
    let mut situation = with_scheduled_restart(leader(), 0, json!({"restart_pending": true}));
    situation.obs.settings_pending = true;
    let decision = situation.decide();
    assert!(decision.task.is_none() && decision.state.server.scheduled_restart.is_some());
}
