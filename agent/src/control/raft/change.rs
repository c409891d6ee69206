//! Changes of the membership and the leader of the embedded store.
//!
//! Each polls the cluster and repeats its request until the goal is reached, so a lost response costs only a retry.

use std::time::Duration;

use dcs_core::Deadline;
use dcs_raft::message::{Identity, Request, Response};
use dcs_raft::status::{NodeRole, Status};
use dcs_raft::transport::Address;
use tokio::time::sleep;

use super::nodes::{RaftNodes, View, members, votes};
use crate::control::error::{Error, ErrorKind};

/// Timeout of a status poll, a removal or a transfer.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// The address of a node that votes.
#[derive(Debug)]
pub(crate) enum Joined {
    Already(String),
    Now(String),
}

/// The address of the leader after a transfer.
#[derive(Debug)]
pub(crate) enum Transferred {
    Already(String),
    Now(String),
}

impl RaftNodes {
    /// Returns the address under which the cluster lists the member at `address`.
    pub(crate) async fn member(&self, address: &Address) -> Result<String, Error> {
        self.member_at(self.look(Deadline::after(TIMEOUT)).await.best()?, address).await
    }

    /// Like [`RaftNodes::member`] for `old`. Fails if `new` is the same node.
    pub(crate) async fn replaceable_member(&self, old: &Address, new: &Address) -> Result<String, Error> {
        let same_node = || {
            Error::new(ErrorKind::Invalid, format!("Cannot replace {old} with itself: start the node; it rejoins even without its files"))
        };
        if old == new {
            return Err(same_node());
        }
        let view = self.look(Deadline::after(TIMEOUT)).await;
        let member = self.member_at(view.best()?, old).await?;
        if self.listed_as(view.best()?, new, Deadline::after(TIMEOUT)).await.contains(&member.as_str()) {
            return Err(same_node());
        }
        Ok(member)
    }

    /// Removes the node that the cluster lists as `member`.
    pub(crate) async fn remove(&self, member: &str) -> Result<(), Error> {
        let is_removed = |view: &View| view.leader().is_some_and(|leader| !leader.changing && !members(leader).contains(&member));
        self.send_until(&Request::Remove { address: member.to_owned() }, is_removed, &format!("{member} was not removed")).await.map(drop)
    }

    /// Moves the leadership to `to`, or to the voter with the most complete log.
    pub(crate) async fn transfer(&self, to: Option<&Address>) -> Result<Transferred, Error> {
        let view = self.look(Deadline::after(TIMEOUT)).await;
        let former = view.leader().ok_or_else(|| no_leader(&view))?;
        let wanted = match to {
            Some(to) => Some(self.member_at(former, to).await?),
            None => None,
        };
        if wanted.as_ref().is_some_and(|wanted| *wanted == former.address) {
            return Ok(Transferred::Already(former.address.clone()));
        }
        let to = match &wanted {
            None => None,
            Some(wanted) => {
                let voter = former.peers.iter().find(|peer| peer.address == *wanted && peer.voter && !peer.absent);
                Some(
                    voter
                        .ok_or_else(|| {
                            Error::new(ErrorKind::NoCandidate, format!("{wanted} is not a voter and cannot become the Raft leader"))
                        })?
                        .id,
                )
            }
        };
        let is_transferred = |view: &View| match (&wanted, view.leader()) {
            (Some(wanted), Some(leader)) => leader.address == *wanted,
            (None, Some(leader)) => leader.id != former.id,
            (_, None) => false,
        };
        let view = self.send_until(&Request::Transfer { to }, is_transferred, "leadership was not transferred").await?;
        let leader = view.leader().map_or_else(String::new, |leader| leader.address.clone());
        Ok(Transferred::Now(leader))
    }

    /// Waits until the node is a voter. Only the node itself can request membership, so this just checks that it is able to.
    /// `on_wait` receives the address under which the cluster lists the node.
    pub(crate) async fn await_voter(&self, address: &Address, limit: Duration, on_wait: impl FnOnce(&str)) -> Result<Joined, Error> {
        let view = self.look(Deadline::after(TIMEOUT)).await;
        let best = view.best()?;
        let response = self.ask(address, &Request::Discover, Deadline::after(TIMEOUT)).await;
        // The cluster lists a node under its `self_addr`.
        let name = match &response {
            Ok(Response::Identity(identity)) => identity.address.clone(),
            _ => self.member_at(best, address).await.unwrap_or_else(|_| address.to_string()),
        };
        if view.leader().is_some_and(|leader| votes(leader, &name)) {
            return Ok(Joined::Already(name));
        }
        let others = members(best).join(", ");
        match response {
            Ok(Response::Identity(identity)) => {
                self.can_join(&identity, best, &others).await.map_err(|problem| Error::new(ErrorKind::Invalid, problem))?
            }
            Ok(_) => return Err(Error::new(ErrorKind::Failed, format!("Unexpected response from {name}"))),
            Err(problem) => {
                return Err(Error::new(
                    ErrorKind::Unreachable,
                    format!(
                        "Cannot reach {name}: {problem}\n\nhint: nodes join automatically. Start an agent or `quorate raft-controller` \
                 there with `raft.self_addr: {name}`, the same password, and existing members in `raft.partner_addrs`: {others}"
                    ),
                ));
            }
        }
        on_wait(&name);
        let deadline = Deadline::after(limit);
        loop {
            let view = self.look(deadline).await;
            let problem = match view.leader() {
                Some(leader) if votes(leader, &name) && !leader.changing => {
                    return Ok(Joined::Now(name));
                }
                Some(leader) => match leader.peers.iter().find(|peer| peer.address == name && !peer.absent) {
                    Some(peer) => format!("it has {} of {} entries", peer.match_index.unwrap_or(0), leader.last_index),
                    None => "it has not sent a join request to the leader; check its log".to_owned(),
                },
                None => "the Raft cluster has no leader".to_owned(),
            };
            if deadline.remaining() <= POLL_INTERVAL {
                return Err(Error::new(
                    ErrorKind::Unfinished,
                    format!("{name} is not a voter after {} seconds: {problem}", limit.as_secs()),
                ));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Checks that a node will join without intervention.
    async fn can_join(&self, identity: &Identity, best: &Status, members: &str) -> Result<(), String> {
        let name = &identity.address;
        match identity.cluster {
            Some(cluster) if cluster != best.cluster => Err(format!(
                "{name} belongs to another Raft cluster, {cluster}\n\nhint: to let it join this one, stop it, move its `raft.data_dir` away, \
             and start it with `raft.partner_addrs` that name members: {members}"
            )),
            Some(_) => Ok(()),
            None => {
                let deadline = Deadline::after(TIMEOUT);
                for partner in identity.partners.iter().filter_map(|partner| partner.parse::<Address>().ok()) {
                    if !self.listed_as(best, &partner, deadline).await.is_empty() {
                        return Ok(());
                    }
                }
                Err(format!("{name} has no partner in this Raft cluster\n\nhint: add members to its `raft.partner_addrs`: {members}"))
            }
        }
    }

    /// Sends the request to the current leader until `done` holds. A rejection is final.
    async fn send_until(&self, request: &Request, done: impl Fn(&View) -> bool, failed: &str) -> Result<View, Error> {
        let deadline = Deadline::after(TIMEOUT);
        loop {
            let view = self.look(deadline).await;
            if done(&view) {
                return Ok(view);
            }
            let leader = view.leader().and_then(|leader| leader.address.parse::<Address>().ok());
            let problem = match leader {
                None => no_leader(&view).to_string(),
                Some(leader) => match self.ask(&leader, request, deadline).await {
                    Ok(Response::Done) => "the leader accepted the request but has not completed it".to_owned(),
                    Ok(Response::Refused(problem)) => return Err(Error::new(ErrorKind::Invalid, problem)),
                    Ok(Response::Unknown(problem)) | Err(problem) => problem,
                    Ok(_) => "unexpected response from the leader".to_owned(),
                },
            };
            if deadline.remaining() <= POLL_INTERVAL {
                return Err(Error::new(
                    ErrorKind::Unfinished,
                    format!("Timed out after {} seconds, {failed}: {problem}", TIMEOUT.as_secs()),
                ));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the address under which the cluster lists the member at `address`. Fails unless exactly one member matches.
    async fn member_at(&self, status: &Status, address: &Address) -> Result<String, Error> {
        match self.listed_as(status, address, Deadline::after(TIMEOUT)).await[..] {
            [member] => Ok(member.to_owned()),
            [] => Err(Error::new(
                ErrorKind::UnknownMember,
                format!("{address} is not a member of the Raft cluster; members are {}", members(status).join(", ")),
            )),
            ref several => {
                Err(Error::new(ErrorKind::Invalid, format!("{address} matches several members; name one of {}", several.join(", "))))
            }
        }
    }
}

fn no_leader(view: &View) -> Error {
    match view.best() {
        Ok(best) if best.role == NodeRole::Removed => {
            Error::new(ErrorKind::NoLeader, format!("{} was removed from its Raft cluster", best.address))
        }
        Ok(best) => {
            Error::new(ErrorKind::NoLeader, format!("The Raft cluster {} has no leader: a majority of its members is needed", best.cluster))
        }
        Err(error) => error,
    }
}
