//! Inspects and changes the nodes of the embedded Raft store.

mod change;
mod nodes;

pub(crate) use self::change::{Joined, Transferred};
pub(crate) use self::nodes::{RaftNodes, Seen, View, configured, members, votes};
use super::client::Client;
use super::error::Error;
use crate::format::lenient;
use crate::format::raft::Node;

impl Client {
    /// Returns the address of the Raft node in the member's agent, if it runs one.
    pub(crate) async fn raft_address(&self, member: &dcs_core::model::Member) -> Result<Option<String>, Error> {
        let response = self.call(member, http::Method::GET, Some("raft"), None).await?;
        Ok(lenient::parse(&response.text).map(|node: Node| node.address).filter(|address| !address.is_empty()))
    }
}
