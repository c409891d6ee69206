//! Mixed clusters: what is reported to Patroni members, so that they elect the same leader as Quorate.

use std::time::Duration;

use dcs_core::{Acquisition, Deadline};

use super::Cluster;

/// Hardening rule X2. `c` stands for a Patroni agent, which responds to polls and compares positions without timelines. `b` is behind
/// the timeline of `c`, and reports `nofailover` until a leader exists.
///
/// Must hold: X2
#[tokio::test(start_paused = true)]
async fn node_on_old_timeline_reports_nofailover_to_patroni() {
    let soon = || Deadline::after(Duration::from_secs(5));
    let cluster = Cluster::new();
    let [a, b, c] = cluster.three_nodes().await;
    c.task.abort();
    cluster.world.change("c", |server| (server.timeline, server.lsn) = (2, 1100));
    cluster.world.change("b", |server| server.lsn = 5000);
    a.task.abort();
    cluster.world.change("a", |server| server.running = false);
    let reports_nofailover = || b.handle.snapshot().tags.nofailover();
    assert!(!reports_nofailover());
    cluster.until(Duration::from_secs(60), "b reports nofailover", reports_nofailover).await;

    let view = b.handle.dcs().load(soon()).await.expect("loaded");
    let key = view.member(&"b".into()).expect("b is a member");
    assert!(view.is_unlocked() && !key.record.tags.nofailover(), "agents that compare timelines use the member key");
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(reports_nofailover(), "the tag stays while there is no leader");
    assert!(cluster.world.writable().is_empty(), "b lacks what was written on timeline 2");

    let won = c.handle.dcs().attempt_to_acquire_leader(soon()).await.expect("the store works");
    assert!(matches!(won, Acquisition::Won(_)));
    cluster.until(Duration::from_secs(5), "b withdraws the tag", || !reports_nofailover()).await;
}
