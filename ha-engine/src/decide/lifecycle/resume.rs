//! A primary that stopped cleanly under an unbroken lease starts as a primary. A start in recovery would empty its unlogged tables.

use std::time::Duration;

use dcs_core::model::{Role, ServerState};

use crate::decide::cycle::{Cycle, Outcome};
use crate::decide::election::{history, inherited, rollback};
use crate::decide::fencing::watchdog;
use crate::decide::journal::Rule;
use crate::decide::state::action::{Answer, Ask, Task};
use crate::decide::state::memory::RewindState;
use crate::decide::{failsafe, peers, sync};
use crate::types::observation::DataDir;
use crate::types::server::ControlData;

/// An upper bound for the length of a shutdown checkpoint record, with a page header.
const MAX_CHECKPOINT_RECORD_BYTES: u64 = 200;

/// How long the successor of a switchover has to take a lock that was released late.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns a status line if the server starts as the primary, or may do so soon. If any check fails, the server starts in recovery and is
/// promoted after the usual checks.
pub(super) fn decide(c: &mut Cycle<'_>) -> Outcome<Option<String>> {
    // In maintenance mode the agent does not start a server that an operator may have stopped.
    let was_held = std::mem::take(&mut c.state.server.was_held);
    if c.paused() && !was_held {
        return Ok(None);
    }
    if !is_stopped_primary(c) {
        return Ok(None);
    }
    if c.view.is_unlocked() {
        return retake_lock(c);
    }
    if !c.lock_is_mine() || !c.renew()? {
        return Ok(None);
    }
    let Answer::ControlData(Some(control)) = c.need(Ask::ControlData)? else {
        return Ok(None);
    };
    if control.cluster_state != "shut down" {
        return Ok(None);
    }
    let has_led_throughout = c.state.lock.is_verified && c.role() == Role::Primary;
    if !has_led_throughout && !is_last_primary(c, control)? {
        return Ok(None);
    }
    if !sync::prepare_restart(c)? {
        return Ok(None);
    }
    if !c.paused() && !watchdog::is_armed(c)? {
        return Ok(None);
    }
    c.state.lock.is_verified = true;
    c.state.server.recovering = true;
    c.state.server.start_timeout = Some(c.cfg.restart_timeout());
    c.state.repair.rewind = RewindState::Initial;
    let line = c.start(Task::ResumePrimary);
    Ok(Some(c.note_status(Rule::StartPrimary, line)))
}

/// Takes the lock again after a release that the store has delayed, unless a successor takes it first. The next cycle starts the server.
fn retake_lock(c: &mut Cycle<'_>) -> Outcome<Option<String>> {
    let Some(released_at) = c.state.lock.released_late_at else {
        return Ok(None);
    };
    let successor_deadline = released_at + SUCCESSOR_TIMEOUT;
    let is_outdated = c.obs.cycle_started >= successor_deadline + c.cfg.retry_timeout;
    let is_replaced_on_request = c.failover().is_some_and(|key| key.request.leader.as_ref() != Some(c.me()));
    if is_outdated || is_replaced_on_request || c.paused() || c.obs.tags.nofailover() || failsafe::may_be_bypassed(c, c.me()) {
        return Ok(None);
    }
    if c.obs.cycle_started < successor_deadline {
        c.wake_at(successor_deadline);
        return Ok(Some("waiting for a successor to take the leader lock".to_owned()));
    }
    let Answer::ControlData(Some(control)) = c.need(Ask::ControlData)? else {
        return Ok(None);
    };
    if control.cluster_state != "shut down" || !is_last_primary(c, control)? || !c.acquire(Ask::AcquireLock)? {
        return Ok(None);
    }
    // The request may have been delayed, so the next cycle checks again that no other node has led.
    c.state.lock.is_verified = false;
    if c.failover().is_some() {
        c.clean_failover(true)?;
    }
    c.wake_at(c.now.moment);
    Ok(Some(c.note_status(Rule::RaceWon, "this primary took the leader lock back, because no successor has taken it")))
}

fn is_stopped_primary(c: &Cycle<'_>) -> bool {
    let server = &c.obs.server;
    // A new agent mistakes a server that is still shutting down for one that is starting.
    let was_adopted_in_shutdown = server.state == ServerState::StartFailed && !c.state.server.managed;
    let has_stopped = server.state == ServerState::Stopped || was_adopted_in_shutdown;
    if !has_stopped || c.cfg.standby_cluster.is_some() {
        return false;
    }
    // Single-user recovery also ends with a shutdown checkpoint.
    if c.state.server.crash_recovery_started.is_some() || server.copied {
        return false;
    }
    let has_primary_data = matches!(server.data_dir, DataDir::Present { recovery_file: false, backup_label: false, half_rewound: false });
    has_primary_data && matches!(c.role(), Role::Primary | Role::Demoted)
}

/// Whether the local data end where the cluster's history ends. A lock from before this agent's start does not prove that: a store
/// rollback or a delayed request can restore the lock, and an operator can replace the data meanwhile.
fn is_last_primary(c: &Cycle<'_>, control: &ControlData) -> Outcome<bool> {
    let timeline = control.checkpoint_timeline;
    if timeline != Some(history::published(&c.view)) || history::published_by_another(c).is_some() {
        return Ok(false);
    }
    if history::reserved_by_another(c) > timeline {
        return Ok(false);
    }
    if control.checkpoint < c.view.status.last_lsn {
        return Ok(false);
    }
    for report in inherited::poll_members(c)? {
        let Some(status) = peers::status(c, report) else { continue };
        if !status.in_recovery || status.timeline > timeline {
            return Ok(false);
        }
        let may_share_timeline = status.timeline.is_none() || status.timeline == timeline;
        if may_share_timeline && status.position.saturating_sub(control.checkpoint) > MAX_CHECKPOINT_RECORD_BYTES {
            return Ok(false);
        }
    }
    // This check follows the poll, because a response can announce a rollback.
    Ok(!rollback::is_suspected(c))
}

#[cfg(test)]
mod tests {
    use dcs_core::model::{Lsn, SyncRecord, Timeline};

    use super::*;
    use crate::decide::tests::{Situation, standby_answer};
    use crate::settings::SyncMode;

    /// Returns the situation of a restarted agent that finds its own lock, and a server that has shut down at position 1000.
    fn restarted() -> Situation {
        let mut situation = Situation::stopped(Role::Demoted).led_by("a").control_state("shut down").peer("b", standby_answer(1120));
        situation.obs.server.state = ServerState::Stopped;
        situation.obs.server.data_dir = DataDir::Present { recovery_file: false, backup_label: false, half_rewound: false };
        situation.state.lock.is_verified = false;
        let control = situation.control.as_mut().unwrap();
        control.checkpoint = Lsn(1000);
        control.checkpoint_timeline = Some(Timeline(1));
        situation
    }

    fn changed(change: fn(&mut Situation)) -> Situation {
        let mut situation = restarted();
        change(&mut situation);
        situation
    }

    #[test]
    fn only_last_primary_resumes_after_agent_restart() {
        assert_eq!(restarted().decide().task, Some(Task::ResumePrimary));
        for (obstacle, mut situation) in [
            ("a crash", restarted().control_state("in production")),
            ("another leader", restarted().led_by("b")),
            ("maintenance mode", restarted().paused()),
            ("a later timeline", restarted().history(&[(1, 500)])),
            ("a standby with more WAL", restarted().peer("b", standby_answer(2000))),
            ("data from a backup", changed(|it| it.view.status.last_lsn = Lsn(1001))),
            ("single-user recovery", changed(|it| it.state.server.crash_recovery_started = Some(it.now))),
            ("a store rollback", changed(|it| it.view.members[1].record.tags.0.extend([("store_rollback".to_owned(), true.into())]))),
            ("a lost lock", changed(|it| it.renewal = Ok(dcs_core::Renewal::Lost))),
        ] {
            assert_ne!(situation.decide().task, Some(Task::ResumePrimary), "{obstacle}");
        }
    }

    #[test]
    fn resumed_primary_waits_for_listed_standbys() {
        for (mode, leader, quorum, names) in
            [(SyncMode::On, "a", 0, Some("2 (b,c)")), (SyncMode::Quorum, "a", 1, Some("ANY 1 (b,c)")), (SyncMode::On, "d", 0, None)]
        {
            let mut situation = restarted();
            situation.cfg.synchronous_mode = mode;
            situation.view.sync.record = SyncRecord { leader: Some(leader.into()), standbys: vec!["b".into(), "c".into()], quorum };
            assert_eq!(situation.decide().task == Some(Task::ResumePrimary), names.is_some());
            if let Some(names) = names {
                assert!(situation.asked.iter().any(|ask| matches!(ask, Ask::WriteSync(..))));
                assert!(situation.asked.contains(&Ask::PresetSynchronousNames(names.to_owned())), "{:?}", situation.asked);
            }
        }
    }
}
