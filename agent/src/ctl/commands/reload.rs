//! `reload`: makes agents reload their configuration files.

use super::MemberFailures;
use crate::console::failure::Failure;
use crate::control::Reloaded;
use crate::ctl::context::Context;
use crate::ctl::members::{self, Action, Wanted};
use crate::ctl::render::summary;
use crate::ctl::target::{Role, Target};

/// The options of the command.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The cluster.
    pub target: Target,
    /// The member names; empty means all members.
    pub members: Vec<String>,
    /// Only members of this role.
    pub role: Role,
    /// Skip all prompts.
    pub force: bool,
}

/// Asks each member to reload.
///
/// # Errors
///
/// No member matches, the prompt is declined, or a member is unreachable. Rejections are printed and are not errors.
pub async fn run(context: &mut Context, options: Options) -> Result<(), Failure> {
    run_or_wait(context, options, false).await
}

/// Like [`run`]. With `wait`, the agents report the result, and every rejection is an error.
pub(crate) async fn run_or_wait(context: &mut Context, options: Options, wait: bool) -> Result<(), Failure> {
    let cluster = context.open(&options.target).await?;
    let groups = context.load_groups(&cluster).await?;
    let Options { members: names, role, force, .. } = &options;
    let wanted = Wanted { names, role: *role, force: *force, action: Action::Reload };
    let chosen = members::select(context, &cluster, &groups, wanted).await?;
    members::confirm(context, &chosen, options.force, Action::Reload).await?;

    let loop_wait = summary::loop_wait(&groups.first());
    let mut failures = MemberFailures::default();
    for member in chosen {
        let name = member.name.as_str();
        match context.on(&cluster).reload(&member, wait).await {
            Ok(Reloaded::Applied) if wait => context.console.line(format!("Success: reload for member {name}"))?,
            Ok(Reloaded::Applied) => context.console.line(format!("No changes to apply on member {name}"))?,
            Ok(Reloaded::Scheduled) => {
                context
                    .console
                    .line(format!("Reload request received for member {name} and will be processed within {loop_wait} seconds"))?;
            }
            Err(error) if wait => failures.fail(context, "reload", name, &error)?,
            Err(error) => failures.report(context, "reload", name, &error)?,
        }
    }
    failures.outcome()
}
