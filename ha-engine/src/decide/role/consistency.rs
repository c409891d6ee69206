//! Writes the WAL that a standby waits for and that an idle primary would not write.
//!
//! A standby accepts connections once it has replayed up to its minimum recovery point. After `pg_rewind` that point is the
//! source's insert position, which is reached only when the source writes again. An idle primary may write nothing for 15 s or
//! more, so the leader writes a small WAL record.
//!
//! ```text
//!   member key: replica, `starting` ─► leader wakes ─► record ─► the member replays it and accepts connections
//! ```

use std::collections::BTreeSet;

use dcs_core::model::{HistoryLine, Lsn, Member, MemberName, Role, ServerState, Timeline};

use crate::decide::cycle::Cycle;
use crate::decide::state::action::Command;
use crate::decide::state::backoff::Backoff;
use crate::types::observation::{Monitor, STREAMING};

/// Every WAL segment size is a multiple of this.
const MIN_SEGMENT_SIZE: u64 = 1 << 20;
/// The maximum length of a WAL record.
const MAX_RECORD_SIZE: u64 = 1 << 30;

/// Whether `member` may be waiting for WAL on `timeline`: a starting replica that streams and reports no other timeline.
fn may_wait(member: &Member, timeline: Timeline) -> bool {
    let record = &member.record;
    let is_starting = record.state.as_deref() == Some(ServerState::Starting.as_str());
    let is_replica = record.role.as_deref() == Some(Role::Replica.as_str());
    if !is_starting || !is_replica {
        return false;
    }
    if record.tags.nostream() {
        return false;
    }
    // A starting server may not have published its timeline yet.
    record.timeline.is_none_or(|theirs| theirs == timeline)
}

/// Whether `member` requests a WAL segment that the primary, at `position`, has not begun.
///
/// A full disk ends the WAL at a segment boundary, usually within a record. The next timeline begins where that record does. A standby that
/// has the first part of the record requests the rest, and discards the record only when it receives that segment of the new timeline.
fn awaits_segment(member: &Member, history: &[HistoryLine], position: Lsn) -> bool {
    let record = &member.record;
    // Only a standby that tries to stream and cannot is affected.
    let is_streaming = record.replication_state.as_deref() == Some(STREAMING);
    let tries_to_stream = record.is_running() && !record.tags.nostream();
    if is_streaming || !tries_to_stream {
        return false;
    }
    let Some(replayed) = record.replay_lsn else { return false };
    let Some(requested) = record.receive_lsn else { return false };
    // A standby that has replayed more has diverged, and needs a rewind.
    let is_at_switch_point = history.iter().any(|line| line.lsn == replayed);
    if !is_at_switch_point {
        return false;
    }
    // The rest of a record begins at a segment boundary, at most one record length after the replayed position.
    let may_continue_record = requested.0 % MIN_SEGMENT_SIZE == 0 && requested.saturating_sub(replayed) <= MAX_RECORD_SIZE;
    may_continue_record && requested > position
}

/// Switches one WAL segment per cycle, until the primary has reached the segment that a member requests.
fn begin_awaited_segment(c: &mut Cycle<'_>, position: Lsn) {
    let Some(history) = &c.view.history else { return };
    let mut others = c.view.members.iter().filter(|member| member.name != *c.me());
    let Some(member) = others.find(|member| awaits_segment(member, &history.lines, position)) else { return };
    c.info(format!("Switching the WAL segment because {} waits for the rest of a record that a failover has discarded", member.name));
    c.push(Command::SwitchWalSegment);
}

/// Writes a WAL record when a member starts waiting, and repeats with exponential backoff. One record is nearly always enough.
///
/// Skipped in maintenance mode, where an operator may be comparing the positions of idle servers.
pub(crate) fn help_waiting_members(c: &mut Cycle<'_>) {
    let primary = match &c.obs.server.monitor {
        Monitor::Primary(primary) if may_write_wal(c) => primary,
        _ => {
            c.state.replication.helped_members.clear();
            return;
        }
    };
    begin_awaited_segment(c, primary.lsn);
    let waiting = waiting_members(c, primary.timeline);
    c.state.replication.helped_members.retain(|name, _| waiting.contains(name));
    for name in waiting {
        write_record_if_due(c, name);
    }
}

/// Whether the agent may write WAL on this primary: it holds the lock with a lease, and maintenance mode is off.
fn may_write_wal(c: &Cycle<'_>) -> bool {
    let leads = c.lock_is_mine() && c.state.lock.lease.is_some();
    leads && !c.paused()
}

/// Returns the other members that may be waiting for WAL on `timeline`.
fn waiting_members(c: &Cycle<'_>, timeline: Timeline) -> BTreeSet<MemberName> {
    let mut waiting = BTreeSet::new();
    for member in &c.view.members {
        if member.name != *c.me() && may_wait(member, timeline) {
            waiting.insert(member.name.clone());
        }
    }
    waiting
}

/// Writes a WAL record for the member `name` if one is due, and schedules the next one.
fn write_record_if_due(c: &mut Cycle<'_>, name: MemberName) {
    let now = c.now.moment;
    let mut backoff = c.state.replication.helped_members.get(&name).copied().unwrap_or(Backoff::at(now));
    if backoff.is_due(now) {
        // One record serves all waiting members.
        if !c.commands.contains(&Command::WriteWalRecord) {
            c.push(Command::WriteWalRecord);
        }
        c.info(format!("Writing a WAL record because {name} may be waiting for one to become consistent"));
        backoff = backoff.after_attempt(now);
    }
    c.wake_at(backoff.due());
    c.state.replication.helped_members.insert(name, backoff);
}
