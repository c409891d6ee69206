//! Replaces running agents by their installed binary, without restarting PostgreSQL.

use std::time::Duration;

use dcs_core::model::Member;
use http::Method;

use super::agents::Answer;
use super::client::Client;
use super::error::{Error, ErrorKind};
use super::requests::Wait;
use crate::format::lenient;
use crate::format::status::Status;
use crate::node::check::Diagnostics;

/// The timeout for the new agent to respond and take over.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout of `POST /upgrade`, which waits for the check of the new binary and for one HA cycle.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// The versions of a member's agent before and after its upgrade.
#[derive(Debug)]
pub(crate) struct Upgraded {
    pub(crate) from: String,
    pub(crate) to: String,
}

impl Client {
    /// Fails if the agent of one of `members` cannot be upgraded.
    pub(crate) async fn check_agent_upgrade(&self, members: &[Member]) -> Result<(), Error> {
        self.preflight(members, Diagnostics::upgrade_obstacle).await
    }

    /// Fails if a member runs a release of Quorate that this version cannot run beside.
    pub(crate) async fn refuse_unsupported_agents(&self) -> Result<(), Error> {
        let members = self.view().await?.members;
        let statuses = futures::future::join_all(members.iter().map(|member| self.status(member))).await;
        for (member, status) in members.iter().zip(statuses) {
            if let Some(problem) = status.ok().and_then(|status| status.unsupported_release(member.name.as_str())) {
                return Err(Error::new(ErrorKind::Unsupported, problem));
            }
        }
        Ok(())
    }

    /// Upgrades the member's agent, and waits until the new one has taken over.
    pub(crate) async fn upgrade_agent(&self, member: &Member) -> Result<Upgraded, Error> {
        let (_, before) = self.health_check(member, "patroni").await?;
        self.ensure_started(member, &before).await?;
        let is_leader = self.view().await?.leader_name() == Some(&member.name);
        let response = self.call_within(REQUEST_TIMEOUT, member, Method::POST, "upgrade").await?;
        match response.status {
            202 => {}
            501 if response.text.contains("Unsupported method") => {
                return Err(Error::new(ErrorKind::Unsupported, "its agent cannot upgrade in place; restart it instead"));
            }
            _ => return Err(response.into()),
        }
        let after = Wait::new(TAKEOVER_TIMEOUT).until(async || self.takeover(member, &before, is_leader).await).await?;
        self.ensure_started(member, &after).await?;
        let version = |status: &Status| status.agent_version().unwrap_or("unknown").to_owned();
        Ok(Upgraded { from: version(&before), to: version(&after) })
    }

    /// Returns the status of the new agent, once that has taken over or has failed to start the server.
    async fn takeover(&self, member: &Member, before: &Status, is_leader: bool) -> Result<Status, Error> {
        let (_, after) = self.health_check(member, "patroni").await?;
        if after.agent_started() == before.agent_started() {
            return Err(Error::new(ErrorKind::Unfinished, "the old agent is still running; read its log"));
        }
        if after.has_failed_to_start() {
            return Ok(after);
        }
        if after.state != before.state || (is_leader && self.health_check(member, "leader").await?.0 != 200) {
            return Err(Error::new(ErrorKind::Unfinished, "the new agent has not taken over; read its log"));
        }
        Ok(after)
    }

    async fn ensure_started(&self, member: &Member, status: &Status) -> Result<(), Error> {
        if !status.has_failed_to_start() {
            return Ok(());
        }
        Err(self.with_start_failure(member, Error::new(ErrorKind::Failed, "it is in the state `start failed`")).await)
    }

    /// Requests a health check endpoint, and returns the status code and the JSON body.
    async fn health_check(&self, member: &Member, endpoint: &str) -> Result<(u16, Status), Error> {
        let Answer { status, text, .. } = self.call_within(STATUS_TIMEOUT, member, Method::GET, endpoint).await?;
        let body =
            lenient::parse(&text).ok_or_else(|| Error::new(ErrorKind::Failed, format!("its agent responds with status {status}")))?;
        Ok((status, body))
    }

    async fn call_within(&self, limit: Duration, member: &Member, method: Method, endpoint: &str) -> Result<Answer, Error> {
        let response = tokio::time::timeout(limit, self.call(member, method, Some(endpoint), None)).await;
        response.map_err(|_| Error::new(ErrorKind::Unreachable, "its agent does not respond"))?
    }
}
