//! `reinit`: reinitializes replicas.

use std::collections::BTreeMap;
use std::time::Duration;

use dcs_core::model::{Member, MemberName, ServerState};
use http::Method;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::Unanswered;
use crate::console::failure::Failure;
use crate::ctl::agents::Unreachable;
use crate::ctl::context::Context;
use crate::ctl::members::{self, Action, Wanted};
use crate::ctl::target::{Role, Target};

/// The polling interval with `--wait`.
const POLL: Duration = Duration::from_secs(2);
/// How long to keep waiting for an unreachable member.
const PATIENCE: Duration = Duration::from_secs(60);
/// The suffix of the rejection that `force` overrides.
const IN_PROGRESS: &str = " already in progress";

/// The options of the command.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The cluster.
    pub target: Target,
    /// The members. An empty list selects none.
    pub members: Vec<String>,
    /// Skip prompts, and cancel a running action.
    pub force: bool,
    /// Take the base backup from the leader.
    pub from_leader: bool,
    /// Whether to wait until it is done.
    pub wait: bool,
}

/// Asks each member to reinitialize, and optionally waits.
///
/// # Errors
///
/// No member matches, the prompt is declined, or a member is unreachable. Rejections are printed and are not errors.
pub async fn run(context: &mut Context, options: Options) -> Result<(), Failure> {
    let cluster = context.open(&options.target).await?;
    let groups = context.load_groups(&cluster).await?;
    let wanted = Wanted { names: &options.members, role: Role::Replica, force: options.force, action: Action::Reinitialize };
    let chosen = members::select(context, &cluster, &groups, wanted).await?;
    members::confirm(context, &chosen, options.force, Action::Reinitialize).await?;

    let mut unanswered = Unanswered::default();
    let mut started = Vec::new();
    for member in chosen {
        match start(context, &member, &options).await? {
            Start::Accepted => started.push(member),
            Start::Refused => {}
            Start::NoAnswer(reason) => unanswered.tell(context, "reinitialize", member.name.as_str(), &reason)?,
        }
    }
    if options.wait {
        wait(context, started, &mut unanswered).await?;
    }
    unanswered.outcome()
}

/// The result of one request.
enum Start {
    Accepted,
    Refused,
    NoAnswer(Unreachable),
}

async fn start(context: &mut Context, member: &Member, options: &Options) -> Result<Start, Failure> {
    let mut force = options.force;
    loop {
        let body = json!({ "force": force, "from_leader": options.from_leader });
        let answer = match context.call(member, Method::POST, Some("reinitialize"), Some(&body)).await {
            Ok(answer) => answer,
            Err(reason) => return Ok(Start::NoAnswer(reason)),
        };
        let name = &member.name;
        if answer.status < 400 {
            context.console.line(format!("Success: reinitialize for member {name}"))?;
            return Ok(Start::Accepted);
        }
        let refusal = format!("Failed: reinitialize for member {name}, status code={}, ({})", answer.status, answer.text);
        context.console.line(refusal)?;
        if options.force || !answer.text.ends_with(IN_PROGRESS) {
            return Ok(Start::Refused);
        }
        if !context.console.confirm("Do you want to cancel it and reinitialize anyway?").await? {
            return Ok(Start::Refused);
        }
        force = true;
    }
}

async fn wait(context: &mut Context, mut members: Vec<Member>, unanswered: &mut Unanswered) -> Result<(), Failure> {
    let mut told = 0;
    let mut silent: BTreeMap<MemberName, Instant> = BTreeMap::new();
    while !members.is_empty() {
        if members.len() != told {
            told = members.len();
            let names = members::names(&members);
            context.console.line(format!("Waiting for reinitialize to complete on: {names}"))?;
        }
        sleep(POLL).await;
        let mut still_busy = Vec::new();
        for member in members {
            match is_busy(context, &member).await {
                Ok(true) => {
                    silent.remove(&member.name);
                    still_busy.push(member);
                }
                Ok(false) => context.console.line(format!("Reinitialize is completed on: {}", member.name))?,
                // Its agent may be restarting.
                Err(_) if silent.entry(member.name.clone()).or_insert_with(Instant::now).elapsed() < PATIENCE => still_busy.push(member),
                Err(reason) => unanswered.tell(context, "reinitialize --wait", member.name.as_str(), &reason)?,
            }
        }
        members = still_busy;
    }
    Ok(())
}

/// Whether the member is still reinitializing.
async fn is_busy(context: &Context, member: &Member) -> Result<bool, Unreachable> {
    let answer = context.call(member, Method::GET, Some("patroni"), None).await?;
    let status: Value = serde_json::from_str(&answer.text).unwrap_or_default();
    let state = status.get("state").and_then(Value::as_str).ok_or_else(|| Unreachable("its response has no `state` field".to_owned()))?;
    Ok(state == ServerState::CreatingReplica.as_str())
}
