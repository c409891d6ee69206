//! Store errors that must not demote the leader.

use std::time::Duration;

use dcs_core::ErrorKind;
use dcs_core::fault::{Call, Fault};

use super::{Cluster, is_leader};

/// All store calls that a leader makes in a cycle with something to publish.
const CALLS: [Call; 5] = [Call::Read, Call::Renew, Call::EnsureHandle, Call::PutBound, Call::Put];

/// Every error kind that a store derives from a server's response, and both ways of getting no response.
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
async fn single_store_error_never_stops_primary_with_valid_lease() {
    let cluster = Cluster::new();
    let [a, ..] = cluster.three_nodes().await;
    let before = cluster.world.server("a");
    for call in CALLS {
        for fault in FAULTS {
            // Advance the position, so that there is something to publish.
            cluster.world.change("a", |server| server.lsn += 1);
            a.plan.next(Some(call), fault);
            cluster.until(Duration::from_secs(30), &format!("{fault:?} at {call:?}"), || a.plan.left() == 0).await;
            // Let this cycle and the next one finish.
            tokio::time::sleep(Duration::from_secs(20)).await;
            let now = cluster.world.server("a");
            assert!(is_leader(&a), "{fault:?} at {call:?}");
            assert_eq!((now.starts, now.timeline), (before.starts, before.timeline), "{fault:?} at {call:?}: the server was stopped");
        }
    }
    assert_eq!(cluster.world.writable(), ["a"]);
}

#[tokio::test(start_paused = true)]
async fn denied_store_access_stops_primary_only_if_it_persists() {
    let cluster = Cluster::new();
    let [a, ..] = cluster.three_nodes().await;
    let refuse = || a.plan.always(Some(Fault::Fail(ErrorKind::Denied)));
    let starts = cluster.world.server("a").starts;
    // A wrong password that is corrected quickly.
    refuse();
    tokio::time::sleep(Duration::from_secs(9)).await;
    a.plan.always(None);
    tokio::time::sleep(Duration::from_secs(20)).await;
    assert_eq!((cluster.world.writable(), cluster.world.server("a").starts), (vec!["a".to_owned()], starts));
    // A wrong password that is never corrected.
    refuse();
    cluster
        .until(Duration::from_secs(60), "another node leads", || {
            let writable = cluster.world.writable();
            assert!(writable.len() <= 1, "two primaries: {writable:?}");
            writable.first().is_some_and(|name| name != "a")
        })
        .await;
}
