//! The steps of a switchover. It loses no commit. If `primary_stop_timeout` ends the shutdown, it loses no synchronous commit.
//!
//! ```text
//!   Promises ──► Receive ──► Replay ──► fast shutdown ──► Final ──► release the lock, follow the new leader
//!       └───────────┴──────────┴ refuse                     └ no candidate in time: keep the lock, start as the primary again
//! ```
//!
//! A [candidate that `/sync` does not list](crate::decide::sync::candidate) may be listed after Replay, and then passes both phases again.

use std::time::Duration;

use dcs_core::model::{ClusterView, Lsn, MemberName, SyncRecord};

use crate::decide::election::facts::{Election, exceeds_lag};
use crate::decide::election::successors::Successors;
use crate::decide::election::{history, rollback};
use crate::decide::state::standing::PeerReport;
use crate::settings::GlobalConfig;
use crate::types::server::{ControlData, ShutdownPosition};
use crate::types::sync_names::Names;
use crate::types::sync_sample::SyncSample;

/// The time without progress after which a candidate is suspected of depending on the archive instead of streaming.
const STREAMING_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the stopped leader waits for the voters of a candidate that has all WAL.
const VOTER_TIMEOUT: Duration = Duration::from_millis(300);

/// The condition that a candidate must meet next.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Phase {
    /// Wait for the end of its failsafe promise, during which it cannot take the lock.
    Promises,
    /// Receive WAL up to this position while the leader still runs.
    Receive(Lsn),
    /// Replay WAL up to this position. Otherwise the promotion would have to replay it first, while no primary runs.
    Replay(Lsn),
    /// Receive the end of the stopped primary's WAL.
    Final(ShutdownPosition),
    /// Remain eligible, with the WAL up to this position, after `primary_stop_timeout` has terminated the primary.
    Terminated(Lsn),
}

/// The task's observations in the current phase.
#[derive(Debug, Default)]
pub(crate) struct Progress<'a> {
    pub(crate) reports: &'a [PeerReport],
    pub(crate) waited: Duration,
    /// The part of `waited` since the [`lag`] last shrank.
    pub(crate) stalled: Duration,
    /// For [`Phase::Replay`]: the WAL senders, and the member keys for candidates without one.
    pub(crate) replay: Option<(SyncSample, ClusterView)>,
}

#[derive(Debug, PartialEq)]
pub(crate) enum Step {
    Wait,
    /// Wait, and complete the WAL segment so that it is archived.
    SwitchSegment,
    Proceed,
    /// Write this `/sync` and proceed. It lists the candidates that have all WAL on disk, which then need no votes.
    Certify(SyncRecord),
    Abort(String),
}

/// Returns how long a candidate may make no progress. A standby retries its upstream and the archive every 5 s by default.
pub(crate) fn time_limit(cfg: &GlobalConfig) -> Duration {
    cfg.retry_timeout.max(Duration::from_secs(12))
}

/// Returns how much WAL the best candidate still has to receive or replay in this phase, or `None` if that is unknown.
pub(crate) fn lag(phase: Phase, successors: &Successors<'_>, progress: &Progress<'_>) -> Option<u64> {
    let candidates = progress.reports.iter().filter(|report| successors.candidates.contains(&report.name));
    let received = candidates.clone().filter_map(|report| Some(report.status.as_ref()?.position)).max();
    match phase {
        Phase::Promises | Phase::Terminated(_) => None,
        Phase::Receive(goal) => Some(goal.saturating_sub(received?)),
        Phase::Final(end) => Some(end.checkpoint_end.saturating_sub(received?)),
        // Measure against the primary's current position: slow or delayed replay would reach the marker with just as much WAL left.
        Phase::Replay(marker) => {
            let end = progress.replay.as_ref().map_or(marker, |(sample, _)| sample.flushed.max(marker));
            Some(end.saturating_sub(candidates.filter_map(|report| report.replayed).max()?))
        }
    }
}

pub(crate) fn next(phase: Phase, successors: &Successors<'_>, progress: &Progress<'_>) -> Step {
    let (Progress { reports, waited, stalled, replay }, cfg, request) = (progress, successors.election.cfg, &successors.election.request);
    let (goal, what) = match phase {
        Phase::Promises => return await_promises(successors, progress),
        Phase::Receive(end) if cfg.standby_cluster.is_some() => (end, "the standby leader's WAL"),
        Phase::Receive(marker) | Phase::Replay(marker) | Phase::Terminated(marker) => (marker, "new WAL"),
        // The archive ends with the segment switch that precedes the checkpoint. Every commit lies before it.
        Phase::Final(end) if end.final_lsn < end.checkpoint && *waited >= STREAMING_TIMEOUT => (end.final_lsn, "the shutdown checkpoint"),
        Phase::Final(end) => (end.checkpoint_end, "the shutdown checkpoint"),
    };
    let replays = |name: &MemberName| replay.as_ref().is_some_and(|(sample, view)| has_replayed(name, goal, sample, view, cfg));
    let (ready, limit, mut without_leader_vote) = (successors.ready(reports, goal), time_limit(cfg), successors.clone());
    without_leader_vote.election.leader_votes = false;
    if let Some((sample, _)) = replay
        && let Some(name) = candidate_beyond_primary(&ready, reports, sample)
    {
        let remedy = "it may have the only copy of some commits, so choose a history before you reinitialize either node";
        return Step::Abort(format!("{name} has WAL that this primary never wrote (timeline ID collision); {remedy}"));
    }
    let on_disk = reports.iter().filter(|report| ready.contains(&report.name) && report.replayed >= Some(goal));
    let (leader, standbys) = (request.leader.clone(), on_disk.map(|report| report.name.clone()).collect::<Vec<_>>());
    let who = request.candidate.as_ref().map_or_else(|| "no candidate has".to_owned(), |name| format!("{name} has not"));
    let late = format!("{who} received {what} within {} s", limit.as_secs());
    let is_unlisted = successors.unlisted.is_some();
    match phase {
        Phase::Receive(_) if !ready.is_empty() => Step::Proceed,
        Phase::Receive(_) if *stalled >= limit => Step::Abort(format!("{late}; check its replication")),
        Phase::Receive(_) if *stalled >= STREAMING_TIMEOUT && cfg.standby_cluster.is_none() => Step::SwitchSegment,
        Phase::Replay(_) if ready.iter().any(replays) => Step::Proceed,
        Phase::Replay(_) if *stalled >= limit => Step::Abort("WAL replay on the candidate is stalled or far behind".to_owned()),
        Phase::Terminated(_) if successors.election.electorate.is_none() => {
            Step::Abort("the primary did not shut down cleanly, and no standby is synchronous".to_owned())
        }
        // A terminated primary may have more WAL than any candidate, so the candidate must win without its vote.
        Phase::Terminated(_) if !is_unlisted && !without_leader_vote.ready(reports, goal).is_empty() => Step::Proceed,
        Phase::Terminated(_) if *waited >= STREAMING_TIMEOUT * 3 => {
            Step::Abort("the primary did not shut down cleanly, and no candidate can take over".to_owned())
        }
        Phase::Final(_) if is_unlisted && !standbys.is_empty() => Step::Certify(listing(successors.election.view, standbys)),
        Phase::Final(_) if is_unlisted && *stalled >= limit => Step::Abort(late),
        Phase::Final(_) if is_unlisted => Step::Wait,
        Phase::Final(_) if !without_leader_vote.ready(reports, goal).is_empty() => Step::Proceed,
        Phase::Final(_) if !standbys.is_empty() && *waited >= VOTER_TIMEOUT => Step::Certify(SyncRecord { leader, standbys, quorum: 0 }),
        // The former leader votes once it runs as a standby.
        Phase::Final(_) if !ready.is_empty() && *waited >= STREAMING_TIMEOUT => Step::Proceed,
        Phase::Final(_) if *stalled >= limit => Step::Abort(late),
        _ => Step::Wait,
    }
}

/// Returns the next step for a primary that has ended its sessions, before it releases the lock. `reports` come from all members.
///
/// Every commit precedes `end`. A standby that has replayed up to there has them all on disk, and may be listed in `/sync` even if commits
/// never waited for it.
pub(crate) fn before_release(successors: &Successors<'_>, end: Lsn, progress: &Progress<'_>) -> Step {
    let Election { view, lineage, .. } = &successors.election;
    let is_rolled_back = rollback::is_announced(view, None, progress.reports.iter());
    if is_rolled_back || !successors.ready(progress.reports, end).is_empty() {
        return Step::Proceed;
    }
    if progress.waited < VOTER_TIMEOUT {
        return Step::Wait;
    }
    let mut complete = Vec::new();
    for report in progress.reports {
        let node = successors.election.node(report);
        let is_on_own_timeline = node.timeline.is_some() && node.timeline == lineage.ceiling && !node.is_forked();
        let has_every_commit = report.replayed >= Some(end);
        if node.objections.is_empty() && is_on_own_timeline && has_every_commit {
            complete.push(node.name);
        }
    }
    if complete.is_empty() {
        return Step::Wait;
    }
    Step::Certify(listing(view, complete))
}

/// Returns the `/sync` record that lets the `complete` standbys win without votes.
fn listing(view: &ClusterView, complete: Vec<MemberName>) -> SyncRecord {
    let before = &view.sync.record;
    let mut standbys: Names = complete.into_iter().collect();
    // Without a quorum, each listed standby has every acknowledged commit too.
    if before.quorum == 0 {
        standbys = standbys.union(&before.standbys.iter().cloned().collect());
    }
    SyncRecord { leader: before.leader.clone(), standbys: standbys.sorted(), quorum: 0 }
}

/// Returns a position that a standby reaches only with the shutdown checkpoint, if the data in `control` end the cluster's history.
pub(crate) fn end_of_stopped_primary(control: &ControlData, view: &ClusterView) -> Option<Lsn> {
    // An operator may have replaced the data with an older copy.
    let is_current = control.checkpoint >= view.status.last_lsn && control.checkpoint_timeline >= Some(history::published(view));
    (control.cluster_state == "shut down" && is_current).then(|| Lsn(control.checkpoint.0.saturating_add(1)))
}

/// Returns a candidate that has acknowledged a failsafe request within the last `ttl`.
pub(crate) fn promised_candidate<'a>(successors: &Successors<'_>, reports: &'a [PeerReport]) -> Option<&'a MemberName> {
    reports.iter().find(|report| report.failsafe_is_active && successors.candidates.contains(&report.name)).map(|report| &report.name)
}

pub(crate) fn has_candidate_responded(successors: &Successors<'_>, reports: &[PeerReport]) -> bool {
    reports.iter().any(|report| report.status.is_some() && successors.candidates.contains(&report.name))
}

fn await_promises(successors: &Successors<'_>, progress: &Progress<'_>) -> Step {
    let Election { cfg, request, .. } = &successors.election;
    let Some(name) = promised_candidate(successors, progress.reports) else {
        let has_responded = has_candidate_responded(successors, progress.reports);
        return if has_responded || progress.reports.len() == successors.targets.len() { Step::Proceed } else { Step::Wait };
    };
    // The client of an immediate switchover waits only briefly, and can repeat its request.
    let is_interactive = request.leader.is_some() && request.scheduled_at.is_none();
    let limit = if is_interactive { time_limit(cfg) } else { cfg.ttl + time_limit(cfg) };
    if progress.waited < limit {
        return Step::Wait;
    }
    // The operator wants another leader even at the price of an outage.
    if request.leader.is_none() {
        return Step::Proceed;
    }
    let left = cfg.ttl.saturating_sub(limit).as_secs().max(1);
    Step::Abort(format!("failsafe mode is still active on {name} after a store outage; try again in {left} s"))
}

/// Returns a candidate whose position proves a timeline ID collision. `sample` must be newer than `reports`.
fn candidate_beyond_primary<'a>(ready: &[MemberName], reports: &'a [PeerReport], sample: &SyncSample) -> Option<&'a MemberName> {
    // Position 0 means that the query has failed.
    if sample.flushed.is_zero() {
        return None;
    }
    for report in reports.iter().filter(|report| ready.contains(&report.name)) {
        let is_beyond = report.status.as_ref().is_some_and(|status| status.position > sample.flushed);
        if is_beyond && sample.walsender(report.name.as_str()).is_none() {
            return Some(&report.name);
        }
    }
    None
}

fn has_replayed(name: &MemberName, marker: Lsn, sample: &SyncSample, view: &ClusterView, cfg: &GlobalConfig) -> bool {
    match (sample.walsender(name.as_str()), view.member(name).map(|member| &member.record)) {
        (Some(sender), _) => sender.replayed >= Some(marker),
        // A cascading or archive-fed standby reports only through its member key, which is up to `loop_wait` old.
        (None, Some(key)) => {
            !key.receive_lsn.zip(key.replay_lsn).is_some_and(|(received, replayed)| exceeds_lag(cfg, received.saturating_sub(replayed)))
        }
        (None, None) => false,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::decide::sync::testing::sample;
    use crate::decide::tests::{Situation, global, standby_answer};
    use crate::types::sync_sample::SyncWord;

    #[test]
    fn leader_stops_only_after_candidate_has_replayed() {
        let view = Situation::primary().led_by("a").view;
        let cfg = global(json!({}));
        let mut election = Election::new(&view, &cfg, "batman");
        election.request.leader = Some("a".into());
        election.request.candidate = Some("b".into());
        let successors = Successors::of(election, &"a".into(), None, None);
        let not_received = Step::Abort("b has not received new WAL within 12 s; check its replication".to_owned());
        let not_replayed = Step::Abort("WAL replay on the candidate is stalled or far behind".to_owned());
        let marker = Lsn(1000);
        for (phase, received, replayed, millis, expected) in [
            (Phase::Receive(marker), 1000, 0, 0, Step::Proceed),
            (Phase::Receive(marker), 999, 999, 999, Step::Wait),
            (Phase::Receive(marker), 999, 999, 11_999, Step::SwitchSegment),
            (Phase::Receive(marker), 999, 999, 12_000, not_received),
            (Phase::Replay(marker), 1000, 1000, 0, Step::Proceed),
            (Phase::Replay(marker), 1000, 999, 11_999, Step::Wait),
            (Phase::Replay(marker), 1000, 999, 12_000, not_replayed),
        ] {
            let reports = [PeerReport::new("b".into(), standby_answer(received), None)];
            let senders = sample("", &[("b", SyncWord::Async, replayed)]);
            let waited = Duration::from_millis(millis);
            let progress = Progress { reports: &reports, waited, stalled: waited, replay: Some((senders, view.clone())) };
            assert_eq!(next(phase, &successors, &progress), expected, "{phase:?} after {millis} ms");
        }
    }

    /// The candidate does not stream from the primary. A candidate that cascades or restores from the archive is never ahead of it.
    #[test]
    fn candidate_ahead_of_primary_aborts_switchover() {
        let (view, cfg) = (Situation::primary().led_by("a").view, global(json!({})));
        let mut election = Election::new(&view, &cfg, "batman");
        (election.request.leader, election.request.candidate) = (Some("a".into()), Some("b".into()));
        let successors = Successors::of(election, &"a".into(), None, None);
        for (position, flushed, aborts) in [(1001, 1000, true), (1000, 1000, false), (1001, 0, false)] {
            let reports = [PeerReport::new("b".into(), standby_answer(position), None)];
            let senders = SyncSample { flushed: Lsn(flushed), ..sample("", &[]) };
            let progress = Progress { reports: &reports, replay: Some((senders, view.clone())), ..Progress::default() };
            let step = next(Phase::Replay(Lsn(900)), &successors, &progress);
            assert_eq!(matches!(&step, Step::Abort(reason) if reason.contains("never wrote")), aborts, "{position}, {flushed}");
            assert_eq!(step == Step::Proceed, !aborts, "{position}, {flushed}");
        }
    }

    #[test]
    fn leader_waits_for_candidates_failsafe_promise_to_end() {
        let view = Situation::primary().led_by("a").view;
        let cfg = global(json!({}));
        let refused = Step::Abort("failsafe mode is still active on b after a store outage; try again in 18 s".to_owned());
        for (leader, promised, seconds, expected) in [
            (Some("a"), "c", 0, Step::Proceed),
            (Some("a"), "b", 11, Step::Wait),
            (Some("a"), "b", 12, refused),
            (None, "b", 41, Step::Wait),
            (None, "b", 42, Step::Proceed),
        ] {
            let mut election = Election::new(&view, &cfg, "batman");
            election.request.leader = leader.map(Into::into);
            election.request.candidate = Some("b".into());
            let successors = Successors::of(election, &"a".into(), None, None);
            let reports = ["b", "c"].map(|name| PeerReport::new(name.into(), standby_answer(1000), None).with_failsafe(name == promised));
            let progress = Progress { reports: &reports, waited: Duration::from_secs(seconds), ..Progress::default() };
            assert_eq!(next(Phase::Promises, &successors, &progress), expected);
        }
    }

    #[test]
    fn terminated_primary_hands_over_only_to_sync_standby() {
        let mut view = Situation::primary().led_by("a").view;
        let cfg = global(json!({"synchronous_mode": true}));
        for (listed, proceeds) in [(Some("b"), true), (Some("c"), false), (None, false)] {
            view.sync.record =
                listed.map(|name| SyncRecord { leader: Some("a".into()), standbys: vec![name.into()], quorum: 0 }).unwrap_or_default();
            let mut election = Election::new(&view, &cfg, "batman");
            election.request.leader = Some("a".into());
            let successors = Successors::of(election, &"a".into(), None, None);
            let reports = [PeerReport::new("b".into(), standby_answer(1000), None)];
            let progress = Progress { reports: &reports, ..Progress::default() };
            assert_eq!(next(Phase::Terminated(Lsn(1000)), &successors, &progress) == Step::Proceed, proceeds, "{listed:?}");
        }
    }

    #[test]
    fn stopped_leader_releases_lock_only_if_candidate_can_win() {
        let (mut view, cfg) = (Situation::primary().led_by("a").view, global(json!({"synchronous_mode": "quorum"})));
        view.sync.record = SyncRecord { leader: Some("a".into()), standbys: vec!["b".into(), "c".into()], quorum: 1 };
        let mut election = Election::new(&view, &cfg, "batman");
        (election.request.leader, election.request.candidate) = (Some("a".into()), Some("b".into()));
        let successors = Successors::of(election, &"a".into(), None, None);
        let end = ShutdownPosition { checkpoint: Lsn(900), checkpoint_end: Lsn(1000), final_lsn: Lsn(900) };
        let certified = SyncRecord { leader: Some("a".into()), standbys: vec!["b".into()], quorum: 0 };
        for (positions, replayed, millis, expected) in [
            (&[1000, 800][..], 1000, 0, Step::Proceed),
            (&[1000], 1000, 0, Step::Wait),
            (&[1000], 1000, 300, Step::Certify(certified)),
            (&[1000], 999, 300, Step::Wait),
            (&[1000], 999, 1000, Step::Proceed),
            (&[999, 1000], 1000, 11_999, Step::Wait),
            (&[999, 1000], 1000, 12_000, Step::Abort("b has not received the shutdown checkpoint within 12 s".to_owned())),
        ] {
            let reports: Vec<_> = ["b", "c"]
                .into_iter()
                .zip(positions)
                .map(|(name, at)| PeerReport::new(name.into(), standby_answer(*at), None).with_replayed(Some(Lsn(replayed.min(*at)))))
                .collect();
            let waited = Duration::from_millis(millis);
            let progress = Progress { reports: &reports, waited, stalled: waited, replay: None };
            assert_eq!(next(Phase::Final(end), &successors, &progress), expected);
        }
    }
}
