//! `stop` and `start`: stop and start the whole cluster, and print each step.

use crate::console::failure::Failure;
use crate::control::Error;
use crate::control::session::Session;
use crate::control::stop_start::Run;
use crate::ctl::context::{Cluster, Context};
use crate::ctl::target::Target;

pub(crate) async fn stop(context: &mut Context, target: &Target, force: bool) -> Result<(), Failure> {
    let cluster = context.open_one(target).await?;
    let view = cluster.existing_view().await?;
    context.show_members(&cluster, &cluster.seen(&view))?;
    let question = format!("Are you sure you want to stop PostgreSQL on all members of {}?", cluster.name);
    if !force && !context.console.confirm(&question).await? {
        return Err(Failure::error("Aborted stop"));
    }
    print_steps(context, &cluster, async |mut run| run.stop().await).await
}

pub(crate) async fn start(context: &mut Context, target: &Target) -> Result<(), Failure> {
    let cluster = context.open_one(target).await?;
    print_steps(context, &cluster, async |mut run| run.start().await).await
}

/// Runs `steps` and prints their progress. A write error is returned only at the end, so that the cluster is not left half stopped.
async fn print_steps(
    context: &mut Context,
    cluster: &Cluster,
    steps: impl AsyncFnOnce(Run<'_>) -> Result<(), Error>,
) -> Result<(), Failure> {
    let Context { console, time, agents, .. } = context;
    let mut printed = Ok(());
    let mut print = |line: &str| {
        if printed.is_ok() {
            printed = console.line(format!("{} {line}", time.event()));
        }
    };
    let session = Session { cluster, agents: &**agents, limit: None };
    steps(Run::new(session, &mut print)).await.map_err(|error| Failure::error(error.message))?;
    printed
}
