//! The clap definition of `quoratectl raft`. Doc comments here are the help texts.

use clap::{Args, Subcommand, ValueEnum};

use super::Force;

#[derive(Debug, Args)]
#[command(disable_help_subcommand = true, subcommand_required = true)]
pub(crate) struct RaftArgs {
    #[command(subcommand)]
    pub(crate) command: RaftCommand,
}

impl RaftArgs {
    /// Returns the arguments that identify a node.
    pub(crate) fn nodes_mut(&mut self) -> Vec<&mut String> {
        match &mut self.command {
            RaftCommand::Add(AddArgs { node, .. }) | RaftCommand::Remove(RemoveArgs { node, .. }) => vec![node],
            RaftCommand::Replace(ReplaceArgs { old, new, .. }) => vec![old, new],
            RaftCommand::Status(StatusArgs { node, .. }) | RaftCommand::Transfer(TransferArgs { node }) => node.iter_mut().collect(),
        }
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum RaftCommand {
    /// Wait until a new node has joined; nodes join automatically through their partners
    Add(AddArgs),
    /// Remove a node permanently
    Remove(RemoveArgs),
    /// Wait until a new node has joined, then remove the old one
    Replace(ReplaceArgs),
    /// Show the status of each node, as reported by the leader and by the node itself
    Status(StatusArgs),
    /// Transfer Raft leadership to another node
    Transfer(TransferArgs),
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum RaftFormat {
    Pretty,
    Tsv,
    Json,
    Yaml,
    Yml,
    /// The format of `syncobj_admin -status`
    Syncobj,
}

#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// Show the view of this node, by name or address, instead of the leader's
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) node: Option<String>,
    /// Output format
    #[arg(short, long, value_enum, default_value = "pretty")]
    pub(crate) format: RaftFormat,
}

#[derive(Debug, Args)]
pub(crate) struct Timeout {
    /// Seconds to wait for the node to become a voter
    #[arg(long, value_name = "INTEGER", default_value_t = 60)]
    pub(crate) timeout: u32,
}

#[derive(Debug, Args)]
pub(crate) struct AddArgs {
    /// The member's name, or the `raft.self_addr` of the node
    #[arg(value_name = "HOST:PORT")]
    pub(crate) node: String,
    #[command(flatten)]
    pub(crate) timeout: Timeout,
}

#[derive(Debug, Args)]
pub(crate) struct RemoveArgs {
    /// The member's name, or the `raft.self_addr` of the node
    #[arg(value_name = "HOST:PORT")]
    pub(crate) node: String,
    #[command(flatten)]
    pub(crate) force: Force,
}

#[derive(Debug, Args)]
pub(crate) struct ReplaceArgs {
    /// The member's name, or the `raft.self_addr` of the node to remove
    #[arg(value_name = "OLD")]
    pub(crate) old: String,
    /// The member's name, or the `raft.self_addr` of the node to add
    #[arg(value_name = "NEW")]
    pub(crate) new: String,
    #[command(flatten)]
    pub(crate) timeout: Timeout,
    #[command(flatten)]
    pub(crate) force: Force,
}

#[derive(Debug, Args)]
pub(crate) struct TransferArgs {
    /// The new leader's name or address; by default the voter with the most complete log
    #[arg(value_name = "HOST:PORT")]
    pub(crate) node: Option<String>,
}
