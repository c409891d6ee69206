//! `flush`: discards scheduled restarts or a scheduled switchover.

use super::MemberFailures;
use crate::console::failure::Failure;
use crate::control::Error;
use crate::control::handover::Flushed;
use crate::ctl::context::Context;
use crate::ctl::members::{self, Action, Wanted};
use crate::ctl::options::{RequiredCluster, Role, Target};

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    cluster: RequiredCluster,
    /// Member names, followed by what to discard: restart or switchover
    #[arg(value_name = "MEMBER_NAMES... {restart|switchover}", required = true)]
    members_and_target: Vec<String>,
    /// Flush only members with this role
    #[arg(short, long, value_enum, default_value = "any")]
    role: Role,
    /// Do not ask for confirmation at any point
    #[arg(long)]
    force: bool,
}

/// Discards the scheduled events.
///
/// # Errors
///
/// No member matches, the prompt is declined, or a member is unreachable. Rejections are printed and are not errors.
pub(super) async fn run(context: &mut Context, options: Options) -> Result<(), Failure> {
    let Some((event, names)) = options.members_and_target.split_last() else { return Ok(()) };
    match event.as_str() {
        "restart" => flush_restarts(context, &options, names).await,
        "switchover" => flush_switchover(context, &options.cluster.target()).await,
        _ => Err(Failure::Misuse(format!("Invalid value for '{{restart|switchover}}': '{event}' is not one of 'restart', 'switchover'."))),
    }
}

async fn flush_restarts(context: &mut Context, options: &Options, names: &[String]) -> Result<(), Failure> {
    const ACTION: &str = "flush scheduled restart";
    let wanted = Wanted { names, role: options.role, force: options.force, action: Action::Flush };
    let cluster = context.open(&options.cluster.target()).await?;
    let groups = context.load_groups(&cluster).await?;
    let chosen = members::select(context, &cluster, &groups, wanted).await?;
    members::confirm(context, &chosen, options.force, Action::Flush).await?;

    let mut failures = MemberFailures::default();
    for member in chosen {
        let name = member.name.as_str();
        if member.record.scheduled_restart.is_none() {
            context.console.line(format!("No scheduled restart for member {name}"))?;
            continue;
        }
        match cluster.flush_restart(&member).await {
            Ok(()) => context.console.line(format!("Success: {ACTION} for member {name}"))?,
            Err(error) => failures.report(context, ACTION, name, &error)?,
        }
    }
    failures.outcome()
}

async fn flush_switchover(context: &mut Context, target: &Target) -> Result<(), Failure> {
    let cluster = context.open_one(target).await?;
    let Context { console, time, .. } = context;
    // A closed output does not stop the request.
    let flushed = cluster.flush_switchover(|failure| match failure {
        Some((member, Error { status: Some(status), message, .. })) => {
            drop(console.line(format!("Failed: member={}, status_code={status}, ({message})", member.name)));
        }
        Some((member, reason)) => {
            tracing::warn!("{reason}");
            tracing::warn!("Member {} is not accessible", member.name);
        }
        None => {
            tracing::warn!("Failing over to DCS");
            drop(console.line(format!("{} Could not find any accessible member of cluster {}", time.event(), cluster.name)));
        }
    });
    match flushed.await? {
        Flushed::NothingScheduled => console.line("No pending scheduled switchover"),
        Flushed::ByAgent(text) => console.line(format!("Success: {text}")),
        Flushed::NotFound(text) => console.refusal(format!("Failed: {text}")),
        Flushed::InStore => Ok(()),
    }
}
