//! `raft`: inspects and manages the nodes of the embedded store.

mod names;
mod status;

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use dcs_raft::transport::Address;

use self::names::address_of;
use self::status::Shown;
use crate::console::failure::Failure;
use crate::control::raft::{Joined, RaftNodes, Transferred};
use crate::ctl::context::Context;
use crate::ctl::render::output::Format;

#[derive(Debug, Args)]
#[command(disable_help_subcommand = true, subcommand_required = true)]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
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
enum RaftFormat {
    Pretty,
    Tsv,
    Json,
    Yaml,
    Yml,
    /// The format of `syncobj_admin -status`
    Syncobj,
}

#[derive(Debug, Args)]
struct StatusArgs {
    /// Show the view of this node, by name or address, instead of the leader's
    #[arg(long, value_name = "HOST:PORT")]
    node: Option<String>,
    /// Output format
    #[arg(short, long, value_enum, default_value = "pretty")]
    format: RaftFormat,
}

#[derive(Debug, Args)]
struct Timeout {
    /// Seconds to wait for the node to become a voter
    #[arg(long, value_name = "INTEGER", default_value_t = 60)]
    timeout: u32,
}

#[derive(Debug, Args)]
struct AddArgs {
    /// The member's name, or the `raft.self_addr` of the node
    #[arg(value_name = "HOST:PORT")]
    node: String,
    #[command(flatten)]
    timeout: Timeout,
}

#[derive(Debug, Args)]
struct RemoveArgs {
    /// The member's name, or the `raft.self_addr` of the node
    #[arg(value_name = "HOST:PORT")]
    node: String,
    /// Do not ask for confirmation at any point
    #[arg(long)]
    force: bool,
}

#[derive(Debug, Args)]
struct ReplaceArgs {
    /// The member's name, or the `raft.self_addr` of the node to remove
    #[arg(value_name = "OLD")]
    old: String,
    /// The member's name, or the `raft.self_addr` of the node to add
    #[arg(value_name = "NEW")]
    new: String,
    #[command(flatten)]
    timeout: Timeout,
    /// Do not ask for confirmation at any point
    #[arg(long)]
    force: bool,
}

#[derive(Debug, Args)]
struct TransferArgs {
    /// The new leader's name or address; by default the voter with the most complete log
    #[arg(value_name = "HOST:PORT")]
    node: Option<String>,
}

impl RaftFormat {
    fn shown(self) -> Shown {
        match self {
            Self::Pretty => Shown::As(Format::Pretty),
            Self::Tsv => Shown::As(Format::Tsv),
            Self::Json => Shown::As(Format::Json),
            Self::Yaml | Self::Yml => Shown::As(Format::Yaml),
            Self::Syncobj => Shown::Syncobj,
        }
    }
}

impl Timeout {
    fn limit(&self) -> Duration {
        Duration::from_secs(self.timeout.into())
    }
}

pub(crate) async fn run(context: &mut Context, options: Options) -> Result<(), Failure> {
    match options.command {
        Command::Status(StatusArgs { node, format }) => {
            let node = optional_address(context, node).await?;
            status::run(context, &nodes(context)?, node, format.shown()).await
        }
        Command::Add(AddArgs { node, timeout }) => {
            let address = address_of(context, &node).await?;
            join(context, &nodes(context)?, &address, timeout.limit()).await
        }
        Command::Remove(RemoveArgs { node, force }) => {
            let (address, nodes) = (address_of(context, &node).await?, nodes(context)?);
            let member = nodes.member(&address).await?;
            confirm(context, &format!("Are you sure you want to remove {member} from the Raft cluster?"), force, "remove").await?;
            remove(context, &nodes, &member).await
        }
        Command::Replace(ReplaceArgs { old, new, timeout, force }) => {
            let (old, new, nodes) = (address_of(context, &old).await?, address_of(context, &new).await?, nodes(context)?);
            let member = nodes.replaceable_member(&old, &new).await?;
            confirm(context, &format!("Are you sure you want to replace {member} with {new} in the Raft cluster?"), force, "replace")
                .await?;
            join(context, &nodes, &new, timeout.limit()).await?;
            remove(context, &nodes, &member).await
        }
        Command::Transfer(TransferArgs { node }) => {
            let to = optional_address(context, node).await?;
            context.console.line(match nodes(context)?.transfer(to.as_ref()).await? {
                Transferred::Already(leader) => format!("{leader} is already the Raft leader"),
                Transferred::Now(leader) => format!("Success: {leader} leads the Raft cluster"),
            })
        }
    }
}

fn nodes(context: &Context) -> Result<RaftNodes, Failure> {
    context.raft.as_ref().map(RaftNodes::new).map_err(Failure::error)
}

async fn optional_address(context: &Context, node: Option<String>) -> Result<Option<Address>, Failure> {
    let Some(node) = node else { return Ok(None) };
    address_of(context, &node).await.map(Some)
}

async fn join(context: &mut Context, nodes: &RaftNodes, address: &Address, limit: Duration) -> Result<(), Failure> {
    let announce =
        |name: &str| drop(context.console.line(format!("{name} is running and joins automatically; waiting until it is a voter")));
    let line = match nodes.await_voter(address, limit, announce).await? {
        Joined::Already(name) => format!("{name} is already a voting member of the Raft cluster"),
        Joined::Now(name) => format!("Success: {name} votes in the Raft cluster"),
    };
    context.console.line(line)
}

async fn remove(context: &mut Context, nodes: &RaftNodes, member: &str) -> Result<(), Failure> {
    nodes.remove(member).await?;
    context.console.line(format!("Success: {member} is removed from the Raft cluster"))
}

async fn confirm(context: &mut Context, question: &str, force: bool, action: &str) -> Result<(), Failure> {
    if force || context.console.confirm(question).await? { Ok(()) } else { Err(Failure::error(format!("Aborted {action}"))) }
}
