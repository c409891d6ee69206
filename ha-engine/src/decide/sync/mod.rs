//! Synchronous modes: commits wait for standbys, and only a node with every acknowledged commit may be promoted.
//!
//! `synchronous_standby_names` sets the standbys that commits wait for. `/sync` sets the nodes that may win an election. The leader changes
//! one at a time, in an order that leaves every possible winner with all acknowledged commits, even if the agent dies between two steps:
//!
//! ```text
//!   sample ─► proven ─► eligible ─► on_mode | quorum ─► one step ─► sample …
//!     ▲                                                   │
//!     └─────────── watch: polls between the cycles ◄──────┘ until the goal is reached, or a proof is pending
//! ```
//!
//! # Why no commit is lost
//!
//! 1. **Order.** In mode `on`, commits wait for every standby that `/sync` lists (`on_mode`). In quorum mode, every set of nodes that can
//!    elect a leader overlaps every set that can acknowledge a commit (`quorum`), and the winner is behind none of its voters.
//! 2. **Proof.** A standby is listed only after it has flushed the commits from before the last change (`state::sync_proof`). No further
//!    change is made until the last one is in force in the WAL senders and the checkpointer. A promotion waits for the same condition.
//! 3. **Positions.** A restarted standby reports only how far it has replayed, so it gives no position or vote until it has replayed its
//!    local WAL. A node takes the lock only after it has flushed all received WAL, because `/sync` then lets it win alone.
//! 4. **Promotion.** The winner writes both lists before it is promoted (`promotion`). Patroni writes `/sync` afterwards, so in quorum mode
//!    a leader in `/sync` that is on an older timeline than the cluster needs votes like any other node.
//!    A promotion cannot be revoked, so commits wait for no real standby until the primary has confirmed its lock (`release_commits`).
//! 5. **Conditional writes.** Every write of `/sync` is a compare-and-set. After an unknown outcome, an agent start or a promotion, the
//!    agent first writes back the value that it has read, so that the store rejects a delayed write. A missing key is first created empty.
//! 6. **Stale elections.** A result is valid only while `/sync` is unchanged. Otherwise the winner releases the lock, unless an operator
//!    has named it and no other node has been promoted since. A primary does not take a free lock while `/sync` names another leader.
//! 7. **Replaced data.** A listing applies only to the data that the node had at the time, so a clone counts as unlisted (`copies`).

mod absences;
pub(crate) mod candidate;
pub mod copies;
pub(crate) mod electorate;
mod eligible;
pub(crate) mod first_checkpoint;
pub(crate) mod handoff;
#[cfg(test)]
#[path = "../../../tests/unit/sync_model/mod.rs"]
mod model;
mod on_mode;
pub(crate) mod promotion;
mod protection;
mod quorum;
pub(crate) mod receivers;
mod second_site;
pub(crate) mod stalls;
mod strict;
#[cfg(test)]
pub(crate) mod testing;

use std::collections::BTreeMap;

use dcs_core::Moment;
use dcs_core::model::{Member, MemberName, Revision, Role, SyncRecord};

pub(crate) use self::eligible::{may_be_needed_for_commits, sync_candidates};
use super::cycle::{Cycle, Interrupt, Outcome};
use super::journal::{Record, Rule};
use super::state::action::{Answer, Ask, Command, SyncWrite};
pub use super::state::sync::SyncMemory;
use super::state::sync_proof::{Evidence, Proof, Retention};
use super::state::sync_watch::SyncWatch;
use crate::settings::{GlobalConfig, SyncMode};
use crate::types::severity::Severity;
use crate::types::sync_names::{self, Kind, Names, StandbyNames};
use crate::types::sync_sample::{SyncSample, SyncWord};

/// The maximum number of changes in one pass. Three reach the goal, and a mode change needs a few more. The next cycle makes any others.
const MAX_CHANGES: u32 = 12;

/// The configured synchronous replication settings.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SyncSettings {
    /// Named standbys or a quorum.
    pub(crate) mode: SyncMode,
    /// Whether commits wait even if no standby is available.
    pub(crate) strict: bool,
    /// The number of synchronous standbys.
    pub(crate) count: usize,
    /// The lag limit in bytes. 0 or less disables it.
    pub(crate) maximum_lag: i64,
}

impl SyncSettings {
    fn of(cfg: &GlobalConfig) -> Self {
        Self {
            mode: cfg.synchronous_mode,
            strict: cfg.synchronous_mode_strict,
            count: usize::try_from(cfg.synchronous_node_count).unwrap_or(usize::MAX),
            maximum_lag: cfg.maximum_lag_on_syncnode,
        }
    }
}

/// The inputs of one step: `/sync`, the server sample, and the known state of the standbys.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StepInput<'a> {
    /// This node, the primary.
    pub(crate) me: &'a MemberName,
    pub(crate) members: &'a [Member],
    pub(crate) wanted: SyncSettings,
    /// The contents of `/sync`.
    pub(crate) record: &'a SyncRecord,
    /// The server's current replication state.
    pub(crate) sample: &'a SyncSample,
    /// The proof state before this step.
    pub(crate) proof: &'a Proof,
    pub(crate) extra: Option<&'a candidate::Extra>,
}

/// The next action of a pass.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Next {
    /// No change. The proof of these standbys is pending.
    Stop(Names),
    /// Write `/sync`, with log lines for before and after.
    Write(SyncRecord, Option<(Severity, String)>, Option<String>),
    /// Set `synchronous_standby_names`.
    Set(String, Vec<(Severity, String)>),
}

/// The result of evaluating one step.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct StepResult {
    /// The updated proof state.
    pub(crate) proof: Proof,
    /// Whether a new barrier was set. Idle standbys need a WAL record to reach it.
    pub(crate) record_needed: bool,
    pub(crate) next: Next,
    /// Whether strict mode has no eligible standby, so that commits wait.
    pub(crate) none_eligible: bool,
}

/// Returns the next step. `retention` is [`Retention::of`] the mode.
pub(crate) fn next_step(scene: &StepInput<'_>, names: &StandbyNames, retention: Retention) -> StepResult {
    let StepInput { me, members, wanted, record, sample, .. } = *scene;
    let listed: Names = record.standbys.iter().cloned().collect();
    let evidence = Evidence { sample, names, mode: wanted.mode, listed: &listed, quorum: record.quorum };
    let (proof, record_needed) = scene.proof.after(&evidence, retention);
    let choice = eligible::Choice { members, me, mode: wanted.mode, count: wanted.count, maximum_lag: wanted.maximum_lag };
    let active = candidate::active(sample, &choice, scene.extra);
    let next = strict::keep_listed(scene, names, &active).unwrap_or_else(|| match wanted.mode {
        SyncMode::Quorum => quorum_step(scene, names, &active, &proof),
        SyncMode::On | SyncMode::Off => named_step(scene, names, &active, &proof),
    });
    StepResult { proof, record_needed, next, none_eligible: wanted.strict && active.is_empty() }
}

fn named_step(scene: &StepInput<'_>, names: &StandbyNames, active: &Names, proof: &Proof) -> Next {
    let is_sync = |name: &str| scene.sample.walsender(name).is_some_and(|sender| sender.sync == SyncWord::Sync);
    let confirmed: Names = active.intersection(proof.proven()).iter().filter(|name| is_sync(name.as_str())).cloned().collect();
    let state = on_mode::State { me: scene.me, record: scene.record, names, active, confirmed: &confirmed, strict: scene.wanted.strict };
    match on_mode::next(&state) {
        on_mode::Step::Done => Next::Stop(Names::default()),
        on_mode::Step::Wait(awaited) => Next::Stop(awaited),
        on_mode::Step::Write { standbys, before, after } => Next::Write(record_of(scene.me, 0, &standbys), before, after),
        on_mode::Step::SetNames { text, before } => Next::Set(text, before),
    }
}

fn quorum_step(scene: &StepInput<'_>, names: &StandbyNames, active: &Names, proof: &Proof) -> Next {
    let StepInput { me, record, wanted, .. } = *scene;
    let (number, named) = (names.number_of_named(), names.named());
    if record.leader.is_none() {
        return Next::Write(record_of(me, 0, &Names::default()), None, Some("Enabled synchronous replication".to_owned()));
    }
    let voters = record.standbys.iter().cloned().collect::<Names>().without(me.as_str());
    let transition = if let Some(transition) = quorum::take_over(me, record, number, &named) {
        transition
    } else if names.kind == Kind::Priority && !named.is_empty() {
        // Convert a value left by mode `on` or by the operator to the equivalent `ANY` form, so that it can be proven.
        quorum::Transition::Sync { number, names: named }
    } else {
        quorum::next(&quorum::State {
            quorum: quorum::quorum_of(record),
            voters: &voters,
            number,
            names: &named,
            active,
            count: wanted.count,
            proven: proof.proven(),
        })
    };
    match transition {
        quorum::Transition::Goal => {
            // With no standbys, the value may still reflect an earlier setting of strict mode.
            let without_standbys = promotion::names_without_standbys(SyncMode::Quorum, wanted.strict);
            let differs = active.is_empty() && StandbyNames::parse(&without_standbys).as_ref() != Ok(names);
            if differs { set_quorum_names(wanted, 0, active) } else { Next::Stop(Names::default()) }
        }
        quorum::Transition::Wait(awaited) => Next::Stop(awaited),
        quorum::Transition::Sync { number, names } => set_quorum_names(wanted, number, &names),
        quorum::Transition::Quorum { quorum, voters } => {
            let message = format!("Setting leader to {me}, quorum to {quorum} of {} ({voters})", voters.len());
            Next::Write(record_of(me, quorum, &voters), Some((Severity::Info, message)), None)
        }
    }
}

fn set_quorum_names(wanted: SyncSettings, number: usize, names: &Names) -> Next {
    let minimum = usize::from(wanted.strict);
    let mut messages = vec![(Severity::Info, format!("Setting synchronous replication to {number} of {} ({names})", names.len()))];
    if number < minimum {
        let line =
            format!("Replication factor {} requested, but {number} synchronous standbys available. Commits will be delayed.", minimum + 1);
        messages.push((Severity::Warning, line));
    }
    Next::Set(sync_names::any_of(number.max(minimum), names), messages)
}

/// Records a change of `/sync` in the journal.
fn note_record(c: &mut Cycle<'_>, before: &SyncRecord, after: &SyncRecord) {
    let standby_list = if after.standbys.is_empty() { "none".to_owned() } else { after.standbys.join(", ") };
    let message = format!("standbys eligible for automatic failover: {standby_list}");
    c.note(Record::new(Rule::SyncKey, message).fact("quorum", after.quorum).fact("before", before.standbys.join(",")));
}

fn record_of(me: &MemberName, quorum: usize, standbys: &Names) -> SyncRecord {
    SyncRecord { leader: Some(me.clone()), standbys: standbys.sorted(), quorum: u64::try_from(quorum).unwrap_or(u64::MAX) }
}

/// The state of a pass in progress.
struct Pass {
    record: SyncRecord,
    revision: Option<Revision>,
    sample: SyncSample,
}

/// Maintains `/sync` and `synchronous_standby_names` on the primary that holds the lock.
pub(super) fn maintain(c: &mut Cycle<'_>) -> Outcome<()> {
    second_site::report(c);
    if c.cfg.synchronous_mode == SyncMode::Off {
        return turn_off(c).map(drop);
    }
    let held = if is_unannounced(c) { hold_commits(c)? } else { None };
    let Some(sample) = c.obs.synchronous.clone() else {
        // Change nothing while the server does not respond.
        return Ok(());
    };
    receivers::check(c, &sample)?;
    stalls::check(c, &sample);
    receivers::note_exclusions(c);
    let since = *c.state.sync.primary_since.get_or_insert(c.now.moment);
    let mut pass = Pass { record: c.view.sync.record.clone(), revision: c.view.sync.revision.clone(), sample: held.unwrap_or(sample) };
    if !c.state.sync.decides_names {
        // Adopt the current value, and keep it until the first change.
        let text = pass.sample.names.clone();
        c.state.sync.decides_names = matches!(c.need(Ask::SetSynchronousNames { step: 0, text })?, Answer::NamesSet { done: true, .. });
    }
    let waits = !confirm_key(c, &mut pass)?
        || !release_commits(c, &mut pass)?
        || waits_for_reconnection(c, &pass, since)
        || absences::awaits_member_keys(c, &pass.record, &pass.sample);
    let awaited = if waits { Names::default() } else { run(c, &mut pass)? };
    protection::report(c, &pass.record, &pass.sample, since);
    set_sync_watch(c, pass, awaited);
    Ok(())
}

/// Whether `/sync` still lets other nodes win, because this primary was promoted manually. Until then it must not publish its timeline or
/// position. If it failed, `/sync` would exclude it from the election, and `maximum_lag_on_failover` would exclude all other nodes.
pub(super) fn is_unannounced(c: &Cycle<'_>) -> bool {
    let names_another = c.view.sync.record.leader.as_ref().is_some_and(|leader| !leader.same_as_standby(c.me().as_str()));
    let is_unelected = names_another && !c.state.sync.confirmed && !c.state.rollback.sync_is_stale;
    c.is_primary() && c.cfg.synchronous_mode != SyncMode::Off && (c.state.replication.was_paused_standby || is_unelected)
}

/// Makes commits wait until a later step, which follows a successful write of `/sync`, sets the real standbys.
/// Returns the new sample if the server has loaded the value.
fn hold_commits(c: &mut Cycle<'_>) -> Outcome<Option<SyncSample>> {
    c.warn("commits wait until this primary has updated the /sync key");
    let text = promotion::names_without_standbys(c.cfg.synchronous_mode, true);
    let answer = c.need(Ask::SetSynchronousNames { step: 0, text })?;
    (c.state.sync.decides_names, c.state.sync.proof) = (true, Proof::default());
    Ok(if let Answer::NamesSet { done: true, sample } = answer { sample.clone() } else { None })
}

/// Rewrites `/sync` unchanged, so that a delayed write for the previous revision is refused. Returns whether it succeeded.
///
/// After a store rollback or a manual promotion the listed standbys may lack commits, so the key is written without them.
fn confirm_key(c: &mut Cycle<'_>, pass: &mut Pass) -> Outcome<bool> {
    if c.state.rollback.sync_is_stale || is_unannounced(c) {
        (pass.record, c.state.sync.confirmed) = (record_of(c.me(), 0, &Names::default()), false);
    }
    if c.state.sync.confirmed || pass.record.leader.is_none() {
        return Ok(true);
    }
    let Some(revision) = write_key(c, &pass.record, pass.revision.as_ref())? else {
        c.warn("Updating sync state failed");
        return Ok(false);
    };
    pass.revision = Some(revision);
    (c.state.rollback.sync_is_stale, c.state.replication.was_paused_standby) = (false, false);
    Ok(true)
}

/// Lets the standbys in `/sync` acknowledge the commits of a new primary. Returns `false` if the server has not loaded their names yet.
fn release_commits(c: &mut Cycle<'_>, pass: &mut Pass) -> Outcome<bool> {
    if c.state.replication.has_released_commits {
        return Ok(true);
    }
    let is_listed_leader = pass.record.leader.as_ref().is_some_and(|leader| leader.same_as_standby(c.me().as_str()));
    if !is_listed_leader || pass.record.standbys.is_empty() || !promotion::holds_commits(&pass.sample.names) {
        c.state.replication.has_released_commits = true;
        return Ok(true);
    }
    let names = promotion::names_for_restart(c.me(), &pass.record, c.cfg.synchronous_mode, c.cfg.synchronous_mode_strict);
    let text = second_site::for_promotion(c, names);
    let Answer::NamesSet { done: true, sample: Some(sample) } = c.need(Ask::SetSynchronousNames { step: 0, text: text.clone() })? else {
        c.state.replication.pending_names = Some(text);
        return Ok(false);
    };
    c.state.replication.has_released_commits = true;
    pass.sample = sample.clone();
    Ok(true)
}

/// Writes `/sync` and returns the new revision, or `None` if the write was refused or its outcome is unknown.
fn write_key(c: &mut Cycle<'_>, record: &SyncRecord, expected: Option<&Revision>) -> Outcome<Option<Revision>> {
    match c.need(Ask::WriteSync(record.clone(), expected.cloned()))? {
        Answer::SyncWritten(SyncWrite::Applied(revision)) => {
            c.state.sync.confirmed = true;
            Ok(Some(revision.clone()))
        }
        Answer::SyncWritten(SyncWrite::Unknown) => {
            c.state.sync.confirmed = false;
            Ok(None)
        }
        _ => Ok(None),
    }
}

/// Clears `/sync`, so that no election uses it. Returns whether it succeeded.
pub(super) fn clear_key(c: &mut Cycle<'_>) -> Outcome<bool> {
    if c.view.sync.is_empty() {
        return Ok(true);
    }
    let revision = c.view.sync.revision.clone();
    if !c.try_write(Ask::DeleteSync(revision))? {
        return Ok(false);
    }
    c.info("Disabled synchronous replication");
    c.note(Record::new(Rule::SyncKey, "synchronous mode is off: cleared the /sync key"));
    Ok(true)
}

/// Clears `/sync`, then restores the configured `synchronous_standby_names`. Returns whether both are done.
pub(super) fn turn_off(c: &mut Cycle<'_>) -> Outcome<bool> {
    (c.state.sync.proof, c.state.sync.confirmed, c.state.replication.pending_names) = (Proof::default(), false, None);
    c.state.replication.was_paused_standby = false;
    (c.state.replication.extra_standby, c.state.replication.protection) = Default::default();
    c.state.receivers.excluded.clear();
    // The previous agent of this primary may have set the names.
    c.state.sync.decides_names |= c.is_primary() && !c.view.sync.is_empty();
    c.state.sync.decides_names |= std::mem::take(&mut c.state.replication.may_load_names);
    if !clear_key(c)? {
        return Ok(false);
    }
    if c.state.sync.decides_names {
        c.state.sync.decides_names = !matches!(c.need(Ask::UseConfiguredNames)?, Answer::NamesSet { done: true, .. });
        if !c.state.sync.decides_names {
            c.note(Record::new(Rule::SyncNames, "restored the configured synchronous_standby_names"));
        }
    }
    Ok(!c.state.sync.decides_names)
}

/// The result of preparing a promotion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Prepared {
    /// `/sync` and `synchronous_standby_names` are ready for the promotion.
    Done,
    /// `/sync` may have changed since the election, so another node may be the right winner.
    Outdated,
    /// A step of the preparation has not taken effect yet.
    NotYet,
}

/// Restores `record` in `/sync`, undoing the preparation of a promotion. Returns whether the write is known to have succeeded.
pub(super) fn restore_record(c: &mut Cycle<'_>, record: &SyncRecord) -> Outcome<bool> {
    let (before, expected) = (c.view.sync.record.clone(), c.view.sync.revision.clone());
    let written = write_key(c, record, expected.as_ref())?.is_some();
    if written {
        c.note(Record::new(Rule::SyncKey, "restored the /sync key from before the election").fact("before", before.standbys.join(",")));
    }
    Ok(written)
}

/// Writes `/sync` and `synchronous_standby_names` before a promotion. `overdue` is set if earlier attempts to set the latter never took
/// effect.
pub(super) fn prepare_promotion(c: &mut Cycle<'_>, overdue: bool) -> Outcome<Prepared> {
    // An elected node has every commit, and a named candidate is not required to. Mark the cloned data as valid before `/sync` lets this
    // node win alone.
    if !c.state.replication.sync_applies && c.obs.server.copied {
        c.state.replication.sync_applies = c.try_write(Ask::ClaimData)?;
        if !c.state.replication.sync_applies {
            return Ok(Prepared::NotYet);
        }
    }
    let mode = c.cfg.synchronous_mode;
    let prepared = |done| if done { Prepared::Done } else { Prepared::NotYet };
    if mode == SyncMode::Off {
        return turn_off(c).map(prepared);
    }
    // Outside strict mode the node starts without voters, as in mode `on`, if there is none to wait for, or if a stuck checkpointer never
    // makes commits wait. That is safe because `/sync` then lets no other node win.
    let starts_alone = overdue || !absences::expects_voter(c);
    let mode = if starts_alone && !c.cfg.synchronous_mode_strict { SyncMode::On } else { mode };
    let promotion::Preparation { record, names } = promotion::prepare(c.me(), &c.view.sync.record, mode, c.cfg.synchronous_mode_strict);
    let names = promotion::until_confirmed(second_site::for_promotion(c, names), mode);
    // The record is written even if it is unchanged: the compare-and-set proves that `/sync` has not changed since the election.
    let expected = c.view.sync.revision.clone();
    if write_key(c, &record, expected.as_ref())?.is_none() {
        return Ok(Prepared::Outdated);
    }
    c.state.replication.was_paused_standby = false;
    let before = c.view.sync.record.clone();
    note_record(c, &before, &record);
    let done = matches!(c.need(Ask::SetSynchronousNames { step: 0, text: names })?, Answer::NamesSet { done: true, .. });
    c.state.sync.decides_names |= done;
    c.state.replication.may_load_names |= !done;
    Ok(prepared(done))
}

/// Makes the commits of a stopped primary wait for the standbys in `/sync` once it restarts. Returns `false` if that is not possible.
pub(super) fn prepare_restart(c: &mut Cycle<'_>) -> Outcome<bool> {
    if c.role() == Role::Primary && c.state.may_restart_primary(c.cfg) && c.state.sync.decides_names {
        return Ok(true);
    }
    let stored = c.view.sync.clone();
    if c.cfg.synchronous_mode == SyncMode::Off {
        return clear_key(c);
    }
    if stored.damaged {
        return Ok(false);
    }
    // The mode may have been turned on while the server was stopped.
    let record = if stored.is_empty() { record_of(c.me(), 0, &Names::default()) } else { stored.record };
    if !record.leader.as_ref().is_some_and(|leader| leader.same_as_standby(c.me().as_str())) {
        return Ok(false);
    }
    // A delayed write of the previous agent could list another standby. After this write, the store rejects it.
    if write_key(c, &record, stored.revision.as_ref())?.is_none() {
        return Err(Interrupt::StoreFailed);
    }
    let names = promotion::names_for_restart(c.me(), &record, c.cfg.synchronous_mode, c.cfg.synchronous_mode_strict);
    let names = second_site::for_promotion(c, names);
    let is_set = matches!(c.need(Ask::PresetSynchronousNames(names))?, Answer::NamesSet { done: true, .. });
    c.state.sync.decides_names |= is_set;
    Ok(is_set)
}

/// Starts a new cluster without synchronous standbys. In strict mode commits wait for the first one.
pub(super) fn begin(c: &mut Cycle<'_>) -> Outcome<()> {
    let mode = c.cfg.synchronous_mode;
    if mode != SyncMode::Off {
        let text = promotion::names_without_standbys(mode, c.cfg.synchronous_mode_strict);
        c.state.sync.decides_names = matches!(c.need(Ask::SetSynchronousNames { step: 0, text })?, Answer::NamesSet { done: true, .. });
    }
    Ok(())
}

/// Whether there are voters and none has connected yet. `is_sync_leader` is set if `/sync` names this node as the leader.
fn awaits_voters(mode: SyncMode, is_sync_leader: bool, names: &StandbyNames, sample: &SyncSample) -> bool {
    let named = names.named();
    let none_streams = named.iter().all(|name| sample.walsender(name.as_str()).is_none());
    mode == SyncMode::Quorum && is_sync_leader && !named.is_empty() && none_streams
}

/// Whether the pass waits for the voters, which need time to connect after a promotion. An earlier pass would remove them all.
fn waits_for_reconnection(c: &mut Cycle<'_>, pass: &Pass, since: Moment) -> bool {
    let Ok(names) = StandbyNames::parse(&pass.sample.names) else { return false };
    let until = since + c.cfg.loop_wait;
    let is_sync_leader = pass.record.leader.as_ref().is_some_and(|leader| leader.same_as_standby(c.me().as_str()));
    let waits = c.now.moment < until && awaits_voters(c.cfg.synchronous_mode, is_sync_leader, &names, &pass.sample);
    if waits {
        c.wake_at(until);
    }
    waits
}

/// Applies changes one at a time until none is left, or until the next cycle is due. Returns the standbys whose proof is pending.
fn run(c: &mut Cycle<'_>, pass: &mut Pass) -> Outcome<Names> {
    let wanted = SyncSettings::of(c.cfg);
    // On a slow store, loading the cluster and renewing the lock can use up a short `loop_wait` in every cycle.
    let until = c.obs.cycle_started + c.cfg.loop_wait.max(c.cfg.retry_timeout);
    let members = receivers::members(c);
    let extra = candidate::extra(c, &pass.sample).filter(|_| wanted.mode == SyncMode::On);
    for step in 1..=MAX_CHANGES {
        pass.sample.walsenders.retain(|sender| !c.state.receivers.distrusted.contains(&sender.application_name));
        pass.sample.walsenders.retain(|sender| !c.state.stalls.bars(&sender.application_name));
        let names = StandbyNames::parse(&pass.sample.names).unwrap_or_else(|unparsable| {
            c.warn(unparsable.to_string());
            StandbyNames::default()
        });
        let scene = StepInput {
            me: c.me(),
            members: &members,
            wanted,
            record: &pass.record,
            sample: &pass.sample,
            proof: &c.state.sync.proof,
            extra: extra.as_ref(),
        };
        let StepResult { proof, record_needed, next, none_eligible } = next_step(&scene, &names, Retention::of(wanted.mode));
        c.state.sync.proof = proof;
        if !std::mem::replace(&mut c.state.receivers.none_eligible, none_eligible) && none_eligible {
            // Alerts match on the second sentence, which is Patroni's.
            c.warn(
                "no synchronous standby is available: commits wait, because synchronous_mode_strict is on. \
                 No active replication connections from Patroni members and synchronous_mode_strict is requested",
            );
        }
        if record_needed && !c.commands.contains(&Command::WriteWalRecord) {
            c.push(Command::WriteWalRecord);
        }
        // Do not rely on the current value while the server may still load another.
        c.state.replication.pending_names.take_if(|pending| *pending == pass.sample.names);
        match c.state.replication.pending_names.clone().map_or(next, |text| Next::Set(text, Vec::new())) {
            Next::Stop(awaited) => return Ok(awaited),
            Next::Write(record, before, after) => {
                if !c.has_time_for(&Ask::WriteSync(record.clone(), pass.revision.clone()), until) {
                    return Ok(names.named());
                }
                c.commands.extend(before.map(|(severity, line)| Command::Log(severity, line)));
                let Some(revision) = write_key(c, &record, pass.revision.as_ref())? else {
                    c.warn("Updating sync state failed");
                    c.note(Record::new(
                        Rule::SyncRefused,
                        "the /sync key was not changed: another writer changed it first, or the store did not answer",
                    ));
                    return Ok(Names::default());
                };
                note_record(c, &pass.record, &record);
                (pass.record, pass.revision) = (record, Some(revision));
                if let Some(line) = after {
                    c.info(line);
                }
            }
            Next::Set(text, before) => {
                let ask = Ask::SetSynchronousNames { step, text: text.clone() };
                if !c.has_time_for(&ask, until) {
                    return Ok(names.named());
                }
                c.commands.extend(before.into_iter().map(|(severity, line)| Command::Log(severity, line)));
                let Answer::NamesSet { done: true, sample: Some(sample) } = c.need(ask)? else {
                    c.state.replication.pending_names = Some(text);
                    return Ok(names.named());
                };
                c.state.replication.pending_names = None;
                let message = format!("synchronous_standby_names is '{}' now", sample.names);
                c.note(Record::new(Rule::SyncNames, message).fact("before", &pass.sample.names));
                pass.sample = sample.clone();
            }
        }
    }
    Ok(Names::default())
}

/// Sets the conditions that trigger an early cycle.
fn set_sync_watch(c: &mut Cycle<'_>, pass: Pass, awaited: Names) {
    let eligible = stalls::available_candidates(c);
    let streaming = eligible.iter().filter(|name| pass.sample.walsender(name.as_str()).is_some()).cloned().collect();
    c.sync_watch = Some(SyncWatch {
        since: c.now.moment,
        mode: c.cfg.synchronous_mode,
        record: pass.record,
        text: pass.sample.names,
        proof: c.state.sync.proof.clone(),
        awaited,
        eligible,
        streaming,
        disconnected_since: BTreeMap::new(),
        distrusted: c.state.receivers.distrusted.clone(),
        blocked: c.state.receivers.none_eligible,
        waits: c.state.stalls.waits.clone(),
        limit_without_replacement: stalls::limit_without_replacement(c),
    });
}
