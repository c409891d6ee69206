//! `version`: prints the version of `quoratectl`, and of agents and their PostgreSQL.

use dcs_core::model::Member;
use ha_engine::decide::COMPATIBLE_VERSION;

use crate::console::failure::Failure;
use crate::control::Client;
use crate::ctl::context::Context;
use crate::ctl::members;
use crate::ctl::options::{Group, Role, Target};
use crate::format::lenient;
use crate::format::status::Status;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// The cluster whose agents are queried
    #[arg(value_name = "CLUSTER_NAME")]
    cluster: Option<String>,
    /// The members; all by default
    #[arg(value_name = "MEMBER_NAMES")]
    members: Vec<String>,
    #[command(flatten)]
    group: Group,
}

impl Options {
    pub(super) fn needs_store(&self) -> bool {
        self.cluster.is_some()
    }
}

/// Prints the versions.
///
/// # Errors
///
/// The cluster cannot be read. An unreachable agent is reported on its output line and is not an error.
pub(super) async fn run(context: &mut Context, options: Options) -> Result<(), Failure> {
    let own_version = match context.program.as_str() {
        "patronictl" => format!("patronictl version {COMPATIBLE_VERSION}"),
        _ => format!("quoratectl version {}", env!("CARGO_PKG_VERSION")),
    };
    context.console.line(own_version)?;
    let Some(cluster) = options.cluster else { return Ok(()) };
    context.console.line("")?;

    let target = Target { cluster: Some(cluster), group: options.group.group, group_from_configuration: false };
    let cluster = context.open(&target).await?;
    let groups = context.load_groups(&cluster).await?;
    let is_selected = |member: &Member| {
        let named = options.members.is_empty() || options.members.iter().any(|name| member.name == name.as_str());
        named && member.record.api_url.is_some()
    };
    for member in members::of_role_anywhere(&groups, Role::Any).into_iter().filter(is_selected) {
        match versions(&cluster, &member).await {
            Ok(versions) => context.console.line(format!("{}: {versions}", member.name))?,
            Err(reason) => context.console.refusal(format!("{}: failed to get version: {reason}", member.name))?,
        }
    }
    Ok(())
}

async fn versions(cluster: &Client, member: &Member) -> Result<String, String> {
    let response = cluster.published_status(member).await.map_err(|error| error.message)?;
    let status: Status = lenient::parse(&response.text).ok_or("its response is not a JSON object")?;
    let agent = status.patroni_version().unwrap_or("None");
    let server = status.server_version.filter(|version| *version > 0);
    Ok(match server {
        Some(version) => format!("Patroni {agent} PostgreSQL {}", server_version(version)),
        None => format!("Patroni {agent}"),
    })
}

/// Formats PostgreSQL's numeric version in dotted form.
fn server_version(number: u64) -> String {
    if number < 100_000 {
        format!("{}.{}.{}", number / 10_000, number / 100 % 100, number % 100)
    } else {
        format!("{}.{}", number / 10_000, number % 100)
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn server_versions_have_two_parts_since_10() {
        for (number, text) in [(150_020, "15.20"), (90_624, "9.6.24"), (100_000, "10.0")] {
            assert_eq!(super::server_version(number), text);
        }
    }
}
