//! `stop` and `start`: stop and start the whole cluster, and print each step.

use crate::console::failure::Failure;
use crate::control::Error;
use crate::ctl::context::Context;
use crate::ctl::options::RequiredCluster;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    cluster: RequiredCluster,
    /// Do not ask for confirmation at any point
    #[arg(long)]
    force: bool,
}

pub(crate) async fn stop(context: &mut Context, options: Options) -> Result<(), Failure> {
    let cluster = context.open_one(&options.cluster.target()).await?;
    let view = cluster.existing_view().await?;
    context.show_view(&cluster, &view)?;
    let question = format!("Are you sure you want to stop PostgreSQL on all members of {}?", cluster.name);
    if !options.force && !context.console.confirm(&question).await? {
        return Err(Failure::error("Aborted stop"));
    }
    print_steps(context, async |print| cluster.stop(print).await).await
}

pub(crate) async fn start(context: &mut Context, options: Options) -> Result<(), Failure> {
    let cluster = context.open_one(&options.cluster.target()).await?;
    print_steps(context, async |print| cluster.start(print).await).await
}

/// Runs `steps` and prints their progress. A write error is returned only at the end, so that the cluster is not left half stopped.
async fn print_steps(context: &mut Context, steps: impl AsyncFnOnce(&mut dyn FnMut(&str)) -> Result<(), Error>) -> Result<(), Failure> {
    let Context { console, time, .. } = context;
    let mut printed = Ok(());
    let mut print = |line: &str| {
        if printed.is_ok() {
            printed = console.line(format!("{} {line}", time.event()));
        }
    };
    steps(&mut print).await.map_err(|error| Failure::error(error.message))?;
    printed
}
