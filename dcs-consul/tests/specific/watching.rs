//! The blocking query: how many requests it takes, and which changes it must report.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::adapter::KeyValueDcs;
use dcs_core::keys::ClusterPath;
use dcs_core::model::{Lsn, MemberRecord};
use dcs_core::{BootClock, Changes, Consistency, Cursor, Dcs, Deadline, Expect, Interest, KeyValueStore, Wake};
use serde_json::json;
use store_servers::consul::Options;

use crate::support::fault_proxy::{Fault, FaultProxy};
use crate::support::{AdminClient, can_run};
use crate::{LEADER, MEMBER, PREFIX, TIMING, assert_acquires, assert_renews, existing, soon, store, store_with};

fn proxied(proxy: &FaultProxy) -> dcs_consul::Consul {
    let section = json!({"host": proxy.address().to_string()});
    store_with(section.as_object().expect("it is one"), TIMING)
}

async fn cursor_of(store: &dcs_consul::Consul) -> Cursor {
    store.read(PREFIX, Consistency::Relaxed, soon()).await.unwrap_or_else(|error| panic!("{}", error.chain())).cursor
}

async fn changes(store: &dcs_consul::Consul, after: Cursor, deadline: Deadline) -> Changes {
    store.wait_for_changes(PREFIX, after, deadline).await.unwrap_or_else(|error| panic!("{}", error.chain()))
}

fn names(changes: &Changes) -> Vec<&str> {
    changes.keys.iter().map(|change| change.key.as_str()).collect()
}

#[tokio::test]
async fn one_blocking_query_serves_consecutive_waits() {
    if !can_run("one_blocking_query_serves_consecutive_waits") {
        return;
    }
    let servers = Options::default().start().await.expect("Consul starts");
    let proxy = FaultProxy::before(servers.plan(0).address).await;
    let (a, admin) = (proxied(&proxy), AdminClient::at(&servers, 0));
    admin.put("kv/service/demo/config", "{}").await;
    for _ in 0..5 {
        // Each cycle loads and then waits for a change to the loaded view.
        let cursor = cursor_of(&a).await;
        let quiet = changes(&a, cursor, Deadline::after(Duration::from_millis(200))).await;
        assert_eq!(quiet, Changes { cursor, ..Changes::default() });
    }
    assert_eq!(proxy.polls().len(), 1, "{:?}", proxy.polls());

    // A change made between two waits is returned immediately by the second.
    let cursor = cursor_of(&a).await;
    admin.put("kv/service/demo/config", "{\"ttl\": 30}").await;
    admin.put("kv/service/other/config", "{}").await;
    let reported = changes(&a, cursor, soon()).await;
    assert_eq!(names(&reported), ["/service/demo/config"]);
    assert_eq!(proxy.polls().len(), 1, "{:?}", proxy.polls());
    // The next change is reported without a load in between.
    admin.delete("kv/service/demo/config").await;
    let reported = changes(&a, reported.cursor, soon()).await;
    assert_eq!(reported.keys.first().map(|change| change.kind), Some(dcs_core::ChangeKind::Deleted));
}

#[tokio::test]
async fn watch_reports_write_revisions_but_not_renewals() {
    if !can_run("watch_reports_write_revisions_but_not_renewals") {
        return;
    }
    let servers = Options::default().start().await.expect("Consul starts");
    let (a, b) = (store(&servers), store(&servers));
    assert_acquires(&a, "a").await;
    a.put_bound(MEMBER, b"{}", soon()).await.expect("it can be written");
    let (of_a, of_b) = (cursor_of(&a).await, cursor_of(&b).await);
    for _ in 0..3 {
        assert_renews(&a, "a").await;
    }
    let short = || Deadline::after(Duration::from_millis(500));
    assert_eq!(changes(&b, of_b, short()).await.keys, [], "a renewal wakes nobody");
    let write = a.put("/service/demo/status", b"1", Expect::Any, soon()).await.expect("Consul answers");
    let dcs_core::Write::Applied(revision) = write else { panic!("it was unconditional") };
    for (store, cursor) in [(&a, of_a), (&b, of_b)] {
        let reported = changes(store, cursor, soon()).await;
        assert_eq!(names(&reported), ["/service/demo/status"]);
        assert_eq!(reported.keys[0].revision.as_ref(), Some(&revision), "the revision that the writer was told");
    }
}

#[tokio::test]
async fn watch_detects_changes_after_snapshot_restore() {
    if !can_run("watch_detects_changes_after_snapshot_restore") {
        return;
    }
    let servers = Options::default().start().await.expect("Consul starts");
    let (a, admin) = (store(&servers), AdminClient::at(&servers, 0));
    admin.put("kv/service/demo/config", "1").await;
    let backup = admin.save().await;
    for number in 0..50 {
        admin.put("kv/service/demo/status", number.to_string()).await;
    }
    let before = cursor_of(&a).await;
    let waits = async { changes(&a, before, soon()).await };
    let restores = async {
        tokio::task::yield_now().await;
        admin.put("snapshot", backup).await;
    };
    let (reported, ()) = tokio::join!(waits, restores);
    assert!(names(&reported).contains(&"/service/demo/status"), "{reported:?}");

    // The indexes are lower than before the restore.
    let after = cursor_of(&a).await;
    assert!(after > before);
    assert_eq!(a.rollbacks(), 1);
    let status = a.get("/service/demo/status", soon()).await.expect("Consul answers");
    assert_eq!(status, None);
    let waits = async { changes(&a, after, soon()).await };
    let writes = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        admin.put("kv/service/demo/leader", "x").await;
    };
    let (reported, ()) = tokio::join!(waits, writes);
    assert_eq!(names(&reported), [LEADER]);
    assert_eq!(existing(&a, LEADER).await.value, b"x");
    cursor_of(&a).await;
    assert_eq!(a.rollbacks(), 1, "one restore is counted once");
}

#[tokio::test]
async fn missing_index_header_fails_without_busy_loop() {
    if !can_run("missing_index_header_fails_without_busy_loop") {
        return;
    }
    let servers = Options::default().start().await.expect("Consul starts");
    let proxy = FaultProxy::before(servers.plan(0).address).await;
    let (a, admin) = (proxied(&proxy), AdminClient::at(&servers, 0));
    admin.put("kv/service/demo/config", "{}").await;
    proxy.plan(Some((0, Fault::HeadersLost)));
    let cursor = cursor_of(&a).await;
    // A query from index zero returns immediately with the current index, and the watch continues from there.
    let quiet = changes(&a, cursor, Deadline::after(Duration::from_secs(1))).await;
    assert_eq!(quiet.keys, []);
    assert!(proxy.polls().len() <= 2, "{:?}", proxy.polls());

    // A proxy that always strips the index would cause a busy loop, so the wait must fail instead.
    let nothing = "/service/nothing/";
    let cursor = a.read(nothing, Consistency::Relaxed, soon()).await.unwrap_or_else(|error| panic!("{}", error.chain())).cursor;
    proxy.plan(Some((0, Fault::Respond(200, "[]"))));
    let error = a.wait_for_changes(nothing, cursor, soon()).await.expect_err("nothing can be waited for");
    assert!(error.chain().contains("no `X-Consul-Index`"), "{}", error.chain());
    assert_eq!(proxy.polls().len(), 1, "{:?}", proxy.polls());
}

#[tokio::test]
async fn wait_after_failed_query_misses_no_change() {
    if !can_run("wait_after_failed_query_misses_no_change") {
        return;
    }
    let servers = Options::default().start().await.expect("Consul starts");
    let proxy = FaultProxy::before(servers.plan(0).address).await;
    let (a, admin) = (proxied(&proxy), AdminClient::at(&servers, 0));
    admin.put("kv/service/demo/config", "1").await;
    let faults = [Fault::Respond(500, "No cluster leader"), Fault::Respond(502, "<html>"), Fault::Truncated, Fault::Reset];
    for (number, fault) in (2..).zip(faults) {
        let cursor = cursor_of(&a).await;
        proxy.plan(Some((0, fault)));
        let error = a.wait_for_changes(PREFIX, cursor, soon()).await.expect_err("the poll broke");
        assert_eq!(error.kind, dcs_core::ErrorKind::Unavailable, "{}", error.chain());
        admin.put("kv/service/demo/config", number.to_string()).await;
        let reported = changes(&a, cursor, soon()).await;
        assert_eq!(names(&reported), ["/service/demo/config"]);
    }
}

#[tokio::test]
async fn stalled_query_is_replaced_after_newer_load() {
    if !can_run("stalled_query_is_replaced_after_newer_load") {
        return;
    }
    let servers = Options::default().start().await.expect("Consul starts");
    let proxy = FaultProxy::before(servers.plan(0).address).await;
    let (a, admin) = (proxied(&proxy), AdminClient::at(&servers, 0));
    admin.put("kv/service/demo/config", "1").await;
    let cursor = cursor_of(&a).await;
    proxy.plan(Some((0, Fault::Stall)));
    let quiet = changes(&a, cursor, Deadline::after(Duration::from_millis(300))).await;
    assert_eq!(quiet.keys, []);
    // The stalled query misses this write, but the load sees it.
    admin.put("kv/service/demo/config", "2").await;
    let cursor = cursor_of(&a).await;
    let waits = async { changes(&a, cursor, soon()).await };
    let writes = async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        admin.put("kv/service/demo/config", "3").await;
    };
    let (reported, ()) = tokio::join!(waits, writes);
    assert_eq!(names(&reported), ["/service/demo/config"]);
    assert_eq!(proxy.polls().len(), 2, "{:?}", proxy.polls());
}

#[tokio::test]
async fn member_state_wakes_watchers_but_lsn_does_not() {
    if !can_run("member_state_wakes_watchers_but_lsn_does_not") {
        return;
    }
    let servers = Options::default().start().await.expect("Consul starts");
    let proxy = FaultProxy::before(servers.plan(0).address).await;
    let agent = |store: dcs_consul::Consul, name: &str| {
        KeyValueDcs::new(Arc::new(store), Arc::new(BootClock), ClusterPath::new(None, "demo"), name.into(), TIMING)
    };
    let (a, b) = (agent(store(&servers), "a"), agent(proxied(&proxy), "b"));
    let publish = async |state: &str, lsn: u64| {
        let record = MemberRecord { state: Some(state.to_owned()), xlog_location: Some(Lsn(lsn)), ..MemberRecord::default() };
        a.touch_member(&record, soon()).await.unwrap_or_else(|error| panic!("{}", error.chain()));
    };
    publish("running", 1).await;
    b.load(soon()).await.unwrap_or_else(|error| panic!("{}", error.chain()));
    proxy.plan(None);
    for lsn in 2..=4 {
        let (wake, ()) = tokio::join!(b.wait(Interest::LEADER, Duration::from_millis(500)), publish("running", lsn));
        assert_eq!(wake, Wake::TimedOut, "a position is no news");
    }
    assert_eq!(proxy.seen(), Vec::<String>::new(), "the long poll has told it");
    let (wake, ()) = tokio::join!(b.wait(Interest::LEADER, TIMING.ttl), publish("stopping", 4));
    assert_eq!(wake, Wake::Changed);
}
