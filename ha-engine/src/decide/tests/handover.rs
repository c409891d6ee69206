//! A lock holder whose server rejects new sessions.

use std::time::Duration;

use dcs_core::model::{FailoverRequest, Role, ServerState};
use serde_json::json;

use super::{Situation, global, standby_answer};
use crate::decide::state::action::{Ask, Command};
use crate::health::Level;
use crate::types::observation::Monitor;

/// The default at `ttl: 30`.
const HANG_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns a leader whose server was restarted in recovery, and has rejected every session for `hang_timeout`.
fn rejecting() -> Situation {
    let mut situation = Situation::replica().led_by("a").peer("b", standby_answer(1000));
    let since = situation.obs.cycle_started.saturating_sub(HANG_TIMEOUT);
    situation.obs.server.monitor = Monitor::Failed;
    situation.state.lock.is_verified = false;
    situation.state.fitness.not_serving = Some((since, since));
    situation.state.fitness.health.rejected = HANG_TIMEOUT;
    situation
}

/// The errors may begin before or after the check of an inherited lock.
/// Must hold: LIV11
#[test]
fn unpromoted_leader_that_rejects_sessions_hands_over() {
    for is_verified in [false, true] {
        let mut situation = rejecting();
        situation.state.lock.is_verified = is_verified;
        let decision = situation.decide();
        assert!(decision.commands.contains(&Command::Kill), "{}", decision.message);
        assert_eq!(decision.task, None);
    }
}

#[test]
fn ordinary_query_failures_cause_no_handover() {
    type Change = fn(&mut Situation);
    let cases: [(&str, Change); 10] = [
        ("the server is a primary", |s| s.obs.server.role = Role::Primary),
        ("the promotion was requested", |s| s.obs.server.role = Role::Promoted),
        ("the server is starting", |s| s.obs.server.state = ServerState::Starting),
        ("the query succeeds again", |s| s.obs.server.monitor = Situation::replica().obs.server.monitor),
        ("the errors are recent", |s| s.state.fitness.health.rejected = HANG_TIMEOUT - Duration::from_secs(1)),
        ("the lock is new", |s| s.state.fitness.not_serving = None),
        ("no member can take over", |s| s.peers.clear()),
        ("maintenance mode", |s| s.cfg.pause = true),
        ("hang detection is off", |s| s.cfg = global(json!({"quorate": {"hang_timeout": 0}}))),
        ("a standby cluster", |s| s.cfg = global(json!({"standby_cluster": {"host": "remote.example"}}))),
    ];
    for (what, change) in cases {
        let mut situation = rejecting();
        change(&mut situation);
        let decision = situation.decide();
        assert!(!decision.commands.contains(&Command::Kill) && !decision.message.contains("handing over"), "{what}: {}", decision.message);
    }
}

/// Returns a primary on which new sessions have failed for `hang_timeout`. `b` and `c` have caught up, and have the given health levels.
fn failing_logins(b: Level, c: Level) -> Situation {
    let mut situation = Situation::primary().led_by("a").peer("b", standby_answer(1000)).peer("c", standby_answer(1000));
    let (verdicts, now) = ([("b".into(), b), ("c".into(), c)].into(), situation.obs.cycle_started);
    situation.state.fitness.peers.observe(Some(verdicts), HANG_TIMEOUT, now);
    situation.state.fitness.health.fails_logins = true;
    situation
}

fn stored_request(situation: &mut Situation) -> Option<FailoverRequest> {
    let decision = situation.decide();
    assert!(!decision.commands.contains(&Command::Kill), "{}", decision.message);
    situation.asked.iter().find_map(|ask| match ask {
        Ask::WriteFailover(request, _) if !request.is_empty() => Some(request.clone()),
        _ => None,
    })
}

#[test]
fn login_failures_request_switchover_to_healthy_standby() {
    let request =
        |candidate: Option<&str>| FailoverRequest { leader: Some("a".into()), candidate: candidate.map(Into::into), scheduled_at: None };
    for (b, c, expected) in [
        (Level::Healthy, Level::Healthy, Some(request(None))),
        (Level::Healthy, Level::Degraded, Some(request(Some("b")))),
        (Level::Failed, Level::Healthy, Some(request(Some("c")))),
        (Level::Degraded, Level::Failed, None),
    ] {
        assert_eq!(stored_request(&mut failing_logins(b, c)), expected, "{b:?}, {c:?}");
    }
}

/// No request is stored in maintenance mode, without a responding member, soon after a refused request, or once logins work again.
#[test]
fn switchover_for_login_failures_requires_all_conditions() {
    type Change = fn(&mut Situation);
    let cases: [(&str, Change); 4] = [
        ("logins work again", |s| s.state.fitness.health.fails_logins = false),
        ("maintenance mode", |s| s.cfg.pause = true),
        ("no member responds", |s| s.peers.clear()),
        ("a request was just refused", |s| s.state.fitness.switchover_requested_at = Some(s.obs.cycle_started)),
    ];
    for (what, change) in cases {
        let mut situation = failing_logins(Level::Healthy, Level::Healthy);
        change(&mut situation);
        assert_eq!(stored_request(&mut situation), None, "{what}");
    }
}
