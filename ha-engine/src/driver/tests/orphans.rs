//! A backend that outlives its postmaster must be gone before the lock is released.

use std::time::Duration;

use super::{Cluster, is_leader};

const SECOND: Duration = Duration::from_secs(1);

/// Must hold: X29
#[tokio::test(start_paused = true)]
async fn orphaned_backend_is_killed_before_primary_restarts() {
    let cluster = Cluster::new();
    let [a, _b, _c] = cluster.three_nodes().await;
    cluster.world.change("a", |server| (server.running, server.orphan) = (false, true));
    cluster.until(SECOND * 5, "a runs again", || cluster.world.server("a").running).await;
    assert!(is_leader(&a) && !cluster.world.server("a").orphan);
}

/// Must hold: X29
#[tokio::test(start_paused = true)]
async fn lock_and_guard_are_kept_until_orphaned_backend_exits() {
    for restart_agent in [false, true] {
        let cluster = Cluster::new();
        let [mut a, b, c] = cluster.three_nodes().await;
        if restart_agent {
            a.task.abort();
        }
        cluster.world.change("a", |server| (server.running, server.orphan, server.start_fails) = (false, true, true));
        if restart_agent {
            a = cluster.node("a").await;
        }
        let replaced = || {
            let taken = is_leader(&b) || is_leader(&c);
            assert!(!cluster.world.server("a").orphan || (!taken && (restart_agent || a.guard.current_hold().is_some())));
            taken
        };
        cluster.until(SECOND * 20, "another node leads", replaced).await;
        assert_eq!(a.guard.current_hold(), None);
    }
}
