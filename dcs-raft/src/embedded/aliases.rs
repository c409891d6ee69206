//! Keeps the member list at one entry per node when a node is known under several addresses.
//!
//! The replica does no I/O and compares addresses as text. This module resolves and queries addresses, and turns the result
//! into ordinary `Join` and `Remove` requests, which leaders of every version understand.
//!
//! A node that is down cannot report its id, so its names are compared by the addresses they resolve to. Two names that resolve differently
//! get two placeholders, and the spare one is removed when the node responds at both.

use std::time::Duration;

use dcs_core::Deadline;
use futures::future::join_all;

use super::discover::QUERY_TIMEOUT;
use super::{Membership, Shared};
use crate::identity::NodeId;
use crate::message::{Request, Response};
use crate::status::{PeerStatus, Status};
use crate::transport::{Address, Endpoint};

/// The maximum delay that lookups add to a request. The joining node waits [`QUERY_TIMEOUT`] in total.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

impl Shared {
    /// Serves `Join`. If the new node replaces a placeholder or a lost node that is listed under another spelling, that
    /// entry first gets the new spelling, so that the leader swaps the two voters in one step.
    pub(super) async fn admit(&self, member: &Membership, id: NodeId, address: String) -> Response {
        let is_listed = member.driver.members().values().any(|known| known.id == id || known.address == address);
        if !is_listed && let Some(predecessor) = self.predecessor(member, id, &address).await {
            let moved = member.driver.request(Request::Join { id: predecessor, address: address.clone() }).await;
            if !matches!(moved, Response::Joined(_)) {
                return moved;
            }
        }
        member.driver.request(Request::Join { id, address }).await
    }

    /// The disconnected member whose address leads to the new node `id`.
    async fn predecessor(&self, member: &Membership, id: NodeId, address: &str) -> Option<NodeId> {
        let deadline = Deadline::after(LOOKUP_TIMEOUT);
        let status = member.status().await?;
        let mut lookups = Vec::new();
        for peer in status.peers.iter().filter(|peer| !peer.connected) {
            lookups.push(async move {
                let (listed, joining): (Address, _) = (peer.address.parse().ok()?, [address]);
                let (aliases, identity) = tokio::join!(listed.aliases_among(&joining, deadline), self.node_at(&listed, deadline));
                identity.map_or(!aliases.is_empty(), |node| node.id == id).then_some(peer.id)
            });
        }
        join_all(lookups).await.into_iter().flatten().next()
    }

    /// Removes placeholders that stand for a node which votes under its own id. The leader calls this.
    pub(super) async fn remove_duplicate_placeholders(&self, member: &Membership, status: &Status) {
        for placeholder in status.peers.iter().filter(|peer| peer.absent) {
            let Some(voter) = self.voter_behind(placeholder, status).await else { continue };
            match member.driver.request(Request::Remove { address: placeholder.address.clone() }).await {
                Response::Done => tracing::info!("removed the placeholder {}: that node votes as {voter}", placeholder.address),
                response => tracing::debug!("cannot remove the placeholder {} yet: {response:?}", placeholder.address),
            }
        }
    }

    /// Reports members whose address leads to another voter. They are not removed automatically: the two nodes may have
    /// swapped addresses, and a removed node cannot return.
    pub(super) async fn report_superseded_members(&self, status: &Status) {
        for peer in status.peers.iter().filter(|peer| !peer.absent && !peer.connected) {
            if let Some(voter) = self.voter_behind(peer, status).await {
                let (id, address) = (peer.id, &peer.address);
                tracing::warn!(
                    "the address {address} of Raft member {id} reaches the member {voter}; if node {id} no longer exists, run \
                     `quoratectl raft remove {address}`"
                );
            }
        }
    }

    /// The listed address of another voter that the address of `peer` leads to.
    async fn voter_behind<'a>(&self, peer: &PeerStatus, status: &'a Status) -> Option<&'a str> {
        // If two members have the same address, the leader is about to replace one with the other, and `Remove` could hit either.
        if status.address == peer.address || status.peers.iter().any(|other| other.id != peer.id && other.address == peer.address) {
            return None;
        }
        let others = status.peers.iter().filter(|other| other.voter && !other.absent && other.id != peer.id);
        let mut voters = others.map(|other| (other.id, other.address.as_str())).chain([(status.id, status.address.as_str())]);
        let (listed, deadline): (Address, _) = (peer.address.parse().ok()?, Deadline::after(QUERY_TIMEOUT));
        let (identity, endpoint, own) =
            tokio::join!(self.node_at(&listed, deadline), Endpoint::resolve(&listed, deadline), Endpoint::resolve(&self.address, deadline));
        match identity {
            Some(node) => voters.find(|(id, _)| *id == node.id).map(|(_, address)| address),
            None => endpoint.is_loopback_alias_of(&own).then_some(status.address.as_str()),
        }
    }
}

/// Serves `Remove` for any spelling of a member's address.
pub(super) async fn remove(member: &Membership, address: String) -> Response {
    let members = member.driver.members();
    let listed: Vec<&str> = members.values().map(|member| member.address.as_str()).collect();
    let address = match address.parse::<Address>() {
        Ok(given) => match given.aliases_among(&listed, Deadline::after(LOOKUP_TIMEOUT)).await[..] {
            [only] => only.to_owned(),
            _ => address,
        },
        Err(_) => address,
    };
    member.driver.request(Request::Remove { address }).await
}
