//! `quorate deploy`: brings the hosts and the cluster to the state that the directory describes.
//!
//! ```text
//!   description ──────────────────┐
//!   hosts (ssh, apply --dry-run) ─┼─► plan ─► show, confirm ─► execute
//!   cluster (store, REST, Raft) ──┘      └──► --print
//! ```

mod access;
mod description;
mod execute;
mod hosts;
mod live;
mod loopback;
mod networks;
mod plan;
mod progress;
mod sql;
mod ssh;
mod step;
#[cfg(all(feature = "raft", feature = "etcd"))]
#[cfg(test)]
mod tests;

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use clap::ValueHint;
use dcs_core::registry::Registry;

use self::access::Access;
use self::description::Description;
use self::execute::wait::Poll;
use self::execute::{Executor, SETTLE_TIMEOUT};
use self::hosts::Hosts;
use self::live::Live;
use self::plan::{Observed, Plan, Retentions};
use self::step::{Instruction, Step};
use super::init::notes;
use crate::console::prompt::Console;
use crate::install::cluster::SETTINGS;
use crate::install::directory::absolute;

/// The maximum number of plans per run. One more is needed if the cluster is unreadable at first, and another to replace every voter.
const MAX_PLANS: usize = 4;

const REMOVAL_NOTE: &str = "A removed member keeps its data and the cluster's passwords: erase it, or rotate the passwords. \
                       `quoratectl check` reports a removed node as `member.missing` until its slot expires.";

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// The directory from `quorate init` [default: the only one here]
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath, value_parser = absolute)]
    directory: Option<String>,

    /// Do not ask for confirmation.
    #[arg(long, visible_alias = "yes")]
    force: bool,

    /// Verify the hosts and show the plan, but do not carry it out.
    #[arg(long, group = "mode")]
    dry_run: bool,

    /// Print the plan as plain commands, without logging in to any host.
    #[arg(long, group = "mode")]
    print: bool,

    /// Carry out one step that --print has shown.
    #[arg(long, value_name = "STEP", group = "mode")]
    step: Option<String>,
}

pub(crate) async fn run(options: &Options, registry: &Registry) -> Result<()> {
    let description = Description::open(&options.directory.clone().map_or_else(description::find, Ok)?)?;
    let access = Access::new(&description, registry, false)?;
    let mut executor =
        Executor { description, registry, hosts: Hosts::default(), access, console: Console::standard(), earlier_findings: Vec::new() };
    for remark in &executor.description.remarks {
        executor.console.progress(remark);
    }
    if let Some(step) = &options.step {
        return execute_one(&mut executor, step).await;
    }
    if options.print {
        return print(&mut executor).await;
    }
    executor.hosts = Hosts::connect(&executor.description.cluster, &mut executor.console).await?;
    // An interruption is safe: every step can be repeated, and a host finishes its current request.
    tokio::select! {
        outcome = deploy(&mut executor, options) => outcome,
        Ok(()) = tokio::signal::ctrl_c() => bail!("interrupted\n\nhint: the same command finishes the change; do not delay that during a rotation of passwords"),
    }
}

async fn deploy(executor: &mut Executor<'_>, options: &Options) -> Result<()> {
    let pending = executor.description.cluster.pending.clone();
    let name = executor.description.cluster.name.clone();
    for round in 0..MAX_PLANS {
        let (hosts, leaving) = executor.hosts.inspect(&executor.description).await?;
        let is_creating = executor.description.cluster.pending.is_creation && hosts.values().any(|host| host.is_new);
        let live = match hosts.values().any(|host| host.is_running) {
            true => observe(executor, !is_creating).await?,
            false => Err("no member is running".to_owned()),
        };
        if live.is_ok() {
            executor.access.refuse_unsupported_agents().await?;
        }
        let leaving_retention = executor.hosts.leaving_retention(&executor.description, &leaving).await?;
        let observed = Observed { hosts, leaving, leaving_retention, live };
        let mut plan = plan::plan(&executor.description, &observed)?;
        plan.remarks.extend(try_parameters(executor, &observed).await?);
        executor.console.write(&format_plan(&name, &plan, &observed))?;
        if options.dry_run {
            return Ok(());
        }
        if plan.steps.is_empty() {
            return show_connections(executor, false).await;
        }
        let is_harmless = |step: &Step| matches!(step, Step::Apply(_) | Step::Reload | Step::Finish | Step::Check);
        let is_approved = options.force || (round > 0 && plan.steps.iter().all(is_harmless));
        if !is_approved {
            let confirmed = executor.console.confirm("Carry out this plan?").await;
            ensure!(confirmed.unwrap_or(false), "the plan was not confirmed\n\nhint: in a script, pass --force");
        }
        // The members still have the former passwords until `SetPasswords` has run.
        executor.access = Access::new(&executor.description, executor.registry, plan.steps.contains(&Step::SetPasswords))?;
        if observed.live.is_ok() && !executor.description.cluster.pending.is_creation {
            executor.record_findings().await;
        }
        execute_all(executor, &plan).await?;
        if executor.description.cluster.pending.is_empty() && plan.steps.last() != Some(&Step::PlanAgain) {
            let has_new_hosts = pending.is_creation || pending.changes_members() || !pending.moved.is_empty();
            show_connections(executor, has_new_hosts || !pending.databases.is_empty()).await?;
            if !pending.leaving.is_empty() {
                executor.console.line(REMOVAL_NOTE)?;
            }
            return Ok(executor.console.line(format!("\nDeployed: {name} matches its description"))?);
        }
    }
    bail!("the hosts keep changing\n\nhint: check that no other tool writes to /etc/quorate")
}

/// Prints the applications' connection settings if they `have_changed`, or if the cluster's `ttl` differs from the one they assume.
async fn show_connections(executor: &mut Executor<'_>, have_changed: bool) -> Result<()> {
    let config = executor.access.observe().await.map(|live| live.config).unwrap_or_default();
    let has_new_ttl = follow_ttl(executor, &config)?;
    let Description { cluster, directory, .. } = &executor.description;
    if have_changed || has_new_ttl {
        executor.console.line(format!("\n{}", notes::connections(cluster, directory).join("\n")))?;
    }
    Ok(())
}

/// Updates the connection settings for the cluster's `ttl`, and reports a change. Returns whether `ttl` has changed.
fn follow_ttl(executor: &mut Executor<'_>, config: &serde_json::Value) -> Result<bool> {
    if !executor.description.follow_ttl(config)? {
        return Ok(false);
    }
    let ttl = executor.description.cluster.current_ttl();
    executor.console.progress(&format!("The cluster's ttl is {ttl} s now. Give the applications the settings that follow from it."));
    Ok(true)
}

async fn execute_all(executor: &mut Executor<'_>, plan: &Plan) -> Result<()> {
    for (step, number) in plan.steps.iter().zip(1..) {
        executor.console.line(format!("[{number}/{}] {step}", plan.steps.len()))?;
        let resume_hint = "Once that is corrected, the same command continues from here.";
        executor.execute(step).await.map_err(|error| anyhow!("{error:#}\n\n{resume_hint}"))?;
    }
    Ok(())
}

/// Reads the state of the cluster. If `may_wait` is set, waits for a leader election in the store or a failover to finish.
async fn observe(executor: &mut Executor<'_>, may_wait: bool) -> Result<Result<Live, String>> {
    let pending = executor.description.cluster.pending.clone();
    if pending.has_new_passwords {
        let former = Access::new(&executor.description, executor.registry, true)?.observe().await;
        if former.is_ok() {
            return Ok(former);
        }
    }
    let has_new_access = pending.renewal.is_some() || pending.has_new_passwords || !pending.moved.is_empty();
    let may_wait = may_wait && !has_new_access && (pending.is_creation || pending.changes_members() || pending.has_new_repository);
    // A cluster that does not settle is left to the plan, so this wait never fails.
    let settled = executor.wait(Duration::MAX, async |executor, waited| {
        let live = executor.access.observe().await;
        let reason = match &live {
            _ if !may_wait || waited >= SETTLE_TIMEOUT => return Ok(Poll::Done(live)),
            Err(reason) => reason,
            Ok(live) if pending.changes_members() && live.primary().is_none() && !live.is_set("pause") => "the cluster has no primary",
            Ok(_) => return Ok(Poll::Done(live)),
        };
        Ok(Poll::Waiting(reason.to_owned()))
    });
    settled.await
}

/// Has the running servers validate changed parameters. Fails on an invalid one, and otherwise returns the warnings.
async fn try_parameters(executor: &mut Executor<'_>, observed: &Observed) -> Result<Vec<String>> {
    let parameters = executor.description.shared_parameters()?;
    let Ok(live) = &observed.live else { return Ok(Vec::new()) };
    if parameters.is_empty() || !observed.hosts.values().any(|host| host.changes_parameters) {
        return Ok(Vec::new());
    }
    let mistakes = match executor.access.review(&live.config, parameters).await {
        Ok(mistakes) => mistakes,
        Err(error) => return Ok(vec![format!("warning: the servers could not try the parameters: {error:#}")]),
    };
    let path = executor.description.directory.path_of(&format!("{SETTINGS}/patroni.yml"));
    if let Some(mistake) = mistakes.iter().find(|mistake| mistake.is_invalid) {
        bail!("{}\n\nhint: correct it in {path}", mistake.text);
    }
    Ok(mistakes.iter().map(|mistake| format!("warning: {path}: {}", mistake.text)).collect())
}

fn format_plan(name: &str, plan: &Plan, observed: &Observed) -> String {
    let mut lines = vec![match plan.steps.len() {
        0 => format!("Nothing to do: {name} matches its description"),
        _ if observed.hosts.values().all(|host| host.is_new) => format!("Plan for the new cluster {name}:"),
        _ => format!("Plan for {name}:"),
    }];
    for (step, number) in plan.steps.iter().zip(1..) {
        lines.push(format!("{number:>3}. {step}"));
        let (Step::Apply(member) | Step::Install(member)) = step else { continue };
        let Some(host) = observed.hosts.get(&member.name).filter(|host| host.is_new == matches!(step, Step::Install(_))) else { continue };
        // Omit the files of a new member, which has about a dozen.
        let changes = host.changes.iter().filter(|change| !(host.is_new && change.starts_with("create ") && change.contains('.')));
        lines.extend(changes.map(|change| format!("       {change}")));
    }
    lines.extend(plan.remarks.iter().cloned());
    lines.join("\n") + "\n"
}

/// Makes a plan without inspecting the hosts.
async fn assumed_plan(executor: &mut Executor<'_>) -> Result<Plan> {
    let may_wait = !executor.description.cluster.pending.is_creation;
    let live = observe(executor, may_wait).await?;
    if let Ok(live) = &live {
        follow_ttl(executor, &live.config)?;
    }
    let (hosts, leaving) = hosts::assume(&executor.description.cluster, live.as_ref().ok());
    plan::plan(&executor.description, &Observed { hosts, leaving, leaving_retention: Retentions::new(), live })
}

async fn print(executor: &mut Executor<'_>) -> Result<()> {
    ensure!(!executor.description.cluster.is_local, "members on loopback need no SSH\n\nhint: omit --print, or pass --dry-run");
    let plan = assumed_plan(executor).await?;
    executor.description.begin_removal(&plan.steps)?;
    let Description { cluster, directory, .. } = &executor.description;
    let mut paragraphs = vec![match plan.steps.len() {
        0 => format!("Nothing to do: the description of {} has no undeployed change", cluster.name),
        _ => "Run these commands in order, on this machine unless a step names a host. Stop if one fails.".to_owned(),
    }];
    let instructions = plan.steps.iter().flat_map(|step| step.instructions(cluster, &directory.path()));
    paragraphs
        .extend(instructions.zip(1..).map(|(Instruction { heading, command }, number)| format!("{number}. {heading}.\n     {command}")));
    paragraphs.extend(plan.remarks);
    Ok(executor.console.line(paragraphs.join("\n\n"))?)
}

async fn execute_one(executor: &mut Executor<'_>, text: &str) -> Result<()> {
    let step = Step::parse(text, &executor.description.cluster)?;
    if step == Step::Finish {
        ensure_deployed(executor).await.context("the change is not deployed yet")?;
    }
    executor.execute(&step).await?;
    if step == Step::Finish && !executor.description.cluster.pending.is_empty() {
        executor.console.line("The members' files have changed once more. Run `quorate deploy --print` again.")?;
    }
    Ok(executor.console.line(format!("Done: {step}"))?)
}

/// Fails unless the pending change is in effect. `Finish` requires this, because it discards the leaving members and former passwords.
async fn ensure_deployed(executor: &mut Executor<'_>) -> Result<()> {
    let live = executor.read_cluster().await?;
    let cluster = &executor.description.cluster;
    let pending = &cluster.pending;
    for member in cluster.members.iter().filter(|member| pending.joining.contains(&member.name)) {
        live.reason_not_joined(cluster, member).map_or(Ok(()), |reason| Err(anyhow!(reason)))?;
    }
    for old in pending.leaving.iter().filter(|old| cluster.members.iter().all(|new| !new.shares_ports_with(old))) {
        ensure!(!live.responds(cluster, old) && !live.must_leave_raft(cluster, old), "{} has not left", old.name);
    }
    ensure!(!pending.is_creation || live.primary().is_some(), "the cluster has no primary");
    for name in &pending.databases {
        ensure!(sql::has_database(&executor.description, name).await?, "the database {name} does not exist");
    }
    for network in &pending.networks {
        sql::ensure_admitted(&executor.description, network.parse()?).await?;
    }
    if pending.has_new_passwords {
        // A node accepts the reload only with the new REST password, which proves that it has the other new passwords too.
        executor.execute(&Step::Reload).await?;
        executor.execute(&Step::SetPasswords).await?;
    }
    Ok(())
}
