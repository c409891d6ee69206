//! Trials for cancel safety.

use std::future::Future;
use std::pin::pin;
use std::time::Duration;

use serde_json::Map;

use super::Scene;
use super::scene::eventually;
use crate::Interest;
use crate::model::{Lsn, Status};

/// Polls `operation` at most `polls` times and then drops it, whether or not it has completed.
async fn poll_and_cancel<F: Future>(operation: F, polls: usize) {
    let mut operation = pin!(operation);
    for _ in 0..polls {
        if futures::poll!(operation.as_mut()).is_ready() {
            return;
        }
        // Long enough for a response to arrive, so that the next poll advances one step.
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

pub(super) async fn a71_dropping_any_future_leaves_the_client_usable(scene: Scene) {
    let (a, b) = (scene.member("a").await, scene.member("b").await);
    for polls in 1..12 {
        poll_and_cancel(a.dcs.load(a.soon()), polls).await;
        poll_and_cancel(a.dcs.touch_member(&a.record(), a.soon()), polls).await;
        poll_and_cancel(a.dcs.attempt_to_acquire_leader(a.soon()), polls).await;
        poll_and_cancel(a.dcs.wait(Interest::FOLLOWER, Duration::from_secs(5)), polls).await;
        // A load reveals the outcome of the cancelled attempt, and a renewal confirms it.
        if let Some(seen) = a.leader().await {
            assert_eq!(seen.name, a.name);
            poll_and_cancel(a.dcs.renew_leader(&seen, a.soon()), polls).await;
            let status = Status { last_lsn: Lsn(polls as u64), ..Status::default() };
            poll_and_cancel(a.dcs.write_status(&status, false, a.soon()), polls).await;
            a.must("write status", a.dcs.write_status(&status, false, a.soon()).await);
            assert_eq!(b.view().await.status, status);
            assert!(a.renews(&seen).await.is_some());
        }
        poll_and_cancel(a.dcs.set_config(&Map::new(), None, a.soon()), polls).await;
        poll_and_cancel(a.dcs.release_leader(Some(Lsn(42)), a.soon()), polls).await;
        // The cancelled release may still be applied. A second release guarantees completion when it returns.
        a.releases().await;
        eventually("the lock is free", a.timing.retry_timeout, || async {
            match b.leader().await {
                None => Ok(()),
                Some(leader) => Err(format!("{leader:?}")),
            }
        })
        .await;
        b.wins().await;
        assert!(b.releases().await);
    }
    // After all the cancellations, the client can still acquire, renew and release the lock.
    a.wins().await;
    assert!(a.run_leader_cycle().await.is_some());
    assert!(a.releases().await);
}
