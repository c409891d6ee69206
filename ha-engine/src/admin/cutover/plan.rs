//! Decisions about a whole operation: whether it may begin, and what its commit means for each member. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use dcs_core::keys::slot_name_from_member;
use dcs_core::model::{ClusterView, Member, Role, SyncRecord};

use crate::settings::{GlobalConfig, SyncMode};
use crate::types::observation::STREAMING;
use crate::types::operation::request::{Assessment, Request};
use crate::types::operation::{CatchUp, Cutover, FORMER_DATA, Fate, Identity, Operation, Phase, Progress, Record, Restored};

/// Builds the operation for `request` at the Unix time `now`. If the request must be refused, the assessment lists the problems.
pub(super) fn plan(request: &Request, view: &ClusterView, config: &GlobalConfig, record: &Record, now: u64) -> Operation {
    if request.is_rehearsal() {
        return plan_rehearsal(view, config, record, now);
    }
    let coordinator = match request {
        Request::GoBack {} => kept(record).unwrap_or_default(),
        _ => view.leader_name().map_or("", |name| name.as_str()),
    };
    let (members, parked): (Vec<&Member>, Vec<&Member>) =
        view.members.iter().partition(|member| !is_parked(member) || member.name == coordinator);
    let mut assessment = Assessment { problems: find_problems(request, view, config, coordinator, &members), ..Assessment::default() };
    let is_present = |slot: &&String| view.members.iter().any(|member| slot_name_from_member(member.name.as_str()) == **slot);
    let absent = view.status.retain_slots.iter().filter(|slot| !is_present(slot)).map(String::as_str);
    for name in absent.chain(parked.iter().map(|member| member.name.as_str())) {
        assessment.notes.push(format!("{name} takes no part; it stays stopped afterwards until you reinitialize it"));
    }
    let standbys = members.iter().filter(|member| member.name != coordinator);
    if request.is_upgrade() {
        let detached = standbys.filter(|member| !streams(member));
        assessment.notes.extend(detached.map(|member| format!("{} does not stream, and may have to be cloned", member.name)));
    } else if standbys.count() > 0 {
        let effect = if is_strict(config) { "commits wait, and there is no failover," } else { "there is no failover" };
        assessment.notes.push(format!("the standbys are cloned afterwards; {effect} until one has caught up"));
    }
    if config.wal().last_backup_lsn.is_some() {
        assessment.notes.push("remove `quorate.last_backup_lsn` afterwards: it describes the former WAL".to_owned());
    }
    let is_restore = matches!(request, Request::Restore { .. });
    if let Some(last) = record.operation.as_ref().filter(|last| is_restore && last.request == *request && last.phase == Phase::Done) {
        assessment
            .notes
            .push(format!("the same restore finished earlier, {}; this one discards the commits since then", last.when_ended()));
    }
    if request.goes_back() {
        assessment.losses.push("everything that was committed since the upgrade, and the contents of unlogged tables".to_owned());
        assessment.losses.push("any logical slots, and the positions of any subscriptions; their consumers need a new copy".to_owned());
    } else if let Some(name) = kept(record).filter(|name| parked.iter().any(|member| member.name == *name)) {
        assessment.losses.push(format!("`--go-back` to {name}"));
    }
    Operation { assessment, ..new_operation(request, coordinator, &members, record, now) }
}

/// Builds a restore rehearsal, which involves only the primary and loses no data.
fn plan_rehearsal(view: &ClusterView, config: &GlobalConfig, record: &Record, now: u64) -> Operation {
    let request = Request::rehearse();
    let coordinator = view.leader_name().map_or("", |name| name.as_str());
    let members = Vec::from_iter(view.leader_member());
    let mut operation = new_operation(&request, coordinator, &members, record, now);
    let problems = &mut operation.assessment.problems;
    *problems = find_problems(&request, view, config, coordinator, &members);
    // The client of the last operation is still polling the record.
    if let Some(last) = record.operation.as_ref().filter(|last| has_unfinished_member(last, view)) {
        problems.push(format!("a member has not finished the {} yet; wait for it", last.request));
    }
    operation
}

fn new_operation(request: &Request, coordinator: &str, members: &[&Member], record: &Record, now: u64) -> Operation {
    Operation {
        id: record.operation.as_ref().map_or(0, |last| last.id.saturating_add(1)).max(now),
        request: request.clone(),
        phase: Phase::Preparing,
        coordinator: coordinator.to_owned(),
        assessment: Assessment::default(),
        error: None,
        held_ms: None,
        ended_ms: None,
        acknowledged: false,
        members: members.iter().map(|member| (member.name.to_string(), Progress::Pending)).collect(),
        shutdown: None,
        bundle: None,
        unlogged_timeline: None,
        catch_up: CatchUp::default(),
    }
}

/// Whether `request` resumes the `last` operation instead of starting a new one. A finished restore or rehearsal is run again.
pub(super) fn resumes(request: &Request, last: &Operation, view: &ClusterView) -> bool {
    if last.request != *request || last.phase == Phase::RolledBack || last.acknowledged {
        return false;
    }
    if last.phase != Phase::Done || !matches!(request, Request::Restore { .. } | Request::Rehearse {}) {
        return true;
    }
    has_unfinished_member(last, view)
}

fn has_unfinished_member(last: &Operation, view: &ClusterView) -> bool {
    last.members().any(|(name, has_finished)| !has_finished && view.member(&name.into()).is_some())
}

fn find_problems(request: &Request, view: &ClusterView, config: &GlobalConfig, coordinator: &str, members: &[&Member]) -> Vec<String> {
    let find = |name: &str| members.iter().find(|member| member.name == name);
    let mut found = Vec::new();
    let mut refuse = |applies: bool, text: &str| found.extend(applies.then(|| text.to_owned()));
    refuse(config.pause, "the cluster is in maintenance mode; run `quoratectl resume`");
    refuse(config.standby_cluster.is_some(), "this is a standby cluster; run the command on its source, and create this cluster again");
    refuse(
        view.failover.as_ref().is_some_and(|key| !key.request.is_empty()),
        "a switchover is pending; wait for it, or cancel it with `quoratectl flush`",
    );
    if request.goes_back() {
        let kept = find(coordinator).filter(|member| is_parked(member));
        refuse(kept.is_none(), "no running agent has data that `--keep` has kept; start that member's agent, or restore a backup");
        refuse(kept.is_some_and(|member| member.record.tags.nofailover()), "the kept member has the tag `nofailover`; remove it");
        return found;
    }
    refuse(find(coordinator).is_none_or(|leader| leader.record.role() != Some(Role::Primary)), "the cluster has no primary");
    for member in members.iter().filter(|member| !member.record.is_running()) {
        refuse(true, &format!("PostgreSQL is not running on {}; wait for it, repair it, or stop its agent", member.name));
    }
    if let Some(keep) = request.kept() {
        let is_fit = keep != coordinator && find(keep).is_some_and(|member| member.record.is_running() && !member.record.tags.nostream());
        refuse(!is_fit, &format!("`--keep` needs a streaming standby, which {keep} is not"));
        for member in members.iter().filter(|member| member.name != coordinator && member.record.tags.replicatefrom() == Some(keep)) {
            refuse(true, &format!("{} streams from {keep}; keep another standby, or change its tag `replicatefrom`", member.name));
        }
        let may_confirm = |member: &&Member| member.name != keep && member.name != coordinator && !member.record.tags.nosync();
        refuse(
            is_fit && is_strict(config) && !members.iter().any(may_confirm),
            &format!("without {keep}, every commit would wait; add a standby, or turn `synchronous_mode_strict` off"),
        );
    }
    found
}

/// Returns why the prepared `operation` no longer fits the cluster. `fresh` is a new plan for the same request.
pub(super) fn outdated(operation: &Operation, fresh: &Operation) -> Option<String> {
    let names = |operation: &'_ Operation| operation.members.keys().cloned().collect::<BTreeSet<_>>();
    let changed = names(operation).symmetric_difference(&names(fresh)).next().map(|name| format!("{name} has joined or left the cluster"));
    fresh.assessment.problems.first().cloned().or(changed)
}

/// Returns the cutover from the `former` data to `data`, or the reason why it must not be committed.
pub(super) fn cutover(operation: &Operation, config: &GlobalConfig, former: &Identity, data: &Identity) -> Result<Cutover, String> {
    let mut fates = BTreeMap::from([(operation.coordinator.clone(), Fate::Installed)]);
    for (name, progress) in operation.standbys() {
        let fate = match progress {
            Progress::Linked => Fate::Installed,
            _ if operation.links(name) => Fate::Discarded,
            _ if !operation.request.is_upgrade() => Fate::SetAside,
            Progress::Stopped(_) => Fate::Kept,
            _ => return Err(format!("{name} cannot be the way back: {}", why_unfinished(progress))),
        };
        fates.insert(name.to_owned(), fate);
    }
    let linking = || operation.standbys().filter(|(name, _)| operation.links(name));
    // Roll back rather than leave a single copy of the data. A delayed standby would be behind on every attempt, so a standby that is
    // behind causes a rollback only in strict synchronous mode, where commits need it.
    let fault = linking().find(|(_, progress)| is_strict(config) || !matches!(progress, Progress::Behind(_)));
    if let Some((name, progress)) = fault.filter(|_| linking().all(|(_, progress)| *progress != Progress::Linked)) {
        return Err(format!("no standby was upgraded; {name}: {}", why_unfinished(progress)));
    }
    Ok(Cutover {
        id: operation.id,
        former_system_id: former.system_id.clone(),
        former_major: former.major,
        data: data.clone(),
        fates,
        restores: Vec::new(),
    })
}

/// Whether a member other than the coordinator has the data as of the shutdown, and is the leader or can become it.
pub(super) fn has_successor(operation: &Operation, view: &ClusterView) -> bool {
    if view.leader_name().is_some_and(|leader| *leader != *operation.coordinator) {
        return true;
    }
    let may_lead = |member: &Member| !member.record.tags.nofailover() && (view.sync.is_empty() || view.sync.lists(&member.name));
    operation.standbys().any(|(name, progress)| progress.failure().is_none() && view.member(&name.into()).is_some_and(may_lead))
}

/// Returns the restores that the record keeps once `latest` is committed.
pub(super) fn restores_with(latest: Restored, last: Option<&Cutover>) -> Vec<Restored> {
    const MAX_RESTORES: usize = 50;
    let earlier = last.map_or(&[][..], |last| &last.restores);
    [&earlier[earlier.len().saturating_sub(MAX_RESTORES - 1)..], &[latest]].concat()
}

pub(super) fn why_unfinished(progress: &Progress) -> &str {
    progress.failure().unwrap_or("its agent did not finish in time")
}

/// Returns `stored` without the standbys that lack the new data. As far as possible, a commit needs as many acknowledgements as before.
pub(super) fn sync_after(stored: &SyncRecord, coordinator: &str, cutover: &Cutover) -> SyncRecord {
    let installed = || cutover.fates.iter().filter(|(name, fate)| **fate == Fate::Installed && *name != coordinator);
    let standbys: Vec<_> =
        stored.standbys.iter().filter(|listed| installed().any(|(name, _)| listed.same_as_standby(name))).cloned().collect();
    let quorum = stored.quorum.saturating_sub((stored.standbys.len() - standbys.len()) as u64);
    SyncRecord { leader: Some(coordinator.into()), standbys, quorum }
}

/// Returns the slots to retain while their members are absent. Only members with the new data keep theirs.
pub(super) fn retained_slots(view: &ClusterView, cutover: &Cutover) -> Vec<String> {
    let installed = cutover.fates.iter().filter(|(_, fate)| **fate == Fate::Installed);
    installed.map(|(name, _)| slot_name_from_member(name)).filter(|slot| view.status.retain_slots.contains(slot)).collect()
}

fn kept(record: &Record) -> Option<&str> {
    record.cutover.as_ref()?.fates.iter().find(|(_, fate)| **fate == Fate::Kept).map(|(name, _)| name.as_str())
}

fn is_parked(member: &Member) -> bool {
    member.record.other.contains_key(FORMER_DATA)
}

fn streams(member: &Member) -> bool {
    member.record.replication_state.as_deref() == Some(STREAMING)
}

fn is_strict(config: &GlobalConfig) -> bool {
    config.synchronous_mode != SyncMode::Off && config.synchronous_mode_strict
}
