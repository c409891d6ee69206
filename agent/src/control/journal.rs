//! Reads the members' journals.

use std::time::Duration;

use dcs_core::model::{Member, MemberRecord, Revision};
use serde_json::Value;

use super::agents::{self, Agents};

/// The timeout of a request.
const PATIENCE: Duration = Duration::from_secs(5);

/// The journal of a member. `endpoint` may have a query.
pub(crate) async fn read(agents: &dyn Agents, member: &Member, endpoint: &str) -> Result<Value, String> {
    let url = agents::url(member, Some(endpoint)).map_err(|unreachable| unreachable.to_string())?;
    let answer = agents::get_within(agents, &url, PATIENCE)
        .await
        .map_err(|_| format!("no response within {} seconds", PATIENCE.as_secs()))?
        .map_err(|unreachable| unreachable.to_string())?;
    let journal: Value = serde_json::from_str(&answer.text).unwrap_or_default();
    if journal["entries"].is_array() { Ok(journal) } else { Err("its agent keeps no journal".to_owned()) }
}

/// The name of the agent of the configuration file and the members that it last saw, if it belongs to the cluster `scope`.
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
