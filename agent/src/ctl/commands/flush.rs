//! `flush`: discards scheduled restarts or a scheduled switchover.

use dcs_core::model::{FailoverKey, FailoverRequest};
use http::Method;

use super::MemberFailures;
use crate::console::failure::Failure;
use crate::ctl::context::Context;
use crate::ctl::members::{self, Action, Wanted};
use crate::ctl::target::{Role, Target};

/// The kind of scheduled event to discard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum What {
    /// The scheduled restarts of members.
    #[default]
    Restart,
    /// The cluster's scheduled switchover.
    Switchover,
}

impl What {
    /// Parses the command-line argument.
    pub fn from_word(word: &str) -> Option<Self> {
        match word {
            "restart" => Some(Self::Restart),
            "switchover" => Some(Self::Switchover),
            _ => None,
        }
    }
}

/// The options of the command.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The cluster.
    pub target: Target,
    /// The member names; empty means all members.
    pub members: Vec<String>,
    /// The kind of scheduled event to discard.
    pub what: What,
    /// Only members of this role.
    pub role: Role,
    /// Skip all prompts.
    pub force: bool,
}

/// Discards the scheduled events.
///
/// # Errors
///
/// No member matches, the prompt is declined, or a member is unreachable. Rejections are printed and are not errors.
pub async fn run(context: &mut Context, options: Options) -> Result<(), Failure> {
    match options.what {
        What::Restart => flush_restarts(context, &options).await,
        What::Switchover => flush_switchover(context, &options.target).await,
    }
}

async fn flush_restarts(context: &mut Context, options: &Options) -> Result<(), Failure> {
    const ACTION: &str = "flush scheduled restart";
    let wanted = Wanted { names: &options.members, role: options.role, force: options.force, action: Action::Flush };
    let cluster = context.open(&options.target).await?;
    let groups = context.load_groups(&cluster).await?;
    let chosen = members::select(context, &cluster, &groups, wanted).await?;
    members::confirm(context, &chosen, options.force, Action::Flush).await?;

    let mut failures = MemberFailures::default();
    for member in chosen {
        let name = member.name.as_str();
        let line = if member.record.scheduled_restart.is_none() {
            format!("No scheduled restart for member {name}")
        } else {
            match context.call(&member, Method::DELETE, Some("restart"), None).await {
                Ok(response) if response.status < 400 => format!("Success: {ACTION} for member {name}"),
                Ok(response) => {
                    failures.report(context, ACTION, name, &response.into())?;
                    continue;
                }
                Err(reason) => {
                    failures.fail(context, ACTION, name, &reason)?;
                    continue;
                }
            }
        };
        context.console.line(line)?;
    }
    failures.outcome()
}

async fn flush_switchover(context: &mut Context, target: &Target) -> Result<(), Failure> {
    let cluster = context.open_one(target).await?;
    let view = cluster.load().await?;
    let scheduled = view.failover.as_ref().filter(|failover| failover.request.scheduled_at.is_some());
    let Some(FailoverKey { revision, .. }) = scheduled else {
        return context.console.line("No pending scheduled switchover");
    };
    for member in members::leader_first(&view) {
        match context.call(&member, Method::DELETE, Some("switchover"), None).await {
            Ok(response) if response.status == 200 => return context.console.line(format!("Success: {}", response.text)),
            Ok(response) if response.status == 404 => return context.console.refusal(format!("Failed: {}", response.text)),
            Ok(response) => {
                context.console.line(format!("Failed: member={}, status_code={}, ({})", member.name, response.status, response.text))?
            }
            Err(reason) => {
                tracing::warn!("{reason}");
                tracing::warn!("Member {} is not accessible", member.name);
            }
        }
    }
    tracing::warn!("Failing over to DCS");
    let now = context.time.event();
    context.console.line(format!("{now} Could not find any accessible member of cluster {}", cluster.name))?;
    let empty_request = FailoverRequest::default();
    let written = cluster.dcs.set_failover(&empty_request, Some(revision), cluster.deadline()).await;
    match written.map_err(|error| cluster.unusable(&error))? {
        dcs_core::Write::Applied(_) => Ok(()),
        dcs_core::Write::Refused => Err(Failure::error("The scheduled switchover was changed in the meantime")),
    }
}
