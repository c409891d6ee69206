//! Reads the members' journals.

use std::fmt;
use std::time::Duration;

use dcs_core::model::{Member, MemberRecord, Revision};
use ha_engine::decide::journal::Rule;

use super::agents::{self, Agents};
use super::preflight::printable;
use crate::format::journal::{Entry, Journal};
use crate::format::lenient;

/// The timeout of a request for a journal.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Fetches the journal of `member`. `endpoint` may include a query string.
pub(crate) async fn read(agents: &dyn Agents, member: &Member, endpoint: &str) -> Result<Journal, String> {
    let url = agents::url(member, Some(endpoint)).map_err(|unreachable| unreachable.to_string())?;
    let response = agents::get_within(agents, &url, REQUEST_TIMEOUT)
        .await
        .map_err(|_| format!("no response within {} seconds", REQUEST_TIMEOUT.as_secs()))?
        .map_err(|unreachable| unreachable.to_string())?;
    lenient::parse(&response.text).ok_or_else(|| "its agent keeps no journal".to_owned())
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
pub(super) fn last_refusal(journal: &Journal) -> Option<Refusal> {
    let last = journal.entries.iter().filter(|entry| is_about_request(entry)).max_by_key(|entry| &entry.last_time)?;
    if last.has_rule(Rule::RequestAccepted) || last.has_rule(Rule::RaceWon) {
        return None;
    }
    Some(Refusal {
        message: printable(&last.what),
        candidate: last.fact("candidate").or(last.fact("requested_candidate")).map(str::to_owned),
        candidates: last.candidates.iter().map(|candidate| printable(&format!("{}: {}", candidate.member, candidate.reason))).collect(),
        is_from_rest_api: last.has_rule(Rule::RequestRefused),
    })
}

fn is_about_request(entry: &Entry) -> bool {
    // This rule also records errors in the dynamic configuration, so the text must be checked too.
    if entry.has_rule(Rule::RequestRefused) {
        return entry.what.starts_with("rejected a ");
    }
    // Without a leader, the candidate evaluates the request during its election.
    let is_election = entry.fact("requested_candidate").is_some() || entry.has_rule(Rule::RaceWon);
    is_election || entry.rule.starts_with("request.")
}

/// Returns the name of the local agent and the members that it last saw, if that agent belongs to the cluster `scope`.
pub(crate) async fn members_of_own_agent(agents: &dyn Agents, scope: &str) -> Option<(String, Vec<Member>)> {
    let own_url = agents.own_url()?;
    let journal = read(agents, &member_at("", &own_url), "journal?limit=0").await.ok()?;
    let Journal { name: own_name, members, .. } = Some(journal).filter(|journal| journal.scope == scope)?;
    let others = members.iter().filter(|(name, _)| **name != own_name);
    let members = others.map(|(name, url)| member_at(name, url)).chain([member_at(&own_name, &own_url)]).collect();
    Some((own_name, members))
}

fn member_at(name: &str, api_url: &str) -> Member {
    let record = MemberRecord { api_url: Some(api_url.to_owned()), ..MemberRecord::default() };
    Member { name: name.into(), revision: Revision::from(0_i64), handle: None, record }
}
