//! Chooses a node's next step from the operation record, the leader lock and the node's own files. Performs no I/O.

use std::fmt;

use dcs_core::model::{ClusterView, Role};

use crate::admin::disk::{Data, Ledger, Outcome};
use crate::types::operation::{Fate, Operation, Phase, Progress, Record};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// A step whose failure ends this node's attempt.
    Attempt(Attempt),
    /// Reports the failure of an attempt.
    Fail(String),
    RollBack(String),
    Advance(Phase),
    /// Runs a standby's share of one catch-up round, before the clients are held.
    CatchUp,
    Undo,
    ResetStore,
    Adopt,
    Park,
    Discard,
    Supersede,
    RemoveSuperseded,
    SetAside,
    AdmitStandbys,
    Release,
    Analyze,
    CleanUp,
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
            Self::CatchUp => "writing this standby's buffers",
            Self::Undo => "undoing the local changes",
            Self::ResetStore => "updating the store",
            Self::Adopt => "adopting the new data",
            Self::Park => "keeping the former data stopped",
            Self::Discard => "removing the former data for a clone",
            Self::Supersede => "making way for a clone",
            Self::RemoveSuperseded => "removing the former data, because the clone is complete",
            Self::SetAside => "renaming the former data for a clone",
            Self::AdmitStandbys => "admitting the standbys",
            Self::Release => "releasing the clients",
            Self::Analyze => "collecting statistics",
            Self::CleanUp => "cleaning up",
            Self::Finish => "finished on this node",
        })
    }
}

/// The inputs from which a node chooses its next step.
#[derive(Clone, Copy, Debug)]
pub(super) struct Facts<'a> {
    pub(super) me: &'a str,
    pub(super) view: &'a ClusterView,
    pub(super) record: &'a Record,
    pub(super) ledger: &'a Ledger,
    /// The state of the data directory. Set only while it [may not reflect the last cutover](must_apply_cutover).
    pub(super) data: Option<Data>,
    /// The steps that this process has tried for the current operation. `failure` is the error of the last one.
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
        Some(self.view.leader_name()?.as_str())
    }

    fn is_led_by_another(&self) -> bool {
        self.leader().is_some() && self.leader() != Some(self.me)
    }

    /// Returns the phase of operation `id`. An operation that has been replaced in the record counts as done.
    fn phase_of(&self, id: u64) -> Phase {
        match &self.record.operation {
            Some(operation) if operation.id == id => operation.phase,
            _ => Phase::Done,
        }
    }

    fn fate_in(&self, id: u64) -> Option<Fate> {
        match &self.record.cutover {
            Some(cutover) if cutover.id == id => cutover.fates.get(self.me).copied(),
            _ => None,
        }
    }

    fn reflects_cutover(&self) -> bool {
        !must_apply_cutover(self.record, self.ledger)
    }

    /// Returns the first of `attempts` that this process has not tried.
    fn first_untried(&self, attempts: &[Attempt]) -> Option<Step> {
        attempts.iter().copied().find(|attempt| !self.attempted.contains(attempt)).map(Step::Attempt)
    }
}

/// Whether the data directory may not reflect the last cutover.
pub(super) fn must_apply_cutover(record: &Record, ledger: &Ledger) -> bool {
    ledger.parked || record.cutover_after(ledger.applied).is_some()
}

/// Returns the node's next step, if it has one. Pending work on its own files comes before work on the current operation.
pub(super) fn next(facts: &Facts<'_>) -> Option<Step> {
    if let Some(step) = step_to_close_stage(facts) {
        return Some(step);
    }
    if let Some(step) = step_to_apply_cutover(facts) {
        return Some(step);
    }
    if facts.ledger.superseded.is_some() && is_clone_complete(facts) {
        return Some(Step::RemoveSuperseded);
    }
    let operation = facts.record.operation.as_ref()?;
    if operation.phase < Phase::Committed { step_before_commit(facts, operation) } else { step_after_commit(facts, operation) }
}

/// Returns the step that undoes local changes which will never be committed, or that cleans up if another step is waiting for that.
fn step_to_close_stage(facts: &Facts<'_>) -> Option<Step> {
    let stage = facts.ledger.stage.as_ref()?;
    let phase = facts.phase_of(stage.id);
    match stage.outcome {
        Outcome::Open if phase < Phase::Committed => None,
        Outcome::Open if facts.fate_in(stage.id) == Some(Fate::Installed) => None,
        // The operation was rolled back, or committed without this node.
        Outcome::Open => Some(Step::Undo),
        Outcome::Undone => Some(Step::CleanUp),
        Outcome::Committed if facts.ledger.parked || phase.has_ended() => Some(Step::CleanUp),
        Outcome::Committed => None,
    }
}

/// Returns the step that brings the data directory in line with the last cutover.
fn step_to_apply_cutover(facts: &Facts<'_>) -> Option<Step> {
    let id = facts.record.cutover_after(facts.ledger.applied).map_or(0, |cutover| cutover.id);
    let phase = facts.phase_of(id);
    let fate = facts.fate_in(id);
    match facts.data? {
        Data::Former => replace_former_data(facts, phase, fate),
        Data::Current | Data::Empty if phase >= Phase::Finishing => Some(Step::Adopt),
        Data::Current if fate == Some(Fate::Installed) => start_installed_data(facts, phase),
        Data::Current | Data::Empty => None,
    }
}

/// Returns the step for a node with the new data, while the cluster has no primary on that data yet.
fn start_installed_data(facts: &Facts<'_>, phase: Phase) -> Option<Step> {
    // The lock holder updates the store. If the lock is free, any node with the new data does.
    if phase == Phase::Committed {
        return if facts.is_led_by_another() { None } else { Some(Step::ResetStore) };
    }
    // A standby that started before its primary would wait for PostgreSQL's retry interval.
    let coordinator = facts.record.operation.as_ref()?.coordinator.as_str();
    if facts.is_led_by_another() && facts.leader() == Some(coordinator) {
        return None;
    }
    Some(Step::Adopt)
}

fn replace_former_data(facts: &Facts<'_>, phase: Phase, fate: Option<Fate>) -> Option<Step> {
    if !facts.ledger.parked || !facts.has_stopped {
        return Some(Step::Park);
    }
    // Until a primary runs on the new data, the former data may be the only usable copy.
    if phase < Phase::Finishing || !has_other_primary(facts) {
        return None;
    }
    match fate {
        Some(Fate::Discarded) => Some(Step::Supersede),
        _ if facts.reinitialize => Some(Step::Discard),
        Some(Fate::SetAside) => Some(Step::SetAside),
        _ => None,
    }
}

fn has_other_primary(facts: &Facts<'_>) -> bool {
    let Some(leader) = facts.view.leader_member() else {
        return false;
    };
    let is_primary = leader.record.is_running() && leader.record.role() == Some(Role::Primary);
    is_primary && facts.is_led_by_another()
}

fn is_clone_complete(facts: &Facts<'_>) -> bool {
    if !facts.reflects_cutover() || facts.ledger.stage.is_some() {
        return false;
    }
    facts.is_running
}

fn step_before_commit(facts: &Facts<'_>, operation: &Operation) -> Option<Step> {
    // If the coordinator has lost the lock, any node rolls the operation back, and a normal failover follows.
    if has_lost_lock(facts, operation) {
        let may_have_switched = operation.request.is_upgrade() && operation.phase == Phase::Installing;
        let remedy = if may_have_switched { "; if its `quorate.upgrade_hook` has switched the archive, switch that back" } else { "" };
        return Some(Step::RollBack(format!("{} has lost the leader lock{remedy}", operation.coordinator)));
    }
    let progress = operation.members.get(facts.me)?;
    // A node that has reported its failure waits for the outcome.
    if progress.failure().is_some() {
        return None;
    }
    if let Some(reason) = facts.failure {
        return Some(Step::Fail(reason.to_owned()));
    }
    if *progress == Progress::Pending {
        return facts.first_untried(&[Attempt::Prepare]);
    }
    if let Some(name) = missing_member(facts, operation) {
        return Some(Step::RollBack(format!("{name} has left the cluster")));
    }
    if facts.me == operation.coordinator { coordinator_step(facts, operation) } else { standby_step(facts, operation, progress) }
}

fn has_lost_lock(facts: &Facts<'_>, operation: &Operation) -> bool {
    // The kept member coordinates `--go-back` without holding the lock.
    if operation.request.goes_back() {
        return false;
    }
    match facts.leader() {
        Some(leader) => leader != operation.coordinator,
        // Until elections are suspended, the coordinator can take a free lock again.
        None => operation.phase >= Phase::Stopping,
    }
}

/// Returns a member whose key is missing, and for which the operation would wait forever.
fn missing_member<'a>(facts: &Facts<'_>, operation: &'a Operation) -> Option<&'a str> {
    for (name, progress) in &operation.members {
        let is_awaited = *name == operation.coordinator || *progress == Progress::Pending;
        if is_awaited && facts.view.member(&name.as_str().into()).is_none() {
            return Some(name);
        }
    }
    None
}

fn coordinator_step(facts: &Facts<'_>, operation: &Operation) -> Option<Step> {
    // Only the process that began the cutover has the prepared state and holds the clients.
    if operation.phase >= Phase::Stopping && !facts.attempted.contains(&Attempt::Begin) {
        return Some(Step::RollBack(format!("the agent of {} was restarted", operation.coordinator)));
    }
    let are_all_prepared = operation.members.values().all(|progress| *progress == Progress::Prepared);
    match operation.phase {
        Phase::Preparing if are_all_prepared && operation.request.is_rehearsal() => Some(Step::Advance(Phase::Done)),
        Phase::Preparing if are_all_prepared => Some(Step::Advance(Phase::Ready)),
        Phase::Confirmed if operation.request.goes_back() => facts.first_untried(&[Attempt::Commit]),
        Phase::Confirmed => facts.first_untried(&[Attempt::Begin]),
        Phase::Stopping => facts.first_untried(&[Attempt::StopPrimary]),
        Phase::Converting => facts.first_untried(&[Attempt::Convert]),
        Phase::Installing => facts.first_untried(&[Attempt::Install, Attempt::Commit]),
        _ => None,
    }
}

fn standby_step(facts: &Facts<'_>, operation: &Operation, progress: &Progress) -> Option<Step> {
    if *progress == Progress::Linked {
        return None;
    }
    match operation.phase {
        Phase::Confirmed if operation.catch_up.awaits(facts.me) => Some(Step::CatchUp),
        Phase::Stopping if *progress == Progress::Prepared => facts.first_untried(&[Attempt::Drain]),
        Phase::Installing if operation.links(facts.me) => facts.first_untried(&[Attempt::StopStandby, Attempt::Link]),
        Phase::Converting | Phase::Installing => facts.first_untried(&[Attempt::StopStandby]),
        _ => None,
    }
}

fn step_after_commit(facts: &Facts<'_>, operation: &Operation) -> Option<Step> {
    if operation.phase.has_ended() {
        let has_reported = *operation.members.get(facts.me)? == Progress::Finished;
        return if has_reported || awaits_data(facts, operation) { None } else { Some(Step::Finish) };
    }
    // The primary on the new data completes the operation, whether or not it is the coordinator.
    if !facts.is_primary || !facts.reflects_cutover() {
        return None;
    }
    match operation.phase {
        Phase::Starting => Some(Step::AdmitStandbys),
        Phase::Finishing if facts.holds_clients => Some(Step::Release),
        Phase::Finishing if operation.request.is_upgrade() => Some(Step::Analyze),
        Phase::Finishing => Some(Step::Advance(Phase::Done)),
        _ => None,
    }
}

/// Whether this node has yet to adopt or clone the new data.
fn awaits_data(facts: &Facts<'_>, operation: &Operation) -> bool {
    match facts.fate_in(operation.id) {
        Some(Fate::Installed) => !facts.reflects_cutover(),
        Some(Fate::Discarded | Fate::SetAside) => !facts.reflects_cutover() || !facts.is_running,
        Some(Fate::Kept) | None => false,
    }
}
