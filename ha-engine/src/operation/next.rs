//! Chooses a node's next step from the record, the lock and its own files. Pure.

use std::fmt;

use dcs_core::model::{ClusterView, Role};

use super::disk::{Data, Ledger, Outcome};
use crate::types::operation::{Fate, Operation, Phase, Progress, Record};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// A step whose failure ends this node's attempt.
    Attempt(Attempt),
    /// Reports such a failure.
    Fail(String),
    RollBack(String),
    Advance(Phase),
    Undo,
    ResetStore,
    Adopt,
    Park,
    Discard,
    Supersede,
    RemoveSuperseded,
    SetAside,
    Open,
    Release,
    Analyze,
    Tidy,
    Finish,
}

/// The steps before the commit. One agent process tries each at most once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Attempt {
    Prepare,
    Begin,
    Drain,
    StopPrimary,
    StopStandby,
    Convert,
    Link,
    Install,
    Commit,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Attempt(Attempt::Prepare) => "preparing",
            Self::Attempt(Attempt::Begin) => "beginning the cutover",
            Self::Attempt(Attempt::Drain) => "draining this standby",
            Self::Attempt(Attempt::StopPrimary) => "stopping the primary",
            Self::Attempt(Attempt::StopStandby) => "stopping this standby",
            Self::Attempt(Attempt::Convert) => "running pg_upgrade",
            Self::Attempt(Attempt::Link) => "linking this standby's files",
            Self::Attempt(Attempt::Install) => "installing the new data",
            Self::Attempt(Attempt::Commit) => "committing",
            Self::Fail(reason) => return write!(f, "reporting a failure: {reason}"),
            Self::RollBack(reason) => return write!(f, "rolling back: {reason}"),
            Self::Advance(Phase::Ready) => "asking for confirmation",
            Self::Advance(_) => "ending",
            Self::Undo => "undoing the local changes",
            Self::ResetStore => "updating the store",
            Self::Adopt => "adopting the new data",
            Self::Park => "keeping the former data stopped",
            Self::Discard => "removing the former data for a clone",
            Self::Supersede => "making way for a clone",
            Self::RemoveSuperseded => "removing the former data, because the clone is complete",
            Self::SetAside => "renaming the former data for a clone",
            Self::Open => "admitting the standbys",
            Self::Release => "releasing the clients",
            Self::Analyze => "collecting statistics",
            Self::Tidy => "cleaning up",
            Self::Finish => "finished on this node",
        })
    }
}

/// What a node knows.
#[derive(Clone, Copy, Debug)]
pub(super) struct Facts<'a> {
    pub(super) me: &'a str,
    pub(super) view: &'a ClusterView,
    pub(super) record: &'a Record,
    pub(super) ledger: &'a Ledger,
    /// Known only while the node [has to settle](must_settle).
    pub(super) data: Option<Data>,
    /// What this process has tried for the current operation, and why the last of it failed.
    pub(super) attempted: &'a [Attempt],
    pub(super) failure: Option<&'a str>,
    pub(super) has_stopped: bool,
    pub(super) is_running: bool,
    pub(super) is_primary: bool,
    pub(super) holds_clients: bool,
    pub(super) reinitialize: bool,
}

impl Facts<'_> {
    fn leader(&self) -> Option<&str> {
        self.view.leader_name().map(|name| name.as_str())
    }

    /// The phase of operation `id`. A replaced one has ended.
    fn phase_of(&self, id: u64) -> Phase {
        self.record.operation.as_ref().filter(|operation| operation.id == id).map_or(Phase::Done, |operation| operation.phase)
    }

    fn fate_in(&self, id: u64) -> Option<Fate> {
        self.record.cutover.as_ref().filter(|cutover| cutover.id == id)?.fates.get(self.me).copied()
    }
}

/// Whether the data directory may not reflect the last cutover.
pub(super) fn must_settle(record: &Record, ledger: &Ledger) -> bool {
    ledger.parked || record.cutover_after(ledger.applied).is_some()
}

pub(super) fn next(facts: &Facts<'_>) -> Option<Step> {
    close_stage(facts).or_else(|| settle(facts)).or_else(|| end_clone(facts)).or_else(|| {
        let operation = facts.record.operation.as_ref()?;
        if operation.phase < Phase::Committed { before_commit(facts, operation) } else { after_commit(facts, operation) }
    })
}

/// Undoes the local changes that will never be committed, and cleans up where another step waits for that.
fn close_stage(facts: &Facts<'_>) -> Option<Step> {
    let stage = facts.ledger.stage.as_ref()?;
    let phase = facts.phase_of(stage.id);
    match stage.outcome {
        Outcome::Open => (phase >= Phase::Committed && facts.fate_in(stage.id) != Some(Fate::Installed)).then_some(Step::Undo),
        Outcome::Undone => Some(Step::Tidy),
        Outcome::Committed => (facts.ledger.parked || phase.has_ended()).then_some(Step::Tidy),
    }
}

/// Brings the data directory in line with the last cutover.
fn settle(facts: &Facts<'_>) -> Option<Step> {
    let id = facts.record.cutover_after(facts.ledger.applied).map_or(0, |cutover| cutover.id);
    let (phase, fate, leader) = (facts.phase_of(id), facts.fate_in(id), facts.leader());
    let follows = leader.is_some_and(|leader| leader != facts.me);
    let is_primary = |member: &dcs_core::model::Member| member.record.is_running() && member.record.role() == Some(Role::Primary);
    let has_new_primary = follows && phase >= Phase::Finishing && facts.view.leader_member().is_some_and(is_primary);
    let coordinator = facts.record.operation.as_ref().map(|operation| operation.coordinator.as_str());
    match facts.data? {
        Data::Current | Data::Empty if phase >= Phase::Finishing => Some(Step::Adopt),
        Data::Current if fate == Some(Fate::Installed) && phase == Phase::Committed => (!follows).then_some(Step::ResetStore),
        // A standby that started before its primary would wait for PostgreSQL's retry interval.
        Data::Current if fate == Some(Fate::Installed) => (!follows || leader != coordinator).then_some(Step::Adopt),
        Data::Current | Data::Empty => None,
        Data::Former if !(facts.ledger.parked && facts.has_stopped) => Some(Step::Park),
        Data::Former if !has_new_primary => None,
        Data::Former if fate == Some(Fate::Discarded) => Some(Step::Supersede),
        Data::Former if facts.reinitialize => Some(Step::Discard),
        Data::Former => (fate == Some(Fate::SetAside)).then_some(Step::SetAside),
    }
}

/// Removes the data that were kept only for the duration of the clone.
fn end_clone(facts: &Facts<'_>) -> Option<Step> {
    let is_settled = !must_settle(facts.record, facts.ledger) && facts.ledger.stage.is_none();
    (facts.ledger.superseded.is_some() && is_settled && facts.is_running).then_some(Step::RemoveSuperseded)
}

fn before_commit(facts: &Facts<'_>, operation: &Operation) -> Option<Step> {
    let Operation { coordinator, phase, request, .. } = operation;
    let is_down = *phase >= Phase::Stopping;
    // Any node rolls back for a lost coordinator, and the usual failover follows.
    if !request.goes_back() && facts.leader().map_or(is_down, |leader| leader != coordinator) {
        let may_have_switched = request.is_upgrade() && *phase == Phase::Installing;
        let remedy = if may_have_switched { "; if its `quorate.upgrade_hook` has switched the archive, switch that back" } else { "" };
        return Some(Step::RollBack(format!("{coordinator} has lost the leader lock{remedy}")));
    }
    let progress = operation.members.get(facts.me).filter(|progress| progress.failure().is_none())?;
    let has_tried = |attempt| facts.attempted.contains(&attempt);
    let first = |attempts: &[Attempt]| attempts.iter().copied().find(|attempt| !has_tried(*attempt)).map(Step::Attempt);
    if let Some(reason) = facts.failure {
        return Some(Step::Fail(reason.to_owned()));
    }
    if *progress == Progress::Pending {
        return first(&[Attempt::Prepare]);
    }
    let is_awaited = |name: &&String| *name == coordinator || operation.members[*name] == Progress::Pending;
    if let Some(name) = operation.members.keys().filter(is_awaited).find(|name| facts.view.member(&name.as_str().into()).is_none()) {
        return Some(Step::RollBack(format!("{name} has left the cluster")));
    }
    if facts.me != coordinator {
        return match (phase, progress) {
            (Phase::Stopping, Progress::Prepared) => first(&[Attempt::Drain]),
            (_, Progress::Linked) => None,
            (Phase::Installing, _) if operation.links(facts.me) => first(&[Attempt::StopStandby, Attempt::Link]),
            (Phase::Converting | Phase::Installing, _) => first(&[Attempt::StopStandby]),
            _ => None,
        };
    }
    match phase {
        _ if is_down && !has_tried(Attempt::Begin) => Some(Step::RollBack(format!("the agent of {coordinator} was restarted"))),
        Phase::Preparing => {
            operation.members.values().all(|progress| *progress == Progress::Prepared).then_some(Step::Advance(Phase::Ready))
        }
        Phase::Confirmed => first(&[if request.goes_back() { Attempt::Commit } else { Attempt::Begin }]),
        Phase::Stopping => first(&[Attempt::StopPrimary]),
        Phase::Converting => first(&[Attempt::Convert]),
        Phase::Installing => first(&[Attempt::Install, Attempt::Commit]),
        _ => None,
    }
}

fn after_commit(facts: &Facts<'_>, operation: &Operation) -> Option<Step> {
    let is_settled = !must_settle(facts.record, facts.ledger);
    let leads = facts.is_primary && is_settled;
    let is_unreported = operation.members.get(facts.me).is_some_and(|progress| *progress != Progress::Finished);
    let awaits_data = match facts.fate_in(operation.id) {
        Some(Fate::Installed) => !is_settled,
        Some(Fate::Discarded | Fate::SetAside) => !is_settled || !facts.is_running,
        Some(Fate::Kept) | None => false,
    };
    match operation.phase {
        Phase::Starting if leads => Some(Step::Open),
        Phase::Finishing if leads && facts.holds_clients => Some(Step::Release),
        Phase::Finishing if leads => Some(if operation.request.is_upgrade() { Step::Analyze } else { Step::Advance(Phase::Done) }),
        Phase::Done | Phase::RolledBack if is_unreported && !awaits_data => Some(Step::Finish),
        _ => None,
    }
}
