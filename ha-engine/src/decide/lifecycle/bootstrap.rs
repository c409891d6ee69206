//! Rules for an empty data directory and for a bootstrap in progress.

use std::time::Duration;

use dcs_core::model::{ClusterView, Member, Role, ServerState, Timeline};
use dcs_core::{InitializeWrite, Moment};

use crate::decide::cycle::{Cycle, Outcome};
use crate::decide::empty_node::EmptyNode;
use crate::decide::fencing::watchdog;
use crate::decide::journal::{Record, Rule};
use crate::decide::limits::ELECTION_RETRY_INTERVAL;
use crate::decide::state::action::{Ask, AtExit, Command, ExitReason, Task};
use crate::decide::state::memory::Critical;
use crate::decide::sync;
use crate::decide::upstream::{self, clone_node, random_index};
use crate::types::observation::{DataDir, Postmaster};
use crate::types::server::{CallbackEvent, CloneSource};

/// How long a bootstrap waits for a node of an embedded store to register. That node may be in another cluster, or be an older witness.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(60);

/// Handles a missing or incomplete data directory. Releases the lock if this node holds it.
pub(crate) fn without_data(c: &mut Cycle<'_>) -> Outcome {
    c.set_role(Role::Uninitialized);
    if matches!(c.obs.server.postmaster, Postmaster::Running { .. }) {
        c.push(Command::StopImmediately);
    }
    watchdog::disarm(c);
    let holds_lock = c.lock_is_mine();
    if let DataDir::Inaccessible(error) = &c.obs.server.data_dir {
        if holds_lock {
            c.release_lock();
            return Ok(
                c.note_status(Rule::ReleaseNoData, "released leader key voluntarily as data dir not accessible and currently leader")
            );
        }
        return Ok(format!("data directory is not accessible: {error}"));
    }
    if holds_lock {
        c.release_lock();
        return Ok(c.note_status(Rule::ReleaseNoData, "released leader key voluntarily as data dir empty and currently leader"));
    }
    if c.paused() {
        explain_wait(c);
        return Ok("running with empty data directory".to_owned());
    }
    bootstrap_or_clone(c)
}

/// Records why this node waits, and logs the reason when it changes. The status lines match Patroni's, and give no reason.
fn explain_wait(c: &mut Cycle<'_>) {
    let node = EmptyNode {
        name: c.me(),
        scope: &c.obs.scope,
        has_bootstrap: c.obs.may_bootstrap,
        member_file: c.obs.member_file.as_deref(),
        is_nofailover: c.obs.tags.nofailover(),
        is_paused: c.paused(),
    };
    let Some(wait) = node.wait(&c.view) else { return };
    let line = format!("this node has no data and waits: {}; {}", wait.cause, wait.remedy);
    c.note(Record::new(Rule::CloneWaits, wait.cause).fact("remedy", wait.remedy));
    if c.state.server.logged_wait.as_ref() == Some(&line) {
        return;
    }
    c.state.server.logged_wait = Some(line.clone());
    if wait.is_routine { c.info(line) } else { c.warn(line) }
}

/// Fills the data directory by bootstrapping or cloning.
fn bootstrap_or_clone(c: &mut Cycle<'_>) -> Outcome {
    let claimed = has_claimed(c);
    if c.view.is_unlocked() && (c.view.initialize.is_none() || claimed) && may_create_cluster(c) {
        if claimed {
            c.info("the previous agent was killed during bootstrap: bootstrapping again");
        } else if let Some(why) = existing_cluster(c) {
            c.watch_members = true;
            c.wake_at(c.now.moment + ELECTION_RETRY_INTERVAL);
            return Ok(c.note_status(Rule::CloneWaits, format!("not bootstrapping a new cluster: {why}")));
        } else if !c.try_write(Ask::ClaimBootstrap)? {
            return Ok(c.note_status(Rule::BootstrapElsewhere, "failed to acquire initialize lock"));
        }
        c.state.server.bootstrapping = true;
        c.state.server.critical = Critical::Pending;
        if let Some(section) = &c.cfg.standby_cluster {
            let follow = upstream::plan_of_remote(section, Role::StandbyLeader, c.obs.use_slots);
            let source = CloneSource { node: follow.upstream.clone(), methods: Vec::new(), fast_checkpoint: false };
            c.task = Some(Task::BootstrapStandbyLeader { source, follow });
            return Ok("trying to bootstrap a new standby leader".to_owned());
        }
        c.task = Some(Task::Bootstrap);
        return Ok(c.note_status(Rule::Bootstrap, "trying to bootstrap a new cluster"));
    }
    if let Some(due) = c.state.repair.retry.delayed_until(c.now.moment) {
        c.wake_at(due);
        return Ok(
            c.note_status(Rule::CloneWaits, "the last clone has failed: retrying with backoff, or at once after `quoratectl reinit`")
        );
    }
    if let Some((source, from)) = clone_member(c) {
        c.state.server.logged_wait = None;
        if is_being_promoted(c, &source) {
            c.watch_members = true;
            return Ok(c.note_status(Rule::CloneWaits, "waiting for the leader's promotion before cloning it"));
        }
        let name = format!("bootstrap {from}");
        let task = Task::Clone { name, source, follow: upstream::plan(c) };
        c.task = Some(task);
        return Ok(c.note_status(Rule::Clone, format!("trying to bootstrap {from}")));
    }
    let bootstrap_elsewhere = c.view.initialize.as_deref() == Some("");
    // The restored backup would take the lock of the empty store.
    let would_recreate_cluster = c.obs.member_file.is_some() && c.view.initialize.is_none();
    if c.obs.has_leaderless_method && !bootstrap_elsewhere && !would_recreate_cluster {
        let task = Task::Clone {
            name: "bootstrap (without leader)".to_owned(),
            // The remote member of a standby cluster is available even without a leader.
            source: CloneSource {
                node: c.cfg.standby_cluster.as_ref().and_then(upstream::remote_member),
                methods: Vec::new(),
                fast_checkpoint: false,
            },
            follow: upstream::plan(c),
        };
        c.task = Some(task);
        return Ok(c.note_status(Rule::Clone, "trying to bootstrap (without leader)"));
    }
    explain_wait(c);
    let awaited_role = if c.cfg.standby_cluster.is_some() { "standby_leader" } else { "leader" };
    Ok(c.note_status(Rule::CloneWaits, format!("waiting for {awaited_role} to bootstrap")))
}

/// Whether this node may create a cluster if the store has none.
fn may_create_cluster(c: &Cycle<'_>) -> bool {
    if !c.obs.may_bootstrap || c.obs.tags.nofailover() {
        return false;
    }
    // Clients would commit to an empty database with the passwords and addresses of the former one.
    if c.obs.member_file.is_some() {
        return false;
    }
    // An incomplete base backup proves that a cluster exists, except in a standby cluster, which bootstraps from one.
    c.obs.server.data_dir == DataDir::Empty || c.cfg.standby_cluster.is_some()
}

/// Returns the reason why a cluster may exist although `/initialize` is missing. A new cluster would accept writes, and the old members
/// would exit.
fn existing_cluster(c: &Cycle<'_>) -> Option<String> {
    let others = || c.view.members.iter().filter(|member| member.name != *c.me());
    let has_data =
        |member: &&Member| member.record.xlog_location.is_some() || member.record.role().is_some_and(|role| role != Role::Uninitialized);
    if let Some(member) = others().find(has_data) {
        return Some(format!("{} has a data directory", member.name));
    }
    let is_within = |since: Option<Moment>, span: Duration| since.is_some_and(|at| c.now.moment < at + span);
    if c.obs.store_hosts > others().count() + 1 && is_within(c.state.cluster.store_reached_at, REGISTRATION_TIMEOUT) {
        return Some("a Raft partner has not registered yet, and may have data".to_owned());
    }
    let has_seen_leader = c.state.cluster.last_locked_view.as_ref().is_some_and(|view| !view.is_unlocked());
    if has_seen_leader && is_within(c.state.cluster.store_reached_at, c.cfg.ttl) {
        return Some("this node has seen a leader, and the members may not have registered again yet".to_owned());
    }
    is_within(c.state.rollback.detected_at, c.cfg.ttl).then(|| "the store was rolled back, and its members may return".to_owned())
}

/// Whether the bootstrap claim in the store belongs to a killed agent of this node.
fn has_claimed(c: &Cycle<'_>) -> bool {
    let has_begun = c.obs.server.unfinished || c.obs.server.data_dir == DataDir::HalfCopy;
    has_begun && c.view.initialize.as_deref() == Some("") && !is_another_member_active(c)
}

/// Whether another member is not stopped, and so may be running the bootstrap.
fn is_another_member_active(c: &Cycle<'_>) -> bool {
    let is_stopped = |member: &Member| member.record.state.as_deref() == Some(ServerState::Stopped.as_str());
    c.view.members.iter().any(|member| member.name != *c.me() && !is_stopped(member))
}

/// Undoes a bootstrap whose agent was killed: without its users no replica could join. Returns a status line if the cycle ends here.
pub(crate) fn undo_unfinished(c: &mut Cycle<'_>) -> Option<String> {
    // Patroni adopts such a cluster as it is. The store then has its system identifier.
    let in_use = c.lock_is_mine() || c.view.system_id().is_some_and(|stored| c.obs.server.system_id.as_ref() == Some(&stored));
    if !c.obs.server.unfinished || in_use || c.paused() {
        return None;
    }
    c.error("the previous agent was killed during bootstrap: moving the incomplete data directory aside");
    // The next start uses the configuration file again, not the settings saved with the data.
    Some(abort_bootstrap(c))
}

/// Returns the clone source and its description for the log.
fn clone_member(c: &Cycle<'_>) -> Option<(CloneSource, String)> {
    let (node, is_leader) = clone_node(&c.view, c.me(), c.state.sites.own.as_deref(), random_index(c))?;
    let from = format!("from {} '{}'", if is_leader { "leader" } else { "replica" }, node.name);
    let source = CloneSource { node: Some(node), methods: Vec::new(), fast_checkpoint: is_brand_new(&c.view) };
    Some((source, from))
}

/// Whether `source` is a leader that is being promoted. PostgreSQL rejects a base backup during which its source was promoted, but only
/// after it has sent all files.
fn is_being_promoted(c: &Cycle<'_>, source: &CloneSource) -> bool {
    let Some(leader) = c.view.leader_member() else { return false };
    let is_source = source.node.as_ref().is_some_and(|node| node.name == leader.name.as_str());
    let is_standby = matches!(leader.record.role(), Some(Role::Replica | Role::Promoted));
    is_source && is_standby && c.cfg.standby_cluster.is_none()
}

/// Whether the cluster is on timeline 1 without streaming replicas, so that a fast checkpoint is harmless.
fn is_brand_new(view: &ClusterView) -> bool {
    let first_timeline = match view.leader_member().and_then(|leader| leader.record.timeline) {
        Some(timeline) => timeline == Timeline(1),
        // After a bootstrap, the lock appears before the leader's timeline does. Every promotion leaves a history.
        None => view.history.as_ref().is_none_or(|history| history.cluster_timeline() == Some(Timeline(1))),
    };
    first_timeline && view.members.iter().all(|member| member.record.replication_state.is_none())
}

/// Continues a bootstrap in progress on this node.
pub(crate) fn in_progress(c: &mut Cycle<'_>) -> Outcome {
    if !c.obs.server.postmaster.is_running() || c.state.server.critical == Critical::Done(false) {
        return Ok(abort_bootstrap(c));
    }
    match c.state.server.critical {
        Critical::Done(true) => {}
        _ if c.is_primary() => {
            c.set_role(Role::Primary);
            return Ok(match c.obs.task {
                Some(_) => "running post_bootstrap".to_owned(),
                None => {
                    c.task = Some(Task::PostBootstrap);
                    c.note_status(Rule::Bootstrap, "running post_bootstrap")
                }
            });
        }
        _ => return Ok("waiting for end of recovery after bootstrap".to_owned()),
    }
    let Some(system_id) = c.obs.server.system_id.clone() else {
        c.error("the new cluster's system identifier cannot be read");
        return Ok(abort_bootstrap(c));
    };
    // The store was wiped and another node bootstrapped first. Taking its lock would lose its clients' writes.
    if another_node_leads(c) || c.view.system_id().is_some_and(|stored| stored != system_id) {
        c.error("cancelling bootstrap: another node has initialized the cluster in the meantime");
        return Ok(abort_bootstrap(c));
    }
    // A standby leader accepts no writes, so it needs no watchdog.
    if c.role() != Role::StandbyLeader && !watchdog::is_armed(c)? {
        c.error("Cancelling bootstrap because watchdog activation failed");
        return Ok(abort_bootstrap(c));
    }
    if !c.acquire(Ask::TakeLock)? {
        c.error("cancelling bootstrap: another node has taken the leader lock");
        return Ok(abort_bootstrap(c));
    }
    sync::begin(c)?;
    c.state.server.bootstrapping = false;
    c.state.server.critical = Critical::Idle;
    c.state.server.managed = true;
    c.push(Command::WriteInitialize(InitializeWrite::Overwrite, system_id));
    c.push(Command::WriteConfig);
    if c.role() != Role::StandbyLeader {
        // A standby leader has already run its `on_start` callback.
        c.push(Command::Call(CallbackEvent::Start));
        c.push(Command::CheckpointAfterPromotion);
    }
    c.push(Command::TouchMember);
    Ok(c.note_status(Rule::BootstrapDone, "initialized a new cluster"))
}

fn another_node_leads(c: &Cycle<'_>) -> bool {
    c.view.leader_name().is_some_and(|leader| leader != c.me())
}

fn abort_bootstrap(c: &mut Cycle<'_>) -> String {
    // If the store has a valid identifier or another leader, `/initialize` belongs to a node that bootstrapped first.
    let taken = c.view.system_id().is_some() || another_node_leads(c);
    if !taken && (c.state.server.bootstrapping || has_claimed(c)) {
        c.info("removing initialize key after failed attempt to bootstrap the cluster");
        c.push(Command::CancelInitialize);
    }
    c.push(Command::StopImmediately);
    c.push(Command::MoveDataDirectoryAside);
    let message = "Failed to bootstrap cluster".to_owned();
    c.push(Command::Exit(ExitReason { message: message.clone(), postgres: AtExit::IsStopped }));
    c.note_status(Rule::BootstrapFailed, message)
}

/// Restores `/initialize` and `/config` if the store has lost them. Runs on the leader.
pub(crate) fn repair_store(c: &mut Cycle<'_>) {
    if c.view.system_id().is_none()
        && let Some(system_id) = c.obs.server.system_id.clone()
    {
        let how = match c.view.initialize {
            None => InitializeWrite::CreateOnly,
            Some(_) => InitializeWrite::Overwrite,
        };
        c.push(Command::WriteInitialize(how, system_id));
        c.note_status(Rule::StoreRepaired, "restoring the cluster's system identifier, which the store had lost");
    }
    if !c.view.config.as_ref().is_some_and(dcs_core::model::DynamicConfig::is_usable) {
        c.push(Command::WriteConfig);
        c.note_status(Rule::StoreRepaired, "restoring the dynamic configuration, which the store had lost");
    }
}
