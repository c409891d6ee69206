//! `list` and `topology`: print the members of clusters.

use std::time::Duration;

use ha_engine::operation::FORMER_DATA;
use tokio::time::Instant;

use super::next_round;
use crate::console::failure::Failure;
use crate::ctl::context::{Cluster, Context};
use crate::ctl::render::member_table::{self, Shown};
use crate::ctl::render::output::Format;
use crate::ctl::target::Target;

/// The options of the command.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The cluster names; empty means the configured scope.
    pub clusters: Vec<String>,
    /// The Citus group.
    pub group: Option<u32>,
    /// Whether restarts and tags are always shown.
    pub extended: bool,
    /// Whether the time is printed first.
    pub timestamp: bool,
    /// The output format.
    pub format: Format,
    /// The repeat interval; `None` prints once.
    pub every: Option<Duration>,
}

/// Prints the tables, once or repeatedly.
///
/// # Errors
///
/// A cluster cannot be read.
pub async fn run(context: &mut Context, options: Options) -> Result<(), Failure> {
    run_in_site(context, options, None).await
}

pub(crate) async fn run_in_site(context: &mut Context, options: Options, site: Option<String>) -> Result<(), Failure> {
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
        let target = Target { cluster: Some(name), group: options.group, group_from_configuration: false };
        clusters.push(context.open(&target).await?);
    }
    loop {
        let started = Instant::now();
        if options.every.is_some() {
            context.console.clear()?;
        }
        if options.timestamp {
            let now = context.time.seconds();
            context.console.line(now)?;
        }
        for cluster in &clusters {
            let groups = context.load_groups(cluster).await?;
            let shown = Shown { name: &cluster.name, extended: options.extended, format: options.format };
            context.console.write(&member_table::render_site(&groups, shown, site.as_deref()))?;
            if options.format.is_drawn() {
                operation_footer(context, cluster).await.iter().try_for_each(|line| context.console.line(line))?;
            }
        }
        let Some(every) = options.every else { return Ok(()) };
        next_round(started, every).await;
    }
}

/// Returns the footer lines about a major upgrade or a restore.
async fn operation_footer(context: &Context, cluster: &Cluster) -> Vec<String> {
    match context.on(cluster).operation().await {
        Ok((_, Some(operation))) if !operation.phase.has_ended() => vec![format!(" Operation: {operation}")],
        Ok((view, _)) => (view.members.iter().filter(|member| member.record.other.contains_key(FORMER_DATA)))
            .map(|member| format!(" Stopped with the data from before the last upgrade or restore: {}", member.name))
            .collect(),
        Err(error) => vec![format!(" Operation: unknown: {error}")],
    }
}
