//! Polls the other members to decide whether this node is the best candidate, and whether a failover is possible.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use dcs_core::model::{ClusterView, FailoverRequest, Lsn, Member, MemberName, Role, ServerState, Tags, Timeline};

use super::ballot::{self, Ballot, Said};
use super::eligibility::{is_in_first_ttl, lags, site_ranks, stay_out, will_report_position};
use super::position::{Lineage, Position};
use super::{history, rollback, stray};
use crate::decide::cycle::{Cycle, Outcome};
use crate::decide::failsafe;
use crate::decide::journal::{Candidate, Record, Rule};
use crate::decide::peers::{is_ours, known_members, target};
use crate::decide::state::action::{Ask, Command};
use crate::decide::state::rollback::cluster_timeline;
use crate::decide::sync::electorate::Electorate;
use crate::settings::GlobalConfig;
use crate::types::observation::{PeerAnswer, PeerStatus, PeerTarget};

/// Why a member is not eligible. `published` holds the tags in its member key.
///
/// A node on an old timeline may answer `nofailover` only so that Patroni agents skip it (rule X2). For such a node the member key
/// takes precedence, so that the tag costs no vote.
pub(crate) fn limitation(status: &PeerStatus, published: &Tags, lineage: &Lineage) -> Option<&'static str> {
    let behind = status.timeline.is_some_and(|timeline| lineage.is_old(timeline));
    if published.nofailover() || (status.tags.nofailover() && !behind) {
        return Some("not allowed to promote");
    }
    status.watchdog_failed.then_some("not watchdog capable")
}

/// The reason given for a member that did not answer.
pub(crate) const NOT_REACHABLE: &str = "not reachable";

/// The lineage according to `/history` and the timelines seen so far.
pub(crate) fn known_lineage(c: &Cycle<'_>) -> Lineage {
    // Rule X2 is off in a standby cluster, whose timelines belong to the remote cluster.
    if c.cfg.standby_cluster.is_some() {
        return Lineage::default();
    }
    lineage_of(&c.view, c.state.timelines.leader.into_iter().chain(c.state.timelines.own))
}

/// The lineage according to the history in `view` and `timelines`.
fn lineage_of(view: &ClusterView, timelines: impl IntoIterator<Item = Timeline>) -> Lineage {
    let mut lineage = view.history.as_ref().map(|history| Lineage::new(&history.lines)).unwrap_or_default();
    timelines.into_iter().for_each(|timeline| lineage.note(timeline));
    lineage
}

/// The action's name: `switchover` if the request names a leader, `manual failover` if it names only a candidate, else `failover`.
pub(crate) fn action_word(request: Option<&FailoverRequest>) -> &'static str {
    match request {
        Some(request) if request.leader.is_some() => "switchover",
        Some(request) if request.candidate.is_some() => "manual failover",
        _ => "failover",
    }
}

/// The last word of an action: `switchover` or `failover`.
pub(crate) fn kind_word(request: &FailoverRequest) -> &'static str {
    if request.leader.is_some() { "switchover" } else { "failover" }
}

/// This node's position and timeline. On a standby the timeline is read through the replication protocol.
fn own_position(c: &Cycle<'_>) -> Outcome<(Option<Lsn>, Option<Timeline>)> {
    use crate::decide::state::action::Answer;
    use crate::types::observation::Monitor;

    let lsn = c.obs.server.monitor.lsn();
    let timeline = match &c.obs.server.monitor {
        Monitor::Primary(primary) => Some(primary.timeline),
        _ => match c.need(Ask::OwnTimeline)? {
            Answer::OwnTimeline(timeline) => *timeline,
            _ => None,
        },
    };
    Ok((lsn, timeline))
}

/// The parameters of [`is_healthiest`].
pub(crate) struct Comparison<'m> {
    /// The members whose positions count.
    pub(crate) members: &'m [Member],
    /// Whether `maximum_lag_on_failover` applies.
    pub(crate) check_lag: bool,
    /// The former leader, whose priority is ignored.
    pub(crate) former_leader: Option<MemberName>,
    /// The nodes that `/sync` allows to win. `None`: any node.
    pub(crate) electorate: Option<&'m Electorate>,
    /// Whether to poll all other known members too, to detect a running primary (rule X3).
    pub(crate) look_for_primaries: bool,
    /// The leader of a switchover. It has stepped down, so it is polled only if it may hold a failsafe promise from this node.
    pub(crate) except: Option<MemberName>,
    /// Whether an operator has named this node, which overrides `failover_priority`.
    pub(crate) named: bool,
}

/// Whether this node has at least as much WAL as every eligible member.
pub(crate) fn is_healthiest(c: &mut Cycle<'_>, comparison: &Comparison<'_>) -> Outcome<bool> {
    // Poll voters that may not be promoted too: one of them may be a primary.
    let votes =
        |member: &Member| comparison.electorate.is_some_and(|electorate| electorate.counts_votes() && electorate.includes(&member.name));
    let counted: Vec<&Member> = comparison.members.iter().filter(|member| !member.record.tags.nofailover() || votes(member)).collect();
    let mut targets: Vec<PeerTarget> = counted.iter().filter_map(|member| target(member)).collect();
    if comparison.look_for_primaries {
        // It may have lost the store before the switchover, and rely on a promise that this agent has forgotten.
        let except = comparison.except.as_ref().filter(|name| !failsafe::may_have_promised(c, &[], None) && !is_listed_as_primary(c, name));
        for member in known_members(c) {
            if except != Some(&member.name) && targets.iter().all(|known| known.name != member.name) {
                targets.extend(target(&member));
            }
        }
    }
    // Send both requests together: the poll takes as long as its slowest answer.
    let mut asks = vec![Ask::OwnTimeline];
    if !targets.is_empty() {
        asks.push(Ask::Poll(targets.clone()));
    }
    if !c.is_primary() {
        c.need_all(&asks)?;
    }
    let (lsn, timeline) = own_position(c)?;
    // As in `known_lineage`.
    let timeline = timeline.filter(|_| c.cfg.standby_cluster.is_none());
    let Some(lsn) = lsn else {
        c.info("Can not figure out my WAL position");
        c.note(Record::new(Rule::RaceNoPosition, "this node does not take the free leader lock: it does not know its own WAL position"));
        return Ok(false);
    };

    // A manual promotion may have begun that timeline, which would outrank the voters' later commits. A voter can win instead.
    let is_outsider = comparison.electorate.is_some_and(|electorate| !electorate.includes(c.me()));
    if is_outsider && timeline.is_some_and(|timeline| timeline > history::published(c)) {
        return stay_out(c, Rule::RaceNotSynchronous, "the /sync key does not list it, and /history does not show its timeline");
    }

    let answers = c.poll(&targets)?;
    if failsafe::may_have_promised(c, answers, comparison.except.as_ref()) {
        note_forgotten_promise(c);
        return Ok(false);
    }
    let failsafe_applies = failsafe::applies(c, answers);
    if failsafe_applies && !c.cfg.failsafe_mode && comparison.look_for_primaries && failsafe::keeps_out(&c.view, c.me()) {
        let why = "the /failsafe key does not list it, and an unreachable leader may not know that failsafe_mode is off";
        c.warn(format!("not taking part in the leader race: {why}; if that leader is down, run a manual failover"));
        return stay_out(c, Rule::RaceNotInFailsafe, why);
    }
    if let Some(leader) = comparison.electorate.and_then(|electorate| leader_with_a_live_lease(c, electorate, answers)) {
        let what = format!("this node does not take the free leader lock yet: {leader} does not answer, and its lease has not expired");
        c.info(what.clone());
        c.note(Record::new(Rule::RacePrimaryAlive, what));
        return Ok(false);
    }
    let usable: Vec<(&MemberName, &PeerStatus)> = answers
        .iter()
        .filter_map(|(name, answer)| match answer {
            PeerAnswer::Status(status) if is_ours(c, status) => Some((name, status)),
            PeerAnswer::Status(_) | PeerAnswer::Unreachable => None,
        })
        .filter(|(_, status)| timeline.is_none_or(|own| !stray::is_disregarded(c, status, own)))
        .collect();
    let counts = |name: &MemberName| counted.iter().find(|member| member.name == *name).copied();
    if let Some((name, _)) = usable.iter().find(|(name, status)| counts(name).is_some() && will_report_position(c, status)) {
        return stay_out(
            c,
            Rule::RaceBackoff,
            &format!("synchronous mode was turned off, and {name} does not report its WAL position yet"),
        );
    }
    if let Some(own) = timeline.filter(|_| comparison.electorate.is_some())
        && let Some((name, _)) = usable.iter().find(|(name, status)| counts(name).is_none() && rollback::may_report_soon(c, status, own))
    {
        return stay_out(c, Rule::RaceOldTimeline, &format!("{name} is on a newer timeline that /history does not show"));
    }
    let on_timelines: Vec<Timeline> =
        usable.iter().filter(|(name, _)| counts(name).is_some()).filter_map(|(_, status)| status.timeline).collect();
    let (lineage, mine) = lineage(c, &on_timelines, timeline, lsn)?;
    // Without this node's timeline, only raw LSNs can be compared.
    let position_of =
        |status: &PeerStatus| Position { lsn: status.position, timeline: timeline.and(status.timeline).unwrap_or(mine.timeline) };
    // A node outside `/failsafe` may vote, but no node defers to its position, priority or site.
    let is_kept_out = |name: &MemberName| failsafe_applies && failsafe::keeps_out(&c.view, name);
    let kept_out: Vec<&MemberName> = usable.iter().map(|(name, _)| *name).filter(|name| is_kept_out(name)).collect();
    let contenders: Vec<(&MemberName, &PeerStatus)> = usable
        .iter()
        .filter(|(name, status)| {
            // A withdrawn node reports `nofailover` only in its answer. It still votes, but no node defers to it.
            let only_votes = |member: &Member| {
                votes(member)
                    && status.tags.nofailover()
                    && !member.record.tags.nofailover()
                    && lineage.compare(position_of(status), mine).is_le()
            };
            counts(name).is_some_and(|member| limitation(status, &member.record.tags, &lineage).is_none() || only_votes(member))
                && status.in_recovery
                && !status.position.is_zero()
                && !(kept_out.contains(name) && lineage.compare(position_of(status), mine).is_gt())
        })
        .copied()
        .collect();
    c.state.timelines.misleads_by_position = contenders.iter().any(|(_, status)| lineage.is_misled(position_of(status), mine));

    c.asked = answers.iter().map(|(name, answer)| seen(name, answer, c, comparison, &counted, &lineage, mine)).collect();
    let worth = lineage.worth(mine).unwrap_or(lsn);
    if comparison.check_lag && lags(c, worth) {
        c.info("My wal position exceeds maximum replication lag");
        let what = "this node does not take the free leader lock: it is further behind the last known position of the leader than \
                    maximum_lag_on_failover allows";
        let record = Record::new(Rule::RaceLag, what)
            .fact("last_known_leader_position", c.view.status.last_lsn)
            .fact("my_position", lsn)
            .fact("behind_bytes", c.view.status.last_lsn.saturating_sub(worth))
            .fact("maximum_lag_on_failover", c.cfg.maximum_lag_on_failover);
        c.note(record);
        return Ok(false);
    }
    let cluster_timeline = cluster_timeline(&c.view);
    if c.cfg.check_timeline && c.cfg.standby_cluster.is_none() {
        let Some(timeline) = timeline else {
            c.info("Can not figure out my timeline");
            c.note(Record::new(Rule::RaceNoTimeline, "this node does not take the free leader lock: it does not know its own timeline"));
            return Ok(false);
        };
        if let Some(newest) = cluster_timeline.filter(|newest| timeline < *newest) {
            c.info(format!("My timeline {timeline} is behind last known cluster timeline {newest}"));
            note_old_timeline(c, timeline, newest);
            return Ok(false);
        }
    }

    let said: Vec<(&MemberName, Said)> = usable
        .into_iter()
        .filter_map(|(name, status)| {
            let counted = contenders.iter().any(|(contender, _)| *contender == name);
            let priority = if status.tags.nofailover() || kept_out.contains(&name) { 0 } else { status.tags.failover_priority() };
            let standby = || Said::Standby { position: position_of(status), priority };
            match status.is_or_becomes_primary() {
                true => Some((name, Said::Primary)),
                false => counted.then(|| (name, standby())),
            }
        })
        .collect();
    let ballot = Ballot {
        me: c.me(),
        mine,
        priority: if comparison.named { i64::MAX } else { c.obs.tags.failover_priority() },
        site_ranks: &if comparison.named { BTreeMap::new() } else { site_ranks(c) },
        lineage: &lineage,
        former_leader: comparison.former_leader.as_ref(),
        electorate: comparison.electorate,
    };
    let ballot::Judgement { refusal, lines } = ballot::judge(&ballot, &said);
    c.commands.extend(lines.into_iter().map(|(severity, line)| Command::Log(severity, line)));
    let Some((rule, why)) = refusal else { return Ok(true) };
    let record = Record::new(rule, format!("this node does not take the free leader lock: {why}"))
        .fact("my_position", lsn)
        .fact_if("my_timeline", timeline)
        .fact("my_priority", c.obs.tags.failover_priority())
        .fact("last_known_leader_position", c.view.status.last_lsn);
    c.note(record);
    Ok(false)
}

/// A registered member that an election would prefer to this standby, because it has more WAL of the same timeline.
pub(crate) fn member_with_more_wal(c: &Cycle<'_>) -> Outcome<Option<MemberName>> {
    // `/failsafe` excludes no member here, because the lock holder lists them all in it.
    let answers = c.poll(&Successors::of(&c.view, c.cfg, c.me(), None, false).targets)?;
    let (Some(lsn), timeline @ Some(_)) = own_position(c)? else { return Ok(None) };
    let lineage = known_lineage(c);
    let is_eligible = |status: &PeerStatus| is_ours(c, status) && limitation(status, &Tags::default(), &lineage).is_none();
    let is_ahead = |status: &PeerStatus| status.in_recovery && status.timeline == timeline && status.position > lsn;
    let found = answers.iter().find(|(_, answer)| matches!(answer, PeerAnswer::Status(status) if is_eligible(status) && is_ahead(status)));
    Ok(found.map(|(name, _)| name.clone()))
}

/// Whether this node may take the lock as an operator's named candidate. Positions are not compared, but no other node may be a
/// primary, and no failsafe promise from before an agent restart may be in force.
///
/// `stepping_down` is the leader of a switchover. It held the lock until now, so it relies on a promise only if it lost the store
/// before it saw the request.
pub(crate) fn may_be_appointed(c: &mut Cycle<'_>, stepping_down: Option<&MemberName>) -> Outcome<bool> {
    let is_unasked = failsafe::is_unasked(c, c.me());
    let may_have_promised = failsafe::may_have_promised(c, &[], None);
    let mut members = known_members(c);
    if !may_have_promised && !is_unasked {
        members.retain(|member| is_listed_as_primary(c, &member.name));
    }
    let answers = c.poll(&members.iter().filter_map(target).collect::<Vec<_>>())?;
    let writes = |answer: &PeerAnswer| matches!(answer, PeerAnswer::Status(status) if status.is_or_becomes_primary() && is_ours(c, status));
    if let Some((primary, _)) = answers.iter().find(|(_, answer)| writes(answer)) {
        let what = format!("this node does not take the free leader lock: {primary} answers that it is a primary");
        c.warn(what.clone());
        c.note(Record::new(Rule::RacePrimaryAlive, what));
        return Ok(false);
    }
    if may_have_promised && stepping_down.is_none() && failsafe::may_have_promised(c, answers, None) {
        note_forgotten_promise(c);
        return Ok(false);
    }
    Ok(true)
}

/// Whether the member key of `name` shows a running primary. The leader of a switchover has published its stop by the time the lock is
/// free, but a request can outlast maintenance mode, in which an operator may promote any node.
fn is_listed_as_primary(c: &Cycle<'_>, name: &MemberName) -> bool {
    let record = c.view.member(name).map(|member| &member.record);
    record.is_some_and(|record| record.role() == Some(Role::Primary) && record.state.as_deref() == Some(ServerState::Running.as_str()))
}

/// The quorum leader, if its lock was deleted and its lease may still be valid: it does not answer, and its member key, which
/// expires with that lease, still shows a running primary. A voter that misses the election could go on acknowledging its commits.
fn leader_with_a_live_lease<'a>(c: &Cycle<'_>, electorate: &'a Electorate, answers: &[(MemberName, PeerAnswer)]) -> Option<&'a MemberName> {
    let leader = electorate.leader().filter(|_| electorate.counts_votes() && is_in_first_ttl(c))?;
    let has_lease = c.view.member(leader)?.handle.is_some();
    let is_silent = answers.iter().any(|(name, answer)| name == leader && matches!(answer, PeerAnswer::Unreachable));
    (has_lease && is_silent && is_listed_as_primary(c, leader)).then_some(leader)
}

fn note_forgotten_promise(c: &mut Cycle<'_>) {
    c.info("not taking part in the leader race yet: this agent may have acknowledged a failsafe request before its restart");
    let what = "this node does not take the free leader lock yet: it may have acknowledged a failsafe request before its agent restarted";
    c.note(Record::new(Rule::RacePromised, what));
}

/// Records that this node is on an older timeline than the cluster.
pub(crate) fn note_old_timeline(c: &mut Cycle<'_>, mine: Timeline, newest: Timeline) {
    let what = "this node does not take the free leader lock: it is on an older timeline than the cluster";
    c.note(Record::new(Rule::RaceOldTimeline, what).fact("my_timeline", mine).fact("cluster_timeline", newest));
}

/// Describes a member's answer for the journal.
fn seen(
    name: &MemberName,
    answer: &PeerAnswer,
    c: &Cycle<'_>,
    comparison: &Comparison<'_>,
    counted: &[&Member],
    lineage: &Lineage,
    mine: Position,
) -> Candidate {
    let PeerAnswer::Status(status) = answer else {
        return Candidate { member: name.clone(), reason: "did not answer".to_owned(), position: None, timeline: None };
    };
    let member = counted.iter().find(|member| member.name == *name);
    let theirs = Position { lsn: status.position, timeline: status.timeline.unwrap_or(mine.timeline) };
    let reason = if !is_ours(c, status) {
        "answers for another cluster"
    } else if !status.in_recovery {
        "is a primary and still alive"
    } else if status.is_or_becomes_primary() {
        "is being promoted"
    } else if comparison.except.as_ref() == Some(name) {
        "was asked to step down"
    } else if stray::is_disregarded(c, status, mine.timeline) {
        "is on a timeline that the cluster has not adopted, and cannot win"
    } else if member.is_none() {
        "is not allowed to promote"
    } else if let Some(limitation) = member.and_then(|member| limitation(status, &member.record.tags, lineage)) {
        return at(name, status, format!("is {limitation}"));
    } else if status.position.is_zero() {
        "does not report a WAL position"
    } else {
        match lineage.compare(theirs, mine) {
            Ordering::Greater if comparison.electorate.is_some_and(|electorate| electorate.is_led_by(name)) => {
                "is ahead, but is the former leader: its extra WAL was never acknowledged"
            }
            Ordering::Greater => "is ahead of this node",
            Ordering::Equal if status.tags.failover_priority() > c.obs.tags.failover_priority() => {
                "is level with this node and has a higher failover_priority"
            }
            Ordering::Equal => "is level with this node",
            Ordering::Less => "is behind this node",
        }
    };
    at(name, status, reason.to_owned())
}

/// A journal entry for a member that reported its position.
fn at(name: &MemberName, status: &PeerStatus, reason: String) -> Candidate {
    let position = Some(status.position).filter(|position| !position.is_zero());
    Candidate { member: name.clone(), reason, position, timeline: status.timeline }
}

/// The lineage for comparisons, and this node's position. If its timeline is unknown, all nodes count as on one timeline.
fn lineage(c: &Cycle<'_>, theirs: &[Timeline], timeline: Option<Timeline>, lsn: Lsn) -> Outcome<(Lineage, Position)> {
    use crate::decide::state::action::Answer;

    let Some(timeline) = timeline else {
        return Ok((Lineage::default(), Position { lsn, timeline: Timeline(0) }));
    };
    let mut lineage = lineage_of(&c.view, theirs.iter().copied().chain([timeline]));
    let differ = lineage.is_old(timeline) || theirs.iter().any(|theirs| *theirs != timeline);
    if differ
        && timeline.0 > 1
        && let Answer::HistoryFile(Some((lines, _))) = c.need(Ask::HistoryFile(timeline))?
    {
        lineage.learn(lines);
    }
    Ok((lineage, Position { lsn, timeline }))
}

/// The members that could replace a leader, and how many of them must be available.
#[derive(Clone, Debug)]
pub(crate) struct Successors {
    /// The members to poll.
    pub(crate) targets: Vec<PeerTarget>,
    /// The votes that a winner needs in quorum mode.
    quorum: Option<i64>,
    /// The synchronous standbys, if only they may take over.
    restricted_to: Option<String>,
    /// The timeline of the primary that steps down.
    timeline: Option<Timeline>,
}

impl Successors {
    /// The members of `view` that could replace `me`.
    pub(crate) fn of(
        view: &ClusterView,
        cfg: &GlobalConfig,
        me: &MemberName,
        request: Option<&FailoverRequest>,
        exclude_candidate: bool,
    ) -> Self {
        let named = request.and_then(|request| request.candidate.as_ref());
        // Only a manual failover may lose commits.
        let accepts_loss = request.is_some_and(|request| request.leader.is_none());
        let electorate = Electorate::of(view, cfg).filter(|_| !accepts_loss);
        let targets = view
            .members
            .iter()
            .filter(|member| member.name != *me)
            .filter(|member| match named {
                Some(candidate) if exclude_candidate => member.name != *candidate,
                Some(candidate) => member.name == *candidate,
                None => true,
            })
            .filter(|member| electorate.as_ref().is_none_or(|electorate| electorate.lists(&member.name)))
            .filter(|member| !member.record.tags.nofailover())
            .filter_map(target)
            .collect();
        let insists = named.is_some() && !exclude_candidate;
        let quorum = electorate.as_ref().filter(|electorate| electorate.counts_votes() && !insists).map(Electorate::quorum);
        Self { targets, quorum, restricted_to: electorate.map(|electorate| electorate.standbys()), timeline: None }
    }

    /// Counts only positions on `timeline`, that of the primary that steps down.
    pub(crate) fn on_timeline(self, timeline: Option<Timeline>) -> Self {
        Self { timeline, ..self }
    }

    /// Only the members of `site`, if a request without a candidate names one.
    pub(crate) fn in_site(mut self, view: &ClusterView, site: Option<&str>) -> Self {
        if site.is_some() {
            self.targets.retain(|target| view.member(&target.name).is_some_and(|member| member.record.site() == site));
            // As for a named candidate, the votes may come from other members.
            self.quorum = None;
        }
        self
    }

    /// Whether `answer` reports a timeline other than the primary's, which makes its position incomparable.
    pub(crate) fn is_on_another_timeline(&self, answer: &PeerAnswer) -> bool {
        matches!(answer, PeerAnswer::Status(status) if status.timeline.zip(self.timeline).is_some_and(|(theirs, own)| theirs != own))
    }

    /// Whether `able` available members suffice.
    pub(crate) fn are_enough(&self, able: usize) -> bool {
        able > 0 && self.quorum.is_none_or(|quorum| i64::try_from(able).unwrap_or(i64::MAX) > quorum)
    }
}

/// What a candidate must have.
#[derive(Clone, Debug, Default)]
pub(crate) struct CandidateRequirements {
    /// The minimum position. If absent, `maximum_lag` applies.
    pub(crate) at_least: Option<Lsn>,
    /// The leader's last known position.
    pub(crate) last_lsn: Lsn,
    /// The allowed lag in bytes.
    pub(crate) maximum_lag: i64,
    /// The timeline that a candidate must have reached, if that is checked.
    pub(crate) timeline: Option<Timeline>,
    /// Makes positions on older timelines comparable. If empty, raw LSNs are compared.
    pub(crate) lineage: Lineage,
}

/// Why member `name` cannot take over, judging by `answer`. `None` if it can.
pub(crate) fn disqualification(name: &MemberName, answer: &PeerAnswer, bar: &CandidateRequirements) -> Option<String> {
    let PeerAnswer::Status(status) = answer else {
        return Some(format!("Member {name} is {NOT_REACHABLE}"));
    };
    // Members tagged `nofailover` in their member key are not polled.
    if let Some(limitation) = limitation(status, &Tags::default(), &bar.lineage) {
        return Some(format!("Member {name} is {limitation}"));
    }
    let worth = match status.timeline {
        Some(timeline) => bar.lineage.worth(Position { lsn: status.position, timeline }).unwrap_or(Lsn::ZERO),
        None => status.position,
    };
    let position = if status.in_recovery { worth } else { Lsn::ZERO };
    match bar.at_least {
        Some(least) if position < least => {
            return Some(format!("Member {name} exceeds maximum replication lag"));
        }
        None if i64::try_from(bar.last_lsn.saturating_sub(position)).unwrap_or(i64::MAX) > bar.maximum_lag => {
            return Some(format!("Member {name} exceeds maximum replication lag"));
        }
        _ => {}
    }
    let newest = bar.timeline?;
    match status.timeline {
        Some(timeline) if timeline >= newest => None,
        behind => {
            Some(format!("Timeline {} of member {name} is behind the cluster timeline {newest}", behind.map_or(0, |timeline| timeline.0)))
        }
    }
}

/// Whether another member could take over if this node stepped down.
pub(crate) fn failover_is_possible(c: &mut Cycle<'_>, request: Option<&FailoverRequest>, exclude_candidate: bool) -> Outcome<bool> {
    let successors = Successors::of(&c.view, c.cfg, c.me(), request, exclude_candidate);
    if successors.targets.is_empty() {
        let action = action_word(request);
        let named = request.and_then(|request| request.candidate.as_ref()).filter(|_| !exclude_candidate);
        c.warn(match (named, &successors.restricted_to) {
            (Some(candidate), Some(standbys)) => {
                format!("{} candidate={candidate} does not match with sync_standbys={standbys}", capitalized(action))
            }
            _ => format!("{action}: candidates list is empty"),
        });
        return Ok(false);
    }
    let answers = c.poll(&successors.targets)?;
    // After a switchover has stopped the primary, a successor must have all of its WAL.
    let stepped_down = c.view.is_unlocked() && c.cfg.standby_cluster.is_none() && request.is_some_and(|request| request.leader.is_some());
    // A leader that crashed has not published its last position.
    let end = c.view.status.last_lsn.max(c.obs.server.monitor.lsn().unwrap_or_default());
    let bar = bar(c, stepped_down.then_some(end));
    let mut able = 0;
    c.asked.clear();
    for (name, answer) in answers {
        let unable = disqualification(name, answer, &bar);
        let reason = unable.clone().unwrap_or_else(|| "is able to take over".to_owned());
        c.asked.push(match answer {
            PeerAnswer::Status(status) => at(name, status, reason),
            PeerAnswer::Unreachable => Candidate { member: name.clone(), reason, position: None, timeline: None },
        });
        match unable {
            Some(reason) => c.info(reason),
            None => able += 1,
        }
    }
    if let Some(quorum) = successors.quorum.filter(|_| able > 0 && !successors.are_enough(able)) {
        c.info(format!("Quorum requirement {quorum} can not be reached"));
    }
    Ok(successors.are_enough(able))
}

/// Capitalizes the first letter of `action`.
pub(crate) fn capitalized(action: &str) -> String {
    let mut word = action.to_owned();
    if let Some(first) = word.get_mut(0..1) {
        first.make_ascii_uppercase();
    }
    word
}

/// The requirements for a successor in the current view.
pub(crate) fn bar(c: &Cycle<'_>, at_least: Option<Lsn>) -> CandidateRequirements {
    // A primary's own position is newer than the one it last published.
    let own = c.obs.server.monitor.lsn().filter(|_| c.is_primary()).unwrap_or(Lsn::ZERO);
    CandidateRequirements {
        at_least,
        last_lsn: c.view.status.last_lsn.max(own),
        maximum_lag: c.cfg.maximum_lag_on_failover,
        timeline: cluster_timeline(&c.view).filter(|_| c.cfg.check_timeline && c.cfg.standby_cluster.is_none()),
        lineage: known_lineage(c),
    }
}
