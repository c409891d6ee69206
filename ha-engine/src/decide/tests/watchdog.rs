//! When decisions arm and disarm the watchdog.

use dcs_core::model::{Role, Timeline};

use super::{Situation, effects, has_log_line, standby_answer};
use crate::decide::state::action::{Ask, Command, DemoteKind, Task};
use crate::decide::state::memory::Critical;
use crate::types::observation::{DataDir, Monitor, PrimaryMonitor, TaskKind, WatchdogObservation};
use crate::types::severity::Severity;

const ARMED: WatchdogObservation = WatchdogObservation { wanted: true, running: true, usable: true };
const DISARMED: WatchdogObservation = WatchdogObservation { wanted: true, running: false, usable: true };
const UNUSABLE: WatchdogObservation = WatchdogObservation { wanted: true, running: false, usable: false };

impl Situation {
    fn with_watchdog_state(mut self, watchdog: WatchdogObservation) -> Self {
        self.obs.watchdog = watchdog;
        self
    }

    fn with_broken_watchdog(mut self) -> Self {
        self.watchdog_works = false;
        self.with_watchdog_state(DISARMED)
    }
}

#[test]
fn primary_steps_down_if_required_watchdog_cannot_be_armed() {
    let mut situation = Situation::primary().led_by("a").with_broken_watchdog();
    let decision = situation.decide();
    assert_eq!(decision.message, "Demoting self because watchdog could not be activated");
    assert!(effects(&decision).contains(&&Command::Demote(DemoteKind::Immediate)));
}

/// Must hold: P20-5, case 34
#[test]
fn winner_releases_lock_if_required_watchdog_cannot_be_armed() {
    for mut situation in [Situation::replica().led_by("a").with_broken_watchdog(), Situation::replica().with_broken_watchdog()] {
        let situation = &mut situation;
        situation.peers.extend([("b".to_owned(), standby_answer(900)), ("c".to_owned(), standby_answer(900))]);
        let decision = situation.decide();
        assert_eq!(decision.message, "Not promoting self because watchdog could not be activated");
        assert!(effects(&decision).contains(&&Command::ReleaseLock(None)), "{:?}", decision.commands);
        assert_eq!((decision.task, decision.state.lock.lease), (None, None));
    }
}

/// A leader whose watchdog is not armed tries to arm it in every cycle.
/// Must hold: P20-6, SAF20
#[test]
fn watchdog_is_armed_before_promotion_and_on_unarmed_leader() {
    let mut promoting = Situation::replica().led_by("a").with_watchdog_state(DISARMED);
    assert!(matches!(promoting.decide().task, Some(Task::Promote { .. })));
    assert!(promoting.asked.contains(&Ask::ActivateWatchdog));

    let mut leading = Situation::primary().led_by("a").with_watchdog_state(DISARMED);
    leading.decide();
    assert!(leading.asked.contains(&Ask::ActivateWatchdog));

    for mut situation in [
        Situation::primary().led_by("a").with_watchdog_state(ARMED),
        Situation::primary().led_by("a"),
        Situation::primary().led_by("a").paused().with_watchdog_state(DISARMED),
        Situation::replica().led_by("b").with_watchdog_state(DISARMED),
    ] {
        situation.decide();
        assert!(!situation.asked.contains(&Ask::ActivateWatchdog), "{:?}", situation.obs.watchdog);
    }
}

/// Must hold: P20-5, case 33
#[test]
fn node_with_unusable_required_watchdog_does_not_take_lock() {
    let mut situation = Situation::replica().with_watchdog_state(UNUSABLE);
    let decision = situation.decide();
    assert!(has_log_line(&decision, Severity::Warning, "Watchdog device is not usable"));
    assert!(!situation.asked.contains(&Ask::AcquireLock));
    assert!(!situation.asked.iter().any(|ask| matches!(ask, Ask::Poll(_))));
    // The others do not defer to such a candidate, so it must not take the lock either.
    let mut named = Situation::replica().with_watchdog_state(UNUSABLE).requested(None, Some("a"));
    named.decide();
    assert!(!named.asked.contains(&Ask::AcquireLock));
}

#[test]
fn bootstrap_is_cancelled_if_required_watchdog_cannot_be_armed() {
    let mut situation = Situation::primary().with_broken_watchdog();
    situation.state.server.bootstrapping = true;
    situation.state.server.critical = Critical::Done(true);
    let decision = situation.decide();
    assert!(has_log_line(&decision, Severity::Error, "Cancelling bootstrap because watchdog activation failed"));
    assert!(!situation.asked.contains(&Ask::TakeLock));
    assert!(decision.commands.iter().any(|command| matches!(command, Command::Exit(_))));
}

fn disarms(situation: Situation) -> bool {
    situation.with_watchdog_state(ARMED).decide().commands.contains(&Command::DisableWatchdog)
}

/// Must hold: P20-3
#[test]
fn maintenance_mode_disarms_watchdog() {
    assert!(disarms(Situation::primary().led_by("a").paused()));
}

#[test]
fn watchdog_is_disarmed_when_server_is_not_running_as_primary() {
    for leader in ["a", "b"] {
        let mut failed = Situation::stopped(Role::Primary).led_by(leader);
        failed.state.server.recovering = true;
        assert!(disarms(failed), "{leader}");
    }
    assert!(disarms(Situation::stopped(Role::Replica).led_by("a").control_state("shut down in recovery")));
    let mut empty = Situation::stopped(Role::Primary).led_by("a");
    empty.obs.server.data_dir = DataDir::Empty;
    assert!(disarms(empty));
    // A standby that has released the lock, or lost it before its promotion.
    assert!(disarms(Situation::replica().led_by("b")));
    assert!(disarms(Situation::replica().led_by("b").busy(TaskKind::Promote { pre_promote_pending: true })));
}

#[test]
fn store_outage_disarms_watchdog_unless_promotion_continues() {
    let elected = || Situation::replica().led_by("a").with_watchdog_state(ARMED);
    let promoting = |pre_promote_pending| elected().busy(TaskKind::Promote { pre_promote_pending });
    let mut failsafe = promoting(true);
    failsafe.cfg.failsafe_mode = true;
    for (case, mut situation, expected) in [
        ("idle", elected(), [false, true]),
        ("in pre_promote", promoting(true), [true, true]),
        ("past pre_promote", promoting(false), [false, false]),
        ("no device", promoting(true).with_watchdog_state(DISARMED), [false, false]),
        ("failsafe mode", failsafe, [false, false]),
    ] {
        situation.store_lost = true;
        let commands = situation.decide().commands;
        assert_eq!([Command::CancelTask, Command::DisableWatchdog].map(|command| commands.contains(&command)), expected, "{case}");
    }
}

/// The watchdog is never disarmed while clients can commit.
/// Must hold: SAF20
#[test]
fn watchdog_stays_armed_while_primary_leads_or_runs() {
    assert!(!disarms(Situation::primary().led_by("a")));
    // The crashed server is restarted as a primary.
    assert!(!disarms(Situation::stopped(Role::Primary).led_by("a").control_state("in production").crashed()));
    // The stop disarms the watchdog once the clients are gone.
    assert!(!disarms(Situation::primary().led_by("b")));
    assert!(!disarms(Situation::replica().led_by("a")), "about to be promoted");
    let mut lost = Situation::primary().led_by("a");
    lost.store_lost = true;
    assert!(!disarms(lost));
    let mut promoting = Situation::replica().led_by("b").busy(TaskKind::Promote { pre_promote_pending: false });
    promoting.obs.server.role = Role::Promoted;
    assert!(!disarms(promoting));
    let mut unresponsive = Situation::primary().led_by("a").busy(TaskKind::Demote);
    unresponsive.obs.server.monitor = Monitor::Failed;
    assert!(!disarms(unresponsive));
    let mut bootstrapping = Situation::primary();
    bootstrapping.state.server.bootstrapping = true;
    bootstrapping.obs.server.monitor = Monitor::Primary(PrimaryMonitor { timeline: Timeline(1), lsn: dcs_core::model::Lsn(1) });
    assert!(!disarms(bootstrapping));
}

impl Situation {
    fn crashed(mut self) -> Self {
        self.obs.server.state = dcs_core::model::ServerState::Running;
        self
    }
}
