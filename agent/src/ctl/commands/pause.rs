//! `pause` and `resume`: turn maintenance mode on and off.

use crate::console::failure::Failure;
use crate::control::{Error, ErrorKind};
use crate::ctl::context::Context;
use crate::ctl::target::Target;

/// The options of the command.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The cluster.
    pub target: Target,
    /// Whether to pause; otherwise to resume.
    pub pause: bool,
    /// Wait until all members have applied the change.
    pub wait: bool,
}

/// Sends the change to the first reachable member.
///
/// # Errors
///
/// The mode is already set, or no member is reachable. A rejection is printed and is not an error.
pub async fn run(context: &mut Context, options: Options) -> Result<(), Failure> {
    let cluster = context.open_one(&options.target).await?;
    let view = cluster.load().await?;
    let (verb, done) = if options.pause { ("pause", "paused") } else { ("resume", "resumed") };
    let mut outcome = context.on(&cluster).request_pause(&view, options.pause).await;
    if options.wait && outcome.is_ok() {
        context.console.line(format!("'{verb}' request sent, waiting until it is recognized by all nodes"))?;
        outcome = context.on(&cluster).await_pause(&view, options.pause).await;
    }
    match outcome {
        Ok(()) => context.console.line(format!("Success: cluster management is {done}")),
        Err(Error { status: Some(code), message, .. }) => {
            context.console.refusal(format!("Failed: {verb} cluster management status code={code}, ({message})"))
        }
        Err(Error { kind: ErrorKind::Unfinished, message, .. }) => context.console.refusal(message),
        Err(error) => Err(error.into()),
    }
}
