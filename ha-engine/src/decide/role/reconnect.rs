//! Speeds up a standby's reconnection after its upstream restarts.
//!
//! A standby that loses its upstream retries at once, and then every `wal_retrieve_retry_interval` (5 s by default). When the
//! upstream's member key shows it running again, the agent wakes ("nudges") the startup process to end that sleep. A change of
//! upstream needs no nudge, because the reload has the same effect.
//!
//! A connecting WAL receiver has no timeout, so a partition can hang it. If nudges do not help, the agent terminates the receiver
//! and the startup process starts another.
//!
//! ```text
//!   upstream: running ─► restarting ─► running        each change of the member key wakes this node
//!   standby:  streaming  disconnected  disconnected: nudge, repeated with backoff ─► streaming
//! ```

use std::time::Duration;

use dcs_core::Moment;
use dcs_core::model::ServerState;

use crate::decide::cycle::Cycle;
use crate::decide::state::action::Command;
use crate::decide::state::backoff::Backoff;
use crate::decide::state::memory::UpstreamSeen;
use crate::types::observation::Monitor;
use crate::types::server::FollowPlan;

/// Once the backoff reaches this delay, each nudge also terminates the WAL receiver. That first happens after 3 to 4 s, and each
/// new receiver has twice as long to connect.
const RECEIVER_TIMEOUT: Duration = Duration::from_secs(4);

/// Orders a nudge if the upstream is running and this standby does not stream, and repeats with exponential backoff. The first
/// nudge is immediate if the upstream was seen down. Otherwise it is delayed, because most standbys connect by themselves.
///
/// Skipped in maintenance mode: a nudge reloads the configuration, which an operator may be editing.
pub(crate) fn nudge_if_upstream_is_back(c: &mut Cycle<'_>, plan: &FollowPlan) {
    let before = c.state.replication.upstream.take();
    let Some(upstream) = &plan.upstream else {
        return;
    };
    let before = before.filter(|seen| seen.name == upstream.name);
    let running = c
        .view
        .members
        .iter()
        .find(|member| member.name == upstream.name.as_str())
        .is_some_and(|member| member.record.state.as_deref() == Some(ServerState::Running.as_str()));
    let disconnected = matches!(&c.obs.server.monitor, Monitor::Standby(standby) if !standby.is_streaming());
    let nudge = (running && disconnected && !c.paused()).then(|| when_to_nudge(before.as_ref(), c.now.moment));
    let nudge = nudge.map(|nudge| {
        if !nudge.is_due(c.now.moment) {
            return nudge;
        }
        c.info(format!("Waking up the startup process of PostgreSQL: {} is running and this node is not streaming from it", upstream.name));
        if nudge.pause() >= RECEIVER_TIMEOUT {
            c.push(Command::EndWalReceiver);
            // The upstream may also have abandoned the timeline that it sent, without a change of leader.
            c.arm_rewind_check();
        }
        c.push(Command::Nudge);
        nudge.done(c.now.moment)
    });
    if let Some(nudge) = nudge {
        c.wake_at(nudge.due());
    }
    c.state.replication.upstream = Some(UpstreamSeen { name: upstream.name.clone(), running, nudge });
}

fn when_to_nudge(before: Option<&UpstreamSeen>, now: Moment) -> Backoff {
    match before {
        Some(seen) if !seen.running => Backoff::at(now),
        Some(UpstreamSeen { nudge: Some(planned), .. }) => *planned,
        _ => Backoff::after_a_pause(now),
    }
}
