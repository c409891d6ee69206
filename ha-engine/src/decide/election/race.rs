//! The leader race. Each node decides whether to try to take the lock, and the store arbitrates.

use std::cmp::Ordering;

use dcs_core::keys::slot_name_from_member;
use dcs_core::model::{DynamicConfig, FailoverRequest, Lsn, Member, MemberName, Role, Timeline};

use super::candidates::{self, Comparison, NOT_REACHABLE, action_word, known_lineage, limitation};
use super::eligibility::{is_in_first_ttl, stay_out};
use super::{backoff, history, rollback};
use crate::decide::cycle::{Cycle, Outcome};
use crate::decide::failsafe;
use crate::decide::journal::{Record, Rule};
use crate::decide::limits::RACE_AGAIN;
use crate::decide::peers::{self, target};
use crate::decide::state::action::Ask;
use crate::decide::state::rollback::cluster_timeline;
use crate::decide::sync::electorate::Electorate;
use crate::settings::SyncMode;
use crate::types::observation::{Monitor, PeerAnswer, PeerStatus, PeerTarget};

const STRAY: &str = "its timeline has diverged from the leader's, and lacks the leader's later commits";

/// Whether this node should try to take the free lock.
pub(crate) fn should_i_lead(c: &mut Cycle<'_>) -> Outcome<bool> {
    // An operator must have started it manually.
    if c.obs.server.is_half_rewound() && !c.is_primary() {
        return stay_out(c, Rule::RaceHalfRewound, "its rewind was interrupted");
    }
    if let Some(released) = c.state.lock.released_at {
        if c.now.moment.saturating_since(released) < c.cfg.ttl {
            let line = match c.state.fitness.crashed_promotions >= crate::decide::limits::PROMOTION_ATTEMPTS {
                true => "backoff: skip leader race because PostgreSQL crashed when it was promoted",
                false if c.state.fitness.has_handed_over(released) => "backoff: skip leader race because PostgreSQL could not be promoted",
                false => "backoff: skip leader race after pre_promote script failure and releasing the lock voluntarily",
            };
            c.info(line);
            return stay_out(c, Rule::RaceBackoff, line);
        }
        c.state.lock.released_at = None;
        c.state.fitness.crashed_promotions = 0;
    }
    rollback::withdraw_restored_failover(c)?;
    let nofailover = c.obs.tags.nofailover();
    let request = c.failover().map(|key| key.request.clone());

    // In maintenance mode only a request that names a candidate leads to a promotion.
    if c.paused()
        && !nofailover
        && let Some(request) = request.as_ref().filter(|request| request.scheduled_at.is_none())
        && let Some(verdict) = race_with_request(c, request)?
    {
        return Ok(verdict);
    }
    if c.obs.server.state.is_starting() {
        return stay_out(c, Rule::RaceStarting, "PostgreSQL is still starting");
    }
    if c.is_primary() {
        return may_primary_lead(c);
    }
    if c.paused() {
        return stay_out(c, Rule::RacePaused, "automatic failover is disabled in maintenance mode");
    }
    if nofailover {
        return stay_out(c, Rule::RaceNoFailover, "the tag nofailover, or a failover_priority of 0, forbids it");
    }
    let accepts_loss = request.as_ref().is_some_and(|request| request.leader.is_none() && request.candidate.as_ref() == Some(c.me()));
    if may_miss_synchronous_mode(c) && !accepts_loss {
        let reason = "the store has no dynamic configuration, and /sync contradicts this node's asynchronous copy of it";
        c.warn(format!("not taking part in the leader race: {reason}; restore it with PUT /config, or name a leader with a failover"));
        return stay_out(c, Rule::RaceSyncDamaged, reason);
    }
    if request.as_ref().is_none_or(|request| request.candidate.as_ref() != Some(c.me()))
        && let Some(why) = unfit(c)
    {
        return stay_out(c, Rule::RaceBackoff, &why);
    }
    if request.as_ref().is_none_or(|request| request.candidate.is_none() && !has_stepped_down(c, request))
        && let Some(why) = backoff::reason(c)
    {
        return stay_out(c, Rule::RaceBackoff, why);
    }
    if rollback::waits_for_former_lease(c) {
        return Ok(false);
    }
    // A restored store may hold a switchover request that was carried out long ago.
    let request = request.filter(|request| request.scheduled_at.is_none() || !rollback::is_suspected(c));
    if request.as_ref().is_some_and(|request| request.leader.is_some()) && !rollback::may_trust_switchover(c)? {
        return Ok(false);
    }
    if c.cfg.synchronous_mode != SyncMode::Off && request.is_none() && rollback::is_suspected(c) {
        return Ok(c.obs.watchdog.usable && rollback::is_most_advanced(c)?);
    }
    // Rule X8: it is unknown which nodes have every acknowledged commit. An operator may override this.
    let named = request.as_ref().is_some_and(|request| request.candidate.as_ref() == Some(c.me()));
    if c.cfg.synchronous_mode != SyncMode::Off && c.view.sync.damaged && !named {
        let reason = "the /sync key is damaged, so the synchronous standbys are unknown";
        c.warn(format!("not taking part in the leader race: {reason}"));
        return stay_out(c, Rule::RaceSyncDamaged, reason);
    }
    let electorate = electorate(c);
    let outsider = electorate.as_ref().is_some_and(|electorate| !electorate.includes(c.me()));
    if outsider && request.as_ref().is_some_and(|request| request.leader.is_some()) {
        c.info(format!("not taking part in the switchover: {} is not listed in the /sync key", c.me()));
        return not_listed(c);
    }
    if let Some(request) = &request
        && let Some(verdict) = race_with_request(c, request)?
    {
        return Ok(verdict);
    }
    let stepped_down = request.and_then(|request| request.leader);
    let wins = wins_election(c, electorate.as_ref(), stepped_down.as_ref())?;
    if named && stepped_down.is_some() && !wins {
        wait_or_withdraw(c)?;
    }
    Ok(wins)
}

/// Whether synchronous mode may have been turned on since this node last read `/config`.
fn may_miss_synchronous_mode(c: &Cycle<'_>) -> bool {
    let is_cached = !c.view.config.as_ref().is_some_and(DynamicConfig::is_usable);
    is_cached && c.cfg.synchronous_mode == SyncMode::Off && (!c.view.sync.is_empty() || c.view.sync.damaged)
}

/// Why this standby's health keeps it out of the race for now.
fn unfit(c: &Cycle<'_>) -> Option<String> {
    let health = &c.state.fitness.health;
    if health.is_failed() {
        return Some(format!("PostgreSQL has failed ({})", health.summary()));
    }
    // Nodes on shared storage recover together, and one with more WAL may still report its failure.
    if c.state.fitness.recovered_at.is_some_and(|at| c.now.moment < at + RACE_AGAIN * 2) {
        return Some("PostgreSQL has just recovered, and other members get time to report their recovery".to_owned());
    }
    let is_early = c.state.lock.free_since.is_some_and(|since| c.now.moment < since + RACE_AGAIN * 2);
    (health.replay_stalled && is_early).then(|| "WAL replay is stalled, so an equally advanced standby goes first".to_owned())
}

/// The election among all eligible nodes. It also decides if a request names no candidate, or one that cannot take over.
/// `stepped_down` is the leader of such a switchover.
fn wins_election(c: &mut Cycle<'_>, electorate: Option<&Electorate>, stepped_down: Option<&MemberName>) -> Outcome<bool> {
    if !c.obs.watchdog.usable {
        c.warn("Watchdog device is not usable");
        return Ok(false);
    }
    if electorate.is_some() && c.state.timelines.stray.lacks_commits {
        return stay_out(c, Rule::RaceOldTimeline, STRAY);
    }
    if c.cfg.failsafe_mode && failsafe::keeps_out(&c.view, c.me()) {
        c.info(format!("not taking part in the leader race: {} is not listed in the /failsafe key", c.me()));
        return stay_out(c, Rule::RaceNotInFailsafe, "the /failsafe key does not list it");
    }
    if electorate.is_some_and(|electorate| !electorate.lets_race(c.me())) {
        c.info(format!("not taking part in the leader race: {} is not listed in the /sync key", c.me()));
        return not_listed(c);
    }
    let mut members = peers::known_members(c);
    if electorate.is_none() && awaits_members(c, &members) {
        return stay_out(c, Rule::RaceBackoff, "this agent has just reached the store, and other members have not registered yet");
    }
    if electorate.is_none() {
        peers::add_remembered(c, &mut members);
    }
    // The former leader counts only once it runs as a standby. If it is then ahead, it takes the lock back.
    let may_return = electorate.is_none() && c.cfg.standby_cluster.is_none() && is_in_first_ttl(c);
    members.retain(|member| stepped_down != Some(&member.name) || (may_return && member.record.role() == Some(Role::Replica)));
    let former_leader = match electorate {
        Some(electorate) => {
            members.retain(|member| electorate.includes(&member.name));
            electorate.leader().cloned()
        }
        None => stepped_down.or_else(|| c.state.cluster.last_locked_view.as_ref()?.leader_name()).cloned(),
    };
    let comparison = Comparison {
        members: &members,
        check_lag: true,
        former_leader,
        electorate,
        look_for_primaries: true,
        except: stepped_down.cloned(),
        named: false,
    };
    candidates::is_healthiest(c, &comparison)
}

/// Member keys expire in a store outage, and an agent that has just started remembers none. If `/status` shows members that are
/// not `known`, they get one period to register, because they may have more WAL.
fn awaits_members(c: &Cycle<'_>, known: &[Member]) -> bool {
    let slots: Vec<_> = known.iter().map(|member| &member.name).chain([c.me()]).map(|name| slot_name_from_member(name.as_str())).collect();
    let is_early = c.state.cluster.store_reached_at.is_some_and(|at| c.now.moment < at + c.cfg.loop_wait);
    is_early && c.view.status.retain_slots.iter().any(|slot| !slots.contains(slot))
}

/// The nodes that `/sync` allows to win, without this one if its listing predates its data (rule X27).
fn electorate(c: &Cycle<'_>) -> Option<Electorate> {
    let electorate = Electorate::of(&c.view, c.cfg)?;
    Some(if c.state.replication.sync_applies { electorate } else { electorate.without(c.me()) })
}

/// Records that `/sync` excludes this node, and returns `false`.
fn not_listed(c: &mut Cycle<'_>) -> Outcome<bool> {
    let record = &c.view.sync.record;
    let (leader, standbys) = (record.leader.clone(), record.standbys.join(","));
    let mut what =
        "this node does not take the free leader lock: the /sync key does not list it, so it may lack commits that were acknowledged";
    if c.view.sync.lists_or_leads(c.me()) {
        c.info("this node was re-cloned after the /sync key listed it, and may lack acknowledged commits");
        what = "this node does not take the free leader lock: its data were copied after the /sync key had listed it, and may lack commits \
                that were acknowledged";
    }
    c.note(Record::new(Rule::RaceNotSynchronous, what).fact_if("sync_leader", leader).fact("sync_standbys", standbys));
    Ok(false)
}

/// Whether a running primary may take the free lock.
pub(crate) fn may_primary_lead(c: &mut Cycle<'_>) -> Outcome<bool> {
    let successor = Electorate::of(&c.view, c.cfg).filter(|electorate| !electorate.is_led_by(c.me())).and_then(|it| it.leader().cloned());
    if c.paused() {
        if c.view.system_id().is_some_and(|id| c.obs.server.system_id.as_ref() != Some(&id)) {
            c.note(Record::new(Rule::RaceForeign, "this primary does not take the free leader lock: its data belong to another cluster"));
            return Ok(false);
        }
        // Rule X21 also applies to a primary that has missed a failover: the others would be rewound to it and lose its successor's
        // commits. A manually promoted primary is not on an older timeline.
        let newest = match (successor, history::published_by_another(c)) {
            // The history alone does not show a successor that has skipped this number (X28).
            (Some(successor), _) => history::highest_timeline(c).max(history::unpublished_timeline(c, &successor)?),
            // Without `/sync`, an operator may promote a standby that has never received the last timeline.
            (None, published @ Some(_)) if !c.state.replication.was_paused_standby && c.cfg.standby_cluster.is_none() => published,
            (None, _) => return Ok(true),
        };
        if !matches!(c.obs.server.monitor, Monitor::Primary(_)) {
            return stay_out(c, Rule::RaceNoTimeline, "it does not know its own timeline, and the store names another leader");
        }
        let has_missed_failover = is_on_an_old_timeline(c, newest);
        if has_missed_failover {
            c.warn(format!("to discard the newer timeline, run `quoratectl failover --candidate {}`", c.me()));
        }
        return Ok(!has_missed_failover);
    }
    if is_on_an_old_timeline(c, cluster_timeline(&c.view)) {
        return Ok(false);
    }
    // Rule X21: `/sync` is written before a promotion and `/history` after it. This node lacks the commits of a later leader.
    if let Some(leader) = successor {
        c.warn(format!("this primary does not take the leader lock: the /sync key names {leader} as a later leader"));
        return Ok(false);
    }
    Ok(true)
}

/// Whether this primary is behind timeline `newest`. Logs and records it if so.
fn is_on_an_old_timeline(c: &mut Cycle<'_>, newest: Option<Timeline>) -> bool {
    let Monitor::Primary(primary) = &c.obs.server.monitor else { return false };
    let timeline = primary.timeline;
    let Some(newest) = newest.filter(|newest| timeline < *newest) else { return false };
    c.warn(format!("My timeline {timeline} is behind last known cluster timeline {newest}"));
    candidates::note_old_timeline(c, timeline, newest);
    true
}

/// The race after a switchover or failover request. `None` if the request does not decide it.
fn race_with_request(c: &mut Cycle<'_>, request: &FailoverRequest) -> Outcome<Option<bool>> {
    let (action, me) = (action_word(Some(request)), c.me());
    let appointed = c.paused() || !needs_election(c, request, me, i_lack_final_wal(c, request)?);
    if !c.paused() && request.leader.as_ref() != Some(me) && would_lose_commits(c, request)? {
        return stay_out(c, Rule::RaceBehind, "it lacks the end of the WAL of the leader that is switching over").map(Some);
    }
    if let Some(candidate) = request.candidate.as_ref().filter(|candidate| appointed || *candidate != me) {
        if candidate == c.me() {
            let may_be_appointed = c.paused() || candidates::may_be_appointed(c, request.leader.as_ref())?;
            let is_lossless = may_be_appointed && keeps_synchronous_commits(c, request)?;
            if may_be_appointed && !is_lossless {
                wait_or_withdraw(c)?;
            }
            return Ok(Some(is_lossless));
        }
        if c.paused() {
            if c.view.member(candidate).is_none() && c.is_primary() {
                let line = format!("{action}: removing failover key because failover candidate is not running");
                c.warn(line.clone());
                c.note(Record::new(Rule::RequestDropped, line).fact("candidate", candidate));
                c.clean_failover(true)?;
                return Ok(None);
            }
            return stay_out(c, Rule::RaceForCandidate, "the request names another candidate").map(Some);
        }
        let outsider = electorate(c).is_some_and(|electorate| !electorate.includes(c.me()));
        if c.cfg.synchronous_mode == SyncMode::On && outsider {
            c.info(format!("{action}: {} is not listed in the /sync key", c.me()));
            return not_listed(c).map(Some);
        }
        if candidate_is_able(c, candidate, request)? {
            return stay_out(c, Rule::RaceForCandidate, "the request names another candidate, which can take over").map(Some);
        }
    } else if c.paused() {
        return stay_out(c, Rule::RaceNoCandidate, "in maintenance mode a request must name its candidate").map(Some);
    }
    // A leader that has stepped down leaves the lock to another eligible node. If there is none, it joins the normal election,
    // because another node may have been promoted since the request.
    if request.leader.as_ref() == Some(c.me()) && candidates::failover_is_possible(c, Some(request), request.candidate.is_some())? {
        return stay_out(c, Rule::RaceSteppedDown, "it has stepped down, and others are able to take over").map(Some);
    }
    Ok(None)
}

/// Whether the candidate of a switchover is known to have every synchronous commit. The leader may have failed before it could
/// hand over, so the candidate must be listed in `/sync` or, in quorum mode, get its votes.
fn keeps_synchronous_commits(c: &mut Cycle<'_>, request: &FailoverRequest) -> Outcome<bool> {
    if c.cfg.synchronous_mode != SyncMode::Off && c.view.sync.damaged && request.leader.is_some() && !c.is_primary() {
        return stay_out(c, Rule::RaceSyncDamaged, "the /sync key is damaged, and only a failover may lose commits");
    }
    let Some(electorate) = electorate(c).filter(|_| request.leader.is_some() && !c.is_primary()) else { return Ok(true) };
    if !electorate.lets_race(c.me()) {
        return not_listed(c);
    }
    if c.state.timelines.stray.lacks_commits {
        return stay_out(c, Rule::RaceOldTimeline, STRAY);
    }
    if electorate.includes(c.me()) && electorate.quorum() == 0 {
        return Ok(true);
    }
    // The former leader is asked once it runs as a standby.
    let can_vote = |member: &Member| request.leader.as_ref() != Some(&member.name) || member.record.role() == Some(Role::Replica);
    let mut members = peers::known_members(c);
    members.retain(|member| electorate.includes(&member.name) && can_vote(member));
    let comparison = Comparison {
        members: &members,
        check_lag: false,
        former_leader: electorate.leader().cloned(),
        electorate: Some(&electorate),
        look_for_primaries: true,
        except: request.leader.clone(),
        named: true,
    };
    candidates::is_healthiest(c, &comparison)
}

/// The candidate of a switchover cannot take over. Patroni's agents defer to it for as long as the request stands, so outside
/// maintenance mode it withdraws the request after one `ttl`, and an ordinary election follows.
fn wait_or_withdraw(c: &mut Cycle<'_>) -> Outcome<()> {
    c.wake_at(c.now.moment + RACE_AGAIN);
    // After a stall the view is too old to act on: a new leader may have cleared the request.
    let is_fresh = c.now.moment < c.obs.cycle_started + c.cfg.retry_timeout;
    if !c.paused() && !is_in_first_ttl(c) && is_fresh {
        let line = "switchover: withdrawing the request because this node, its candidate, may lack commits";
        c.warn(line);
        c.note(Record::new(Rule::RequestDropped, line));
        c.clean_failover(true)?;
    }
    Ok(())
}

/// Whether being named in a switchover gives `candidate` no advantage, because the leader may have failed instead of handing over.
/// A switchover is no consent to lose the WAL that it lacks, and a leader in failsafe mode does not ask nodes outside `/failsafe`.
fn needs_election(c: &Cycle<'_>, request: &FailoverRequest, candidate: &MemberName, lacks_wal: bool) -> bool {
    request.leader.is_some() && (lacks_wal || failsafe::is_unasked(c, candidate))
}

/// Whether the leader named by a due switchover request is still a member, so that it has released the lock and not crashed.
fn has_stepped_down(c: &Cycle<'_>, request: &FailoverRequest) -> bool {
    let is_due = request.scheduled_at.is_none_or(|at| at.instant() <= c.now.wall);
    is_due && request.leader.as_ref().is_some_and(|leader| c.view.member(leader).is_some())
}

/// Whether promoting this node would lose commits that the leader of a switchover can still serve. That leader has
/// one `ttl` to take the lock back. After that it counts as failed, and the switchover becomes a failover.
fn would_lose_commits(c: &Cycle<'_>, request: &FailoverRequest) -> Outcome<bool> {
    Ok(has_stepped_down(c, request) && is_in_first_ttl(c) && i_lack_final_wal(c, request)?)
}

/// The timeline on which the leader of a switchover was last a primary.
fn final_timeline(c: &Cycle<'_>, request: &FailoverRequest) -> Option<Timeline> {
    let leader = request.leader.as_ref()?;
    let seen = c.state.timelines.last_primary.as_ref().filter(|(name, _)| name == leader).map(|(_, timeline)| *timeline);
    seen.max(history::published_by(c, leader))
}

/// Whether a node lacks the last WAL of the leader of a switchover. A position on an older timeline proves nothing about that WAL.
fn lacks_final_wal(c: &Cycle<'_>, request: &FailoverRequest, position: Lsn, timeline: Option<Timeline>) -> bool {
    let is_older = timeline.zip(final_timeline(c, request)).is_some_and(|(own, leaders)| own < leaders);
    c.cfg.standby_cluster.is_none() && (position < c.view.status.last_lsn || is_older)
}

fn i_lack_final_wal(c: &Cycle<'_>, request: &FailoverRequest) -> Outcome<bool> {
    let monitor = &c.obs.server.monitor;
    let timeline = match (monitor, final_timeline(c, request)) {
        (Monitor::Standby(standby), Some(_)) => c.timeline_of(standby)?,
        _ => None,
    };
    Ok(lacks_final_wal(c, request, monitor.lsn().unwrap_or_default(), timeline))
}

/// Whether the candidate that `request` names answers and may promote.
fn candidate_is_able(c: &mut Cycle<'_>, candidate: &MemberName, request: &FailoverRequest) -> Outcome<bool> {
    let action = action_word(Some(request));
    let Some(member) = c.view.member(candidate).cloned() else {
        return Ok(false);
    };
    let Some(PeerTarget { name, api_url }) = target(&member) else {
        return Ok(false);
    };
    let answers = c.poll(&[PeerTarget { name, api_url }])?;
    let Some((_, answer)) = answers.first() else {
        return Ok(false);
    };
    let is_unlisted = request.leader.is_some() && Electorate::of(&c.view, c.cfg).is_some_and(|electorate| !electorate.includes(candidate));
    let needs_votes = request.leader.is_some() && Electorate::of(&c.view, c.cfg).is_some_and(|electorate| electorate.quorum() > 0);
    let limitation = match answer {
        // It stays out of a switchover, so deferring to it would leave the cluster without a leader.
        PeerAnswer::Status(_) if is_unlisted => Some("not listed in the /sync key"),
        PeerAnswer::Status(status)
            if needs_election(c, request, candidate, lacks_final_wal(c, request, status.position, status.timeline)) =>
        {
            Some("behind the leader's last position, or not listed in the /failsafe key")
        }
        PeerAnswer::Status(status) if needs_votes && is_behind_me(c, status)? => Some("behind this node"),
        PeerAnswer::Status(status) => limitation(status, &member.record.tags, &known_lineage(c)),
        PeerAnswer::Unreachable => Some(NOT_REACHABLE),
    };
    match limitation {
        None => {
            c.info(format!("{action}: to {candidate}, i am {}", c.me()));
            Ok(true)
        }
        Some(limitation) => {
            c.warn(format!("{action}: member {candidate} is {limitation}"));
            Ok(false)
        }
    }
}

/// Whether the standby that has answered `status` lacks WAL that this one has.
fn is_behind_me(c: &Cycle<'_>, status: &PeerStatus) -> Outcome<bool> {
    let Monitor::Standby(own) = &c.obs.server.monitor else { return Ok(false) };
    let (mine, timeline) = (c.obs.server.monitor.lsn().unwrap_or_default(), c.timeline_of(own)?);
    let by_timeline = status.timeline.zip(timeline).map_or(Ordering::Equal, |(theirs, own)| theirs.cmp(&own));
    Ok(status.in_recovery && by_timeline.then(status.position.cmp(&mine)).is_lt())
}

/// The request that takes a free lock.
pub(crate) const ACQUIRE: Ask = Ask::AcquireLock;
