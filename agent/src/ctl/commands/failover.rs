//! `failover`: promotes a named member, with or without a current leader.

use super::handover::{self, Kind};
use crate::console::failure::Failure;
use crate::ctl::context::Context;
use crate::ctl::target::Target;

/// The options of the command.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The cluster.
    pub target: Target,
    /// The member to promote.
    pub candidate: Option<String>,
    /// Skip all prompts.
    pub force: bool,
}

/// Prompts for missing options and requests the failover.
///
/// # Errors
///
/// As for [`super::switchover::run`].
pub async fn run(context: &mut Context, options: Options) -> Result<(), Failure> {
    run_in_site(context, options, None).await
}

pub(crate) async fn run_in_site(context: &mut Context, options: Options, site: Option<String>) -> Result<(), Failure> {
    handover::run(context, &options.target, Kind::Failover, options.candidate, site, options.force).await
}
