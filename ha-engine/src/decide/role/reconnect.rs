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
use dcs_core::model::MemberName;

use crate::decide::cycle::Cycle;
use crate::decide::state::action::Command;
use crate::decide::state::backoff::Backoff;
use crate::decide::state::memory::UpstreamSeen;
use crate::types::observation::{Monitor, Upstream};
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
    let running = is_running(c, upstream);
    let mut nudge = None;
    if running && needs_nudge(c) {
        let now = c.now.moment;
        let mut backoff = when_to_nudge(before.as_ref(), now);
        if backoff.is_due(now) {
            send_nudge(c, upstream, backoff);
            backoff = backoff.after_attempt(now);
        }
        c.wake_at(backoff.due());
        nudge = Some(backoff);
    }
    c.state.replication.upstream = Some(UpstreamSeen { name: upstream.name.clone(), running, nudge });
}

/// Whether the member key of `upstream` shows a running server.
fn is_running(c: &Cycle<'_>, upstream: &Upstream) -> bool {
    let name = MemberName::from(upstream.name.as_str());
    c.view.member(&name).is_some_and(|member| member.record.is_running())
}

/// Whether this server is a standby that does not stream, and maintenance mode is off.
fn needs_nudge(c: &Cycle<'_>) -> bool {
    let Monitor::Standby(standby) = &c.obs.server.monitor else { return false };
    !standby.is_streaming() && !c.paused()
}

/// Wakes the startup process. If `backoff` shows that several nudges have had no effect, terminates the WAL receiver first.
fn send_nudge(c: &mut Cycle<'_>, upstream: &Upstream, backoff: Backoff) {
    c.info(format!("Waking up the startup process of PostgreSQL: {} is running and this node is not streaming from it", upstream.name));
    if backoff.delay() >= RECEIVER_TIMEOUT {
        c.push(Command::EndWalReceiver);
        // The upstream may also have abandoned the timeline that it sent, without a change of leader.
        c.arm_rewind_check();
    }
    c.push(Command::Nudge);
}

/// Returns the schedule for the next nudge. `before` is the upstream's state in the previous cycle.
fn when_to_nudge(before: Option<&UpstreamSeen>, now: Moment) -> Backoff {
    match before {
        Some(seen) if !seen.running => Backoff::at(now),
        Some(UpstreamSeen { nudge: Some(planned), .. }) => *planned,
        _ => Backoff::after_initial_delay(now),
    }
}
