//! Selects the members that a command applies to.

use std::collections::BTreeSet;

use dcs_core::model::{ClusterView, Member};

use super::context::Context;
use super::groups::Groups;
use super::options::Role;
use crate::console::failure::Failure;
use crate::control::Client;
use crate::control::requests::leader;

/// Returns the members with `role` in all groups, in group order.
pub(super) fn of_role_anywhere(groups: &Groups, role: Role) -> Vec<Member> {
    groups.views.values().flat_map(|view| of_role(view, role)).collect()
}

/// Returns the members with `role`.
pub(super) fn of_role(view: &ClusterView, role: Role) -> Vec<Member> {
    let leader = leader(view);
    let published = leader.as_ref().and_then(|leader| leader.record.role.as_deref());
    match role {
        Role::Leader => leader.into_iter().collect(),
        Role::Primary if published == Some("standby_leader") => Vec::new(),
        Role::StandbyLeader if matches!(published, Some("primary" | "master")) => Vec::new(),
        Role::Primary | Role::StandbyLeader => leader.into_iter().collect(),
        Role::Replica | Role::Standby => view.members.iter().filter(|member| Some(&member.name) != view.leader_name()).cloned().collect(),
        Role::Any => view.members.clone(),
    }
}

/// Returns the first member with the given role or name, by default the leader.
///
/// # Errors
///
/// Role and name are both given.
pub(super) fn first(groups: &Groups, role: Option<Role>, name: Option<&str>) -> Result<Option<Member>, Failure> {
    let candidates = match (role, name) {
        (Some(_), Some(_)) => return Err(Failure::error("--role and --member are mutually exclusive options")),
        (None, Some(_)) => of_role_anywhere(groups, Role::Any),
        (role, None) => of_role_anywhere(groups, role.unwrap_or(Role::Leader)),
    };
    Ok(candidates.into_iter().find(|member| name.is_none_or(|name| member.name == name)))
}

/// The action for which members are selected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Reloading the configuration files.
    Reload,
    /// Restarting PostgreSQL.
    Restart,
    /// Reinitializing. An empty selection never means all members.
    Reinitialize,
    /// Discarding a scheduled restart.
    Flush,
}

impl Action {
    /// Returns the action's verb, for messages.
    pub(super) fn word(self) -> &'static str {
        match self {
            Self::Reload => "reload",
            Self::Restart => "restart",
            Self::Reinitialize => "reinitialize",
            Self::Flush => "flush",
        }
    }
}

/// The member selection from the command line.
#[derive(Clone, Copy, Debug)]
pub(super) struct Wanted<'a> {
    /// The member names; empty means all members.
    pub names: &'a [String],
    /// The required role.
    pub role: Role,
    /// Skip all prompts.
    pub force: bool,
    /// The action to perform on the members.
    pub action: Action,
}

/// Prints the member table and returns the selected members.
///
/// # Errors
///
/// No member matches.
pub(super) async fn select(context: &mut Context, cluster: &Client, groups: &Groups, wanted: Wanted<'_>) -> Result<Vec<Member>, Failure> {
    let mut members = of_role_anywhere(groups, wanted.role);
    if wanted.names.is_empty() && members.is_empty() {
        return Err(Failure::error(format!("{} cluster doesn't have any members", cluster.name)));
    }
    context.show_members(cluster, groups)?;

    if !wanted.names.is_empty() {
        let names: BTreeSet<&str> = wanted.names.iter().map(String::as_str).collect();
        members.retain(|member| names.contains(member.name.as_str()));
        if members.is_empty() {
            let role = match wanted.action {
                Action::Reinitialize => "replica".to_owned(),
                _ => format!("'{}'", wanted.role.word()),
            };
            return Err(Failure::error(format!("No {role} among provided members")));
        }
        return Ok(members);
    }
    if wanted.action != Action::Reinitialize {
        return Ok(members);
    }
    if wanted.force {
        return Ok(Vec::new());
    }
    let question = format!("Which member do you want to reinitialize [{}]?", names(&members));
    let answer = context.console.ask(&question, Some("")).await?;
    members.retain(|member| member.name == answer.as_str());
    if members.is_empty() {
        return Err(Failure::error(format!("{answer} is not a member of cluster")));
    }
    Ok(members)
}

/// Asks for confirmation, unless forced.
///
/// # Errors
///
/// The user declines.
pub(super) async fn confirm(context: &mut Context, members: &[Member], force: bool, action: Action) -> Result<(), Failure> {
    let question = format!("Are you sure you want to {} members {}?", action.word(), names(members));
    if force || context.console.confirm(&question).await? { Ok(()) } else { Err(Failure::error(format!("Aborted {}", action.word()))) }
}

/// Returns the member names as shown in prompts: `a, b`.
pub(super) fn names(members: &[Member]) -> String {
    members.iter().map(|member| member.name.as_str()).collect::<Vec<_>>().join(", ")
}
