//! `list` and `topology`: print the members of clusters.

use ha_engine::admin::FORMER_DATA;
use tokio::time::Instant;

use super::next_round;
use crate::console::failure::Failure;
use crate::control::Client;
use crate::ctl::context::Context;
use crate::ctl::options::{FormatArg, Group, OutputFormat, Target, Watch};
use crate::ctl::render::member_table::{self, Shown};
use crate::ctl::render::output::Format;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// The clusters; the configured scope by default
    #[arg(value_name = "CLUSTER_NAMES")]
    clusters: Vec<String>,
    #[command(flatten)]
    group: Group,
    /// Show only the members of this site
    #[arg(long, value_name = "TEXT")]
    site: Option<String>,
    /// Show pending restarts, scheduled restarts and tags, even if empty
    #[arg(short, long)]
    extended: bool,
    /// Print timestamp
    #[arg(short, long)]
    timestamp: bool,
    #[command(flatten)]
    format: OutputFormat,
    #[command(flatten)]
    watch: Watch,
}

#[derive(Debug, clap::Args)]
pub(crate) struct TopologyOptions {
    /// The clusters; the configured scope by default
    #[arg(value_name = "CLUSTER_NAMES")]
    clusters: Vec<String>,
    #[command(flatten)]
    group: Group,
    #[command(flatten)]
    watch: Watch,
}

/// Prints the tables, once or repeatedly.
///
/// # Errors
///
/// A cluster cannot be read.
pub(super) async fn run(context: &mut Context, options: Options) -> Result<(), Failure> {
    let format = options.format.chosen();
    print(context, options, format).await
}

/// Prints the members as a tree.
pub(crate) async fn run_topology(context: &mut Context, options: TopologyOptions) -> Result<(), Failure> {
    let TopologyOptions { clusters, group, watch } = options;
    let format = OutputFormat { format: FormatArg::Pretty };
    print(context, Options { clusters, group, site: None, extended: false, timestamp: false, format, watch }, Format::Topology).await
}

async fn print(context: &mut Context, options: Options, format: Format) -> Result<(), Failure> {
    let (every, site) = (options.watch.interval(), options.site.as_deref().filter(|site| !site.is_empty()));
    let mut names = options.clusters.clone();
    if names.is_empty() {
        names.extend(context.settings.scope.clone());
    }
    if names.is_empty() {
        tracing::warn!("Listing members: No cluster names were provided");
        return Ok(());
    }
    let mut clusters = Vec::new();
    for name in names {
        let target = Target { cluster: Some(name), group: options.group.group, group_from_configuration: false };
        clusters.push(context.open(&target).await?);
    }
    loop {
        let started = Instant::now();
        if every.is_some() {
            context.console.clear()?;
        }
        if options.timestamp {
            let now = context.time.seconds();
            context.console.line(now)?;
        }
        for cluster in &clusters {
            let groups = context.load_groups(cluster).await?;
            let shown = Shown { name: &cluster.name, extended: options.extended, format, site };
            context.console.write(&member_table::render(&groups, shown))?;
            if format.is_drawn() {
                operation_footer(cluster).await.iter().try_for_each(|line| context.console.line(line))?;
            }
        }
        let Some(every) = every else { return Ok(()) };
        next_round(started, every).await;
    }
}

/// Returns the footer lines about a major upgrade or a restore.
async fn operation_footer(cluster: &Client) -> Vec<String> {
    match cluster.view_and_operation().await {
        Ok((_, Some(operation))) if !operation.phase.has_ended() => vec![format!(" Operation: {operation}")],
        Ok((view, _)) => (view.members.iter().filter(|member| member.record.other.contains_key(FORMER_DATA)))
            .map(|member| format!(" Stopped with the data from before the last upgrade or restore: {}", member.name))
            .collect(),
        Err(error) => vec![format!(" Operation: unknown: {error}")],
    }
}
