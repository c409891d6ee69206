//! Parses the command line into an [`Invocation`]: a command and its options, with defaults filled in.

mod manual;

use std::ffi::OsString;

use super::commands::{
    check, cluster_role, dsn, edit_config, failover, flush, history, list, operation, pause, query, reinit, reload, remove, restart,
    show_config, switchover, upgrade_agent, version, why,
};
use super::render::output::Format;
pub use super::syntax::usage::{missing_cluster, unreadable_file};
use super::syntax::{Cli, definition, usage};
pub use super::target::{Global, Role, Target};
use crate::console::completions::{self, ForTheShell};
use crate::console::failure::Failure;

/// A parsed command line.
#[derive(Debug)]
pub struct Invocation {
    /// The options before the command.
    pub global: Global,
    /// The command.
    pub command: Command,
}

/// Additional options of a [`Command`]. Its option structs are public API and cannot gain fields.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Extras {
    /// The value of `--site`.
    pub(crate) site: Option<String>,
    /// Whether `--dry-run` was given.
    pub(crate) dry_run: bool,
    /// Whether `reload --wait` was given.
    pub(crate) wait: bool,
}

/// Any command, including those missing from [`Command`], which is public API and cannot gain variants.
#[derive(Debug)]
pub(crate) enum Job {
    Command(Command, Extras),
    Backup(Target, super::commands::backup::Action),
    Check(check::Options),
    RollingRestart(restart::Options),
    Start(Target),
    Stop {
        target: Target,
        force: bool,
    },
    UpgradeAgent(upgrade_agent::Options),
    Operation(operation::Options),
    #[cfg(feature = "raft")]
    RaftByName(super::raft_names::ByName),
}

impl Job {
    /// Returns the command's name on the command line.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Command(command, _) => command.name(),
            Self::Backup(..) => "backup",
            Self::Check(_) => "check",
            Self::RollingRestart(_) => "restart",
            Self::Start(_) => "start",
            Self::Stop { .. } => "stop",
            Self::UpgradeAgent(_) => "upgrade-agent",
            Self::Operation(options) if options.is_restore => "restore",
            Self::Operation(_) => "upgrade-postgres",
            #[cfg(feature = "raft")]
            Self::RaftByName(_) => "raft",
        }
    }
}

/// The internal counterpart of [`Parsed`], which can hold any [`Job`].
#[derive(Debug)]
pub(crate) enum Request {
    Run { global: Global, is_strict: bool, job: Box<Job> },
    ShellSupport(ForTheShell),
    HelpOrVersion(String),
}

/// One command, ready to run.
#[derive(Debug)]
#[expect(missing_docs, reason = "each variant is the command of its name; its options are documented there")]
pub enum Command {
    ClusterRole(cluster_role::Options),
    List(list::Options),
    Switchover(switchover::Options),
    Failover(failover::Options),
    Restart(restart::Options),
    Reload(reload::Options),
    Reinit(reinit::Options),
    Pause(pause::Options),
    History(history::Options),
    ShowConfig(show_config::Options),
    EditConfig(edit_config::Options),
    Version(version::Options),
    Flush(flush::Options),
    Remove(remove::Options),
    Dsn(dsn::Options),
    Query(query::Options),
    Why(why::Options),
    #[cfg(feature = "raft")]
    Raft(super::commands::raft::Options),
}

impl Command {
    /// Returns the command's name on the command line.
    pub fn name(&self) -> &'static str {
        match self {
            Self::List(options) if options.format == Format::Topology => "topology",
            Self::List(_) => "list",
            Self::ClusterRole(options) if options.change == cluster_role::Change::Promote => "promote-cluster",
            Self::ClusterRole(_) => "demote-cluster",
            Self::Switchover(_) => "switchover",
            Self::Failover(_) => "failover",
            Self::Restart(_) => "restart",
            Self::Reload(_) => "reload",
            Self::Reinit(_) => "reinit",
            Self::Pause(options) if options.pause => "pause",
            Self::Pause(_) => "resume",
            Self::History(_) => "history",
            Self::ShowConfig(_) => "show-config",
            Self::EditConfig(_) => "edit-config",
            Self::Version(_) => "version",
            Self::Flush(_) => "flush",
            Self::Remove(_) => "remove",
            Self::Dsn(_) => "dsn",
            Self::Query(_) => "query",
            Self::Why(_) => "why",
            #[cfg(feature = "raft")]
            Self::Raft(_) => "raft",
        }
    }
}

impl Invocation {
    /// Parses the command line. `--help` and `--version` are separate outcomes.
    ///
    /// # Errors
    ///
    /// [`Failure::Usage`] if the command line is invalid, [`Failure::NothingAsked`] if it is empty. A command or option that [`Command`]
    /// cannot represent, such as `check` or `--site`, is an error here; only the entry points of `quoratectl` accept it.
    pub fn parse(arguments: impl IntoIterator<Item = OsString>) -> Result<Parsed, Failure> {
        match Request::parse(arguments)? {
            Request::HelpOrVersion(text) => Ok(Parsed::Answer(text)),
            Request::ShellSupport(wanted) => Ok(Parsed::ForTheShell(wanted)),
            Request::Run { global, is_strict, job } => match *job {
                Job::Command(command, extras) if extras == Extras::default() && !is_strict => {
                    Ok(Parsed::Run(Box::new(Self { global, command })))
                }
                _ => Err(Failure::error("this program does not support that command or option: use quoratectl")),
            },
        }
    }
}

impl Request {
    pub(crate) fn parse(arguments: impl IntoIterator<Item = OsString>) -> Result<Self, Failure> {
        let mut arguments: Vec<OsString> = arguments.into_iter().collect();
        let program = program(arguments.first());
        match arguments.first_mut() {
            Some(first) => *first = program.clone().into(),
            None => arguments.push(program.clone().into()),
        }
        let mut definition = definition(&program);
        if arguments.len() == 1 {
            return Err(Failure::NothingAsked(definition.render_help().to_string()));
        }
        match definition.try_get_matches_from(&arguments).and_then(|matches| Cli::read(&matches)) {
            Ok(args) => args.into_request(&program),
            Err(error) if usage::is_help_or_version(&error) => Ok(Self::HelpOrVersion(error.to_string())),
            Err(error) => Err(usage::failure(&program, &arguments, &error)),
        }
    }
}

/// The action for a valid command line.
#[derive(Debug)]
pub enum Parsed {
    /// Run this command.
    Run(Box<Invocation>),
    /// Generate completions or manual pages. This needs no configuration.
    ForTheShell(ForTheShell),
    /// Print this help or version text.
    Answer(String),
}

/// Returns the name under which the program was invoked.
pub fn program(first: Option<&OsString>) -> String {
    completions::called(first, "quoratectl")
}

/// Generates completions or manual pages for this program name, and returns the text to print.
///
/// # Errors
///
/// A file cannot be written.
pub fn tell_the_shell(wanted: ForTheShell, program: &str) -> Result<String, Failure> {
    let output = wanted.run(definition(program), program, &manual::SECTIONS);
    output.map_err(|error| Failure::error(format!("cannot write the manual pages: {error}")))
}

/// Handles the completion protocol of `patronictl`. For `_PATRONICTL_COMPLETE=bash_source patronictl`, found in shell profiles, returns
/// Quorate's completion script. For the request that Patroni's script sends on each Tab, returns empty output, which keeps help text
/// out of the command line. Returns `None` if the variable is unset or empty.
pub fn answer_to_a_variable(program: &str, variable: impl Fn(&str) -> Option<String>) -> Option<Result<String, Failure>> {
    let name = format!("_{}_COMPLETE", program.replace(['-', '.'], "_")).to_uppercase();
    let wanted = variable(&name).filter(|wanted| !wanted.is_empty())?;
    let shell = wanted.strip_suffix("_source").and_then(|shell| shell.parse().ok());
    Some(shell.map_or_else(|| Ok(String::new()), |shell| tell_the_shell(ForTheShell::Completion { shell }, program)))
}

pub(super) mod convert;
#[cfg(feature = "raft")]
mod raft;
#[cfg(test)]
mod tests;
