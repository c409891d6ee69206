//! Tests the adapter on the in-memory store, with injected faults and paused time.

use std::sync::Arc;
use std::time::Duration;

use crate::adapter::KeyValueDcs;
use crate::fault::{Call, Connection, Fault, FaultyStore, Odds, Plan};
use crate::keys::{ClusterPath, Key};
use crate::memory::Server;
use crate::model::{FailoverRequest, Leader, Lsn, MemberRecord, Status, SyncRecord};
use crate::{
    Acquisition, Clock, Consistency, Dcs, Deadline, Entry, Error, ErrorKind, Expect, Fate as Fates, InitializeWrite, Interest,
    KeyValueStore, LockRenewal, MemberInterest, Renewal, Timing, TokioClock, Touched, Wake, Write,
};

const TTL: Duration = Duration::from_secs(20);
const ATTEMPT: Duration = Duration::from_millis(1_500);

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn timing() -> Timing {
    Timing { ttl: TTL, loop_wait: secs(5), retry_timeout: secs(5) }
}

fn soon() -> Deadline {
    Deadline::after(secs(5))
}

/// Two members of one cluster. The faults of `plan` apply to the calls of `a`.
struct Fixture {
    server: Arc<Server>,
    clock: Arc<dyn Clock>,
    plan: Plan,
    a: KeyValueDcs,
    b: KeyValueDcs,
}

impl Fixture {
    fn new() -> Self {
        let clock: Arc<dyn Clock> = Arc::new(TokioClock::default());
        let server = Server::new(Arc::clone(&clock));
        let plan = Plan::new(ATTEMPT);
        let a = Self::member(&server, &plan, "a");
        let b = Self::member(&server, &Plan::new(ATTEMPT), "b");
        Self { server, clock, plan, a, b }
    }

    fn member(server: &Arc<Server>, plan: &Plan, name: &str) -> KeyValueDcs {
        let store = FaultyStore::new(server.client(timing()), plan.clone());
        KeyValueDcs::new(store, Arc::clone(server.clock()), path(), name.into(), timing()).with_seed(7)
    }

    /// Direct access to the store, as another client.
    fn outside(&self) -> Arc<dyn KeyValueStore> {
        self.server.client(timing())
    }

    fn text(&self, key: Key<'_>) -> Option<String> {
        let key = path().key(key);
        let entry = self.server.entries().into_iter().find(|entry| entry.key == key)?;
        Some(String::from_utf8(entry.value).unwrap())
    }
}

fn path() -> ClusterPath {
    ClusterPath::new(None, "demo")
}

fn won(outcome: Result<Acquisition, Error>) -> bool {
    matches!(outcome, Ok(Acquisition::Won(_)))
}

async fn leader_of(dcs: &KeyValueDcs) -> Leader {
    dcs.load(soon()).await.unwrap().leader.unwrap()
}

/// Must hold: case 8
#[tokio::test(start_paused = true)]
async fn acquire_with_lost_response_reads_back_as_won() {
    let fixture = Fixture::new();
    fixture.plan.next(Some(Call::Acquire), Fault::DropAnswer);
    assert!(won(fixture.a.attempt_to_acquire_leader(soon()).await));
}

#[tokio::test(start_paused = true)]
async fn lost_acquire_request_is_retried() {
    let fixture = Fixture::new();
    fixture.plan.next(Some(Call::Acquire), Fault::DropRequest);
    assert!(won(fixture.a.attempt_to_acquire_leader(soon()).await));
}

/// Every later request is dropped too, so the outcome cannot be read back.
#[tokio::test(start_paused = true)]
async fn unverifiable_acquire_has_unknown_fate() {
    let fixture = Fixture::new();
    fixture.plan.next(Some(Call::Acquire), Fault::DropAnswer);
    for _ in 0..20 {
        fixture.plan.next(None, Fault::DropRequest);
    }
    let error = fixture.a.attempt_to_acquire_leader(soon()).await.unwrap_err();
    assert_eq!((error.kind, error.fate), (ErrorKind::Unavailable, Fates::Unknown));
}

#[tokio::test(start_paused = true)]
async fn refused_connection_reports_write_not_applied() {
    let fixture = Fixture::new();
    fixture.plan.set_connection(Connection::Cut);
    let error = fixture.a.attempt_to_acquire_leader(soon()).await.unwrap_err();
    assert_eq!((error.kind, error.fate), (ErrorKind::Unavailable, Fates::NotApplied));
}

#[tokio::test(start_paused = true)]
async fn operations_on_silent_store_end_by_deadline() {
    let fixture = Fixture::new();
    assert!(won(fixture.a.attempt_to_acquire_leader(soon()).await));
    let leader = leader_of(&fixture.a).await;
    fixture.plan.set_connection(Connection::Silent);
    for operation in ["load", "renew", "acquire", "release", "touch", "config"] {
        let begun = fixture.clock.now();
        let failed = match operation {
            "load" => fixture.a.load(soon()).await.is_err(),
            "renew" => fixture.a.renew_leader(&leader, soon()).await.is_err(),
            "acquire" => fixture.a.attempt_to_acquire_leader(soon()).await.is_err(),
            "release" => fixture.a.release_leader(Some(Lsn(1)), soon()).await.is_err(),
            "touch" => fixture.a.touch_member(&MemberRecord::default(), soon()).await.is_err(),
            _ => fixture.a.set_config(&serde_json::Map::new(), None, soon()).await.is_err(),
        };
        assert!(failed, "{operation}");
        let took = fixture.clock.now() - begun;
        assert!(took >= ATTEMPT && took <= secs(5) + Duration::from_millis(10), "{operation} took {took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn pending_operation_succeeds_when_servers_recover() {
    let fixture = Fixture::new();
    fixture.plan.set_connection(Connection::Silent);
    let plan = fixture.plan.clone();
    tokio::spawn(async move {
        tokio::time::sleep(secs(3)).await;
        plan.set_connection(Connection::Up);
    });
    assert!(won(fixture.a.attempt_to_acquire_leader(soon()).await));
}

/// Must hold: X1
#[tokio::test(start_paused = true)]
async fn lease_starts_before_request_is_sent() {
    let fixture = Fixture::new();
    fixture.plan.next(Some(Call::Acquire), Fault::Delay(secs(1)));
    let sent = fixture.clock.now();
    let Acquisition::Won(lease) = fixture.a.attempt_to_acquire_leader(soon()).await.unwrap() else { panic!("lost") };
    assert_eq!((lease.sent_at(), lease.valid_until()), (sent, sent + TTL));

    tokio::time::sleep(secs(5)).await;
    let leader = leader_of(&fixture.a).await;
    fixture.plan.next(Some(Call::Renew), Fault::Delay(secs(1)));
    let sent = fixture.clock.now();
    let Renewal::Renewed(lease) = fixture.a.renew_leader(&leader, soon()).await.unwrap() else { panic!("lost") };
    assert_eq!((lease.sent_at(), lease.valid_until()), (sent, sent + TTL));
}

#[tokio::test(start_paused = true)]
async fn repeated_acquire_does_not_extend_lease() {
    let fixture = Fixture::new();
    let Acquisition::Won(first) = fixture.a.attempt_to_acquire_leader(soon()).await.unwrap() else { panic!("lost") };
    tokio::time::sleep(secs(2)).await;
    assert_eq!(fixture.a.attempt_to_acquire_leader(soon()).await.unwrap(), Acquisition::Won(first));
}

/// An acquisition fails, because the lock is bound to the handle of the earlier process.
#[tokio::test(start_paused = true)]
async fn restarted_agent_reclaims_lock_only_by_renewal() {
    let fixture = Fixture::new();
    assert!(won(fixture.a.attempt_to_acquire_leader(soon()).await));
    fixture.a.touch_member(&MemberRecord::default(), soon()).await.unwrap();
    let before = leader_of(&fixture.b).await;

    let again = Fixture::member(&fixture.server, &Plan::new(ATTEMPT), "a");
    assert_eq!(again.attempt_to_acquire_leader(soon()).await.unwrap(), Acquisition::Lost(Some("a".into())));
    assert!(matches!(again.renew_leader(&before, soon()).await, Ok(Renewal::Renewed(_))));
    assert_eq!(again.touch_member(&MemberRecord::default(), soon()).await.unwrap(), Touched::Written);
    let after = leader_of(&fixture.b).await;
    assert_ne!(before.handle, after.handle);

    tokio::time::sleep(TTL - secs(1)).await;
    assert!(matches!(again.renew_leader(&after, soon()).await, Ok(Renewal::Renewed(_))));
    tokio::time::sleep(secs(2)).await;
    let view = fixture.b.load(soon()).await.unwrap();
    assert_eq!((view.leader_name(), view.members.len()), (Some(&"a".into()), 1), "the old handle took nothing along");
}

/// Must hold: case 6
#[tokio::test(start_paused = true)]
async fn briefly_denied_renewal_is_retried() {
    let fixture = Fixture::new();
    assert!(won(fixture.a.attempt_to_acquire_leader(soon()).await));
    let leader = leader_of(&fixture.a).await;
    for _ in 0..2 {
        fixture.plan.next(Some(Call::Renew), Fault::Fail(ErrorKind::Denied));
    }
    assert!(matches!(fixture.a.renew_leader(&leader, soon()).await, Ok(Renewal::Renewed(_))));

    fixture.plan.always(Some(Fault::Fail(ErrorKind::Denied)));
    let (begun, deadline) = (fixture.clock.now(), soon());
    let error = fixture.a.renew_leader(&leader, deadline).await.unwrap_err();
    assert_eq!((error.kind, error.fate), (ErrorKind::Denied, Fates::NotApplied));
    assert!(fixture.clock.now() - begun <= secs(5), "no longer than it may");
}

/// The attempt whose response was lost has already rebound the key to this process's handle.
/// Must hold: case 7
#[tokio::test(start_paused = true)]
async fn renewal_succeeds_despite_lost_response() {
    let fixture = Fixture::new();
    assert!(won(fixture.a.attempt_to_acquire_leader(soon()).await));
    let before = leader_of(&fixture.b).await;
    let again = Fixture::member(&fixture.server, &fixture.plan, "a");
    fixture.plan.next(Some(Call::Renew), Fault::DropAnswer);
    assert!(matches!(again.renew_leader(&before, soon()).await, Ok(Renewal::Renewed(_))));
    assert_ne!(leader_of(&fixture.b).await.handle, before.handle);
}

#[tokio::test(start_paused = true)]
async fn release_writes_final_position_and_keeps_slots() {
    let fixture = Fixture::new();
    assert!(won(fixture.a.attempt_to_acquire_leader(soon()).await));
    let text = r#"{"optime":7,"slots":{"b":5},"retain_slots":["c"]}"#;
    fixture.outside().put("/service/demo/status", text.as_bytes(), Expect::Any, soon()).await.unwrap();
    assert!(fixture.a.release_leader(Some(Lsn(42)), soon()).await.unwrap());
    assert_eq!(fixture.text(Key::Status).unwrap(), r#"{"optime":42,"slots":{"b":5},"retain_slots":["c"]}"#);
    assert_eq!(fixture.text(Key::Leader), None);
}

/// The cache has no status, as after a write of unknown outcome.
#[tokio::test(start_paused = true)]
async fn release_leaves_an_unreadable_status_alone() {
    let fixture = Fixture::new();
    assert!(won(fixture.a.attempt_to_acquire_leader(soon()).await));
    let text = r#"{"optime":7,"slots":{"b":5},"retain_slots":["c"]}"#;
    fixture.outside().put("/service/demo/status", text.as_bytes(), Expect::Any, soon()).await.unwrap();
    // The first read is that of the lock.
    fixture.plan.next(Some(Call::Get), Fault::Delay(Duration::ZERO));
    fixture.plan.next(Some(Call::Get), Fault::Refuse);
    assert!(fixture.a.release_leader(Some(Lsn(42)), soon()).await.unwrap());
    assert_eq!((fixture.text(Key::Status).as_deref(), fixture.text(Key::Leader)), (Some(text), None));
}

#[tokio::test(start_paused = true)]
async fn release_by_non_holder_changes_nothing() {
    let fixture = Fixture::new();
    assert!(won(fixture.a.attempt_to_acquire_leader(soon()).await));
    assert!(!fixture.b.release_leader(Some(Lsn(42)), soon()).await.unwrap());
    assert_eq!((fixture.text(Key::Leader).as_deref(), fixture.text(Key::Status)), (Some("a"), None));
}

#[tokio::test(start_paused = true)]
async fn release_succeeds_despite_lost_response() {
    let fixture = Fixture::new();
    assert!(won(fixture.a.attempt_to_acquire_leader(soon()).await));
    fixture.plan.next(Some(Call::Release), Fault::DropAnswer);
    assert!(fixture.a.release_leader(None, soon()).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn delayed_release_does_not_delete_reacquired_lock() {
    let fixture = Fixture::new();
    assert!(won(fixture.a.attempt_to_acquire_leader(soon()).await));
    fixture.plan.next(Some(Call::Release), Fault::Late(secs(4)));
    assert!(fixture.a.release_leader(None, soon()).await.unwrap(), "the second attempt did it");
    assert!(won(fixture.a.attempt_to_acquire_leader(soon()).await));
    tokio::time::sleep(secs(6)).await;
    assert_eq!(fixture.text(Key::Leader).as_deref(), Some("a"));
}

/// The release must complete before a renewal treats the lock as held again.
#[tokio::test(start_paused = true)]
async fn unacknowledged_release_completes_before_renewal() {
    // A renewal does not change the key's revision, so a release that arrives after it would still delete the lock.
    let fixture = Fixture::new();
    assert!(won(fixture.a.attempt_to_acquire_leader(soon()).await));
    let leader = leader_of(&fixture.a).await;
    fixture.plan.next(Some(Call::Release), Fault::Late(secs(8)));
    let release = fixture.a.release_leader(None, soon());
    assert!(tokio::time::timeout(secs(1), release).await.is_err());
    assert!(matches!(fixture.a.renew_leader(&leader, soon()).await, Ok(Renewal::Renewed(_))));
    tokio::time::sleep(secs(10)).await;
    assert_eq!(fixture.text(Key::Leader).as_deref(), Some("a"));
}

#[tokio::test(start_paused = true)]
async fn earlier_process_cannot_rebind_lock_by_delayed_renewal() {
    let fixture = Fixture::new();
    assert!(won(fixture.a.attempt_to_acquire_leader(soon()).await));
    let first = leader_of(&fixture.a).await;
    let second = Fixture::member(&fixture.server, &Plan::new(ATTEMPT), "a");
    assert!(matches!(second.renew_leader(&first, soon()).await, Ok(Renewal::Renewed(_))));
    let after = leader_of(&fixture.b).await;
    // A delayed renewal from the first process, based on the entry that it had loaded.
    let seen = Entry { key: path().key(Key::Leader), value: b"a".to_vec(), revision: first.revision.clone(), handle: first.handle.clone() };
    let dead = fixture.server.client(timing());
    let late = dead.renew_lock(&seen.key, "a", &seen, soon()).await.unwrap();
    assert!(matches!(late, LockRenewal::Moved(_)), "{late:?}");
    assert_eq!(leader_of(&fixture.b).await, after);
}

#[tokio::test(start_paused = true)]
async fn conditional_write_with_lost_response_is_read_back() {
    let fixture = Fixture::new();
    let sync = SyncRecord { leader: Some("a".into()), standbys: vec!["b".into()], quorum: 0 };
    let Write::Applied(first) = fixture.a.set_sync(&sync, None, soon()).await.unwrap() else { panic!("refused") };
    fixture.plan.next(Some(Call::Put), Fault::DropAnswer);
    let changed = SyncRecord { standbys: Vec::new(), ..sync.clone() };
    let Write::Applied(second) = fixture.a.set_sync(&changed, Some(&first), soon()).await.unwrap() else { panic!("refused") };
    assert_eq!(fixture.a.set_sync(&sync, Some(&first), soon()).await.unwrap(), Write::Refused);
    assert!(fixture.a.set_sync(&sync, Some(&second), soon()).await.unwrap().is_applied());
}

/// All members write the same empty value, so reading it back does not identify the winner.
#[tokio::test(start_paused = true)]
async fn unacknowledged_bootstrap_claim_has_unknown_fate() {
    let fixture = Fixture::new();
    fixture.plan.next(Some(Call::Put), Fault::DropAnswer);
    let error = fixture.a.initialize(InitializeWrite::CreateOnly, "", soon()).await.unwrap_err();
    assert_eq!(error.fate, Fates::Unknown, "everybody writes the same empty text");
    assert_eq!(fixture.b.initialize(InitializeWrite::CreateOnly, "", soon()).await.unwrap(), Write::Refused);
}

#[tokio::test(start_paused = true)]
async fn unchanged_values_are_not_rewritten() {
    let fixture = Fixture::new();
    let record = MemberRecord { state: Some("running".into()), ..MemberRecord::default() };
    let status = Status { last_lsn: Lsn(5), ..Status::default() };
    let serde_json::Value::Object(failsafe) = serde_json::json!({"a": "u"}) else { unreachable!() };
    assert_eq!(fixture.a.touch_member(&record, soon()).await.unwrap(), Touched::Written);
    assert!(fixture.a.write_status(&status, true, soon()).await.unwrap());
    assert!(fixture.a.write_failsafe(&failsafe, soon()).await.unwrap());
    assert_eq!(fixture.text(Key::LegacyOptime).as_deref(), Some("5"));

    // Neither the writer nor another client with the same name that loaded the values writes them again.
    let again = Fixture::member(&fixture.server, &Plan::new(ATTEMPT), "a");
    again.load(soon()).await.unwrap();
    for dcs in [&fixture.a, &again] {
        let before = fixture.server.entries();
        assert!(!dcs.write_status(&status, true, soon()).await.unwrap());
        assert!(!dcs.write_failsafe(&failsafe, soon()).await.unwrap());
        assert_eq!(fixture.server.entries(), before);
    }
    assert_eq!(fixture.a.touch_member(&record, soon()).await.unwrap(), Touched::Unchanged);
}

#[tokio::test(start_paused = true)]
async fn unacknowledged_write_invalidates_cached_value() {
    let fixture = Fixture::new();
    let first = Status { last_lsn: Lsn(1), ..Status::default() };
    let second = Status { last_lsn: Lsn(2), ..Status::default() };
    fixture.a.write_status(&first, false, soon()).await.unwrap();
    // The write is applied, but the call is cancelled before a response arrives.
    fixture.plan.next(Some(Call::Put), Fault::DropAnswer);
    let write = fixture.a.write_status(&second, false, soon());
    assert!(tokio::time::timeout(Duration::from_millis(100), write).await.is_err());
    assert_eq!(fixture.text(Key::Status).as_deref(), Some(r#"{"optime":2}"#));
    assert!(fixture.a.write_status(&first, false, soon()).await.unwrap());
    assert_eq!(fixture.text(Key::Status).as_deref(), Some(r#"{"optime":1}"#));
}

/// Must hold: case 9
#[tokio::test(start_paused = true)]
async fn revoked_handle_is_replaced_and_keys_recreated() {
    let fixture = Fixture::new();
    let record = MemberRecord::default();
    assert!(won(fixture.a.attempt_to_acquire_leader(soon()).await));
    fixture.a.touch_member(&record, soon()).await.unwrap();
    let leader = leader_of(&fixture.a).await;
    assert!(fixture.server.revoke(&leader.handle.clone().unwrap()));
    assert!(matches!(fixture.a.renew_leader(&leader, soon()).await, Ok(Renewal::Renewed(_))));
    assert_eq!(fixture.a.touch_member(&record, soon()).await.unwrap(), Touched::Written);
    let view = fixture.b.load(soon()).await.unwrap();
    assert_eq!(view.leader.unwrap().handle, view.members[0].handle);
}

/// Must hold: case 15
#[tokio::test(start_paused = true)]
async fn ttl_change_rebinds_keys_and_wakes_once() {
    let fixture = Fixture::new();
    assert!(won(fixture.a.attempt_to_acquire_leader(soon()).await));
    fixture.a.touch_member(&MemberRecord::default(), soon()).await.unwrap();
    let leader = leader_of(&fixture.a).await;
    fixture.a.set_timing(Timing { ttl: secs(40), ..timing() });
    assert_eq!(fixture.a.wait(Interest::LEADER, secs(5)).await, Wake::Changed);
    assert_eq!(fixture.a.wait(Interest::LEADER, secs(5)).await, Wake::TimedOut);
    let Renewal::Renewed(lease) = fixture.a.renew_leader(&leader, soon()).await.unwrap() else { panic!("lost") };
    assert_eq!(lease.valid_until(), lease.sent_at() + secs(40));
    assert_eq!(fixture.a.touch_member(&MemberRecord::default(), soon()).await.unwrap(), Touched::Written);
    tokio::time::sleep(secs(30)).await;
    let view = fixture.b.load(soon()).await.unwrap();
    assert_eq!((view.leader_name(), view.members.len()), (Some(&"a".into()), 1));
}

#[tokio::test(start_paused = true)]
async fn wait_ends_only_on_relevant_changes() {
    let fixture = Fixture::new();
    let none = Interest { members: MemberInterest::None, ..Interest::FOLLOWER };
    let any = Interest { members: MemberInterest::Any, ..Interest::FOLLOWER };
    let synchronous = Interest { sync: true, ..Interest::LEADER };
    let cases = [
        ("leader", "b", Interest::LEADER, true),
        ("config", "{}", Interest::LEADER, true),
        ("failover", "{}", Interest::LEADER, true),
        ("status", "{\"optime\":1}", Interest::LEADER, false),
        ("status", "{\"optime\":2}", Interest::FOLLOWER, true),
        ("sync", "{}", Interest::FOLLOWER, false),
        ("sync", "{\"leader\":\"b\"}", synchronous, true),
        ("members/b", "{}", none, false),
        ("members/c", "{\"state\":\"running\"}", Interest::LEADER, true),
        ("members/c", "{\"state\":\"running\",\"xlog_location\":7}", Interest::LEADER, false),
        ("members/c", "{\"state\":\"starting\"}", Interest::LEADER, true),
        ("members/c", "{\"state\":\"running\"}", Interest::FOLLOWER, true),
        ("members/c", "{\"state\":\"running\",\"xlog_location\":8}", any, true),
        ("members/c", "{\"state\":\"stopped\"}", none, false),
        ("members/c", "{\"state\":\"stopped\",\"xlog_location\":9}", Interest::LEADER, false),
        ("members/a", "{}", any, false),
        ("history", "[]", any, false),
        ("initialize", "", any, false),
        ("foreign", "x", any, false),
    ];
    for (key, value, interest, wakes) in cases {
        fixture.a.load(soon()).await.unwrap();
        let key = format!("/service/demo/{key}");
        fixture.outside().put(&key, value.as_bytes(), Expect::Any, soon()).await.unwrap();
        let wake = fixture.a.wait(interest, secs(3)).await;
        assert_eq!(wake == Wake::Changed, wakes, "{key} {interest:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn own_writes_do_not_end_a_wait() {
    let fixture = Fixture::new();
    fixture.a.load(soon()).await.unwrap();
    assert!(won(fixture.a.attempt_to_acquire_leader(soon()).await));
    fixture.a.write_status(&Status { last_lsn: Lsn(1), ..Status::default() }, false, soon()).await.unwrap();
    fixture.a.set_failover(&FailoverRequest::default(), None, soon()).await.unwrap();
    fixture.a.set_config(&serde_json::Map::new(), None, soon()).await.unwrap();
    assert_eq!(fixture.a.wait(Interest::FOLLOWER, secs(3)).await, Wake::TimedOut);
    assert!(fixture.a.release_leader(None, soon()).await.unwrap());
    assert_eq!(fixture.a.wait(Interest::FOLLOWER, secs(3)).await, Wake::TimedOut);
    fixture.b.set_failover(&FailoverRequest::default(), None, soon()).await.unwrap();
    assert_eq!(fixture.a.wait(Interest::LEADER, secs(3)).await, Wake::Changed);
}

#[tokio::test(start_paused = true)]
async fn early_wake_ends_exactly_one_wait() {
    let fixture = Fixture::new();
    fixture.a.wake();
    fixture.a.wake();
    assert_eq!(fixture.a.wait(Interest::LEADER, secs(3)).await, Wake::Changed);
    let begun = fixture.clock.now();
    assert_eq!(fixture.a.wait(Interest::LEADER, secs(3)).await, Wake::TimedOut);
    assert_eq!(fixture.clock.now() - begun, secs(3));
}

#[tokio::test(start_paused = true)]
async fn compacted_watch_finds_changes_by_rereading() {
    let fixture = Fixture::new();
    fixture.a.load(soon()).await.unwrap();
    fixture.outside().put("/service/demo/history", b"[]", Expect::Any, soon()).await.unwrap();
    fixture.server.compact();
    assert_eq!(fixture.a.wait(Interest::LEADER, secs(3)).await, Wake::TimedOut, "nothing of interest");
    fixture.outside().put("/service/demo/config", b"{}", Expect::Any, soon()).await.unwrap();
    fixture.server.compact();
    assert_eq!(fixture.a.wait(Interest::LEADER, secs(3)).await, Wake::Changed);
}

#[tokio::test(start_paused = true)]
async fn wait_on_dead_store_times_out_without_spinning() {
    let fixture = Fixture::new();
    fixture.a.load(soon()).await.unwrap();
    fixture.plan.set_connection(Connection::Cut);
    let begun = fixture.clock.now();
    assert_eq!(fixture.a.wait(Interest::FOLLOWER, secs(10)).await, Wake::TimedOut);
    assert_eq!(fixture.clock.now() - begun, secs(10));
    assert!(fixture.plan.calls() < 5, "{} calls", fixture.plan.calls());
}

#[tokio::test(start_paused = true)]
async fn change_wakes_only_once_without_a_reload() {
    let fixture = Fixture::new();
    fixture.a.load(soon()).await.unwrap();
    fixture.outside().put("/service/demo/config", b"{}", Expect::Any, soon()).await.unwrap();
    assert_eq!(fixture.a.wait(Interest::LEADER, secs(3)).await, Wake::Changed);
    assert_eq!(fixture.a.wait(Interest::LEADER, secs(3)).await, Wake::TimedOut);
}

/// The error is permanent, and the stored value is unchanged.
#[tokio::test(start_paused = true)]
async fn oversized_value_is_rejected_as_misconfigured() {
    let fixture = Fixture::new();
    fixture.a.set_config(&serde_json::Map::new(), None, soon()).await.unwrap();
    let huge = serde_json::Map::from_iter([("x".to_owned(), "y".repeat(crate::memory::MAX_VALUE).into())]);
    let error = fixture.a.set_config(&huge, None, soon()).await.unwrap_err();
    assert_eq!((error.kind, error.fate), (ErrorKind::Misconfigured, Fates::NotApplied));
    assert_eq!(fixture.text(Key::Config).as_deref(), Some("{}"));
}

#[tokio::test(start_paused = true)]
async fn older_read_does_not_overwrite_cached_write() {
    let fixture = Fixture::new();
    let status = |lsn| Status { last_lsn: Lsn(lsn), ..Status::default() };
    fixture.a.write_status(&status(1), false, soon()).await.unwrap();
    let slow = Plan::new(ATTEMPT);
    let a = Fixture::member(&fixture.server, &slow, "a").with_consistency(Consistency::Linearizable);
    a.load(soon()).await.unwrap();
    // The read returns the state from before the write, and completes after it.
    let load = a.load(soon());
    let write = async {
        a.write_status(&status(2), false, soon()).await.unwrap();
    };
    let (view, ()) = tokio::join!(load, write);
    view.unwrap();
    assert!(a.write_status(&status(1), false, soon()).await.unwrap(), "1 is not what is stored");
    assert!(!a.write_status(&status(1), false, soon()).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn duplicated_requests_change_no_outcome() {
    let fixture = Fixture::new();
    fixture.plan.set_odds(Odds { duplicate: 1.0, ..Odds::default() });
    assert!(won(fixture.a.attempt_to_acquire_leader(soon()).await));
    let Write::Applied(revision) = fixture.a.set_config(&serde_json::Map::new(), None, soon()).await.unwrap() else { panic!("refused") };
    // The duplicate of the unconditional write created a newer revision, so the first one is stale and is refused.
    assert_eq!(fixture.a.set_config(&serde_json::Map::new(), Some(&revision), soon()).await.unwrap(), Write::Refused);
    assert!(fixture.a.release_leader(None, soon()).await.unwrap());
    assert_eq!(fixture.text(Key::Leader), None);
}

#[tokio::test(start_paused = true)]
async fn cluster_wide_client_lists_citus_groups() {
    let fixture = Fixture::new();
    let whole = path();
    for key in [whole.group(0).key(Key::Leader), whole.group(12).key(Key::Member("x")), whole.key(Key::Leader)] {
        fixture.outside().put(&key, b"x", Expect::Any, soon()).await.expect("the store in memory works");
    }
    assert_eq!(fixture.a.groups(soon()).await.expect("it can be read"), [0, 12].into());
}

/// The rollback also ends exactly one wait. The lost value is written again without a load.
#[tokio::test(start_paused = true)]
async fn rollback_clears_cache_so_lost_values_are_rewritten() {
    let fixture = Fixture::new();
    let status = Status { last_lsn: Lsn(7), ..Status::default() };
    let backup = fixture.server.snapshot();
    fixture.a.load(soon()).await.unwrap();
    assert!(fixture.a.write_status(&status, false, soon()).await.unwrap());
    assert!(!fixture.a.write_status(&status, false, soon()).await.unwrap());

    let restore = async {
        tokio::time::sleep(secs(1)).await;
        fixture.server.restore(&backup);
    };
    let (wake, ()) = tokio::join!(fixture.a.wait(Interest::LEADER, secs(5)), restore);
    assert_eq!((wake, fixture.a.rollbacks()), (Wake::Changed, 1));
    assert_eq!(fixture.a.wait(Interest::LEADER, secs(5)).await, Wake::TimedOut);
    assert!(fixture.a.write_status(&status, false, soon()).await.unwrap());
    assert_eq!(fixture.b.rollbacks(), 0, "it never used the store");
}

/// Handles created after the backup no longer exist.
#[tokio::test(start_paused = true)]
async fn restored_lock_expires_after_a_full_ttl() {
    let fixture = Fixture::new();
    assert!(matches!(fixture.a.attempt_to_acquire_leader(soon()).await.unwrap(), Acquisition::Won(_)));
    let backup = fixture.server.snapshot();
    tokio::time::sleep(TTL * 2).await;
    assert!(matches!(fixture.b.attempt_to_acquire_leader(soon()).await.unwrap(), Acquisition::Won(_)));
    let later = fixture.b.load(soon()).await.unwrap().leader.unwrap().handle.unwrap();

    fixture.server.restore(&backup);
    assert!(!fixture.server.revoke(&later));
    tokio::time::sleep(TTL - secs(1)).await;
    assert_eq!(fixture.text(Key::Leader).as_deref(), Some("a"));
    tokio::time::sleep(secs(1)).await;
    assert_eq!(fixture.text(Key::Leader), None);
}
