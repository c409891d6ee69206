//! Keeps the WAL archive free of gaps across a change of primary.
//!
//! ```text
//!   primary       publishes the oldest segment that its archiver has not archived
//!   standby       remembers that position, and keeps the WAL after it with a slot
//!   new primary   queues the WAL from there up to its own timeline for its archiver
//! ```

use std::time::Duration;

use dcs_core::model::{Lsn, Role, ServerState};

use crate::decide::cycle::Cycle;
use crate::decide::journal::{Record, Rule};
use crate::decide::state::backoff::Backoff;
use crate::decide::state::wal::{ARCHIVE, ARCHIVE_END, Archive, read_progress};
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
    match &c.input.archive_report {
        Some(Some(report)) => apply_report(c, report),
        Some(None) => c.state.archive = Archive { off_for: c.state.archive.asked, ..Archive::default() },
        None => {}
    }
    let archive = &mut c.state.archive;
    if archive.pending.take_if(|(of_primary, _)| *of_primary != is_primary).is_some() {
        (archive.retry, archive.has_failed, archive.pending_since) = (None, false, None);
    }
    if !is_primary && archive.off_for != Some(c.obs.server.postmaster) {
        adopt_leader_progress(c);
    }
    if is_primary && c.lock_is_mine() {
        let archive = &mut c.state.archive;
        archive.own_end = None;
        archive.unqueued = archive.progress.as_ref().filter(|progress| !progress.handed_over).map(|progress| progress.next);
    }
    if let Some(progress) = &mut c.state.archive.progress {
        progress.gap.take_if(|gap| Some(gap.end) <= c.cfg.wal().last_backup_lsn);
    }
}

fn apply_report(c: &mut Cycle<'_>, report: &ArchiveReport) {
    let (is_primary, now) = (c.is_primary(), c.now.moment);
    let archive = &mut c.state.archive;
    let was_attempt = std::mem::take(&mut archive.is_attempting);
    archive.slot_capacity = Some(report.slot_capacity);
    if report.progress.is_some() != is_primary {
        return;
    }
    archive.pending = Some((is_primary, report.pending));
    archive.pending_since = (report.pending > 0).then(|| archive.pending_since.unwrap_or(now));
    archive.has_failed = report.pending > 0 && (archive.has_failed || was_attempt);
    let Some(progress) = &report.progress else { return };
    let known_gap = archive.progress.replace(progress.clone()).and_then(|known| known.gap);
    match &progress.gap {
        Some(gap) if known_gap.as_ref() != Some(gap) && Some(gap.end) > c.cfg.wal().last_backup_lsn => {
            let message = format!("the archive lacks WAL between {} and {}: take a new backup", gap.start, gap.end);
            c.error(message.clone());
            c.note(Record::new(Rule::Effect, message).fact("code", "archive_gap"));
        }
        None if known_gap.is_some() => c.info("the gap in the archive is closed, or a later backup exists"),
        _ => {}
    }
}

fn adopt_leader_progress(c: &mut Cycle<'_>) {
    let Some(leader) = c.view.leader_member() else { return };
    match leader.record.role() {
        Some(Role::Primary) if leader.name != *c.me() => {}
        Some(Role::StandbyLeader) => {}
        _ => return,
    }
    let (archive, now) = (&mut c.state.archive, c.now.moment);
    let published = leader.record.other.get(ARCHIVE).and_then(read_progress);
    if let Some(published) = &published {
        archive.predecessor = Some(leader.name.clone());
        archive.own_end.take_if(|end| published.next > *end);
    }
    archive.unpublished_since = published.is_none().then(|| archive.unpublished_since.unwrap_or(now));
    // The leader does not archive, is a standby, or runs another agent. An earlier leader's position would later be mistaken for a gap.
    let is_outdated = archive.unpublished_since.is_some_and(|since| now >= since + c.cfg.ttl);
    let progress = published.or(archive.progress.take()).filter(|_| !is_outdated);
    archive.progress = progress.map(|progress| ArchiveProgress { own_since: None, handed_over: false, ..progress });
}

/// Adopts the predecessor's final position. The position that it published as the leader predates its shutdown.
fn adopt_final_position(c: &mut Cycle<'_>) {
    let archive = &mut c.state.archive;
    let Some(predecessor) = archive.predecessor.as_ref().and_then(|name| c.view.member(name)) else { return };
    let Some(end) = predecessor.record.other.get(ARCHIVE_END).and_then(|end| end.as_u64()) else { return };
    if let Some(progress) = archive.progress.as_mut().filter(|progress| !progress.handed_over) {
        progress.next = progress.next.max(Lsn(end));
    }
    archive.predecessor = None;
}

/// Whether the archiver of an earlier primary may still be running, or its final position is about to be published.
fn awaits_predecessor(c: &Cycle<'_>) -> bool {
    if c.view.members.iter().any(|member| member.record.state.as_deref() == Some(ServerState::Stopping.as_str())) {
        return true;
    }
    let Some(predecessor) = c.state.archive.predecessor.as_ref().and_then(|name| c.view.member(name)) else { return false };
    match predecessor.record.role() {
        Some(Role::Demoted) => !c.state.archive.after_failover,
        // An exiting agent publishes nothing during the shutdown. The member key of a failed agent expires with the lock.
        Some(Role::Primary) => !c.state.archive.after_failover || predecessor.handle.is_some(),
        _ => false,
    }
}

/// Requests this cycle's archive work, unless the previous work is still running.
pub(crate) fn tend(c: &mut Cycle<'_>) {
    let (timeline, flushed) = match (&c.obs.server.monitor, c.state.timelines.own) {
        (Monitor::Primary(primary), _) => (primary.timeline, Some(primary.lsn)),
        (Monitor::Standby(_), Some(timeline)) if c.task.is_none() => (timeline, None),
        _ => return,
    };
    if c.state.archive.off_for == Some(c.obs.server.postmaster) || c.input.archive_is_busy {
        return;
    }
    if flushed.is_some() {
        adopt_final_position(c);
    }
    let awaits_predecessor = flushed.is_some() && awaits_predecessor(c);
    let (archive, now) = (&mut c.state.archive, c.now.moment);
    let has_gap = flushed.is_some() && archive.progress.as_ref().is_some_and(|progress| progress.gap.is_some());
    let has_work = archive.pending.is_some_and(|(_, pending)| pending > 0 || has_gap);
    let waits = awaits_predecessor && archive.pending_since.is_some_and(|since| now < since + SHUTDOWN_TIMEOUT);
    archive.retry.take_if(|_| !has_work);
    archive.is_attempting = has_work && !waits && archive.retry.is_none_or(|retry| retry.is_due(now));
    if archive.is_attempting {
        archive.retry = Some(archive.retry.unwrap_or(Backoff::at(now)).done_within(now, MAX_RETRY_DELAY));
    }
    archive.asked = Some(c.obs.server.postmaster);
    let (known, after_failover) = (archive.progress.clone(), archive.after_failover);
    c.chores.archive = Some(ArchiveWork { timeline, flushed, known, after_failover, may_archive: archive.is_attempting });
    if waits {
        c.wake_at(now + POLL_INTERVAL);
    }
}

#[cfg(test)]
mod tests;
