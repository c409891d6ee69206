//! `reinit`: reinitializes replicas.

use std::time::Duration;

use crate::format::status::Status;
use dcs_core::model::Member;
use tokio::time::sleep;

use super::MemberFailures;
use crate::console::failure::Failure;
use crate::control::Client;
use crate::control::members::AwaitedServer;
use crate::control::{ErrorKind, Reinitialize};
use crate::ctl::context::Context;
use crate::ctl::members::{self, Action, Wanted};
use crate::ctl::options::{RequiredCluster, Role};

/// The polling interval with `--wait`.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    cluster: RequiredCluster,
    /// The members
    #[arg(value_name = "MEMBER_NAMES")]
    members: Vec<String>,
    /// Do not ask for confirmation at any point
    #[arg(long)]
    force: bool,
    /// Get basebackup from leader
    #[arg(long)]
    from_leader: bool,
    /// Wait until reinitialization completes
    #[arg(long)]
    wait: bool,
}

/// Asks each member to reinitialize, and optionally waits.
///
/// # Errors
///
/// No member matches, the prompt is declined, a member is unreachable, or with `wait` a member fails to start its new server.
/// Rejections are printed and are not errors.
pub(super) async fn run(context: &mut Context, options: Options) -> Result<(), Failure> {
    let cluster = context.open(&options.cluster.target()).await?;
    let groups = context.load_groups(&cluster).await?;
    let wanted = Wanted { names: &options.members, role: Role::Replica, force: options.force, action: Action::Reinitialize };
    let chosen = members::select(context, &cluster, &groups, wanted).await?;
    members::confirm(context, &chosen, options.force, Action::Reinitialize).await?;

    let mut failures = MemberFailures::default();
    let mut started = Vec::new();
    for member in chosen {
        // Record the status first, because the old server can keep running for a while after the request.
        let before = if options.wait { cluster.status(&member).await.unwrap_or_default() } else { Status::default() };
        if request(context, &cluster, &member, &options, &mut failures).await? {
            started.push(AwaitedServer::new(member, &before));
        }
    }
    if options.wait {
        wait(context, &cluster, started, &mut failures).await?;
    }
    failures.outcome()
}

/// Returns whether the member has accepted the request.
async fn request(
    context: &mut Context,
    cluster: &Client,
    member: &Member,
    options: &Options,
    failures: &mut MemberFailures,
) -> Result<bool, Failure> {
    let name = member.name.as_str();
    let mut parameters = Reinitialize { force: options.force, from_leader: options.from_leader };
    while let Err(error) = cluster.request_reinitialize(member, parameters).await {
        if options.force || error.kind != ErrorKind::Busy {
            failures.report(context, "reinitialize", name, &error)?;
            return Ok(false);
        }
        context.console.line(super::rejection("reinitialize", name, &error))?;
        if !context.console.confirm("Do you want to cancel it and reinitialize anyway?").await? {
            context.console.note_refusal();
            return Ok(false);
        }
        parameters.force = true;
    }
    context.console.line(format!("Success: reinitialize for member {name}"))?;
    Ok(true)
}

async fn wait(context: &mut Context, cluster: &Client, mut busy: Vec<AwaitedServer>, failures: &mut MemberFailures) -> Result<(), Failure> {
    let mut announced = 0;
    while !busy.is_empty() {
        if busy.len() != announced {
            announced = busy.len();
            let names = Vec::from_iter(busy.iter().map(|pending| pending.member.name.as_str())).join(", ");
            context.console.line(format!("Waiting for reinitialize to complete on: {names}"))?;
        }
        sleep(POLL_INTERVAL).await;
        for mut pending in std::mem::take(&mut busy) {
            match cluster.poll_server(&mut pending, POLL_INTERVAL).await {
                Ok(true) => context.console.line(format!("Reinitialize is completed on: {}", pending.member.name))?,
                Ok(false) => busy.push(pending),
                Err(reason) => failures.fail(context, "reinitialize --wait", pending.member.name.as_str(), &reason)?,
            }
        }
    }
    Ok(())
}
