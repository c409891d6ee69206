use std::time::Duration;

use dcs_core::model::{ClusterView, Lsn};
use serde_json::json;

use super::consumers::may_serve_member;
use super::machine::{Command, Event, LeaseCommand, LockOutcome, StepDown, next};
use super::policy::{Cause, Lock, Policy};
use super::stalls::{ArchiverWatch, Blocking, is_only_checkpoint_left, must_terminate};
use crate::decide::operator::catch_up::Exposure;
use crate::driver::fenced::Fenced;
use crate::settings::GlobalConfig;
use crate::types::backlog::ShutdownWork;
use crate::types::server::{ShutdownPosition, StopEvent, WalSender};

const END: ShutdownPosition = ShutdownPosition { checkpoint: Lsn(900), checkpoint_end: Lsn(1000), final_lsn: Lsn(800) };

const CAUSES: [Cause; 15] = [
    Cause::Switchover,
    Cause::Failover,
    Cause::Restart(Duration::ZERO),
    Cause::Stop,
    Cause::Shutdown,
    Cause::StandbyCluster,
    Cause::ArchivedStandbyCluster,
    Cause::Operation,
    Cause::LostStore,
    Cause::Abandoned,
    Cause::LostLock,
    Cause::Unfit,
    Cause::Hang,
    Cause::Interrupt,
    Cause::InterruptRestart,
];

fn proof() -> Fenced {
    Fenced::by_event(StopEvent::BackendsGone)
}

fn policy(cause: Cause, is_synchronous: bool) -> Policy {
    let document = json!({"synchronous_mode": is_synchronous, "primary_stop_timeout": 8});
    Policy::of(cause, &GlobalConfig::from_document(document.as_object().unwrap()).unwrap().0)
}

/// Runs a successful preparation and then `events`. Returns the final state and all commands.
fn run_events(policy: &Policy, events: &[Event]) -> (StepDown, Vec<Command>) {
    let mut state = StepDown::Preparing;
    let mut all = Vec::new();
    for event in [Event::Requested, Event::Prepared, Event::Drained].iter().chain(events) {
        let (next_state, commands) = next(state, policy, *event);
        state = next_state;
        all.extend(commands);
    }
    (state, all)
}

fn is_release(command: &Command) -> bool {
    matches!(command, Command::Lease(LeaseCommand::Release(..)))
}

/// Tries every sequence of four events for every cause.
///
/// Must hold: SAF2, X19
#[test]
fn no_event_order_disarms_guards_early() {
    let proofs =
        [Event::SessionsEnded(proof()), Event::Checkpointed(proof(), END), Event::Exited(proof(), Some(END)), Event::Exited(proof(), None)];
    let others =
        [Event::SuccessorReady, Event::NoSuccessor, Event::StopFailed, Event::LockLost, Event::StoreUnreachable, Event::Yield(None)];
    let alphabet = [&proofs[..], &others, &[Event::AbortShutdown]].concat();
    for cause in CAUSES {
        let policy = policy(cause, true);
        for number in 0..alphabet.len().pow(4) {
            let events = [0, 1, 2, 3].map(|digit| alphabet[number / alphabet.len().pow(digit) % alphabet.len()]);
            let (state, commands) = run_events(&policy, &events);
            let lease_commands = commands.iter().filter(|command| matches!(command, Command::Lease(_))).count();
            assert!(lease_commands <= 1 && (state != StepDown::Released || lease_commands == 1), "{cause:?} {events:?}");
            if events[0] == Event::StopFailed || !events.iter().any(|event| proofs.contains(event)) {
                assert!(matches!(commands.last(), Some(Command::Stop | Command::Abort)) && lease_commands == 0, "{cause:?} {events:?}");
            }
            if commands.iter().any(is_release) {
                let is_wanted =
                    policy.lock == Lock::Release || events.contains(&Event::SuccessorReady) || events.contains(&Event::Yield(None));
                assert!(is_wanted && events[0] != Event::LockLost, "{cause:?} {events:?}");
            }
        }
    }
}

#[test]
fn refused_or_cancelled_handover_does_not_stop_server() {
    let policy = policy(Cause::Switchover, false);
    assert_eq!(next(StepDown::Preparing, &policy, Event::NoSuccessor), (StepDown::Refused, Vec::new()));
    assert_eq!(next(StepDown::Draining, &policy, Event::Cancelled), (StepDown::Refused, Vec::new()));
}

#[test]
fn switchover_completes_after_kill_only_if_synchronous() {
    let holding = StepDown::HoldingLock { proof: proof() };
    for (is_synchronous, search, expected) in
        [(true, Event::SuccessorReady, StepDown::Released), (true, Event::NoSuccessor, holding), (false, Event::SuccessorReady, holding)]
    {
        assert_eq!(run_events(&policy(Cause::Switchover, is_synchronous), &[Event::Exited(proof(), None), search]).0, expected);
    }
}

/// A cluster operation has stopped the server, and the node still holds the lock.
#[test]
fn failed_renewal_after_stop_disarms_only_watchdog() {
    let policy = policy(Cause::Operation, false);
    let (state, commands) = run_events(&policy, &[Event::SessionsEnded(proof()), Event::Exited(proof(), Some(END))]);
    assert_eq!(commands, [Command::Stop]);
    assert_eq!(next(state, &policy, Event::StoreUnreachable), (state, vec![Command::DisarmWatchdog(proof())]));
}

#[test]
fn wal_sender_of_member_is_not_terminated() {
    let mut view = ClusterView { members: vec![crate::decide::tests::member("b")], ..ClusterView::default() };
    view.status.retain_slots = vec!["node_c".to_owned()];
    for (cause, name, is_logical, is_terminated) in [
        (Cause::Switchover, "B", false, false),
        (Cause::Switchover, "node-c", false, false),
        (Cause::Switchover, "b", true, true),
        (Cause::Switchover, "pg_receivewal", false, true),
        (Cause::StandbyCluster, "remote", false, false),
        (Cause::StandbyCluster, "debezium", true, true),
    ] {
        let sender = WalSender { application_name: name.to_owned(), is_logical, ..WalSender::default() };
        let exposure = if may_serve_member(&sender, Some(&view)) { Exposure::Member } else { Exposure::Resumable };
        assert_eq!(must_terminate(&sender, exposure, blocking(5, 5), &policy(cause, false)), is_terminated, "{cause:?} {name}");
    }
    assert!(may_serve_member(&WalSender::default(), None), "without a view, any physical sender may serve a member");
}

fn blocking(in_total: u64, without_progress: u64) -> Blocking {
    Blocking { in_total: Duration::from_secs(in_total), without_progress: Duration::from_secs(without_progress) }
}

#[test]
fn wal_sender_timeout_depends_on_progress_and_exposure() {
    use Exposure::{AtRisk, Resumable};
    let restart = Cause::Restart(Duration::ZERO);
    for (cause, has_stop_timeout, exposure, sender_timeout, blocking, is_terminated) in [
        (restart, false, Resumable, 60, blocking(600, 4), false),
        (restart, false, Resumable, 60, blocking(600, 5), true),
        (Cause::Switchover, true, Resumable, 60, blocking(3, 0), false),
        (Cause::Switchover, true, Resumable, 60, blocking(4, 0), true),
        (Cause::Switchover, false, AtRisk, 60, blocking(11, 11), false),
        (Cause::Switchover, false, AtRisk, 60, blocking(12, 0), true),
        (Cause::Switchover, false, AtRisk, 10, blocking(5, 0), true),
        (Cause::Shutdown, false, AtRisk, 60, blocking(600, 59), false),
        (Cause::Shutdown, false, AtRisk, 60, blocking(600, 60), true),
        (Cause::Failover, false, AtRisk, 0, blocking(600, 600), false),
    ] {
        let timeout = (sender_timeout > 0).then(|| Duration::from_secs(sender_timeout));
        let sender = WalSender { is_logical: true, timeout, ..WalSender::default() };
        assert_eq!(
            must_terminate(&sender, exposure, blocking, &policy(cause, has_stop_timeout)),
            is_terminated,
            "{cause:?} {exposure:?} {blocking:?}"
        );
    }
}

/// Returns the second at which the archiver counts as hung, or `None` if it does not within ten minutes.
async fn hung_after(work_at: impl Fn(usize) -> ShutdownWork) -> Option<usize> {
    let mut watch = ArchiverWatch::default();
    for second in 0..600 {
        if watch.is_hung(work_at(second)) {
            return Some(second);
        }
        tokio::time::advance(Duration::from_secs(1)).await;
    }
    None
}

#[tokio::test(start_paused = true)]
async fn archiver_counts_as_hung_only_without_progress() {
    let hung = ShutdownWork { is_checkpointed: true, unarchived: Some(100), ..ShutdownWork::default() };
    assert_eq!(hung_after(|_| hung).await, Some(30));
    assert_eq!(hung_after(|second| ShutdownWork { unarchived: Some(100 - second / 25), ..hung }).await, None);
    assert_eq!(hung_after(|second| ShutdownWork { archiver_output: second as u64 / 25, ..hung }).await, None);
    assert_eq!(hung_after(|_| ShutdownWork { is_checkpointed: false, ..hung }).await, None);
    assert_eq!(hung_after(|_| ShutdownWork { has_senders: true, ..hung }).await, None);
    assert_eq!(hung_after(|_| ShutdownWork { unarchived: None, ..hung }).await, None);
}

#[test]
fn replaced_primary_waits_for_consumers_and_archiver() {
    let released = StepDown::Exiting(LockOutcome::Released);
    let idle = ShutdownWork { unarchived: Some(0), ..ShutdownWork::default() };
    assert!(is_only_checkpoint_left(released, idle));
    assert!(!is_only_checkpoint_left(StepDown::Stopping { proof: Some(proof()), end: None }, idle));
    assert!(!is_only_checkpoint_left(released, ShutdownWork { unarchived: Some(1), ..idle }));
    assert!(!is_only_checkpoint_left(released, ShutdownWork { has_logical_senders: true, ..idle }));
    assert!(!is_only_checkpoint_left(released, ShutdownWork { is_checkpointed: true, ..idle }));
}
