//! `dsn`: prints the host and port of a member.

use ha_engine::endpoint::ConnUrl;

use crate::console::failure::Failure;
use crate::ctl::context::Context;
use crate::ctl::members;
use crate::ctl::target::{Role, Target};

/// The options of the command.
#[derive(Clone, Debug)]
pub struct Options {
    /// The cluster.
    pub target: Target,
    /// Select the first member with this role.
    pub role: Option<Role>,
    /// Select the member with this name.
    pub member: Option<String>,
}

/// Prints the host and port of the first matching member, by default the leader.
///
/// # Errors
///
/// No member matches, or both role and member are given.
pub async fn run(context: &mut Context, options: Options) -> Result<(), Failure> {
    let groups = context.load_groups(&context.open(&options.target).await?).await?;
    let found = members::first(&groups, options.role, options.member.as_deref())?;
    let address = found.and_then(|member| ConnUrl::parse(member.record.conn_url.as_deref()?));
    let address = address.ok_or_else(|| Failure::error("Can not find a suitable member"))?;
    // The host is in lower case, as in the member table.
    context.console.line(format!("host={} port={}", address.host.to_lowercase(), address.port))
}
