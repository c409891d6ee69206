//! `restart --rolling`: restarts one member at a time, and prints each step.

use super::Options;
use crate::console::failure::Failure;
use crate::control::members::version_number;
use crate::control::{Error, ErrorKind, Restart, Step, rolling};
use crate::ctl::context::Context;

pub(super) async fn run(context: &mut Context, options: Options) -> Result<(), Failure> {
    options.pg_version.as_deref().map(version_number).transpose()?;
    let cluster = context.open_one(&options.cluster.target()).await?;
    let view = cluster.existing_view().await?;
    context.show_view(&cluster, &view)?;
    rolling::first_leader(&cluster.name, &view)?;
    let question = format!("Are you sure you want to restart all members of {}, one at a time?", cluster.name);
    if !options.force && !context.console.confirm(&question).await? {
        return Err(Failure::error("Aborted restart"));
    }
    let Context { console, time, .. } = context;
    let restart = Restart { pending: options.pending, older_than: options.pg_version, timeout: options.timeout };
    let mut print = |line: String| console.line(format!("{} {line}", time.event()));
    let mut print_error = None;
    let progress =
        |step: Step| print(step.to_string()).map_err(|failure| Error::new(ErrorKind::Failed, print_error.insert(failure).to_string()));
    let outcome = cluster.restart_in_turn(view, restart, progress).await;
    print_error.map_or(Ok(()), Err)?;
    let leader =
        outcome.map_err(|reason| Failure::error(format!("the rolling restart stopped: {reason}. Correct that and run it again")))?;
    print(format!("Rolling restart finished; {leader} is the leader"))
}
