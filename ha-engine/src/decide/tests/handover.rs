//! A lock holder whose server rejects the agent's sessions.

use std::time::Duration;

use dcs_core::model::{Role, ServerState};
use serde_json::json;

use super::{Situation, global, standby_answer};
use crate::decide::state::action::Command;
use crate::types::observation::Monitor;

/// The default at `ttl: 30`.
const HANG_TIMEOUT: Duration = Duration::from_secs(15);

/// The leader's server was restarted in recovery, and has rejected every session for `hang_timeout`.
fn rejecting() -> Situation {
    let mut situation = Situation::replica().led_by("a").peer("b", standby_answer(1000));
    let since = situation.obs.cycle_started.saturating_sub(HANG_TIMEOUT);
    situation.obs.server.monitor = Monitor::Failed;
    situation.state.lock.is_verified = false;
    situation.state.fitness.unserved = Some((since, since));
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
        ("the lock is new", |s| s.state.fitness.unserved = None),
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
