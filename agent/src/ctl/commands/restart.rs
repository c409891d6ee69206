//! `restart`: restarts PostgreSQL, immediately or at a scheduled time.

mod rolling;

use dcs_core::model::{ClusterView, Member, ScheduledTime};

use super::MemberFailures;
use crate::console::failure::Failure;
use crate::control::members::version_number;
use crate::control::{Error, Restart};
use crate::ctl::context::Context;
use crate::ctl::members::{self, Action, Wanted};
use crate::ctl::options::{RequiredCluster, Role};
use crate::ctl::time::Spaced;
use crate::ctl::zones;
use crate::format::status::config_of;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    cluster: RequiredCluster,
    /// The members; all by default
    #[arg(value_name = "MEMBER_NAMES")]
    members: Vec<String>,
    /// Restart only members with this role
    #[arg(short, long, value_enum, default_value = "any")]
    role: Role,
    /// Restart a single member only
    #[arg(long)]
    any: bool,
    /// Timestamp of a scheduled restart in unambiguous format (e.g. ISO 8601)
    #[arg(long, value_name = "TEXT")]
    scheduled: Option<String>,
    /// Restart if the PostgreSQL version is less than provided (e.g. 9.5.2)
    #[arg(long, value_name = "TEXT")]
    pg_version: Option<String>,
    /// Restart if pending
    #[arg(long)]
    pending: bool,
    /// Return error and fail over if necessary when restarting takes longer than this
    #[arg(long, value_name = "TEXT")]
    timeout: Option<String>,
    /// Restart one member at a time, wait for each to catch up, and move the primary by a switchover
    #[arg(long, conflicts_with_all = ["members", "role", "any", "scheduled"])]
    rolling: bool,
    /// Do not ask for confirmation at any point
    #[arg(long)]
    force: bool,
}

/// Asks each member to restart, one after the other.
///
/// # Errors
///
/// No member matches, the prompt is declined, or a member is unreachable. Rejections are printed and are not errors.
pub(super) async fn run(context: &mut Context, options: Options) -> Result<(), Failure> {
    if options.rolling {
        return rolling::run(context, options).await;
    }
    let cluster = context.open(&options.cluster.target()).await?;
    let groups = context.load_groups(&cluster).await?;
    let Options { members: names, role, force, .. } = &options;
    let wanted = Wanted { names, role: *role, force: *force, action: Action::Restart };
    let mut chosen = members::select(context, &cluster, &groups, wanted).await?;

    let at = scheduled_time(context, &groups.first(), &options).await?;
    if options.pending && at.is_none() {
        // The conditions of a scheduled restart are evaluated when it is due.
        chosen.retain(|member| member.record.pending_restart.is_some());
    }
    if options.any && !chosen.is_empty() {
        let one = chosen.swap_remove(fastrand::usize(..chosen.len()));
        chosen = vec![one];
    }
    confirm(context, &options, &chosen, at).await?;
    let older_than = older_than(context, &options).await?;
    if at.is_some() && config_of(&groups.first()).pause {
        return Err(Failure::error("Can't schedule restart in the paused state"));
    }

    let restart = Restart { pending: options.pending, older_than, timeout: options.timeout.clone() };
    let mut failures = MemberFailures::default();
    for member in chosen {
        let name = member.name.as_str();
        if at.is_some()
            && options.force
            && member.record.scheduled_restart.is_some()
            && let Err(error) = cluster.flush_restart(&member).await
        {
            failures.report(context, "flush scheduled restart", name, &error)?;
            if error.status.is_none() {
                continue;
            }
        }
        let request = cluster.request_restart(&member, &restart, at);
        let response = cluster.during_stop(Some(&member), request, |preparation| context.console.progress(&preparation.to_string())).await;
        match response {
            Ok(response) => {
                context
                    .console
                    .line(format!("Success: restart {}on member {name}", if response.status == 202 { "scheduled " } else { "" }))?;
                for warning in response.text.lines().skip(1) {
                    context.console.line(format!("Warning: on member {name}, {warning}"))?;
                }
            }
            Err(Error { status: Some(409), .. }) => {
                context.console.refusal(format!("Failed: another restart is already scheduled on member {name}"))?;
            }
            Err(error) => failures.report(context, "restart", name, &error)?,
        }
    }
    failures.outcome()
}

async fn scheduled_time(context: &mut Context, view: &ClusterView, options: &Options) -> Result<Option<ScheduledTime>, Failure> {
    let answer = match &options.scheduled {
        Some(scheduled) => scheduled.clone(),
        None if options.force => return Ok(None),
        None => {
            let example = context.time.next_hour();
            let question = format!("When should the restart take place (e.g. {example}) ");
            context.console.ask(&question, Some("now")).await?
        }
    };
    zones::scheduled(context, view, "restart", &answer).await
}

async fn confirm(context: &mut Context, options: &Options, chosen: &[Member], at: Option<ScheduledTime>) -> Result<(), Failure> {
    let Some(at) = at else { return members::confirm(context, chosen, options.force, Action::Restart).await };
    let question = if options.pending {
        "The nodes needing a restart will be identified at the scheduled time, and might be different from the ones \
         showing pending restart right now. Is this fine?"
            .to_owned()
    } else {
        format!("Are you sure you want to schedule restart of members {} at {}?", members::names(chosen), Spaced(at))
    };
    if options.force || context.console.confirm(&question).await? { Ok(()) } else { Err(Failure::error("Aborted scheduled restart")) }
}

/// Returns the version that the server must be older than, prompting if needed.
async fn older_than(context: &mut Context, options: &Options) -> Result<Option<String>, Failure> {
    let version = match &options.pg_version {
        Some(version) => version.clone(),
        None if options.force => return Ok(None),
        None => {
            let question = "Restart if the PostgreSQL version is less than provided (e.g. 9.5.2) ";
            context.console.ask(question, Some("")).await?
        }
    };
    if version.is_empty() {
        return Ok(None);
    }
    version_number(&version)?;
    Ok(Some(version))
}
