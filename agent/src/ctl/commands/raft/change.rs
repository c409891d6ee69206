//! `raft add`, `remove`, `replace` and `transfer`.
//!
//! Each polls the cluster and repeats its request until the goal is reached, so a lost response costs only a retry.

use std::time::Duration;

use dcs_core::Deadline;
use dcs_raft::message::{Identity, Request, Response};
use dcs_raft::status::{NodeRole, Status};
use dcs_raft::transport::Address;
use tokio::time::sleep;

use crate::console::failure::Failure;
use crate::ctl::context::Context;
use crate::ctl::raft_nodes::{RaftNodes, View, members, votes};

/// Timeout of a status poll, a removal or a transfer.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(300);

pub(super) async fn add(context: &mut Context, nodes: &RaftNodes, address: &Address, limit: Duration) -> Result<(), Failure> {
    let view = nodes.look(Deadline::after(TIMEOUT)).await;
    join(context, nodes, &view, address, limit).await
}

pub(super) async fn remove(context: &mut Context, nodes: &RaftNodes, address: &Address, force: bool) -> Result<(), Failure> {
    let view = nodes.look(Deadline::after(TIMEOUT)).await;
    let name = member_at(nodes, view.best()?, address).await?;
    confirm(context, &format!("Are you sure you want to remove {name} from the Raft cluster?"), force, "remove").await?;
    remove_node(context, nodes, &name).await
}

pub(super) async fn replace(
    context: &mut Context,
    nodes: &RaftNodes,
    old: &Address,
    new: &Address,
    limit: Duration,
    force: bool,
) -> Result<(), Failure> {
    let same_node = || Failure::error(format!("Cannot replace {old} with itself: start the node; it rejoins even without its files"));
    if old == new {
        return Err(same_node());
    }
    let view = nodes.look(Deadline::after(TIMEOUT)).await;
    let (old_name, new_name) = (member_at(nodes, view.best()?, old).await?, new.to_string());
    if nodes.listed_as(view.best()?, new, Deadline::after(TIMEOUT)).await.contains(&old_name.as_str()) {
        return Err(same_node());
    }
    let question = format!("Are you sure you want to replace {old_name} with {new_name} in the Raft cluster?");
    confirm(context, &question, force, "replace").await?;
    join(context, nodes, &view, new, limit).await?;
    remove_node(context, nodes, &old_name).await
}

pub(super) async fn transfer(context: &mut Context, nodes: &RaftNodes, to: Option<&Address>) -> Result<(), Failure> {
    let view = nodes.look(Deadline::after(TIMEOUT)).await;
    let former = view.leader().ok_or_else(|| no_leader(&view))?;
    let wanted = match to {
        Some(to) => Some(member_at(nodes, former, to).await?),
        None => None,
    };
    if wanted.as_ref().is_some_and(|wanted| *wanted == former.address) {
        return context.console.line(format!("{} is already the Raft leader", former.address));
    }
    let to = match &wanted {
        None => None,
        Some(wanted) => {
            let voter = former.peers.iter().find(|peer| peer.address == *wanted && peer.voter && !peer.absent);
            Some(voter.ok_or_else(|| Failure::error(format!("{wanted} is not a voter and cannot become the Raft leader")))?.id)
        }
    };
    let is_transferred = |view: &View| match (&wanted, view.leader()) {
        (Some(wanted), Some(leader)) => leader.address == *wanted,
        (None, Some(leader)) => leader.id != former.id,
        (_, None) => false,
    };
    let view = send_until(nodes, &Request::Transfer { to }, is_transferred, "leadership was not transferred").await?;
    let leader = view.leader().map_or_else(String::new, |leader| leader.address.clone());
    context.console.line(format!("Success: {leader} leads the Raft cluster"))
}

/// Waits until the node is a voter. Only the node itself can request membership, so this just checks that it is able to.
async fn join(context: &mut Context, nodes: &RaftNodes, view: &View, address: &Address, limit: Duration) -> Result<(), Failure> {
    let best = view.best()?;
    let response = nodes.ask(address, &Request::Discover, Deadline::after(TIMEOUT)).await;
    // The cluster lists a node under its `self_addr`.
    let name = match &response {
        Ok(Response::Identity(identity)) => identity.address.clone(),
        _ => member_at(nodes, best, address).await.unwrap_or_else(|_| address.to_string()),
    };
    if view.leader().is_some_and(|leader| votes(leader, &name)) {
        return context.console.line(format!("{name} is already a voting member of the Raft cluster"));
    }
    let others = members(best).join(", ");
    match response {
        Ok(Response::Identity(identity)) => can_join(nodes, &identity, best, &others).await.map_err(Failure::error)?,
        Ok(_) => return Err(Failure::error(format!("Unexpected response from {name}"))),
        Err(problem) => {
            return Err(Failure::error(format!(
                "Cannot reach {name}: {problem}\n\nhint: nodes join automatically. Start an agent or `quorate raft-controller` \
                 there with `raft.self_addr: {name}`, the same password, and existing members in `raft.partner_addrs`: {others}"
            )));
        }
    }
    context.console.line(format!("{name} is running and joins automatically; waiting until it is a voter"))?;
    let deadline = Deadline::after(limit);
    loop {
        let view = nodes.look(deadline).await;
        let problem = match view.leader() {
            Some(leader) if votes(leader, &name) && !leader.changing => {
                return context.console.line(format!("Success: {name} votes in the Raft cluster"));
            }
            Some(leader) => match leader.peers.iter().find(|peer| peer.address == name && !peer.absent) {
                Some(peer) => format!("it has {} of {} entries", peer.match_index.unwrap_or(0), leader.last_index),
                None => "it has not sent a join request to the leader; check its log".to_owned(),
            },
            None => "the Raft cluster has no leader".to_owned(),
        };
        if deadline.remaining() <= POLL_INTERVAL {
            return Err(Failure::error(format!("{name} is not a voter after {} seconds: {problem}", limit.as_secs())));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Checks that a node will join without intervention.
async fn can_join(nodes: &RaftNodes, identity: &Identity, best: &Status, members: &str) -> Result<(), String> {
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
                if !nodes.listed_as(best, &partner, deadline).await.is_empty() {
                    return Ok(());
                }
            }
            Err(format!("{name} has no partner in this Raft cluster\n\nhint: add members to its `raft.partner_addrs`: {members}"))
        }
    }
}

async fn remove_node(context: &mut Context, nodes: &RaftNodes, name: &str) -> Result<(), Failure> {
    let is_removed = |view: &View| view.leader().is_some_and(|leader| !leader.changing && !members(leader).contains(&name));
    send_until(nodes, &Request::Remove { address: name.to_owned() }, is_removed, &format!("{name} was not removed")).await?;
    context.console.line(format!("Success: {name} is removed from the Raft cluster"))
}

/// Sends the request to the current leader until `done` holds. A rejection is final.
async fn send_until(nodes: &RaftNodes, request: &Request, done: impl Fn(&View) -> bool, failed: &str) -> Result<View, Failure> {
    let deadline = Deadline::after(TIMEOUT);
    loop {
        let view = nodes.look(deadline).await;
        if done(&view) {
            return Ok(view);
        }
        let leader = view.leader().and_then(|leader| leader.address.parse::<Address>().ok());
        let problem = match leader {
            None => no_leader(&view).to_string(),
            Some(leader) => match nodes.ask(&leader, request, deadline).await {
                Ok(Response::Done) => "the leader accepted the request but has not completed it".to_owned(),
                Ok(Response::Refused(problem)) => return Err(Failure::error(problem)),
                Ok(Response::Unknown(problem)) | Err(problem) => problem,
                Ok(_) => "unexpected response from the leader".to_owned(),
            },
        };
        if deadline.remaining() <= POLL_INTERVAL {
            return Err(Failure::error(format!("Timed out after {} seconds, {failed}: {problem}", TIMEOUT.as_secs())));
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn no_leader(view: &View) -> Failure {
    match view.best() {
        Ok(best) if best.role == NodeRole::Removed => Failure::error(format!("{} was removed from its Raft cluster", best.address)),
        Ok(best) => Failure::error(format!("The Raft cluster {} has no leader: a majority of its members is needed", best.cluster)),
        Err(failure) => failure,
    }
}

/// Returns the address under which the cluster lists the member at `address`. Fails unless exactly one member matches.
async fn member_at(nodes: &RaftNodes, status: &Status, address: &Address) -> Result<String, Failure> {
    match nodes.listed_as(status, address, Deadline::after(TIMEOUT)).await[..] {
        [member] => Ok(member.to_owned()),
        [] => Err(Failure::error(format!("{address} is not a member of the Raft cluster; members are {}", members(status).join(", ")))),
        ref several => Err(Failure::error(format!("{address} matches several members; name one of {}", several.join(", ")))),
    }
}

async fn confirm(context: &mut Context, question: &str, force: bool, action: &str) -> Result<(), Failure> {
    if force || context.console.confirm(question).await? { Ok(()) } else { Err(Failure::error(format!("Aborted {action}"))) }
}
