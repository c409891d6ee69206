//! Forms a new Raft cluster from a stopped node's data after the majority is permanently lost.
//!
//! This discards entries that only other nodes had. The node must therefore be stopped, no other node may have a leader, the node must not
//! form a majority with the running ones, and the operator must type the cluster ID.

use dcs_core::{Deadline, chain};
use dcs_raft::Config;
use dcs_raft::recovery::{self, RecoveryError, Report};
use dcs_raft::status::Status;
use dcs_raft::transport::Address;

use crate::config::LocalConfig;
use crate::console::failure::Failure;
use crate::console::prompt::Console;
use crate::control::raft::{RaftNodes, View, configured};

/// Timeout for polling the other nodes.
const POLL_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);

/// Forms a single-node cluster after the checks and a confirmation. `force` skips only the confirmation.
///
/// # Errors
///
/// No node is configured, the node is running or has no files, a majority exists, the typed ID is wrong, or the new files cannot be
/// written.
pub(crate) async fn run(local: &LocalConfig, force: bool, console: &mut Console) -> Result<(), Failure> {
    let config = configured(local).map_err(Failure::error)?;
    let address = config
        .self_addr
        .clone()
        .ok_or_else(|| Failure::error("`raft.self_addr` is missing: run the recovery with the configuration of a Raft node"))?;
    let (configured, own) = (config.clone(), address.clone());
    let (directory, report) = blocking(move || {
        let directory = dcs_raft::node_directory(&configured, &own);
        recovery::inspect(&directory).map(|report| (directory, report))
    })
    .await?;
    let view = RaftNodes::new(&other_nodes_config(&config, &address, &report))
        .with_timeout(POLL_TIMEOUT)
        .look(Deadline::after(POLL_TIMEOUT))
        .await;
    if let Some(alive) = view.statuses().find(|status| status.leader.is_some() && status.has_quorum) {
        return Err(Failure::error(majority_exists_message(alive, &report)));
    }
    let running: Vec<&str> = running_members(&report, &view);
    if (1 + running.len()) * 2 > report.members.len() {
        let others = if running.is_empty() { String::new() } else { format!(" with {}", running.join(", ")) };
        return Err(Failure::error(format!(
            "This node{others} is a majority of the {} members: the majority is not lost\n\nhint: start this node as it is",
            report.members.len()
        )));
    }
    console.write(&describe(&report, &view))?;
    if !force {
        let typed = console.ask("Type the ID of the Raft cluster to abandon it and form a new one", None).await?;
        if typed.trim() != report.cluster.to_string() {
            return Err(Failure::error("The cluster ID does not match: nothing was changed"));
        }
    }
    let own = address.clone();
    let done = blocking(move || recovery::form_new_cluster(&directory, &own)).await?;
    let kept = done.kept.map_or_else(String::new, |kept| format!("; the previous files are kept as {kept}"));
    console.line(format!(
        "Success: {address} is the only member of a new Raft cluster{kept}\n\
         Start it now. On every other node, move `raft.data_dir` away and start the node; it then joins the new cluster"
    ))
}

/// Returns the addresses of the other members that are running. The caller has checked that none has a leader with a quorum.
fn running_members<'a>(report: &Report, view: &'a View) -> Vec<&'a str> {
    let is_other = |status: &&Status| {
        status.cluster == report.cluster && status.id != report.node && report.members.iter().any(|member| member.id == status.id)
    };
    view.statuses().filter(is_other).map(|status| status.address.as_str()).collect()
}

/// Returns a client configuration that lists all other known nodes.
fn other_nodes_config(config: &Config, own: &Address, report: &Report) -> Config {
    let members = report.members.iter().filter_map(|member| member.address.parse().ok());
    let mut partners: Vec<Address> = Vec::new();
    for other in config.partners.iter().cloned().chain(members).filter(|other| other != own) {
        if !partners.contains(&other) {
            partners.push(other);
        }
    }
    Config { self_addr: None, partners, ..config.clone() }
}

fn majority_exists_message(alive: &Status, report: &Report) -> String {
    let leader = alive.leader.as_deref().unwrap_or("itself");
    let (what, fix) = if alive.cluster == report.cluster {
        ("the majority is not lost", "start this node as it is; if its files are damaged, move `raft.data_dir` away first, and it rejoins")
    } else {
        ("another cluster already exists", "move `raft.data_dir` away and start this node: it joins that cluster")
    };
    format!(
        "{} answers and follows the leader {leader}: {what}\n\nhint: {fix}. If other nodes share the directory, move only this node's files",
        alive.address
    )
}

/// Describes the node's data and the consequences of recovery.
fn describe(report: &Report, view: &View) -> String {
    let mut text = format!(
        "Raft storage {}\n  cluster {}, node {}, members {}\n  term {}, last entry {}, committed up to {}, snapshot at {}, {} keys\n",
        report.place,
        report.cluster,
        report.node,
        report.members.iter().map(|member| member.address.as_str()).collect::<Vec<_>>().join(", "),
        report.term,
        report.last_index,
        report.commit,
        report.snapshot_index,
        report.keys,
    );
    for other in view.statuses() {
        let is_ahead = (other.term, other.last_index) > (report.term, report.last_index);
        let advice = if is_ahead { "it may have newer data than this node: recover there instead" } else { "stop it first" };
        text.push_str(&format!(
            "  {} is running without a leader, in term {} with last entry {}: {advice}\n",
            other.address, other.term, other.last_index
        ));
    }
    text.push_str("The new cluster starts from this node's data. Possible losses and side effects:\n");
    for line in report.what_may_be_lost() {
        text.push_str(&format!("  - {line}\n"));
    }
    text
}

async fn blocking<T: Send + 'static>(action: impl FnOnce() -> Result<T, RecoveryError> + Send + 'static) -> Result<T, Failure> {
    match tokio::task::spawn_blocking(action).await {
        Ok(done) => done.map_err(|error| Failure::error(chain(&error))),
        Err(error) => Err(Failure::error(format!("the recovery ended unexpectedly: {error}"))),
    }
}

#[cfg(test)]
mod tests;
