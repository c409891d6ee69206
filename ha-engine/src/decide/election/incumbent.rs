//! A node that already leads its PostgreSQL cluster takes a free lock without comparing positions, unless it has missed a failover.

use dcs_core::model::{DynamicConfig, MemberName, Role, Timeline};

use super::rollback::primary_timeline;
use super::{history, report};
use crate::decide::cycle::{Cycle, Outcome};
use crate::decide::journal::{Record, Rule};
use crate::decide::peers::{self, target};
use crate::decide::state::action::{Answer, Ask};
use crate::decide::state::reason::Reason;
use crate::decide::state::rollback::stated_timeline;
use crate::decide::sync::electorate::Electorate;
use crate::decide::upstream;
use crate::types::server::RecoveryDiff;

/// Whether this node is a primary, or the standby leader of a paused cluster that has lost `/config`. Only a lock holder restores that
/// key, and maintenance mode cannot end without it.
pub(crate) fn is_incumbent(c: &Cycle<'_>) -> Outcome<bool> {
    if c.is_primary() {
        return Ok(true);
    }
    if !c.paused() || c.view.config.as_ref().is_some_and(DynamicConfig::is_usable) {
        return Ok(false);
    }
    let Some(section) = &c.cfg.standby_cluster else {
        return Ok(false);
    };
    let remote = upstream::plan_of_remote(section, Role::StandbyLeader, c.obs.use_slots);
    Ok(c.role() == Role::StandbyLeader || upstream::recovery_diff(c, &remote)? == RecoveryDiff::None)
}

/// Whether the incumbent takes the free lock.
pub(crate) fn wins(c: &mut Cycle<'_>) -> Outcome<bool> {
    let obeys_requests = c.paused() && !c.obs.tags.nofailover();
    if obeys_requests && let Some(key) = c.failover() {
        let request = key.request.clone();
        match &request.candidate {
            Some(candidate) if candidate == c.me() && request.leader.is_none() => return Ok(true),
            // A switchover must lose no commit.
            Some(candidate) if candidate == c.me() => {}
            Some(candidate) if c.view.member(candidate).is_none() => {
                let line = format!("{}: removing failover key because failover candidate is not running", report::action(&request).0);
                c.warn(line.clone());
                c.note(Record::new(Rule::RequestDropped, line).fact("candidate", candidate));
                c.clean_failover(true)?;
            }
            Some(candidate) => return refuse(c, Reason::NotNamed.record(None).fact("requested_candidate", candidate)),
            None => return refuse(c, Reason::NoCandidate.record(None)),
        }
    }
    if c.obs.server.state.is_starting() {
        return refuse(c, Reason::Starting.record(None));
    }
    if may_be_undoing_manual_promotion(c) {
        return refuse(c, Reason::NoTimeline.record(None));
    }
    is_current(c)
}

/// Whether a manually promoted primary fails queries in maintenance mode. The operator may be shutting it down to undo a mistake, and
/// taking the lock would discard the former leader's later commits.
fn may_be_undoing_manual_promotion(c: &Cycle<'_>) -> bool {
    let is_manual = c.is_primary() && c.state.replication.was_paused_standby;
    c.paused() && is_manual && primary_timeline(&c.obs.server.monitor).is_none()
}

/// Whether no other node is known to have led since this primary. Otherwise a rewind to this primary would lose that node's commits.
pub(crate) fn is_current(c: &mut Cycle<'_>) -> Outcome<bool> {
    if c.view.system_id().is_some_and(|id| c.obs.server.system_id.as_ref() != Some(&id)) {
        return refuse(c, Reason::ForeignData.record(None));
    }
    let successor = successor(c)?;
    let reserved = history::reserved_by_another(c);
    // In maintenance mode `/sync` may name the predecessor of a manually promoted primary, so only the timelines are compared.
    let newest = match &successor {
        _ if !c.paused() => stated_timeline(&c.view).max(reserved),
        Some(successor) => history::highest_timeline(c).max(reserved).max(history::unpublished_timeline(c, successor)?),
        // Without `/sync`, an operator may promote a standby that has never received the last timeline.
        None if c.state.replication.was_paused_standby || c.cfg.standby_cluster.is_some() => None,
        None => history::published_by_another(c).max(reserved),
    };
    match (own_timeline(c)?, newest) {
        (Some(own), Some(newest)) if own < newest => {
            c.warn(format!("My timeline {own} is behind last known cluster timeline {newest}"));
            if c.paused() {
                c.warn(format!("to discard the newer timeline, run `quoratectl failover --candidate {}`", c.me()));
            }
            refuse(c, Reason::OldTimeline.record(None).fact("cluster_timeline", newest))
        }
        (None, Some(_)) => refuse(c, Reason::NoTimeline.record(None)),
        // `/sync` is written before a promotion, and `/history` after it.
        _ if successor.is_some() && !c.paused() => {
            c.warn(format!("this primary does not take the leader lock: {}", Reason::LaterLeader.text(successor.as_ref())));
            refuse(c, Reason::LaterLeader.record(successor.as_ref()))
        }
        _ => Ok(true),
    }
}

/// Returns the timeline of this primary. If the server fails queries, as in a shutdown or under overload, the result is a lower bound.
fn own_timeline(c: &Cycle<'_>) -> Outcome<Option<Timeline>> {
    let reported = primary_timeline(&c.obs.server.monitor);
    // In maintenance mode a refusal stops no server, so the node can wait for the real value.
    if reported.is_some() || c.paused() {
        return Ok(reported);
    }
    let checkpointed = match c.need(Ask::ControlData)? {
        Answer::ControlData(Some(control)) => control.checkpoint_timeline,
        _ => None,
    };
    Ok(checkpointed.max(c.state.timeline_as_primary(c.me(), &c.obs.server)))
}

/// Returns the leader in `/sync`, unless it is this node under its current or a former name.
fn successor(c: &Cycle<'_>) -> Outcome<Option<MemberName>> {
    let Some(electorate) = Electorate::of(&c.view, c.cfg) else {
        return Ok(None);
    };
    if electorate.is_led_by(c.me()) || !c.is_primary() {
        return Ok(None);
    }
    match electorate.leader() {
        Some(leader) if !is_former_name(c, leader)? => Ok(Some(leader.clone())),
        _ => Ok(None),
    }
}

/// Whether this primary has led under the name `leader`.
fn is_former_name(c: &Cycle<'_>, leader: &MemberName) -> Outcome<bool> {
    // No leader lists itself as a standby.
    if c.view.sync.lists(c.me()) {
        return Ok(false);
    }
    let published_address = c.view.member(leader).and_then(|member| member.record.api_url.as_ref());
    if published_address.or(c.state.cluster.addresses.get(leader.as_str())) == Some(&c.obs.api_url) {
        return Ok(true);
    }
    if !c.paused() || history::highest_timeline(c) > primary_timeline(&c.obs.server.monitor) {
        return Ok(false);
    }
    if c.state.cluster.led_as.as_ref() == Some(leader) {
        return Ok(true);
    }
    // Earlier releases did not record the name. If there were a successor, its synchronous standbys would be on its timeline.
    are_standbys_on_own_timeline(c)
}

fn are_standbys_on_own_timeline(c: &Cycle<'_>) -> Outcome<bool> {
    let standbys = &c.view.sync.record.standbys;
    let targets: Vec<_> = standbys.iter().filter_map(|name| target(c.view.member(name)?)).collect();
    let mut confirmed = 0;
    for report in c.poll(&targets)? {
        let Some(status) = peers::status(c, report) else { continue };
        if status.timeline.is_some() && status.timeline == primary_timeline(&c.obs.server.monitor) {
            confirmed += 1;
        }
    }
    Ok(!standbys.is_empty() && confirmed == standbys.len())
}

fn refuse(c: &mut Cycle<'_>, record: Record) -> Outcome<bool> {
    c.note(record);
    Ok(false)
}
