//! `pause` and `resume`: turn maintenance mode on and off.

use crate::console::failure::Failure;
use crate::control::{Error, ErrorKind};
use crate::ctl::context::Context;
use crate::ctl::options::OptionalCluster;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    cluster: OptionalCluster,
    /// Wait until all members have applied the change
    #[arg(long)]
    wait: bool,
}

/// Sends the change to the first reachable member.
///
/// # Errors
///
/// The mode is already set, or no member is reachable. A rejection is printed and is not an error.
pub(super) async fn run(context: &mut Context, options: Options, pause: bool) -> Result<(), Failure> {
    let cluster = context.open_one(&options.cluster.target_in_configured_group()).await?;
    let view = cluster.view().await?;
    let (verb, done) = if pause { ("pause", "paused") } else { ("resume", "resumed") };
    let mut printed = Ok(());
    let mut announce = || printed = context.console.line(format!("'{verb}' request sent, waiting until it is recognized by all nodes"));
    let outcome = cluster.set_pause(&view, pause, if options.wait { Some(&mut announce) } else { None }).await;
    printed?;
    match outcome {
        Ok(()) => context.console.line(format!("Success: cluster management is {done}")),
        Err(Error { status: Some(code), message, .. }) => {
            context.console.refusal(format!("Failed: {verb} cluster management status code={code}, ({message})"))
        }
        Err(Error { kind: ErrorKind::Unfinished, message, .. }) => context.console.refusal(message),
        Err(error) => Err(error.into()),
    }
}
