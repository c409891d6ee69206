//! `show-config`: prints the dynamic configuration.

use serde_json::Value;

use crate::config::yaml;
use crate::console::failure::Failure;
use crate::ctl::context::Context;
use crate::ctl::options::OptionalCluster;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    cluster: OptionalCluster,
}

/// Prints the configuration as YAML, followed by an empty line. Prints nothing if the cluster has no configuration.
///
/// # Errors
///
/// The cluster cannot be read.
pub(super) async fn run(context: &mut Context, options: Options) -> Result<(), Failure> {
    let view = context.open_one(&options.cluster.target_in_configured_group()).await?.view().await?;
    match view.config {
        Some(config) => context.console.line(yaml::block(&Value::Object(config.data.unwrap_or_default()))),
        None => Ok(()),
    }
}
