//! Fences a primary left by a former agent when the store is unreachable at startup.
//!
//! Without the store the agent cannot know whether another node leads. Like a running agent, it waits `retry_timeout` and then
//! demotes. If the former agent recorded its lease, the server runs until that lease ends, because no other node can lead before
//! then.

use std::time::Duration;

use dcs_core::Moment;

use crate::settings::GlobalConfig;

/// The minimum wait for the store before a server with an expired lease is stopped.
const MIN_STORE_WAIT: Duration = Duration::from_secs(1);

/// Returns the time at which the server must stop unless the store responds, or `None` if it keeps running. `lease` is the former agent's
/// recorded deadline. `is_member` is whether this node has seen its cluster's configuration before.
pub(crate) fn must_stop_at(cfg: &GlobalConfig, is_member: bool, lease: Option<Moment>, started_at: Moment) -> Option<Moment> {
    // A server that was never in a cluster cannot have been replaced. In maintenance mode the agent must not stop it.
    if cfg.pause || !is_member {
        return None;
    }
    // No valid lease ends more than `ttl` from now, so ignore a later deadline.
    let lease = lease.filter(|lease| *lease <= started_at + cfg.ttl);
    Some(lease.unwrap_or(started_at + cfg.retry_timeout).max(started_at + MIN_STORE_WAIT))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::decide::tests::global;

    /// A server that was never a member, or is in maintenance mode, is not stopped.
    #[test]
    fn abandoned_primary_stops_at_lease_end_or_retry_timeout() {
        let at = |seconds| Moment::from_origin(Duration::from_secs(seconds));
        let timings = json!({"ttl": 30, "retry_timeout": 8});
        for (document, is_member, lease, expected) in [
            (timings.clone(), true, None, Some(108)),
            (timings.clone(), true, Some(125), Some(125)),
            (timings.clone(), true, Some(104), Some(104)),
            (timings.clone(), true, Some(60), Some(101)),
            (timings.clone(), true, Some(500), Some(108)),
            (timings, false, Some(125), None),
            (json!({"pause": true}), true, Some(125), None),
        ] {
            let decided = must_stop_at(&global(document.clone()), is_member, lease.map(at), at(100));
            assert_eq!(decided, expected.map(at), "{document} {is_member} {lease:?}");
        }
    }
}
