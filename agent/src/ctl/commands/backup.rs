//! `backup`: takes a backup now, and prints its progress.

use super::operation::failure;
use crate::console::failure::Failure;
use crate::control::session::Session;
use crate::ctl::context::Context;
use crate::ctl::target::Target;

pub(crate) async fn run(context: &mut Context, target: &Target) -> Result<(), Failure> {
    let cluster = context.open_one(target).await?;
    let Context { console, time, agents, .. } = context;
    let session = Session { cluster: &cluster, agents: &**agents, limit: None };
    // A closed output must not end the wait.
    let mut print = |text: &str| drop(console.line(format!("{} {text}", time.seconds())));
    let backup = session.backup(&mut print).await.map_err(failure)?;
    console.line(format!("Success: {} took the backup in {:.1} s", backup.member, backup.duration().as_secs_f64()))
}
