//! `dsn`: prints the host and port of a member.

use ha_engine::endpoint::ConnUrl;

use crate::console::failure::Failure;
use crate::ctl::context::Context;
use crate::ctl::members;
use crate::ctl::options::{OptionalCluster, Role};

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    cluster: OptionalCluster,
    /// Give a dsn of any member with this role
    #[arg(short, long, value_enum)]
    role: Option<Role>,
    /// Generate a dsn for this member
    #[arg(short, long, value_name = "TEXT")]
    member: Option<String>,
}

/// Prints the host and port of the first matching member, by default the leader.
///
/// # Errors
///
/// No member matches, or both role and member are given.
pub(super) async fn run(context: &mut Context, options: Options) -> Result<(), Failure> {
    let groups = context.load_groups(&context.open(&options.cluster.target()).await?).await?;
    let found = members::first(&groups, options.role, options.member.as_deref())?;
    let address = found.and_then(|member| ConnUrl::parse(member.record.conn_url.as_deref()?));
    let address = address.ok_or_else(|| Failure::error("Can not find a suitable member"))?;
    // The host is in lower case, as in the member table.
    context.console.line(format!("host={} port={}", address.host.to_lowercase(), address.port))
}
