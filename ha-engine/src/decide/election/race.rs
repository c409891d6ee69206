//! The race for a free lock: collects the inputs, polls the members, and computes this standby's verdict.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::model::{ClusterView, DynamicConfig, FailoverRequest, Member, MemberName, Role, Timeline};

use super::elect::Verdict;
use super::facts::{Election, Node};
use super::lineage::Lineage;
use super::policy::Policy;
use super::{backoff, catch_up, fetch, history, report, rollback, stray};
use crate::decide::cycle::{Cycle, Outcome};
use crate::decide::journal::Rule;
use crate::decide::limits::ELECTION_RETRY_INTERVAL;
use crate::decide::peers::{self, is_listed_as_primary, target};
use crate::decide::state::action::{Answer, Ask, Reload};
use crate::decide::state::memory::Fetch;
use crate::decide::state::reason::Reason;
use crate::decide::state::standing::PeerReport;
use crate::decide::{failsafe, publication};
use crate::settings::SyncMode;
use crate::types::observation::{Monitor, PeerAnswer, PeerStatus, PeerTarget};

/// The poll timeout after a clean handover, when no member can have more WAL. A node that would defer to another waits twice as long.
const SHORT_POLL_TIMEOUT: Duration = Duration::from_millis(400);

/// The poll timeout for a leader whose lease has expired, used if `ttl` is so low that the members must share a local network.
const EXPIRED_LEADER_POLL_TIMEOUT: Duration = Duration::from_millis(250);

/// How long standbys may take to fetch WAL from each other, if no synchronous commit depends on it.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// The time within which a winner that does not defer to the candidate takes the lock, even if its poll times out.
const MAX_WINNER_DELAY: Duration = Duration::from_secs(5);

/// Whether this standby takes the free lock.
pub(crate) fn wins(c: &mut Cycle<'_>) -> Outcome<bool> {
    let view = Arc::clone(&c.view);
    let mut election = build_election(c, &view);
    let (me, verdict) = run_election(c, &mut election)?;
    c.state.timelines.misleads_by_position = election.misleads_patroni(&me);
    if verdict == Verdict::Take
        && let Some(source) = fetch::begin(c, &election, &me)
    {
        report::verdict(c, &election, &me, &Verdict::Wait(Reason::FetchingWal, Some(source)));
        return Ok(false);
    }
    report::verdict(c, &election, &me, &verdict);
    if verdict == Verdict::Take {
        return Ok(true);
    }
    c.interim_upstream = catch_up::interim_upstream(c, &election, &me, &verdict);
    // These waits end when the last leader publishes its stop or its start.
    c.watch_members |= matches!(verdict, Verdict::Wait(Reason::ForgottenPromise | Reason::PrimaryBackoff | Reason::LeaderPending, _));
    if c.stored_request().is_some_and(|key| key.request.leader.is_some() && key.request.candidate.as_ref() == Some(c.me())) {
        c.wake_at(c.now.moment + ELECTION_RETRY_INTERVAL);
        let is_ordinary_failover = election.request.is_empty() || election.leader_has_failed;
        let is_eliminated =
            matches!(verdict, Verdict::Defer(..) | Verdict::Barred(Reason::NotSynchronous | Reason::Recloned | Reason::Lag));
        let has_lost = is_ordinary_failover && is_eliminated;
        if (has_lost && c.lock_free_for() >= MAX_WINNER_DELAY) || !c.is_in_first_ttl() {
            withdraw_switchover(c)?;
        }
    }
    Ok(false)
}

/// Removes the switchover request. Patroni's agents defer to the candidate for as long as the request exists, even if it is not due.
fn withdraw_switchover(c: &mut Cycle<'_>) -> Outcome<()> {
    if c.paused() {
        return Ok(());
    }
    // Another member may have taken the lock during the poll.
    let request = c.view.failover.clone();
    c.reload(Reload::BeforeFollowing)?;
    if !c.view.is_unlocked() || c.view.failover != request {
        return Ok(());
    }
    // After a stall the view is too old to act on.
    if c.now.moment >= c.obs.cycle_started + c.cfg.retry_timeout {
        return Ok(());
    }
    c.warn_status(Rule::RequestDropped, "switchover: withdrawing the request because this node, its candidate, cannot take over");
    c.clean_failover(true)
}

/// Returns this node and its verdict. Polls only as many members, and only for as long, as the verdict requires.
fn run_election(c: &mut Cycle<'_>, election: &mut Election<'_>) -> Outcome<(Node, Verdict)> {
    let mut me = own_node(c, election, None);
    match election.elect(&me) {
        // These verdicts can change once the timeline and the other members' responses are known.
        Verdict::Take | Verdict::Barred(Reason::Lag | Reason::NoTimeline | Reason::LacksFinalWal) | Verdict::Wait(Reason::NoQuorum, _) => {}
        refusal => return Ok((me, refusal)),
    }
    election.failsafe = failsafe::may_be_in_use(c);
    if election.is_named(&me) {
        me = classified_own_node(c, election)?;
    }
    let members = targets(c, election, &me);
    let unpolled = election.clone();
    if let Some(candidate) = members.iter().find(|target| election.request.candidate.as_ref() == Some(&target.name)) {
        // If the named candidate can take over, the other members do not matter.
        let (me, verdict) = poll_and_elect(c, election, &members, Ask::Poll(vec![candidate.clone()]))?;
        if matches!(verdict, Verdict::Defer(..)) {
            return Ok((me, verdict));
        }
    } else if is_clean_handover(election) {
        let limit = if may_defer_by_preference(election, &me) { SHORT_POLL_TIMEOUT * 2 } else { SHORT_POLL_TIMEOUT };
        let (me, verdict) = poll_and_elect(c, election, &members, Ask::PollWithin(members.clone(), limit))?;
        if !matches!(verdict, Verdict::Wait(..)) {
            return Ok((me, verdict));
        }
    } else if let Some(leader) = fenced_leader(c, election) {
        let poll = Ask::PollWithin(members.clone(), EXPIRED_LEADER_POLL_TIMEOUT);
        let (me, verdict) = poll_and_elect(c, election, &members, poll.clone())?;
        let reports = c.reports(poll)?;
        let has_responded = |name: &MemberName| reports.iter().any(|report| report.name == *name && report.status.is_some());
        let is_complete = members.iter().all(|member| member.name == leader || has_responded(&member.name));
        if is_complete && !matches!(verdict, Verdict::Wait(..)) {
            return Ok((me, verdict));
        }
    }
    *election = unpolled;
    poll_and_elect(c, election, &members, Ask::Poll(members.clone()))
}

fn poll_and_elect(c: &mut Cycle<'_>, election: &mut Election<'_>, members: &[PeerTarget], poll: Ask) -> Outcome<(Node, Verdict)> {
    let departed = departed_targets(c, election, members);
    let brief_poll = Ask::PollWithin(departed.clone(), SHORT_POLL_TIMEOUT);
    let mut asks = vec![Ask::OwnTimeline];
    asks.extend((!members.is_empty()).then(|| poll.clone()));
    asks.extend((!departed.is_empty()).then(|| brief_poll.clone()));
    c.need_all(&asks)?;
    let reports = c.reports(poll)?;
    let me = classified_own_node(c, election)?;
    add_reports(c, election, &me, reports);
    election.add(c.reports(brief_poll)?);
    let verdict = election.elect(&me);
    Ok((me, verdict))
}

/// Returns the standbys whose keys expired under the last leader. One that has only lost the store may have more WAL than `members`, and an
/// asynchronous failover fetches that WAL. They count for one `ttl`, so that a node whose WAL cannot be fetched cannot block the failover.
fn departed_targets(c: &Cycle<'_>, election: &Election<'_>, members: &[PeerTarget]) -> Vec<PeerTarget> {
    let is_automatic_failover = election.request.is_empty() || election.leader_has_failed;
    if c.cfg.synchronous_mode != SyncMode::Off || !is_automatic_failover || !election.is_recent {
        return Vec::new();
    }
    let mut targets = Vec::new();
    for departed in c.state.cluster.departed.iter().filter_map(target) {
        let is_this_node = departed.name == *c.me() || departed.api_url == c.obs.api_url;
        let is_known = members.iter().any(|member| member.name == departed.name || member.api_url == departed.api_url);
        if !is_this_node && !is_known && election.view.member(&departed.name).is_none() {
            targets.push(departed);
        }
    }
    targets
}

/// Returns the last leader, if the election need not wait for its unresponsive host. Its member key is gone, so its lease has ended and it
/// is fenced, and a synchronous standby has all its commits. A member that made a failsafe promise to it is still bound by that promise.
fn fenced_leader(c: &Cycle<'_>, election: &Election<'_>) -> Option<MemberName> {
    // If a fetch has ended, the election that preceded it has already waited for that host.
    let may_be_brief = c.cfg.has_low_ttl() || c.state.replication.fetch == Fetch::Ended;
    if !may_be_brief || election.electorate.is_none() || election.after_rollback || !election.request.is_empty() {
        return None;
    }
    let leader = c.state.last_locked_view()?.leader_name()?;
    election.view.member(leader).is_none().then(|| leader.clone())
}

fn is_clean_handover(election: &Election<'_>) -> bool {
    if !election.is_handover || election.after_rollback {
        return false;
    }
    !election.view.members.iter().any(|member| is_listed_as_primary(election.view, &member.name))
}

/// Whether a member key shows a better site, or a higher priority in an equally good site.
fn may_defer_by_preference(election: &Election<'_>, me: &Node) -> bool {
    if election.is_named(me) {
        return false;
    }
    for other in &election.view.members {
        let by_site = election.sites.rank(other.record.site()).cmp(&me.site);
        let by_priority = other.record.tags.failover_priority().cmp(&me.priority);
        if by_site.then(by_priority).is_gt() {
            return true;
        }
    }
    false
}

/// Builds the election from the inputs that need no poll.
pub(super) fn build_election<'a>(c: &Cycle<'a>, view: &'a ClusterView) -> Election<'a> {
    let mut election = Election::new(view, c.cfg, &c.obs.scope);
    election.system_id.clone_from(&c.obs.server.system_id);
    election.lineage = Lineage::of(view, c.state.timelines.forked_members.clone());
    election.is_recent = c.is_in_first_ttl();
    // Measured at the start of the cycle, because a poll can take longer than the first round.
    election.is_first_round = c.state.lock.free_since.is_some_and(|since| c.obs.cycle_started < since + ELECTION_RETRY_INTERVAL);
    election.positions_can_change = true;
    election.awaits_catch_up = c.lock_free_for() < CATCH_UP_TIMEOUT + c.cfg.primary_race_backoff();
    election.awaits_reconnections =
        c.state.cluster.store_reached_at.is_none_or(|at| c.now.moment < at + c.cfg.loop_wait + c.cfg.retry_timeout);
    if election.electorate.is_none() {
        election.former_leader = c.state.last_locked_view().and_then(ClusterView::leader_name).cloned();
    }
    if !c.state.replication.sync_applies {
        election.electorate = election.electorate.map(|electorate| electorate.without(c.me()));
    }
    election.awaits_positions = may_be_synchronous_elsewhere(c);

    let request = applicable_request(c, view);
    let mut has_stepped_down = false;
    if let Some(leader) = &request.leader {
        // A leader that is still a member has released the lock and not crashed.
        has_stepped_down = view.member(leader).is_some();
        // In some stores the member key outlasts the lock.
        election.leader_has_failed = !has_stepped_down || is_listed_as_primary(view, leader);
        let may_return = election.is_recent && !was_succeeded(c, view, leader);
        election.is_handover = has_stepped_down && may_return;
        election.final_timeline = history::last_timeline_of(c, leader);
        election.after_rollback = c.state.rollback.is_open();
    }
    // The preference for a site ends after one `ttl`, so that it cannot keep the cluster without a leader.
    if election.is_recent {
        election.sites = c.state.sites.clone();
    }
    if request.is_empty() || request.candidate.is_some() {
        election.sites.named.requested = None;
    }
    election.delays = backoff::delays(c, has_stepped_down || request.candidate.is_some());
    election.request = request;
    if rollback::is_suspected(c) {
        election.distrust_store();
    }
    election
}

/// Whether synchronous mode is off, and the other members may not have read that yet. An operator may turn it off long after the leader
/// has failed.
fn may_be_synchronous_elsewhere(c: &Cycle<'_>) -> bool {
    if c.cfg.synchronous_mode != SyncMode::Off || c.view.sync.is_empty() {
        return false;
    }
    let one_cycle = c.cfg.loop_wait + c.cfg.retry_timeout;
    c.lock_free_for() < one_cycle || c.state.replication.last_synchronous_at.is_some_and(|at| c.now.moment < at + one_cycle)
}

/// Returns the stored request, or an empty one if the election ignores it.
fn applicable_request(c: &Cycle<'_>, view: &ClusterView) -> FailoverRequest {
    let Some(key) = c.failover() else {
        return FailoverRequest::default();
    };
    if !view.is_unlocked() {
        return FailoverRequest::default();
    }
    // A restored store may hold a scheduled switchover that was carried out long ago.
    if key.request.scheduled_at.is_some() && rollback::is_suspected(c) {
        return FailoverRequest::default();
    }
    key.request.clone()
}

/// Whether another member has held the lock since `leader` was asked to step down.
fn was_succeeded(c: &Cycle<'_>, view: &ClusterView, leader: &MemberName) -> bool {
    let Some(last) = c.state.last_locked_view() else {
        return false;
    };
    let Some(holder) = last.leader_name() else {
        return false;
    };
    last.failover == view.failover && holder != leader
}

/// Returns this member as a node, including the objections that only its own agent knows.
fn own_node(c: &Cycle<'_>, election: &Election<'_>, timeline: Option<Timeline>) -> Node {
    let standing = publication::standing(&c.state, Some(&c.obs.server), &c.obs.tags, c.cfg, c.now.moment);
    let status = PeerStatus {
        in_recovery: true,
        position: c.obs.server.monitor.lsn().unwrap_or_default(),
        timeline,
        tags: c.obs.tags.clone(),
        watchdog_failed: !c.obs.watchdog.usable,
        scope: None,
        system_id: None,
    };
    let mut me = election.node(&PeerReport::new(c.me().clone(), PeerAnswer::Status(status), Some(standing)));
    me.site = election.sites.rank(c.state.sites.own.as_deref());
    if c.obs.server.state.is_starting() {
        me.objections.insert(0, Reason::Starting);
    }
    if may_have_missed_synchronous_mode(c) {
        me.objections.push(Reason::ConfigMissing);
    }
    // This node's timeline may be the newest, but the last leader has acknowledged commits on another one.
    let after_rollback = if c.cfg.synchronous_mode == SyncMode::Off { c.state.rollback.is_open() } else { election.after_rollback };
    if c.state.rollback.keeps_wal && after_rollback {
        me.objections.push(Reason::RollbackDiverged);
    }
    me
}

/// Whether synchronous mode may have been turned on since this node last read `/config`.
fn may_have_missed_synchronous_mode(c: &Cycle<'_>) -> bool {
    if c.view.config.as_ref().is_some_and(DynamicConfig::is_usable) || c.cfg.synchronous_mode != SyncMode::Off {
        return false;
    }
    !c.view.sync.is_empty() || c.view.sync.damaged
}

/// Returns this member as a node, with its timeline and its classified history.
pub(super) fn classified_own_node(c: &mut Cycle<'_>, election: &Election<'_>) -> Outcome<Node> {
    let (Answer::OwnTimeline(Some(replayed)), Monitor::Standby(standby)) = (c.need(Ask::OwnTimeline)?, &c.obs.server.monitor) else {
        return Ok(own_node(c, election, None));
    };
    let timeline = standby.received_timeline.unwrap_or(*replayed).max(*replayed);
    stray::classify(c, timeline)?;
    Ok(own_node(c, election, Some(timeline)))
}

/// Returns the members to poll. Those that cannot win are included, because one of them may be a primary.
fn targets(c: &Cycle<'_>, election: &Election<'_>, me: &Node) -> Vec<PeerTarget> {
    let mut members = peers::known_members(c);
    let mut remembered = members.clone();
    peers::add_remembered(c, &mut remembered);
    for member in remembered.split_off(members.len()) {
        // A voter that has lost the store has no member key, and can still vote.
        let may_vote = election.quorum() > 0 && c.view.sync.lists(&member.name);
        if election.electorate.is_none() || election.after_rollback || may_vote {
            members.push(member);
        }
    }
    // An election after a rollback needs every member's response, and these addresses may be long out of use.
    if !election.after_rollback {
        for listed in failsafe::members_before_start(c) {
            if members.iter().all(|known| known.name != listed.name) {
                members.push(listed);
            }
        }
    }
    members.iter().filter(|member| must_poll(c, election, me, member)).filter_map(target).collect()
}

fn must_poll(c: &Cycle<'_>, election: &Election<'_>, me: &Node, member: &Member) -> bool {
    let is_appointed = election.is_appointed(me);
    if is_appointed && c.paused() {
        return false;
    }
    if election.after_rollback || is_listed_as_primary(&c.view, &member.name) {
        return true;
    }
    // Any member may be leading without the store.
    if failsafe::may_have_promised(c, &[], None) || failsafe::may_be_bypassed(c, c.me()) {
        return true;
    }
    // While the lock was free, an operator may have promoted a member whose key does not show that.
    let has_just_had_leader = election.is_recent && c.state.last_locked_view().is_some_and(|view| !view.is_unlocked());
    if is_appointed && has_just_had_leader && !fetch::is_wanted(election, me) {
        return false;
    }
    if election.request.leader.as_ref() != Some(&member.name) {
        return true;
    }
    // The leader of a switchover is polled once it runs as a standby. If it has lost the store, its key cannot show that.
    // A leader that is still being promoted has not handed over, so it is polled too.
    election.leader_has_failed || matches!(member.record.role(), Some(Role::Replica | Role::Promoted))
}

/// Adds this node and the members' responses to the election.
fn add_reports(c: &Cycle<'_>, election: &mut Election<'_>, me: &Node, reports: &[PeerReport]) {
    election.failsafe = failsafe::applies(c, reports);
    // A leader that has stepped down held the lock until now, so it does not rely on a failsafe promise.
    let stepped_down = election.request.leader.as_ref().filter(|_| !election.leader_has_failed);
    if failsafe::may_have_promised(c, reports, stepped_down) {
        election.delays.push(Reason::ForgottenPromise);
    }
    election.nodes.push(me.clone());
    election.add(reports);
    if election.policy(me) != Policy::Rollback {
        return;
    }
    // A node that `/sync` names counts even if its address is unknown.
    let mut silent = Vec::new();
    for name in c.view.sync.record.standbys.iter().chain(&c.view.sync.record.leader) {
        if !election.nodes.iter().any(|node| node.name.same_as_standby(name.as_str())) {
            silent.push(PeerReport::new(name.clone(), PeerAnswer::Unreachable, None));
        }
    }
    election.add(&silent);
    election.nodes.retain(|node| !(node.has(Reason::Unreachable) && rollback::is_empty(c, &node.name)));
}

/// Returns a member that the election would now prefer because it has more WAL. Called before a delayed promotion.
pub(crate) fn member_with_more_wal(c: &mut Cycle<'_>) -> Outcome<Option<MemberName>> {
    let view = Arc::clone(&c.view);
    // Maintenance mode may have begun since the election, and would bar every rival.
    let mut cfg = c.cfg.clone();
    cfg.pause = false;
    let mut election = build_election(c, &view);
    election.cfg = &cfg;
    let me = classified_own_node(c, &election)?;
    // The lock holder lists every member in `/failsafe`.
    election.failsafe = false;
    let others = targets(c, &election, &me).into_iter();
    // A member without a key is usually the failed leader, which must not delay the promotion much.
    let (registered, absent): (Vec<_>, Vec<_>) = others.partition(|target| view.member(&target.name).is_some());
    election.nodes.push(me.clone());
    election.add(c.poll(&registered)?.iter().chain(c.reports(Ask::PollWithin(absent, SHORT_POLL_TIMEOUT))?));
    Ok(election.rival_ahead_of(&me).map(|rival| rival.name.clone()))
}
