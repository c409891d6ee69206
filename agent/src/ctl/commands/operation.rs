//! `upgrade-postgres` and `restore`: prepare the operation, ask for confirmation, cut over, and print the progress.

use std::fmt::Display;
use std::sync::{Mutex, PoisonError};

use crate::console::failure::Failure;
use crate::console::prompt::Console;
use crate::control::Client;
use crate::control::{Assessment, Error, ErrorKind, Operation, OperationRequest, Phase, RecoveryTarget};
use crate::ctl::context::Context;
use crate::ctl::options::Target;
use crate::ctl::time::LocalTime;
use crate::ctl::zones;

#[derive(Debug, clap::Args)]
struct Common {
    /// The cluster
    #[arg(value_name = "CLUSTER_NAME")]
    cluster: String,
    /// Only run the checks, and change nothing
    #[arg(long, conflicts_with = "abort")]
    check: bool,
    /// Roll back the operation in progress, unless it has been committed
    #[arg(long)]
    abort: bool,
    /// Do not ask for confirmation at any point
    #[arg(long)]
    force: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct UpgradeOptions {
    /// The new major version, such as 18
    #[arg(long, value_name = "INTEGER")]
    to: Option<u32>,
    /// Leave this standby stopped on the old version, as the way back
    #[arg(long, value_name = "MEMBER")]
    keep: Option<String>,
    /// Return to the kept standby, and lose everything written since the upgrade
    #[arg(long, conflicts_with_all = ["to", "keep"])]
    go_back: bool,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("target").args(["to_time", "to_lsn", "to_name", "rehearse"]))]
pub(crate) struct RestoreOptions {
    /// Keep the commits up to this time, which needs a zone (e.g. "2026-12-18 15:04:05+01", or "... CET")
    #[arg(long, value_name = "TIME")]
    to_time: Option<String>,
    /// Keep the WAL before this position (e.g. 0/3000060)
    #[arg(long, value_name = "LSN")]
    to_lsn: Option<String>,
    /// Keep the WAL up to this restore point
    #[arg(long, value_name = "NAME")]
    to_name: Option<String>,
    /// Restore the latest backup and the archive beside the data, verify the copy, and delete it
    #[arg(long)]
    rehearse: bool,
    #[command(flatten)]
    common: Common,
}

pub(crate) async fn upgrade(context: &mut Context, options: UpgradeOptions) -> Result<(), Failure> {
    let UpgradeOptions { to, keep, go_back, common } = options;
    if common.abort {
        return abort(context, &common, false).await;
    }
    let request = to.map(|to| OperationRequest::upgrade(to, keep.as_deref())).or(go_back.then(OperationRequest::go_back));
    run(context, &common, request.ok_or_else(|| missing_option("'--to'"))?).await
}

pub(crate) async fn restore(context: &mut Context, options: RestoreOptions) -> Result<(), Failure> {
    let RestoreOptions { to_time, to_lsn, to_name, rehearse, common } = options;
    if common.abort {
        return abort(context, &common, true).await;
    }
    let target = to_time.map(RecoveryTarget::Time).or(to_lsn.map(RecoveryTarget::Lsn)).or(to_name.map(RecoveryTarget::Name));
    let request = target.map(OperationRequest::restore).or(rehearse.then(OperationRequest::rehearse));
    run(context, &common, request.ok_or_else(|| missing_option("'--to-time', '--to-lsn', '--to-name' or '--rehearse'"))?).await
}

fn missing_option(names: &str) -> Failure {
    Failure::Misuse(format!("Missing option {names}."))
}

impl Common {
    fn target(&self) -> Target {
        Target { cluster: Some(self.cluster.clone()), ..Target::default() }
    }
}

async fn run(context: &mut Context, options: &Common, request: OperationRequest) -> Result<(), Failure> {
    let request = normalize_request(context, &options.target(), request).await?;
    let cluster = &context.open_one(&options.target()).await?;
    let Context { console, time, .. } = context;
    if let Some(state) = already_upgraded(cluster, &request).await? {
        return console.line(format!("Cluster {} already runs PostgreSQL {state}", cluster.name));
    }
    if options.check {
        console.line(format!("Checking the {request} on every member"))?;
        let assessment = Output::new(console, time).during(cluster, cluster.check_operation(&request)).await?;
        print(console, &assessment)?;
        return match assessment.problems.is_empty() {
            true => console.line("The checks have passed; nothing was changed"),
            false => Err(Failure::error(format!("the {request} would be refused; nothing was changed"))),
        };
    }
    let output = Output::new(console, time);
    let prepared = output.during(cluster, cluster.prepare(&request, &mut |operation| output.line(operation))).await?;
    if matches!(request, OperationRequest::Rehearse { .. }) {
        let done = cluster.complete_operation(&prepared, |_| ()).await.map_err(failure)?;
        print(console, &done.assessment)?;
        return console.line("Success: the latest backup was restored and verified, and the copy is deleted");
    }
    let has_finished_earlier = prepared.phase == Phase::Done;
    if has_finished_earlier {
        console.line(format!("The {request} finished earlier, {}; waiting for its members", prepared.when_ended()))?;
    } else {
        print(console, &prepared.assessment)?;
    }
    let question = format!("Are you sure you want to go ahead with the {request} of cluster {}?", cluster.name);
    if prepared.phase == Phase::Ready && !options.force {
        let unconfirmed = |_| Failure::error(format!("the {request} still waits for confirmation; run the command again, or with --abort"));
        if !console.confirm(&question).await.map_err(unconfirmed)? {
            cluster.abort_operation(&prepared).await.map_err(failure)?;
            return Err(Failure::error(format!("Aborted the {request}")));
        }
    }
    let output = Output::new(console, time);
    let done = output.during(cluster, cluster.complete_operation(&prepared, |operation| output.line(operation))).await?;
    for note in done.assessment.notes.iter().filter(|note| has_finished_earlier || !prepared.assessment.notes.contains(note)) {
        console.line(format!("Note: {note}"))?;
    }
    if has_finished_earlier {
        return console.line(format!("Success: finished the {request} earlier, {}; this command did not repeat it", done.when_ended()));
    }
    let held = done.held_ms.map(|ms| format!("; the primary was out of service for {}.{} s", ms / 1000, ms % 1000 / 100));
    console.line(format!("Success: finished the {request}{}", held.unwrap_or_default()))
}

/// Returns `request` in the form that the agents record. Prints the target time of a restore, because a wrong time zone discards hours
/// of commits.
async fn normalize_request(context: &mut Context, target: &Target, mut request: OperationRequest) -> Result<OperationRequest, Failure> {
    if let OperationRequest::Restore { target: RecoveryTarget::Time(text), .. } = &mut request {
        *text = zones::with_offset(context, context.view(target), text).await?;
    }
    let request = request.normalized().map_err(Failure::error)?;
    if let OperationRequest::Restore { target: RecoveryTarget::Time(text), .. } = &request {
        let time = text.parse().map_err(|_| Failure::error(format!("`{text}` is not a time")))?;
        context.console.line(format!("The target is {}", context.time.describe(time)))?;
    }
    Ok(request)
}

/// Returns the requested version and the time of the upgrade as text, if the cluster already runs it and no operation can be resumed.
async fn already_upgraded(cluster: &Client, request: &OperationRequest) -> Result<Option<String>, Failure> {
    let (view, last) = cluster.view_and_operation().await?;
    let is_resumable = last.as_ref().is_some_and(|last| !last.phase.has_ended() || (last.request == *request && !last.acknowledged));
    let (OperationRequest::Upgrade { to, .. }, Some(leader), false) = (request, view.leader_member(), is_resumable) else {
        return Ok(None);
    };
    let version = cluster.status(leader).await.ok().and_then(|status| status.server_version);
    if version.is_none_or(|version| version / 10_000 != u64::from(*to)) {
        return Ok(None);
    }
    let upgrade = last.filter(|last| last.request == *request && last.phase == Phase::Done);
    Ok(Some(format!("{to}{}", upgrade.map(|last| format!("; the upgrade finished earlier, {}", last.when_ended())).unwrap_or_default())))
}

async fn abort(context: &mut Context, options: &Common, is_restore: bool) -> Result<(), Failure> {
    let cluster = context.open_one(&options.target()).await?;
    let is_same_kind =
        |last: &Operation| matches!(last.request, OperationRequest::Restore { .. } | OperationRequest::Rehearse { .. }) == is_restore;
    let kind = if is_restore { "restore" } else { "upgrade" };
    let last =
        cluster.view_and_operation().await?.1.filter(is_same_kind).ok_or_else(|| Failure::error(format!("no {kind} is in progress")))?;
    cluster.abort_operation(&last).await.map_err(failure)?;
    let earlier = if last.phase == Phase::RolledBack { format!("; that happened earlier, {}", last.when_ended()) } else { String::new() };
    context.console.line(format!("Success: the {} is rolled back{earlier}", last.request))
}

/// Prints timestamped lines for the phases of an operation and for the progress within them.
struct Output<'a> {
    console: Mutex<&'a mut Console>,
    time: &'a LocalTime,
}

impl<'a> Output<'a> {
    fn new(console: &'a mut Console, time: &'a LocalTime) -> Self {
        Self { console: Mutex::new(console), time }
    }

    /// Prints one line. Write errors are ignored, so that a closed output does not abort the wait.
    fn line(&self, text: impl Display) {
        let _ = self.console.lock().unwrap_or_else(PoisonError::into_inner).line(format!("{} {text}", self.time.seconds()));
    }

    async fn during<T>(&self, cluster: &Client, work: impl Future<Output = Result<T, Error>>) -> Result<T, Failure> {
        let report = |text: &str| self.line(format!("  {text}"));
        tokio::select! {
            done = work => done.map_err(failure),
            never = cluster.follow_progress(&report) => never,
        }
    }
}

fn print(console: &mut Console, assessment: &Assessment) -> Result<(), Failure> {
    for (heading, lines) in [("Will be lost", &assessment.losses), ("Notes", &assessment.notes), ("Problems", &assessment.problems)] {
        if !lines.is_empty() {
            console.line(format!("{heading}:\n  - {}", lines.join("\n  - ")))?;
        }
    }
    assessment.estimated_hold_seconds.map_or(Ok(()), |seconds| console.line(format!("Estimated hold: {seconds} s")))
}

/// Converts `error` to a failure. An agent's message is self-explanatory, so only an authorization error also shows the HTTP status.
pub(super) fn failure(error: Error) -> Failure {
    if error.kind == ErrorKind::Unauthorized { error.into() } else { Failure::error(error.message) }
}
