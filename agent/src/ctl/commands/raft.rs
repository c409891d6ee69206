//! `raft`: inspects and manages the nodes of the embedded store.

mod change;
mod status;

use std::time::Duration;

use dcs_raft::transport::Address;

pub use self::status::Shown;
use crate::console::failure::Failure;
use crate::ctl::context::Context;
use crate::ctl::raft_nodes::RaftNodes;

/// The options of the command.
#[derive(Clone, Debug)]
pub enum Options {
    /// Show the status of the nodes.
    Status {
        /// The node whose view is shown; the leader by default.
        node: Option<Address>,
        /// The output format.
        shown: Shown,
    },
    /// Wait for a node to join.
    Add {
        /// The node's address.
        address: Address,
        /// The timeout for the node to become a voter.
        limit: Duration,
    },
    /// Remove a node.
    Remove {
        /// The node's address.
        address: Address,
        /// Skip all prompts.
        force: bool,
    },
    /// Replace a node.
    Replace {
        /// The node to remove.
        old: Address,
        /// The node to add.
        new: Address,
        /// The timeout for the new node to become a voter.
        limit: Duration,
        /// Skip all prompts.
        force: bool,
    },
    /// Transfer leadership.
    Transfer {
        /// The new leader; by default the node with the most complete log.
        to: Option<Address>,
    },
}

/// Runs the subcommand.
///
/// # Errors
///
/// No node is configured or reachable, the cluster rejects the request, or it times out.
pub async fn run(context: &mut Context, options: Options) -> Result<(), Failure> {
    let config = context.raft.as_ref().map_err(|problem| Failure::error(problem.clone()))?;
    let nodes = RaftNodes::new(config);
    match options {
        Options::Status { node, shown } => status::run(context, &nodes, node, shown).await,
        Options::Add { address, limit } => change::add(context, &nodes, &address, limit).await,
        Options::Remove { address, force } => change::remove(context, &nodes, &address, force).await,
        Options::Replace { old, new, limit, force } => change::replace(context, &nodes, &old, &new, limit, force).await,
        Options::Transfer { to } => change::transfer(context, &nodes, to.as_ref()).await,
    }
}
