//! Store errors that must not demote the leader.

use std::time::Duration;

use dcs_core::ErrorKind;
use dcs_core::fault::{Call, Fault};

use super::{Cluster, is_leader};

/// Everything that a leader asks of its store in a cycle in which something was written.
const CALLS: [Call; 5] = [Call::Read, Call::Renew, Call::EnsureHandle, Call::PutBound, Call::Put];

/// Every kind of error that stores make of what their servers say, and the ways in which there is no answer.
const FAULTS: [Fault; 7] = [
    Fault::Fail(ErrorKind::Unavailable),
    Fault::Fail(ErrorKind::HandleGone),
    Fault::Fail(ErrorKind::Denied),
    Fault::Fail(ErrorKind::Malformed),
    Fault::Fail(ErrorKind::Misconfigured),
    Fault::DropRequest,
    Fault::DropAnswer,
];

#[tokio::test(start_paused = true)]
async fn no_error_at_any_call_stops_a_primary_whose_lock_is_proved() {
    let cluster = Cluster::new();
    let [a, ..] = cluster.of_three().await;
    let before = cluster.world.server("a");
    for call in CALLS {
        for fault in FAULTS {
            // Its position has moved, so there is something to publish.
            cluster.world.change("a", |server| server.lsn += 1);
            a.plan.next(Some(call), fault);
            cluster.until(Duration::from_secs(30), &format!("{fault:?} at {call:?}"), || a.plan.left() == 0).await;
            // That cycle ends, and there is another one.
            tokio::time::sleep(Duration::from_secs(20)).await;
            let now = cluster.world.server("a");
            assert!(is_leader(&a), "{fault:?} at {call:?}");
            assert_eq!((now.starts, now.timeline), (before.starts, before.timeline), "{fault:?} at {call:?}: it was stopped");
        }
    }
    assert_eq!(cluster.world.writable(), ["a"]);
}

#[tokio::test(start_paused = true)]
async fn a_store_that_goes_on_refusing_stops_the_primary_in_time_and_not_at_once() {
    let cluster = Cluster::new();
    let [a, ..] = cluster.of_three().await;
    let refuse = || a.plan.always(Some(Fault::Fail(ErrorKind::Denied)));
    let starts = cluster.world.server("a").starts;
    // A password that is mended soon.
    refuse();
    tokio::time::sleep(Duration::from_secs(9)).await;
    a.plan.always(None);
    tokio::time::sleep(Duration::from_secs(20)).await;
    assert_eq!((cluster.world.writable(), cluster.world.server("a").starts), (vec!["a".to_owned()], starts));
    // And one that is not.
    refuse();
    cluster
        .until(Duration::from_secs(60), "somebody else leads", || {
            let writable = cluster.world.writable();
            assert!(writable.len() <= 1, "two primaries: {writable:?}");
            writable.first().is_some_and(|name| name != "a")
        })
        .await;
}
