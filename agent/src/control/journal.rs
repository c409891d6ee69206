//! Reads the members' journals.

use std::fmt;
use std::time::Duration;

use dcs_core::model::{Member, MemberRecord, Revision};
use ha_engine::decide::journal::Rule;
use serde_json::Value;

use super::agents::{self, Agents};
use super::preflight::printable;

/// The timeout of a request for a journal.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Fetches the journal of `member`. `endpoint` may include a query string.
pub(crate) async fn read(agents: &dyn Agents, member: &Member, endpoint: &str) -> Result<Value, String> {
    let url = agents::url(member, Some(endpoint)).map_err(|unreachable| unreachable.to_string())?;
    let response = agents::get_within(agents, &url, REQUEST_TIMEOUT)
        .await
        .map_err(|_| format!("no response within {} seconds", REQUEST_TIMEOUT.as_secs()))?
        .map_err(|unreachable| unreachable.to_string())?;
    let journal: Value = serde_json::from_str(&response.text).unwrap_or_default();
    if journal["entries"].is_array() { Ok(journal) } else { Err("its agent keeps no journal".to_owned()) }
}

/// A journal entry about a switchover or failover that did not take place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Refusal {
    pub(super) message: String,
    /// The candidate that the request named.
    pub(super) candidate: Option<String>,
    /// The verdict on each member that was considered.
    pub(super) candidates: Vec<String>,
    /// Whether the request was refused before it reached the store.
    pub(super) is_from_rest_api: bool,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        if self.candidates.is_empty() { Ok(()) } else { write!(f, " ({})", self.candidates.join("; ")) }
    }
}

/// Returns the latest entry of `journal` about a switchover or failover request, if that entry is a refusal.
pub(super) fn last_refusal(journal: &Value) -> Option<Refusal> {
    // A repeated entry keeps its position and only updates `last_time`, so the last entry need not be the latest.
    let entries = journal["entries"].as_array()?.iter();
    let last = entries.filter(|entry| is_about_request(entry)).max_by_key(|entry| entry["last_time"].as_str())?;
    if last["rule"] == Rule::RequestAccepted.name() || last["rule"] == Rule::RaceWon.name() {
        return None;
    }
    let verdict = |candidate: &Value| Some(printable(&format!("{}: {}", candidate["member"].as_str()?, candidate["reason"].as_str()?)));
    let facts = &last["facts"];
    Some(Refusal {
        message: printable(last["what"].as_str()?),
        candidate: facts["candidate"].as_str().or(facts["requested_candidate"].as_str()).map(str::to_owned),
        candidates: last["candidates"].as_array().into_iter().flatten().filter_map(verdict).collect(),
        is_from_rest_api: last["rule"] == Rule::RequestRefused.name(),
    })
}

fn is_about_request(entry: &Value) -> bool {
    // This rule also records errors in the dynamic configuration, so the text must be checked too.
    if entry["rule"] == Rule::RequestRefused.name() {
        return entry["what"].as_str().is_some_and(|what| what.starts_with("rejected a "));
    }
    // Without a leader, the candidate evaluates the request during its election.
    let is_election = entry["facts"]["requested_candidate"].is_string() || entry["rule"] == Rule::RaceWon.name();
    is_election || entry["rule"].as_str().is_some_and(|rule| rule.starts_with("request."))
}

/// Returns the name of the local agent and the members that it last saw, if that agent belongs to the cluster `scope`.
pub(crate) async fn members_of_own_agent(agents: &dyn Agents, scope: &str) -> Option<(String, Vec<Member>)> {
    let own_url = agents.own_url()?;
    let journal = read(agents, &member_at("", &own_url), "journal?limit=0").await.ok()?;
    let own_name = journal["name"].as_str().filter(|_| journal["scope"] == scope)?;
    let others = journal["members"].as_object().into_iter().flatten().filter(|(name, _)| *name != own_name);
    let members = others.filter_map(|(name, url)| Some(member_at(name, url.as_str()?))).chain([member_at(own_name, &own_url)]);
    Some((own_name.to_owned(), members.collect()))
}

fn member_at(name: &str, api_url: &str) -> Member {
    let record = MemberRecord { api_url: Some(api_url.to_owned()), ..MemberRecord::default() };
    Member { name: name.into(), revision: Revision::from(0_i64), handle: None, record }
}
