//! `upgrade-agent`: replaces each agent by its installed binary, one at a time and the leader last.

use std::time::Duration;

use dcs_core::model::Member;
use http::Method;
use serde_json::Value;

use super::await_condition;
use crate::check::Diagnostics;
use crate::console::failure::Failure;
use crate::control::{Error, ErrorKind};
use crate::ctl::context::{Cluster, Context};
use crate::ctl::members;
use crate::ctl::target::Target;
use crate::format::status_json::Status;

/// The timeout for the new agent to respond and take over.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout of `POST /upgrade`, which waits for the check of the new binary and for one HA cycle.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

/// The options of the command.
#[derive(Clone, Debug)]
pub(crate) struct Options {
    pub(crate) target: Target,
    /// The member names; empty means all members.
    pub(crate) members: Vec<String>,
    pub(crate) force: bool,
}

pub(crate) async fn run(context: &mut Context, options: Options) -> Result<(), Failure> {
    let cluster = context.open_one(&options.target).await?;
    let view = cluster.load().await?;
    if let Some(unknown) = options.members.iter().find(|name| view.member(&name.as_str().into()).is_none()) {
        return Err(Failure::error(format!("{unknown} is not a member of cluster {}", cluster.name)));
    }
    let mut chosen = view.members.clone();
    chosen.retain(|member| options.members.is_empty() || options.members.iter().any(|name| member.name == name.as_str()));
    chosen.sort_by_key(|member| view.leader_name() == Some(&member.name));
    if chosen.is_empty() {
        return Err(Failure::error(format!("{} cluster doesn't have any members", cluster.name)));
    }
    let question = format!("Are you sure you want to upgrade the agents of {}?", members::names(&chosen));
    if !options.force && !context.console.confirm(&question).await? {
        return Err(Failure::error("Aborted upgrade"));
    }
    let preflight = context.on(&cluster).preflight(&chosen, Diagnostics::upgrade_obstacle).await;
    preflight.map_err(|obstacle| Failure::error(format!("no agent was upgraded, because of {obstacle}")))?;
    for member in &chosen {
        let outcome = upgrade(context, &cluster, member).await;
        let line = outcome.map_err(|reason| Failure::error(format!("the upgrade stopped at {}: {reason}", member.name)))?;
        context.console.line(line)?;
    }
    Ok(())
}

async fn upgrade(context: &Context, cluster: &Cluster, member: &Member) -> Result<String, String> {
    let (_, before) = get(context, member, "patroni").await?;
    ensure_started(context, cluster, member, &before).await?;
    let is_leader = cluster.load().await.map_err(|failure| failure.to_string())?.leader_name() == Some(&member.name);
    let response = tokio::time::timeout(REQUEST_TIMEOUT, context.call(member, Method::POST, Some("upgrade"), None)).await;
    let response = response.map_err(|_| "its agent does not respond".to_owned())?.map_err(|error| error.to_string())?;
    match response.status {
        202 => {}
        501 if response.text.contains("Unsupported method") => {
            return Err("its agent cannot upgrade in place; restart it instead".to_owned());
        }
        status => return Err(format!("{} (status {status})", response.text)),
    }
    let after = await_condition(TAKEOVER_TIMEOUT, async || {
        let (_, after) = get(context, member, "patroni").await?;
        if after["quorate"]["started"] == before["quorate"]["started"] {
            return Err("the old agent is still running; read its log".to_owned());
        }
        if Status(&after).has_failed_to_start() {
            return Ok(after);
        }
        if after["state"] != before["state"] || (is_leader && get(context, member, "leader").await?.0 != 200) {
            return Err("the new agent has not taken over; read its log".to_owned());
        }
        Ok(after)
    })
    .await?;
    ensure_started(context, cluster, member, &after).await?;
    let version = |status: &Value| status["quorate"]["version"].as_str().unwrap_or("unknown").to_owned();
    Ok(format!("Success: upgraded the agent of {} from version {} to {}", member.name, version(&before), version(&after)))
}

async fn ensure_started(context: &Context, cluster: &Cluster, member: &Member, status: &Value) -> Result<(), String> {
    if !Status(status).has_failed_to_start() {
        return Ok(());
    }
    Err(context
        .on(cluster)
        .with_start_failure(member, Error::new(ErrorKind::Failed, "it is in the state `start failed`"))
        .await
        .to_string())
}

/// Requests a health check endpoint, and returns the status code and the JSON body.
async fn get(context: &Context, member: &Member, endpoint: &str) -> Result<(u16, Value), String> {
    let response = tokio::time::timeout(Duration::from_secs(5), context.call(member, Method::GET, Some(endpoint), None)).await;
    let response = response.map_err(|_| "its agent does not respond".to_owned())?.map_err(|error| error.to_string())?;
    Ok((response.status, serde_json::from_str(&response.text).map_err(|_| format!("its agent responds with status {}", response.status))?))
}
