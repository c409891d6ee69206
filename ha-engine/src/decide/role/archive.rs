//! Keeps the WAL archive free of gaps across a change of primary.
//!
//! ```text
//!   primary       publishes the oldest segment that its archiver has not archived
//!   standby       remembers that position, and keeps the WAL after it with a slot
//!   new primary   queues the WAL from there up to its own timeline for its archiver
//! ```

use std::ops::Range;
use std::time::Duration;

use dcs_core::Moment;
use dcs_core::model::{Lsn, Member, MemberName, Role, ServerState, Timeline};

use crate::decide::cycle::Cycle;
use crate::decide::journal::{Record, Rule};
use crate::decide::state::backoff::Backoff;
use crate::decide::state::wal::{ARCHIVE, ARCHIVE_END, Archive, read_progress};
use crate::settings::GlobalConfig;
use crate::types::observation::Monitor;
use crate::types::wal::{ArchiveProgress, ArchiveReport, ArchiveWork};

/// The maximum delay between two archiving attempts.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);
/// How long a new primary leaves the pending files to a member that is shutting down, whose archiver is still running.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(60);
/// How often the new primary checks whether that shutdown has ended.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Updates the archive state from the last report and from the leader's published progress.
pub(crate) fn observe(c: &mut Cycle<'_>) {
    let is_primary = c.is_primary();
    match &c.obs.archive_report {
        Some(Some(report)) => apply_report(c, report),
        // `archive_mode` is not `on`, so the archive needs no maintenance.
        Some(None) => c.state.archive = Archive { off_for: c.state.archive.requested_for, ..Archive::default() },
        None => {}
    }
    clear_backlog_of_other_role(&mut c.state.archive, is_primary);
    if !is_primary && !is_archiving_off(c) {
        adopt_leader_progress(c);
    }
    if is_primary && c.lock_is_mine() {
        note_unqueued_wal(&mut c.state.archive);
    }
    if let Some(progress) = &mut c.state.archive.progress {
        progress.gap.take_if(|gap| is_covered_by_backup(c.cfg, gap));
    }
}

/// Whether the running postmaster is known to have an `archive_mode` other than `on`.
fn is_archiving_off(c: &Cycle<'_>) -> bool {
    c.state.archive.off_for == Some(c.obs.server.postmaster)
}

/// Whether the operator has declared a backup that needs no WAL from `gap`.
fn is_covered_by_backup(cfg: &GlobalConfig, gap: &Range<Lsn>) -> bool {
    cfg.wal().last_backup_lsn.is_some_and(|backup| gap.end <= backup)
}

/// Clears the pending files and their retry state, if they were reported before a promotion or a demotion.
fn clear_backlog_of_other_role(archive: &mut Archive, is_primary: bool) {
    let Some((was_primary, _)) = archive.pending else { return };
    if was_primary == is_primary {
        return;
    }
    archive.pending = None;
    archive.retry = None;
    archive.has_failed = false;
    archive.pending_since = None;
}

/// Records the WAL that this primary has yet to queue for its archiver. If it shuts down now, its successor must archive that WAL.
fn note_unqueued_wal(archive: &mut Archive) {
    archive.own_end = None;
    archive.unqueued = match &archive.progress {
        Some(progress) if !progress.handed_over => Some(progress.next),
        _ => None,
    };
}

fn apply_report(c: &mut Cycle<'_>, report: &ArchiveReport) {
    let is_primary = c.is_primary();
    let archive = &mut c.state.archive;
    let was_attempt = std::mem::take(&mut archive.is_attempting);
    archive.slot_capacity = Some(report.slot_capacity);
    // Only a primary reports progress. The rest of a report from before a change of role is outdated.
    let is_from_primary = report.progress.is_some();
    if is_from_primary != is_primary {
        return;
    }
    archive.pending = Some((is_primary, report.pending));
    if report.pending > 0 {
        archive.pending_since.get_or_insert(c.now.moment);
        archive.has_failed |= was_attempt;
    } else {
        archive.pending_since = None;
        archive.has_failed = false;
    }
    if let Some(progress) = &report.progress {
        apply_own_progress(c, progress);
    }
}

/// Stores the progress that this primary has reported, and logs a gap that has appeared or has been closed.
fn apply_own_progress(c: &mut Cycle<'_>, progress: &ArchiveProgress) {
    let previous = c.state.archive.progress.replace(progress.clone());
    let known_gap = previous.and_then(|previous| previous.gap);
    let Some(gap) = &progress.gap else {
        if known_gap.is_some() {
            c.info("the gap in the archive is closed, or a later backup exists");
        }
        return;
    };
    if known_gap.as_ref() == Some(gap) || is_covered_by_backup(c.cfg, gap) {
        return;
    }
    let message = format!("the archive lacks WAL between {} and {}: take a new backup", gap.start, gap.end);
    c.error(message.clone());
    c.note(Record::new(Rule::Effect, message).fact("code", "archive_gap"));
}

/// Copies the progress from the leader's member key, so that this standby can continue from there after a promotion.
fn adopt_leader_progress(c: &mut Cycle<'_>) {
    let Some(leader) = c.view.leader_member() else { return };
    if !is_established_leader(leader, c.me()) {
        return;
    }
    let now = c.now.moment;
    let archive = &mut c.state.archive;
    if let Some(published) = leader.record.other.get(ARCHIVE).and_then(read_progress) {
        archive.predecessor = Some(leader.name.clone());
        // A leader that has archived past this node's final position does not need that position any more.
        archive.own_end.take_if(|end| published.next > *end);
        archive.unpublished_since = None;
        archive.progress = Some(published);
    } else {
        // The leader does not archive, is a standby, or runs another agent. An earlier leader's position would later be mistaken for a gap.
        let since = *archive.unpublished_since.get_or_insert(now);
        if now >= since + c.cfg.ttl {
            archive.progress = None;
        }
    }
    // These fields apply only to a primary.
    if let Some(progress) = &mut archive.progress {
        progress.own_since = None;
        progress.handed_over = false;
    }
}

/// Whether `leader` is another primary or a standby leader. A lock holder that awaits its promotion has no progress to publish yet.
fn is_established_leader(leader: &Member, me: &MemberName) -> bool {
    match leader.record.role() {
        Some(Role::Primary) => leader.name != *me,
        Some(Role::StandbyLeader) => true,
        _ => false,
    }
}

/// Returns the member key of the primary whose progress this node has adopted, if that primary's final position is still unknown.
fn predecessor<'c>(c: &'c Cycle<'_>) -> Option<&'c Member> {
    let name = c.state.archive.predecessor.as_ref()?;
    c.view.member(name)
}

/// Adopts the predecessor's final position. The position that it published as the leader predates its shutdown.
fn adopt_final_position(c: &mut Cycle<'_>) {
    let Some(member) = predecessor(c) else { return };
    let Some(end) = member.record.other.get(ARCHIVE_END).and_then(|end| end.as_u64()) else { return };
    let archive = &mut c.state.archive;
    if let Some(progress) = &mut archive.progress
        && !progress.handed_over
    {
        progress.next = progress.next.max(Lsn(end));
    }
    archive.predecessor = None;
}

/// Whether the archiver of an earlier primary may still be running, or its final position is about to be published.
fn awaits_predecessor(c: &Cycle<'_>) -> bool {
    if c.view.members.iter().any(is_stopping) {
        return true;
    }
    let Some(member) = predecessor(c) else { return false };
    match member.record.role() {
        Some(Role::Demoted) => !c.state.archive.after_failover,
        // An exiting agent publishes nothing during the shutdown. The member key of a failed agent expires with the lock.
        Some(Role::Primary) => !c.state.archive.after_failover || member.handle.is_some(),
        _ => false,
    }
}

fn is_stopping(member: &Member) -> bool {
    member.record.state.as_deref() == Some(ServerState::Stopping.as_str())
}

/// Whether this primary leaves the pending files to an earlier primary for now. The wait is limited, because a shutdown may hang.
fn defers_to_predecessor(c: &Cycle<'_>) -> bool {
    let Some(since) = c.state.archive.pending_since else { return false };
    c.now.moment < since + SHUTDOWN_TIMEOUT && awaits_predecessor(c)
}

/// Requests this cycle's archive work, unless the previous work is still running.
pub(crate) fn plan_work(c: &mut Cycle<'_>) {
    let Some(timeline) = timeline_for_work(c) else { return };
    if is_archiving_off(c) || c.obs.archive_is_busy {
        return;
    }
    let flushed = match &c.obs.server.monitor {
        Monitor::Primary(primary) => Some(primary.lsn),
        _ => None,
    };
    let is_primary = flushed.is_some();
    if is_primary {
        adopt_final_position(c);
    }
    let must_wait = is_primary && defers_to_predecessor(c);
    let now = c.now.moment;
    let archive = &mut c.state.archive;
    let mut may_archive = false;
    if !has_backlog(archive, is_primary) {
        archive.retry = None;
    } else if !must_wait {
        may_archive = begin_attempt_if_due(archive, now);
    }
    archive.is_attempting = may_archive;
    archive.requested_for = Some(c.obs.server.postmaster);
    let known = archive.progress.clone();
    c.chores.archive = Some(ArchiveWork { timeline, flushed, known, after_failover: archive.after_failover, may_archive });
    if must_wait {
        c.wake_at(now + POLL_INTERVAL);
    }
}

/// Returns the server's timeline. Returns `None` if it is unknown, or if this cycle starts a task on a standby.
fn timeline_for_work(c: &Cycle<'_>) -> Option<Timeline> {
    match &c.obs.server.monitor {
        Monitor::Primary(primary) => Some(primary.timeline),
        Monitor::Standby(_) if c.task.is_none() => c.state.timelines.own,
        _ => None,
    }
}

/// Whether the last report showed pending files or, on a primary, a gap.
fn has_backlog(archive: &Archive, is_primary: bool) -> bool {
    let Some((_, pending_files)) = archive.pending else { return false };
    if pending_files > 0 {
        return true;
    }
    is_primary && archive.progress.as_ref().is_some_and(|progress| progress.gap.is_some())
}

/// Whether an archiving attempt is due. If so, schedules the next one. The first attempt is due at once.
fn begin_attempt_if_due(archive: &mut Archive, now: Moment) -> bool {
    let retry = archive.retry.unwrap_or(Backoff::at(now));
    if !retry.is_due(now) {
        return false;
    }
    archive.retry = Some(retry.after_attempt_capped(now, MAX_RETRY_DELAY));
    true
}

#[cfg(test)]
mod tests;
