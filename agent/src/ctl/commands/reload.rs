//! `reload`: makes agents reload their configuration files.

use super::MemberFailures;
use crate::console::failure::Failure;
use crate::control::Reloaded;
use crate::control::requests::loop_wait;
use crate::ctl::context::Context;
use crate::ctl::members::{self, Action, Wanted};
use crate::ctl::options::{RequiredCluster, Role};

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    cluster: RequiredCluster,
    /// The members; all by default
    #[arg(value_name = "MEMBER_NAMES")]
    members: Vec<String>,
    /// Reload only members with this role
    #[arg(short, long, value_enum, default_value = "any")]
    role: Role,
    /// Wait for the result, and fail if a member cannot apply its files
    #[arg(long)]
    wait: bool,
    /// Do not ask for confirmation at any point
    #[arg(long)]
    force: bool,
}

/// Asks each member to reload.
///
/// # Errors
///
/// No member matches, the prompt is declined, or a member is unreachable. Rejections are errors only with `--wait`.
pub(super) async fn run(context: &mut Context, options: Options) -> Result<(), Failure> {
    let cluster = context.open(&options.cluster.target()).await?;
    let groups = context.load_groups(&cluster).await?;
    let Options { members: names, role, force, .. } = &options;
    let wanted = Wanted { names, role: *role, force: *force, action: Action::Reload };
    let chosen = members::select(context, &cluster, &groups, wanted).await?;
    members::confirm(context, &chosen, options.force, Action::Reload).await?;

    let (loop_wait, wait) = (loop_wait(&groups.first()), options.wait);
    let mut failures = MemberFailures::default();
    for member in chosen {
        let name = member.name.as_str();
        match cluster.request_reload(&member, wait).await {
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
