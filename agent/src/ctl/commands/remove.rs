//! `remove`: deletes all keys of a cluster from the store.

use crate::console::failure::Failure;
use crate::ctl::context::Context;
use crate::ctl::groups::Groups;
use crate::ctl::options::{OutputFormat, RequiredCluster};
use crate::ctl::render::member_table::{self, Shown};

/// The exact confirmation phrase.
const CONFIRMATION: &str = "Yes I am aware";

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    cluster: RequiredCluster,
    #[command(flatten)]
    format: OutputFormat,
}

/// Deletes the cluster after three prompts, which cannot be skipped.
///
/// # Errors
///
/// An answer is wrong, or the store cannot be used.
pub(super) async fn run(context: &mut Context, options: Options) -> Result<(), Failure> {
    if context.settings.citus && options.cluster.group.group.is_none() {
        return Err(Failure::error("For Citus clusters the --group must me specified"));
    }
    let cluster = context.open(&options.cluster.target()).await?;
    let view = cluster.view().await?;
    let shown = Shown { name: &cluster.name, extended: false, format: options.format.chosen(), site: None };
    context.console.write(&member_table::render(&Groups::one(cluster.group, view.clone()), shown))?;

    let name = context.console.ask("Please confirm the cluster name to remove", None).await?;
    if name != cluster.name {
        return Err(Failure::error("Cluster names specified do not match"));
    }
    let question = format!("You are about to remove all information in DCS for {}, please type: \"{CONFIRMATION}\"", cluster.name);
    if context.console.ask(&question, None).await? != CONFIRMATION {
        return Err(Failure::error(format!("You did not exactly type \"{CONFIRMATION}\"")));
    }
    if let Some(leader) = view.leader_name() {
        let question = "This cluster currently is healthy. Please specify the leader name to continue";
        if context.console.ask(question, None).await? != leader.as_str() {
            return Err(Failure::error("You did not specify the current leader of the cluster"));
        }
    }
    Ok(cluster.remove_cluster().await?)
}
