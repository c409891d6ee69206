//! Explains why a node without data neither clones nor creates a cluster. The log, the journal and `quoratectl check` share the texts.

use std::collections::BTreeSet;
use std::path::Path;

use dcs_core::keys::slot_name_from_member;
use dcs_core::model::{ClusterView, Member, MemberName, Role, ServerState};

use super::publication::EMPTY_DATA;

/// The reason why an empty node waits, and the remedy.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Wait {
    /// The reason for the wait.
    pub cause: String,
    /// The action with which the operator can end the wait.
    pub remedy: String,
    /// Whether this wait also occurs during the normal first start of a cluster.
    pub is_routine: bool,
}

/// The settings of an empty node that can make it wait.
#[derive(Clone, Copy, Debug)]
pub(super) struct EmptyNode<'a> {
    pub(super) name: &'a MemberName,
    pub(super) scope: &'a str,
    pub(super) has_bootstrap: bool,
    /// The file that shows that the node has been a member.
    pub(super) member_file: Option<&'a Path>,
    pub(super) is_nofailover: bool,
    pub(super) is_paused: bool,
}

/// Returns the reason why the node with `settings` waits, if its member key in `view` shows that it is stopped and has no data.
/// Its `member_file` may show that it has been a member.
pub fn wait_of(view: &ClusterView, settings: &crate::settings::EffectiveSettings, member_file: Option<&Path>) -> Option<Wait> {
    view.member(&settings.name).filter(|member| is_stopped(member) && member.record.other.contains_key(EMPTY_DATA))?;
    let node = EmptyNode {
        name: &settings.name,
        scope: &settings.scope,
        has_bootstrap: settings.bootstrap.is_some(),
        member_file,
        is_nofailover: settings.tags.nofailover(),
        is_paused: settings.global.pause,
    };
    node.wait(view)
}

impl EmptyNode<'_> {
    /// Returns the reason for the wait, or `None` if there is a leader to clone or this node may create the cluster.
    pub(super) fn wait(self, view: &ClusterView) -> Option<Wait> {
        if self.is_paused {
            return Some(stuck("a node without data is not cloned or initialized in maintenance mode", "run `quoratectl resume`"));
        }
        if !view.is_unlocked() {
            return None;
        }
        if let Some(member) = self.others(view).find(|member| may_have_data(member)) {
            let cause = format!("there is no leader to clone, and {} may have the cluster's data", member.name);
            return Some(routine(cause, format!("if it does not become the leader, run `quoratectl why --member {}`", member.name)));
        }
        match view.initialize.as_deref() {
            None => self.wait_for_new_cluster(),
            Some("") => Some(self.wait_for_bootstrap(view)),
            Some(_) => Some(self.wait_for_data(view)),
        }
    }

    fn others(self, view: &ClusterView) -> impl Iterator<Item = &Member> {
        view.members.iter().filter(move |member| member.name != *self.name)
    }

    fn wait_for_new_cluster(self) -> Option<Wait> {
        if let Some(file) = self.member_file {
            let cause = "the store has no cluster, and a node that has been a member does not create one again";
            let remedy = format!(
                "start a member that has the data, mount its volume, or recover a backup. To create the cluster again, empty {} and \
                 restart the agent; with a `bootstrap` section, it then starts an empty database",
                file.display()
            );
            return Some(stuck(cause, remedy));
        }
        if !self.has_bootstrap {
            let cause = "the cluster does not exist yet, and a node without a `bootstrap` section does not create it";
            return Some(routine(cause, "start a member that has the data or a `bootstrap` section"));
        }
        let cause = "the cluster does not exist yet, and a node tagged `nofailover` does not create it";
        self.is_nofailover.then(|| routine(cause, "start a member that may lead, or remove the tag"))
    }

    fn wait_for_bootstrap(self, view: &ClusterView) -> Wait {
        let cause = "another member has begun to create the cluster";
        if self.others(view).any(|member| !is_stopped(member)) {
            return routine(cause, "wait for it");
        }
        routine(cause, format!("wait for it, or start its agent again. If that member is gone, {}", self.start_over_advice()))
    }

    /// Explains the wait when the store has a system identifier and no registered member has data.
    fn wait_for_data(self, view: &ClusterView) -> Wait {
        const WAS_INITIALIZED: &str = "the store shows that the cluster was initialized before";
        let absent = Vec::from_iter(self.absent_members(view)).join(", ");
        if absent.is_empty() {
            let cause = format!("{WAS_INITIALIZED}, but no running member has data, so there is nothing to clone");
            return stuck(
                cause,
                format!(
                    "start a member that has the data, mount its volume, or restore a backup. If all data is gone, {}",
                    self.start_over_advice()
                ),
            );
        }
        let cause = format!("{WAS_INITIALIZED}, and the members that may have its data are down: {absent}");
        stuck(cause, "start their agents, or restore a backup into the data directory of one member")
    }

    fn start_over_advice(self) -> String {
        let condition = self.member_file.map(|file| format!(" once you have emptied {}", file.display())).unwrap_or_default();
        format!("`quoratectl remove {}` deletes the cluster's keys, and the nodes then start a new, empty database{condition}", self.scope)
    }

    /// Returns the members that other keys name but that have no member key. `/status` has only their slot names.
    fn absent_members(self, view: &ClusterView) -> BTreeSet<String> {
        let sync = &view.sync.record;
        let synchronous = sync.leader.iter().chain(&sync.standbys).map(MemberName::as_str).filter(|name| *name != "*");
        let failsafe = view.failsafe.iter().filter_map(|map| map.as_object()).flat_map(|map| map.keys().map(String::as_str));
        let last_promoted = view.history.as_ref().and_then(|history| history.lines.last()?.new_leader.as_deref());
        let named = Vec::from_iter(synchronous.chain(failsafe).chain(last_promoted));

        let present = view.members.iter().map(|member| &member.name).chain([self.name]);
        let mut seen: BTreeSet<String> = present.map(|name| slot_name_from_member(name.as_str())).collect();
        let remembered = named.into_iter().chain(view.status.retain_slots.iter().map(String::as_str));
        remembered.filter(|name| seen.insert(slot_name_from_member(name))).map(str::to_owned).collect()
    }
}

/// Whether `member` may have data. A Quorate agent with an unreadable data directory is `uninitialized` too, but does not publish
/// [`EMPTY_DATA`]. Patroni never publishes it.
fn may_have_data(member: &Member) -> bool {
    let is_uninitialized = member.record.role() == Some(Role::Uninitialized);
    !is_uninitialized || (is_stopped(member) && !member.record.other.contains_key(EMPTY_DATA))
}

fn is_stopped(member: &Member) -> bool {
    member.record.state.as_deref() == Some(ServerState::Stopped.as_str())
}

fn routine(cause: impl Into<String>, remedy: impl Into<String>) -> Wait {
    Wait { cause: cause.into(), remedy: remedy.into(), is_routine: true }
}

fn stuck(cause: impl Into<String>, remedy: impl Into<String>) -> Wait {
    Wait { is_routine: false, ..routine(cause, remedy) }
}
