//! Maintains `/history`, and chooses a timeline ID that no other node has used.

use dcs_core::model::{ClusterView, History, HistoryLine, MemberName, Role, Timeline};
use serde_json::{Value, json};

use crate::decide::cycle::{Cycle, Outcome};
use crate::decide::journal::{Record, Rule};
use crate::decide::peers::{self, target};
use crate::decide::state::action::{Answer, Ask, Command};
use crate::decide::state::history_line::{CONTINUES, RESERVED, reservation, successor};
use crate::decide::state::rollback::stated_timeline;
use crate::settings::SyncMode;
use crate::types::observation::Monitor;

/// Whether the stored history is complete for a primary on `timeline`.
fn is_complete(stored: Option<&History>, timeline: Timeline) -> bool {
    let Some(stored) = stored else {
        return timeline.0 == 1;
    };
    if timeline.0 == 1 {
        return matches!(&stored.raw, Value::Array(entries) if entries.is_empty());
    }
    let Some(last) = stored.lines.last() else {
        return false;
    };
    let has_all_fields = last.timestamp.is_some() && last.new_leader.is_some();
    has_all_fields && successor(last) == timeline
}

fn last_line(view: &ClusterView) -> Option<&HistoryLine> {
    view.history.as_ref()?.lines.last()
}

/// Returns the leader in `/sync`, unless it is this node.
pub(super) fn other_sync_leader<'a>(c: &'a Cycle<'_>) -> Option<&'a MemberName> {
    c.view.sync.record.leader.as_ref().filter(|leader| !leader.same_as_standby(c.me().as_str()))
}

/// Builds `/history` from the local history file. Older lines keep their stored time and leader. The newest gets the file's time and `me`.
pub(crate) fn rebuild(
    file: &[HistoryLine],
    written_at: &str,
    stored: Option<&History>,
    timeline: Timeline,
    me: &str,
    keep: usize,
) -> Value {
    // The parent timeline. A promotion may have skipped numbers after it.
    let parent = file.iter().map(|line| line.timeline).filter(|parent| *parent < timeline.0).max().unwrap_or_default();
    let mut entries = Vec::new();
    for line in file {
        let is_newest = line.timeline == parent;
        let mut reason = line.reason.clone();
        if is_newest && successor(line) != timeline {
            reason = format!("{reason}{CONTINUES}{timeline}");
        }
        let mut timestamp = None;
        let mut leader = None;
        // An abandoned timeline may have begun at the same position.
        if let Some(known) = stored_line(stored, line)
            && (!is_newest || successor(known) == timeline)
        {
            timestamp = known.timestamp.as_deref();
            leader = known.new_leader.as_deref();
        }
        if is_newest && leader.is_none() {
            timestamp = timestamp.or(Some(written_at));
            leader = Some(me);
        }
        let mut entry = vec![json!(line.timeline), json!(line.lsn.0), json!(reason)];
        entry.extend(timestamp.map(Value::from));
        entry.extend(leader.map(Value::from));
        entries.push(Value::Array(entry));
    }
    let skip = if keep == 0 { 0 } else { entries.len().saturating_sub(keep) };
    Value::Array(entries.into_iter().skip(skip).collect())
}

fn stored_line<'a>(stored: Option<&'a History>, line: &HistoryLine) -> Option<&'a HistoryLine> {
    stored?.lines.iter().find(|known| known.timeline == line.timeline && known.lsn == line.lsn)
}

/// Returns the highest timeline in the store. A node that has never received that timeline would reuse its ID, and neither a standby nor
/// `pg_rewind` could distinguish the two.
pub(crate) fn highest_timeline(c: &Cycle<'_>) -> Option<Timeline> {
    let views = c.state.cluster.last_locked_view.iter().chain([&c.view]);
    let of_members = views.flat_map(|view| &view.members).filter_map(|member| member.record.timeline);
    of_members.chain(stated_timeline(&c.view)).chain(c.state.rollback.witness.timeline).max()
}

/// Returns the highest timeline that this agent has ever seen in the store or in a member's response. A member stops reporting its timeline
/// when its server stops, and `/history` can be damaged or rolled back.
pub(crate) fn highest_seen(c: &Cycle<'_>) -> Option<Timeline> {
    let mut highest = highest_timeline(c).max(c.state.timelines.highest_seen);
    highest = highest.max(reserved_by_another(c));
    for (_, timeline) in reported_timelines(c) {
        highest = highest.max(Some(timeline));
    }
    highest
}

/// Returns the timeline that another node has reserved for its promotion. That node may have begun it and accepted writes.
pub(crate) fn reserved_by_another(c: &Cycle<'_>) -> Option<Timeline> {
    reservation(c.view.history.as_ref()).filter(|(_, node)| *c.me() != *node).map(|(timeline, _)| timeline)
}

fn reported_timelines<'a>(c: &'a Cycle<'_>) -> impl Iterator<Item = (&'a MemberName, Timeline)> {
    c.answers.polled().filter_map(|report| Some((&report.name, peers::status(c, report)?.timeline?)))
}

/// Records the timeline ID that another lock holder will use when it is promoted. That node may fail before it can publish the ID.
pub(crate) fn note_pending_promotion(c: &mut Cycle<'_>) {
    // Without `/history`, only the first primary can detect that the leader in `/sync` is a later leader.
    let is_first_primary = c.role() == Role::Primary && last_line(&c.view).is_none();
    if is_first_primary && let Some(successor) = other_sync_leader(c).cloned() {
        c.state.timelines.pending_promotion.get_or_insert((successor, Timeline(2)));
    }
    if c.lock_is_mine() || c.cfg.standby_cluster.is_some() {
        return;
    }
    let Some(leader) = c.view.leader_member() else { return };
    if reservation(c.view.history.as_ref()).is_some_and(|(_, node)| leader.name == node) {
        return;
    }
    let (pending_node, pending_timeline) = c.state.timelines.pending_promotion.clone().unzip();
    let is_noted = pending_node.as_ref() == Some(&leader.name);
    match leader.record.role() {
        Some(Role::Replica | Role::Promoted) if !is_noted => {
            let highest = highest_seen(c).max(pending_timeline);
            c.state.timelines.pending_promotion = highest.map(|highest| (leader.name.clone(), next(highest)));
        }
        Some(Role::Primary) if is_noted => c.state.timelines.pending_promotion = None,
        _ => {}
    }
}

/// The timeline IDs that a promotion must skip.
pub(crate) enum Skip {
    /// All IDs up to and including this one.
    Upto(Option<Timeline>),
    /// The store does not show the reservation yet.
    Unpublished,
}

/// Reserves this node's next timeline ID in `/history` where necessary, and returns the IDs that the promotion must skip.
///
/// Other nodes cannot infer an ID that was reached by skipping. Their next timeline could be the same or a lower one, and this node would
/// then appear newer than its successor. Such an ID is therefore reserved before the promotion.
///
/// In asynchronous mode every ID is reserved, because no `/sync` shows that a leader which fails immediately may have used the next one.
/// In the synchronous modes, the IDs that the other nodes cannot infer from `/sync` are reserved.
pub(crate) fn reserve(c: &mut Cycle<'_>) -> Skip {
    let history = c.view.history.as_ref();
    let own = c.view.member(c.me()).and_then(|me| me.record.timeline).max(c.state.timelines.own).unwrap_or(Timeline(1));
    if let Some((reserved, node)) = reservation(history)
        && *c.me() == node
        && highest_seen(c).max(Some(own)) < Some(reserved)
    {
        return Skip::Upto(Some(Timeline(reserved.0.saturating_sub(1))));
    }
    let taken = taken_timeline(c);
    let expected = published(&c.view).max(own);
    let skipped = taken.filter(|taken| *taken > expected);
    let is_damaged = history.is_some_and(|history| history.cluster_timeline().is_none());
    let is_synchronous = c.cfg.synchronous_mode != SyncMode::Off;
    let is_hidden = is_synchronous && !is_inferred_from_sync_key(c, own);
    // Without `/history`, an agent that has just started cannot infer the timeline.
    let is_first = last_line(&c.view).is_none();
    let reserves_next = is_hidden || ((!is_synchronous || is_first) && !is_damaged);
    let Some(last) = skipped.or(reserves_next.then_some(expected)) else { return Skip::Upto(taken) };

    let mut entries = history.and_then(|history| history.raw.as_array()).cloned().unwrap_or_default();
    entries.retain(|entry| entry[0] != 0);
    entries.insert(0, json!([0, 0, format!("timeline {}{RESERVED}{}", next(last), c.me())]));
    c.push(Command::WriteHistory(Value::Array(entries)));
    // The other reservations do not justify delaying the promotion.
    let must_be_published = skipped.is_some() || is_hidden;
    // In maintenance mode a later cycle would not promote.
    if must_be_published && !c.paused() { Skip::Unpublished } else { Skip::Upto(taken) }
}

/// Whether the other nodes can infer the timeline after `own` with [`timeline_of_silent_sync_leader`], once `/sync` names this node. They
/// cannot if this node began the last published timeline, or is beyond it.
fn is_inferred_from_sync_key(c: &Cycle<'_>, own: Timeline) -> bool {
    if own > published(&c.view) {
        return false;
    }
    let last_promoted = match (last_line(&c.view), &c.state.timelines.last_primary) {
        (Some(line), _) => line.new_leader.as_deref(),
        (None, Some((name, _))) => Some(name.as_str()),
        (None, None) => return c.view.sync.record.leader.as_ref() != Some(c.me()),
    };
    last_promoted.is_some_and(|name| !c.me().same_as_standby(name))
}

/// Remembers that an operator may promote this standby in maintenance mode.
pub(crate) fn note_pause(c: &mut Cycle<'_>) {
    if !c.paused() || c.state.lock.lease.is_some() {
        return;
    }
    let was_standby = c.role() == Role::Replica && !c.is_primary();
    if was_standby || matches!(c.obs.server.monitor, Monitor::Standby(_)) {
        c.state.replication.was_paused_standby = true;
    }
}

/// Returns the last timeline in `/history`, if `leader` began it.
pub(crate) fn published_by(c: &Cycle<'_>, leader: &MemberName) -> Option<Timeline> {
    last_line(&c.view).filter(|last| last.new_leader.as_deref() == Some(leader.as_str())).map(successor)
}

/// Returns the leader's timeline, if its member key shows a primary. Right after a promotion, the key can combine the new role with the
/// standby's positions and timeline.
pub(crate) fn published_primary_timeline(view: &ClusterView) -> Option<Timeline> {
    view.leader_member().filter(|leader| leader.record.role() == Some(Role::Primary) && leader.record.replay_lsn.is_none())?.record.timeline
}

/// Returns the timeline on which `leader` was last a primary.
pub(crate) fn last_timeline_of(c: &Cycle<'_>, leader: &MemberName) -> Option<Timeline> {
    seen_as_primary(c, leader).max(published_by(c, leader))
}

/// Returns the timeline of `member`, if it is the last primary that this agent has seen.
fn seen_as_primary(c: &Cycle<'_>, member: &MemberName) -> Option<Timeline> {
    let (name, timeline) = c.state.timelines.last_primary.as_ref()?;
    (name == member).then_some(*timeline)
}

/// Returns the last timeline in `/history`, if another node began it. After `pg_upgrade` the last leader itself is back on timeline 1.
pub(crate) fn published_by_another(c: &Cycle<'_>) -> Option<Timeline> {
    let last = last_line(&c.view)?;
    let leader = last.new_leader.as_deref()?;
    (*c.me() != leader).then_some(successor(last))
}

/// Returns the timeline that `elected`, the leader in `/sync`, may have begun without publishing it, if `/history` ends with this node.
pub(crate) fn unpublished_timeline(c: &Cycle<'_>, elected: &MemberName) -> Outcome<Option<Timeline>> {
    let published = match last_line(&c.view) {
        Some(last) if last.new_leader.as_deref() != Some(c.me().as_str()) => return Ok(None),
        last => last.map_or(Timeline(1), successor),
    };
    let targets: Vec<_> = c.view.member(elected).and_then(target).into_iter().collect();
    Ok(c.poll(&targets)?.iter().find_map(|report| peers::status(c, report)?.timeline).or(Some(next(published))))
}

/// Returns the last timeline in `/history`.
pub(crate) fn published(view: &ClusterView) -> Timeline {
    last_line(view).map_or(Timeline(1), successor)
}

/// Returns the timeline that a standby should reach. `None` if the store has never had a leader, or if only the remote cluster knows it.
pub(crate) fn of_cluster(c: &Cycle<'_>) -> Option<Timeline> {
    if c.cfg.standby_cluster.is_some() {
        return if c.lock_is_mine() { None } else { c.state.timelines.leader };
    }
    if let Some(timeline) = published_primary_timeline(&c.view) {
        return Some(timeline);
    }
    if c.view.status.last_lsn.is_zero() { None } else { Some(published(&c.view)) }
}

/// Returns the highest timeline ID that another node has used, or was elected to begin and has not published.
fn taken_timeline(c: &Cycle<'_>) -> Option<Timeline> {
    let pending = match &c.state.timelines.pending_promotion {
        Some((member, timeline)) if is_silent(c, member) => Some(*timeline),
        _ => None,
    };
    highest_seen(c).max(pending).max(timeline_of_silent_sync_leader(c)).max(timeline_of_unseen_leader(c))
}

/// In asynchronous mode, a leader that fails just after its promotion leaves no trace in the store. If this agent could not reach the store
/// for at least one `ttl`, any unresponsive member may have begun the next timeline.
fn timeline_of_unseen_leader(c: &Cycle<'_>) -> Option<Timeline> {
    let has_silent_member = c.answers.polled().any(|report| report.status.is_none());
    if c.cfg.synchronous_mode != SyncMode::Off || !c.state.cluster.has_missed_a_term || !has_silent_member {
        return None;
    }
    Some(next(highest_seen(c).max(c.state.timelines.own)?))
}

/// `/sync` is written before a promotion and `/history` after it, so a leader that only `/sync` names may have begun the next timeline.
fn timeline_of_silent_sync_leader(c: &Cycle<'_>) -> Option<Timeline> {
    let elected = c.view.sync.record.leader.as_ref()?;
    if !is_silent(c, elected) {
        return None;
    }
    // A leader that was renamed has led on the published timeline without a promotion.
    if seen_as_primary(c, elected) == Some(published(&c.view)) {
        return None;
    }
    let (last_promoted, timeline) = match (last_line(&c.view), &c.state.timelines.last_primary) {
        (Some(line), _) => (line.new_leader.as_deref()?, successor(line)),
        (None, Some((name, timeline))) => (name.as_str(), *timeline),
        (None, None) => return None,
    };
    if elected.same_as_standby(last_promoted) { None } else { Some(next(timeline)) }
}

/// Whether `member` is another node that has not reported its timeline in this cycle.
fn is_silent(c: &Cycle<'_>, member: &MemberName) -> bool {
    member != c.me() && reported_timelines(c).all(|(name, _)| name != member)
}

const fn next(timeline: Timeline) -> Timeline {
    Timeline(timeline.0.saturating_add(1))
}

/// Updates `/history` on the primary that holds the lock.
pub(crate) fn maintain(c: &mut Cycle<'_>) -> Outcome<()> {
    let Monitor::Primary(primary) = &c.obs.server.monitor else {
        return Ok(());
    };
    let timeline = primary.timeline;
    if is_complete(c.view.history.as_ref(), timeline) {
        return Ok(());
    }
    if timeline.0 == 1 {
        c.push(Command::WriteHistory(json!([])));
        c.note(Record::new(Rule::HistoryKey, "cleared the /history key: the primary is on its first timeline"));
        return Ok(());
    }
    if let Answer::HistoryFile(Some((file, written_at))) = c.need(Ask::HistoryFile(timeline))? {
        let value = rebuild(file, written_at, c.view.history.as_ref(), timeline, c.me().as_str(), c.cfg.max_timelines_history);
        // A history file without lines never gives a complete history.
        if c.view.history.as_ref().is_some_and(|stored| stored.raw == value) {
            return Ok(());
        }
        c.push(Command::WriteHistory(value));
        c.note(Record::new(Rule::HistoryKey, format!("updated the /history key to timeline {timeline}")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use dcs_core::model::{Lsn, Revision};

    use super::*;

    fn line(timeline: u32, lsn: u64, promotion: Option<(&str, &str)>) -> HistoryLine {
        HistoryLine {
            timeline,
            lsn: Lsn(lsn),
            reason: "no recovery target specified".to_owned(),
            timestamp: promotion.map(|(time, _)| time.to_owned()),
            new_leader: promotion.map(|(_, leader)| leader.to_owned()),
        }
    }

    fn stored(lines: Vec<HistoryLine>) -> History {
        History { revision: Revision::from(1_i64), raw: json!([1]), lines }
    }

    /// Must hold: P18-1
    #[test]
    fn rebuild_sets_time_and_leader_only_on_newest_line() {
        let before = stored(vec![line(1, 10, Some(("then", "a")))]);
        let value = rebuild(&[line(1, 10, None), line(2, 20, None)], "now", Some(&before), Timeline(3), "b", 0);
        assert_eq!(
            value,
            json!([[1, 10, "no recovery target specified", "then", "a"], [2, 20, "no recovery target specified", "now", "b"]])
        );
    }

    /// The abandoned timeline began at the same switch point as the new one.
    #[test]
    fn rebuild_replaces_leader_of_abandoned_timeline() {
        let before = stored(vec![line(1, 10, Some(("then", "a")))]);
        let value = rebuild(&[line(1, 10, None)], "now", Some(&before), Timeline(3), "b", 0);
        assert_eq!(value, json!([[1, 10, "no recovery target specified; continues on timeline 3", "now", "b"]]));
    }

    /// Must hold: P18-2
    #[test]
    fn rebuild_keeps_configured_number_of_lines() {
        let after_a_skip = rebuild(&[line(1, 10, None)], "now", None, Timeline(3), "b", 0);
        assert_eq!(after_a_skip, json!([[1, 10, "no recovery target specified; continues on timeline 3", "now", "b"]]));
        let value = rebuild(&[line(1, 10, None), line(2, 20, None)], "now", None, Timeline(3), "b", 1);
        assert_eq!(value.as_array().map(Vec::len), Some(1));
    }

    #[test]
    fn history_is_complete_if_it_leads_to_current_timeline() {
        let complete = stored(vec![line(1, 10, Some(("then", "a")))]);
        assert!(is_complete(Some(&complete), Timeline(2)));
        assert!(!is_complete(Some(&complete), Timeline(3)));
        let skipped = HistoryLine { reason: "any; continues on timeline 3".to_owned(), ..line(1, 10, Some(("then", "a"))) };
        assert!(is_complete(Some(&stored(vec![skipped])), Timeline(3)));
        assert!(!is_complete(Some(&stored(vec![line(1, 10, None)])), Timeline(2)), "older agents wrote no time and no leader");
        assert!(is_complete(None, Timeline(1)), "a missing key stays missing on the first timeline");
        assert!(!is_complete(None, Timeline(2)));
    }
}
