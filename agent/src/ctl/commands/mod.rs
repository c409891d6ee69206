//! The commands. Each is a clap struct of options, whose doc comments are the help texts, and a function that runs it.

mod backup;
pub(super) mod check;
mod cluster_role;
mod dsn;
mod edit_config;
mod flush;
mod handover;
mod history;
mod list;
mod operation;
mod pause;
mod query;
#[cfg(feature = "raft")]
mod raft;
mod reinit;
mod reload;
mod remove;
mod restart;
mod show_config;
mod stop_start;
mod upgrade_agent;
mod version;
mod why;

use std::fmt::Display;
use std::time::Duration;

use clap::Subcommand;
use tokio::time::{Instant, sleep_until};

use super::context::Context;
use crate::console::failure::Failure;
use crate::control::Error;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Take a backup on the primary now, list the backups, or expire them
    Backup(backup::Options),
    /// Check that a failover would work; exit with 0 if sound, 1 on warnings, 2 on critical findings
    Check(check::Options),
    /// Demote cluster to a standby cluster
    DemoteCluster(cluster_role::DemoteOptions),
    /// Generate a dsn for the provided member, defaults to a dsn of the leader
    Dsn(dsn::Options),
    /// Edit cluster configuration
    EditConfig(edit_config::Options),
    /// Failover to a replica
    Failover(handover::FailoverOptions),
    /// Discard scheduled events
    Flush(flush::Options),
    /// Show the history of failovers/switchovers
    History(history::Options),
    /// List the members of clusters
    List(list::Options),
    /// Disable auto failover
    Pause(pause::Options),
    /// Promote cluster, make it run standalone
    PromoteCluster(cluster_role::PromoteOptions),
    /// Query a PostgreSQL member
    Query(query::Options),
    /// Inspect and manage the nodes of the embedded Raft store
    #[cfg(feature = "raft")]
    Raft(raft::Options),
    /// Reinitialize cluster member
    Reinit(reinit::Options),
    /// Reload cluster member configuration
    Reload(reload::Options),
    /// Remove cluster from DCS
    Remove(remove::Options),
    /// Restart cluster member
    Restart(restart::Options),
    /// Restore the cluster to a point in time, beside its current data
    Restore(operation::RestoreOptions),
    /// Resume auto failover
    Resume(pause::Options),
    /// Show cluster configuration
    ShowConfig(show_config::Options),
    /// Start a stopped cluster, with the same primary
    Start(stop_start::Options),
    /// Stop PostgreSQL on all members, without a failover
    Stop(stop_start::Options),
    /// Switchover to a replica
    Switchover(handover::SwitchoverOptions),
    /// Print the members of clusters as a tree
    Topology(list::TopologyOptions),
    /// Replace running agents by their installed binary, without restarting PostgreSQL
    UpgradeAgent(upgrade_agent::Options),
    /// Upgrade the cluster to a new major version of PostgreSQL
    UpgradePostgres(operation::UpgradeOptions),
    /// Output version of quoratectl, or of the agents of a cluster
    Version(version::Options),
    /// Show the decisions that members made, and their reasons
    Why(why::Options),
}

impl Command {
    pub(super) fn needs_store(&self) -> bool {
        !matches!(self, Self::Version(options) if !options.needs_store())
    }

    /// Runs the command, and returns the exit status.
    pub(super) async fn run(self, context: &mut Context) -> Result<u8, Failure> {
        match self {
            Self::Backup(options) => backup::run(context, options).await?,
            Self::Check(options) => return check::run(context, options).await,
            Self::DemoteCluster(options) => cluster_role::demote(context, options).await?,
            Self::Dsn(options) => dsn::run(context, options).await?,
            Self::EditConfig(options) => edit_config::run(context, options).await?,
            Self::Failover(options) => handover::failover(context, options).await?,
            Self::Flush(options) => flush::run(context, options).await?,
            Self::History(options) => history::run(context, options).await?,
            Self::List(options) => list::run(context, options).await?,
            Self::Pause(options) => pause::run(context, options, true).await?,
            Self::PromoteCluster(options) => cluster_role::promote(context, options).await?,
            Self::Query(options) => query::run(context, options).await?,
            #[cfg(feature = "raft")]
            Self::Raft(options) => raft::run(context, options).await?,
            Self::Reinit(options) => reinit::run(context, options).await?,
            Self::Reload(options) => reload::run(context, options).await?,
            Self::Remove(options) => remove::run(context, options).await?,
            Self::Restart(options) => restart::run(context, options).await?,
            Self::Restore(options) => operation::restore(context, options).await?,
            Self::Resume(options) => pause::run(context, options, false).await?,
            Self::ShowConfig(options) => show_config::run(context, options).await?,
            Self::Start(options) => stop_start::start(context, options).await?,
            Self::Stop(options) => stop_start::stop(context, options).await?,
            Self::Switchover(options) => handover::switchover(context, options).await?,
            Self::Topology(options) => list::run_topology(context, options).await?,
            Self::UpgradeAgent(options) => upgrade_agent::run(context, options).await?,
            Self::UpgradePostgres(options) => operation::upgrade(context, options).await?,
            Self::Version(options) => version::run(context, options).await?,
            Self::Why(options) => why::run(context, options).await?,
        }
        context.console.outcome().map(|()| 0)
    }
}

/// Sleeps until the interval `every` has passed since `started`.
async fn next_round(started: Instant, every: Duration) {
    // An interval that overflows the clock counts as one day.
    sleep_until(started.checked_add(every).unwrap_or_else(|| started + Duration::from_secs(86_400))).await;
}

/// Formats an agent's error response.
fn rejection(action: &str, member: &str, error: &Error) -> String {
    format!("Failed: {action} for member {member}, status code={}, ({})", error.status.unwrap_or_default(), error.message)
}

/// Prints per-member failures and records that one occurred, so that the command can continue with the other members and fail at the end.
#[derive(Debug, Default)]
struct MemberFailures(bool);

impl MemberFailures {
    /// Prints `reason`, and makes the command fail at the end.
    fn fail(&mut self, context: &mut Context, action: &str, member: &str, reason: &dyn Display) -> Result<(), Failure> {
        self.0 = true;
        context.console.line(format!("Failed: {action} for member {member}, {reason}"))
    }

    /// Prints `error`. A rejection by the agent fails the command only in strict mode.
    fn report(&mut self, context: &mut Context, action: &str, member: &str, error: &Error) -> Result<(), Failure> {
        match error.status {
            Some(_) => context.console.refusal(rejection(action, member, error)),
            None => self.fail(context, action, member, error),
        }
    }

    fn outcome(self) -> Result<(), Failure> {
        if self.0 { Err(Failure::Told) } else { Ok(()) }
    }
}
