//! Rules for a standby cluster, which replicates from another cluster.
//!
//! ```text
//!   another cluster                        this one
//!   primary (remote member) ── streams ──► standby leader (holds the lock) ── streams ──► replicas
//! ```
//!
//! The remote member is the host and port in `standby_cluster`. Divergence checks compare with it, because no node of a standby
//! cluster creates timelines.

use dcs_core::model::Role;

use super::replica;
use crate::decide::cycle::{Cycle, Outcome};
use crate::decide::sync;

/// The status line of a primary whose cluster was made a standby cluster.
const NO_PRIMARY: &str = "cannot be a real primary in standby cluster";

/// Follows the remote member as the standby leader. Runs after this node has renewed its lock.
pub(crate) fn lead(c: &mut Cycle<'_>) -> Outcome {
    let following = match c.role() {
        Role::StandbyLeader => {
            // A leftover `/sync` would block this node's promotion when the cluster is promoted.
            sync::clear_key(c)?;
            format!("no action. I am ({}), the standby leader with the lock", c.me())
        }
        _ => "promoted self to a standby leader because i had the session lock".to_owned(),
    };
    replica::follow(c, NO_PRIMARY, &following, true)
}

/// Makes this node the standby leader. Runs after it has taken the lock.
pub(crate) fn begin_to_lead(c: &mut Cycle<'_>) -> Outcome {
    replica::follow(c, NO_PRIMARY, "promoted self to a standby leader by acquiring session lock", false)
}

/// Follows the standby leader. Runs while another node holds the lock.
pub(crate) fn follow_leader(c: &mut Cycle<'_>) -> Outcome {
    let leader = c.view.leader_name().map(ToString::to_string).unwrap_or_default();
    let following = format!("no action. I am ({}), a secondary, and following a standby leader ({leader})", c.me());
    replica::follow(c, "cannot be a real primary in a standby cluster", &following, false)
}
