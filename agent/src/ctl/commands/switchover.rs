//! `switchover`: performs a planned change of the leader.

use super::handover::{self, Kind};
use crate::console::failure::Failure;
use crate::ctl::context::Context;
use crate::ctl::target::Target;

/// The options of the command.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The cluster.
    pub target: Target,
    /// The leader that the user named.
    pub leader: Option<String>,
    /// The member to promote; empty means any.
    pub candidate: Option<String>,
    /// The scheduled time; `now` or an empty string means immediately.
    pub scheduled: Option<String>,
    /// Skip all prompts.
    pub force: bool,
}

/// Prompts for missing options and requests the switchover.
///
/// # Errors
///
/// The switchover is impossible, is declined, or cannot be requested. A rejection by the agent is printed and is not an error.
pub async fn run(context: &mut Context, options: Options) -> Result<(), Failure> {
    run_in_site(context, options, None).await
}

pub(crate) async fn run_in_site(context: &mut Context, options: Options, site: Option<String>) -> Result<(), Failure> {
    let Options { target, leader, candidate, scheduled, force } = options;
    handover::run(context, &target, Kind::Switchover { leader, scheduled }, candidate, site, force).await
}
