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
const LIMIT: Duration = Duration::from_secs(20);

/// The polling interval.
const PAUSE: Duration = Duration::from_millis(300);

pub(super) async fn add(context: &mut Context, nodes: &RaftNodes, address: &Address, limit: Duration) -> Result<(), Failure> {
    let view = nodes.look(Deadline::after(LIMIT)).await;
    join(context, nodes, &view, address, limit).await
}

pub(super) async fn remove(context: &mut Context, nodes: &RaftNodes, address: &Address, force: bool) -> Result<(), Failure> {
    let view = nodes.look(Deadline::after(LIMIT)).await;
    let name = member_at(nodes, view.best()?, address).await?;
    confirm(context, &format!("Are you sure you want to remove {name} from the Raft cluster?"), force, "remove").await?;
    take_out(context, nodes, &name).await
}

pub(super) async fn replace(
    context: &mut Context,
    nodes: &RaftNodes,
    old: &Address,
    new: &Address,
    limit: Duration,
    force: bool,
) -> Result<(), Failure> {
    let itself = || Failure::error(format!("Cannot replace {old} with itself: start the node; it rejoins even without its files"));
    if old == new {
        return Err(itself());
    }
    let view = nodes.look(Deadline::after(LIMIT)).await;
    let (gone, come) = (member_at(nodes, view.best()?, old).await?, new.to_string());
    if nodes.listed_as(view.best()?, new, Deadline::after(LIMIT)).await.contains(&gone.as_str()) {
        return Err(itself());
    }
    let question = format!("Are you sure you want to replace {gone} with {come} in the Raft cluster?");
    confirm(context, &question, force, "replace").await?;
    join(context, nodes, &view, new, limit).await?;
    take_out(context, nodes, &gone).await
}

pub(super) async fn transfer(context: &mut Context, nodes: &RaftNodes, to: Option<&Address>) -> Result<(), Failure> {
    let view = nodes.look(Deadline::after(LIMIT)).await;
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
    let handed_over = |view: &View| match (&wanted, view.leader()) {
        (Some(wanted), Some(leader)) => leader.address == *wanted,
        (None, Some(leader)) => leader.id != former.id,
        (_, None) => false,
    };
    let view = carry_out(nodes, &Request::Transfer { to }, handed_over, "leadership was not transferred").await?;
    let leader = view.leader().map_or_else(String::new, |leader| leader.address.clone());
    context.console.line(format!("Success: {leader} leads the Raft cluster"))
}

/// Waits until the node is a voter. Only the node itself can request membership, so this just checks that it is able to.
async fn join(context: &mut Context, nodes: &RaftNodes, view: &View, address: &Address, limit: Duration) -> Result<(), Failure> {
    let best = view.best()?;
    let answer = nodes.ask(address, &Request::Discover, Deadline::after(LIMIT)).await;
    // The cluster lists a node under its `self_addr`.
    let name = match &answer {
        Ok(Response::Identity(identity)) => identity.address.clone(),
        _ => member_at(nodes, best, address).await.unwrap_or_else(|_| address.to_string()),
    };
    if view.leader().is_some_and(|leader| votes(leader, &name)) {
        return context.console.line(format!("{name} is already a voting member of the Raft cluster"));
    }
    let others = members(best).join(", ");
    match answer {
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
    let end = Deadline::after(limit);
    loop {
        let view = nodes.look(end).await;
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
        if end.remaining() <= PAUSE {
            return Err(Failure::error(format!("{name} is not a voter after {} seconds: {problem}", limit.as_secs())));
        }
        sleep(PAUSE).await;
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
            let deadline = Deadline::after(LIMIT);
            for partner in identity.partners.iter().filter_map(|partner| partner.parse::<Address>().ok()) {
                if !nodes.listed_as(best, &partner, deadline).await.is_empty() {
                    return Ok(());
                }
            }
            Err(format!("{name} has no partner in this Raft cluster\n\nhint: add members to its `raft.partner_addrs`: {members}"))
        }
    }
}

async fn take_out(context: &mut Context, nodes: &RaftNodes, name: &str) -> Result<(), Failure> {
    let gone = |view: &View| view.leader().is_some_and(|leader| !leader.changing && !members(leader).contains(&name));
    carry_out(nodes, &Request::Remove { address: name.to_owned() }, gone, &format!("{name} was not removed")).await?;
    context.console.line(format!("Success: {name} is removed from the Raft cluster"))
}

/// Sends the request to the current leader until `done` holds. A rejection is final.
async fn carry_out(nodes: &RaftNodes, request: &Request, done: impl Fn(&View) -> bool, failed: &str) -> Result<View, Failure> {
    let end = Deadline::after(LIMIT);
    loop {
        let view = nodes.look(end).await;
        if done(&view) {
            return Ok(view);
        }
        let leader = view.leader().and_then(|leader| leader.address.parse::<Address>().ok());
        let problem = match leader {
            None => no_leader(&view).to_string(),
            Some(leader) => match nodes.ask(&leader, request, end).await {
                Ok(Response::Done) => "the leader accepted the request but has not completed it".to_owned(),
                Ok(Response::Refused(problem)) => return Err(Failure::error(problem)),
                Ok(Response::Unknown(problem)) | Err(problem) => problem,
                Ok(_) => "unexpected response from the leader".to_owned(),
            },
        };
        if end.remaining() <= PAUSE {
            return Err(Failure::error(format!("Timed out after {} seconds, {failed}: {problem}", LIMIT.as_secs())));
        }
        sleep(PAUSE).await;
    }
}

fn no_leader(view: &View) -> Failure {
    match view.best() {
        Ok(best) if best.role == NodeRole::Removed => Failure::error(format!("{} was removed from its Raft cluster", best.address)),
        Ok(best) => Failure::error(format!("The Raft cluster {} has no leader: a majority of its members is needed", best.cluster)),
        Err(failure) => failure,
    }
}

/// The address under which the cluster lists the one member at `address`.
async fn member_at(nodes: &RaftNodes, status: &Status, address: &Address) -> Result<String, Failure> {
    match nodes.listed_as(status, address, Deadline::after(LIMIT)).await[..] {
        [member] => Ok(member.to_owned()),
        [] => Err(Failure::error(format!("{address} is not a member of the Raft cluster; members are {}", members(status).join(", ")))),
        ref several => Err(Failure::error(format!("{address} matches several members; name one of {}", several.join(", ")))),
    }
}

async fn confirm(context: &mut Context, question: &str, force: bool, action: &str) -> Result<(), Failure> {
    if force || context.console.confirm(question).await? { Ok(()) } else { Err(Failure::error(format!("Aborted {action}"))) }
}
