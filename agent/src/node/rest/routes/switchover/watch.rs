//! Waits for the outcome after the failover key is written.
//!
//! Each change of the leader key wakes the engine, and each new view is checked immediately. The cluster is also read once a second, for
//! stores without a watch and for a busy engine.

use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::{ClusterView, MemberName};
use tokio::time::Instant;

use crate::node::rest::app::App;

/// The polling interval, and how long the store may still return data from before the write.
const PERIOD: Duration = Duration::from_secs(1);

/// How long the response to a failed request waits for the engine's next cycle.
const NEXT_CYCLE_TIMEOUT: Duration = Duration::from_secs(3);

/// The outcome of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// This member has become the leader.
    NewLeader(MemberName),
    /// The request is gone and the leader has not changed.
    Failed,
    /// The wait timed out after this time.
    Unknown(Duration),
}

/// The state of a request in one view.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Observation {
    /// Another member is the leader.
    NewLeader(MemberName),
    /// The failover key still exists, or there is no leader yet.
    Pending,
    /// The request is gone and the leader has not changed.
    Gone,
}

/// Classifies `view`. `before` was the leader when the request was made.
fn classify(view: &ClusterView, before: Option<&MemberName>) -> Observation {
    match view.leader_name() {
        Some(leader) if Some(leader) != before => Observation::NewLeader(leader.clone()),
        Some(_) if view.failover.is_none() => Observation::Gone,
        _ => Observation::Pending,
    }
}

/// Waits until a member other than `before` is the leader, the request is gone while `before` is still the leader, or the wait times out.
/// Cancel safe: it only reads.
pub(super) async fn until_done(app: &App, before: Option<MemberName>, candidate: Option<&MemberName>) -> Outcome {
    let loop_wait = app.handle.snapshot().settings.global.loop_wait;
    let started = Instant::now();
    let end = started + 2 * loop_wait.max(Duration::from_secs(10));
    let written_at = app.handle.clock().now();
    let mut snapshots = app.handle.subscribe();
    let mut next_load = started + PERIOD;
    let mut seen = false;
    let candidate = candidate.map_or("", MemberName::as_str);
    let mut changed = true;
    loop {
        if changed {
            let snapshot = snapshots.borrow_and_update().clone();
            let view = snapshot.view.as_ref().filter(|_| snapshot.view_loaded_at.is_some_and(|at| at > written_at));
            match view.map(|view| classify(view, before.as_ref())) {
                Some(Observation::NewLeader(by)) => return Outcome::NewLeader(by),
                Some(Observation::Pending) => seen = true,
                // Read the store again: that view may predate the write.
                Some(Observation::Gone) if seen => next_load = Instant::now(),
                Some(Observation::Gone) | None => {}
            }
        }
        changed = tokio::select! {
            Ok(()) = snapshots.changed() => true,
            () = tokio::time::sleep_until(next_load.min(end)) => false,
        };
        if Instant::now() >= end {
            tracing::debug!("Timed out waiting for a leader other than {before:?}; the candidate was {candidate:?}");
            return Outcome::Unknown(end - started);
        }
        if Instant::now() < next_load {
            continue;
        }
        next_load = Instant::now() + PERIOD;
        match app.handle.load_view(Deadline::at(end.min(next_load + PERIOD))).await {
            Ok(view) => match classify(&view, before.as_ref()) {
                Observation::NewLeader(by) => return Outcome::NewLeader(by),
                Observation::Pending => seen = true,
                Observation::Gone if seen || started.elapsed() >= PERIOD => {
                    if before.as_ref() == Some(&app.handle.me) {
                        // A cycle that refuses a request clears the key before it publishes the reason.
                        let _ = tokio::time::timeout(NEXT_CYCLE_TIMEOUT, app.next_load()).await;
                    }
                    return Outcome::Failed;
                }
                Observation::Gone => {}
            },
            Err(error) => tracing::debug!("While waiting for a new leader: {}", error.chain()),
        }
    }
}

#[cfg(test)]
mod tests {
    use dcs_core::model::{FailoverKey, FailoverRequest, Leader, Revision};

    use super::*;

    fn view(leader: Option<&str>, pending: bool) -> ClusterView {
        let revision = || Revision::from(1_u64);
        let request = FailoverRequest { candidate: Some("b".into()), ..FailoverRequest::default() };
        ClusterView {
            leader: leader.map(|name| Leader { name: name.into(), revision: revision(), handle: None }),
            failover: pending.then(|| FailoverKey { revision: revision(), request }),
            ..ClusterView::default()
        }
    }

    #[test]
    fn only_a_different_leader_completes_the_request() {
        let (a, b) = (MemberName::from("a"), MemberName::from("b"));
        for pending in [false, true] {
            assert_eq!(classify(&view(Some("b"), pending), Some(&a)), Observation::NewLeader(b.clone()));
            assert_eq!(classify(&view(Some("b"), pending), None), Observation::NewLeader(b.clone()));
        }
        for leader in [Some("a"), None] {
            assert_eq!(classify(&view(leader, true), Some(&a)), Observation::Pending);
        }
    }

    #[test]
    fn removed_request_stays_pending_while_lock_is_free() {
        let a = MemberName::from("a");
        assert_eq!(classify(&view(None, false), Some(&a)), Observation::Pending);
        assert_eq!(classify(&view(Some("a"), false), Some(&a)), Observation::Gone);
    }
}
