use super::*;

const SWITCHOVER: CatchUpPolicy = CatchUpPolicy { awaits_archiver: true, may_refuse: true };
/// The WAL position at the first sample.
const START: u64 = 1_000_000;

/// Samples once a second, and returns the second and the step that end the wait.
fn run(exposure: Exposure, demands: CatchUpPolicy, sample: impl Fn(u64) -> Backlog) -> (u64, Step) {
    let mut catch_up = CatchUp::default();
    for second in 0..10_000 {
        let backlog = sample(second);
        for sender in &backlog.senders {
            if !catch_up.contains(sender) {
                catch_up.add(sender, exposure);
            }
        }
        let step = catch_up.next(&backlog, demands, Duration::from_secs(second));
        if !matches!(step, Step::Wait(_)) {
            return (second, step);
        }
    }
    panic!("the wait did not end");
}

/// Returns the backlog of a server that writes 100 bytes a second and has sent all WAL to one logical consumer.
fn with_consumer(second: u64, confirmed: u64, last_reply: u64) -> Backlog {
    let flushed = Lsn(START + second * 100);
    let sender = WalSender {
        slot: Some("orders".to_owned()),
        is_logical: true,
        sent: flushed,
        confirmed: Lsn(confirmed).min(flushed),
        last_reply: Some(last_reply.to_string()),
        ..WalSender::default()
    };
    Backlog { flushed, senders: vec![sender], ..Backlog::default() }
}

fn is_refusal(step: &Step, problem: &str) -> bool {
    matches!(step, Step::Refuse(reason) if reason.contains("slot orders") && reason.contains(problem))
}

#[test]
fn stop_waits_while_consumer_catches_up() {
    for exposure in [Exposure::AtRisk, Exposure::Resumable] {
        let ended = run(exposure, SWITCHOVER, |second| with_consumer(second, second * 1100, second));
        assert_eq!(ended, (1000, Step::Proceed));
    }
}

#[test]
fn caught_up_consumer_does_not_delay_stop() {
    assert_eq!(run(Exposure::AtRisk, SWITCHOVER, |second| with_consumer(second, u64::MAX, second)), (0, Step::Proceed));
}

#[test]
fn consumer_reporting_every_ten_seconds_counts_as_caught_up() {
    let sample = |second: u64| with_consumer(second, START - 100 + (second + 1) / 10 * 1000, (second + 1) / 10);
    assert_eq!(run(Exposure::AtRisk, SWITCHOVER, sample), (9, Step::Proceed));
}

/// The server has sent all WAL, but the subscriber has not applied it yet.
#[test]
fn stop_waits_for_subscriber_in_large_transaction() {
    let busy_for = |seconds: u64| move |second: u64| with_consumer(second, if second < seconds { 0 } else { u64::MAX }, second / seconds);
    assert_eq!(run(Exposure::AtRisk, SWITCHOVER, busy_for(50)), (50, Step::Proceed));
    let (second, step) = run(Exposure::AtRisk, SWITCHOVER, busy_for(500));
    assert!(second == 60 && is_refusal(&step, "is not catching up"), "{second} {step:?}");
}

#[test]
fn only_at_risk_consumer_blocks_switchover() {
    let falls_behind = |second: u64| with_consumer(second, second * 50, second);
    let (second, step) = run(Exposure::AtRisk, SWITCHOVER, falls_behind);
    assert!(second == 15 && is_refusal(&step, "is not catching up"), "{second} {step:?}");
    assert_eq!(run(Exposure::AtRisk, CatchUpPolicy { may_refuse: false, ..SWITCHOVER }, falls_behind), (15, Step::Proceed));
    assert_eq!(run(Exposure::Resumable, SWITCHOVER, falls_behind), (2, Step::Proceed));
    assert_eq!(run(Exposure::Member, SWITCHOVER, falls_behind), (0, Step::Proceed));
}

/// `wal_sender_timeout` disconnects a busy subscriber.
#[test]
fn disconnected_lagging_consumer_blocks_switchover() {
    let sample = |second: u64| Backlog {
        senders: if second < 5 { with_consumer(second, 0, 0).senders } else { Vec::new() },
        ..with_consumer(second, 0, 0)
    };
    let (second, step) = run(Exposure::AtRisk, SWITCHOVER, sample);
    assert!(second == 5 && is_refusal(&step, "has disconnected"), "{second} {step:?}");
}

#[test]
fn stop_waits_only_for_progressing_archiver() {
    let archive = |unarchived: u64, is_archiver_failing: bool| Backlog { unarchived, is_archiver_failing, ..Backlog::default() };
    let steady = |second: u64| archive(100 - second / 10, false);
    assert_eq!(run(Exposure::Member, SWITCHOVER, steady), (990, Step::Proceed));
    assert_eq!(run(Exposure::Member, CatchUpPolicy { awaits_archiver: false, ..SWITCHOVER }, steady), (0, Step::Proceed));
    assert_eq!(run(Exposure::Member, SWITCHOVER, |_| archive(100, true)), (0, Step::Proceed));
    assert_eq!(run(Exposure::Member, SWITCHOVER, |_| archive(100, false)), (15, Step::Proceed));
    assert_eq!(run(Exposure::Member, SWITCHOVER, |second| archive(100 + second % 3, false)), (15, Step::Proceed));
}
