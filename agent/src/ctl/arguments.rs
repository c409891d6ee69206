//! Parses the command line. Doc comments on clap's fields are the help texts.

mod manual;
#[cfg(test)]
mod tests;
mod usage;

use std::ffi::OsString;
use std::path::PathBuf;

use clap::builder::TypedValueParser as _;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand, ValueHint};

use super::commands::Command;
use super::context::Context;
use super::options::Global;
use crate::console::completions::{self, ForTheShell};
use crate::console::failure::Failure;

/// What a valid command line asks for.
#[derive(Debug)]
pub(super) enum Request {
    Run(Box<Invocation>),
    /// Completions or manual pages, which need no configuration.
    ShellSupport(ForTheShell),
    HelpOrVersion(String),
}

/// A command, and the options before it.
#[derive(Debug)]
pub(super) struct Invocation {
    pub(super) global: Global,
    pub(super) is_strict: bool,
    /// The command's name on the command line.
    name: String,
    pub(super) command: Command,
}

impl Invocation {
    /// Runs the command, and returns the exit status.
    pub(super) async fn run(self, context: &mut Context) -> Result<u8, Failure> {
        self.command.run(context).await.map_err(|failure| match failure {
            Failure::Misuse(message) => usage::of_command(&context.program, &self.name, message),
            other => other,
        })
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
        let parsed = definition.try_get_matches_from_mut(&arguments).and_then(|matches| Ok((Cli::read(&matches)?, matches)));
        let (Cli { config_file, dcs_url, insecure, strict, command }, matches) = match parsed {
            Ok(parsed) => parsed,
            Err(error) if usage::is_help_or_version(&error) => return Ok(Self::HelpOrVersion(error.to_string())),
            Err(error) => return Err(usage::failure(&program, &arguments, &error)),
        };
        Ok(match command {
            TopLevelCommand::ForTheShell(wanted) => Self::ShellSupport(wanted),
            TopLevelCommand::OnCluster(command) => Self::Run(Box::new(Invocation {
                global: Global { config_file, dcs_url, insecure },
                is_strict: strict,
                name: matches.subcommand_name().unwrap_or_default().to_owned(),
                command: *command,
            })),
        })
    }
}

/// Returns the clap definition for the program name `program`.
fn definition(program: &str) -> clap::Command {
    let flush = format!("{program} flush [OPTIONS] CLUSTER_NAME [MEMBER_NAMES]... {{restart|switchover}}");
    let tool = Cli::command().bin_name(program).display_name(program).version(completions::version(program));
    with_greedy_options(tool).mut_subcommand("flush", |command| command.override_usage(flush))
}

/// Makes every option consume the next argument even if it begins with a dash, as in `patronictl`.
fn with_greedy_options(command: clap::Command) -> clap::Command {
    let greedy = |argument: Arg| {
        let takes_values = !argument.is_positional() && argument.get_action().takes_values();
        if takes_values { argument.allow_hyphen_values(true) } else { argument }
    };
    command.mut_args(greedy).mut_subcommands(with_greedy_options)
}

#[derive(Debug, Parser)]
#[command(
    name = "quoratectl",
    about = "Inspect and manage PostgreSQL clusters run by Quorate or Patroni",
    args_override_self = true,
    disable_help_subcommand = true,
    subcommand_required = true
)]
struct Cli {
    /// Configuration file, or directory of them
    // An empty variable must pass the parser: it counts as unset.
    #[arg(
        short,
        long,
        value_name = "TEXT",
        env = "PATRONICTL_CONFIG_FILE",
        value_hint = ValueHint::AnyPath,
        value_parser = clap::builder::OsStringValueParser::new().map(PathBuf::from)
    )]
    config_file: Option<PathBuf>,
    /// The store to use, e.g. etcd3://host:2379/namespace
    #[arg(short, long, visible_alias = "dcs", value_name = "TEXT", env = "DCS_URL")]
    dcs_url: Option<String>,
    /// Do not verify certificates of the REST API
    #[arg(short = 'k', long)]
    insecure: bool,
    /// Exit with 1 if a request is refused
    #[arg(long, global = true)]
    strict: bool,
    #[command(subcommand)]
    command: TopLevelCommand,
}

impl Cli {
    /// Reads the parsed arguments. An empty environment variable counts as unset. An empty option does not; otherwise a script that
    /// passes an unset shell variable would operate on the cluster in the default file.
    fn read(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let parsed = Self::from_arg_matches(matches)?;
        let is_set = |option: &str, is_empty: bool| !is_empty || matches.value_source(option) == Some(ValueSource::CommandLine);
        Ok(Self {
            config_file: parsed.config_file.filter(|path| is_set("config_file", path.as_os_str().is_empty())),
            dcs_url: parsed.dcs_url.filter(|url| is_set("dcs_url", url.is_empty())),
            ..parsed
        })
    }
}

#[derive(Debug, Subcommand)]
enum TopLevelCommand {
    #[command(flatten)]
    OnCluster(Box<Command>),
    #[command(flatten)]
    ForTheShell(ForTheShell),
}

/// Returns the name under which the program was invoked.
pub(super) fn program(first: Option<&OsString>) -> String {
    completions::called(first, "quoratectl")
}

/// Generates completions or manual pages for this program name, and returns the text to print.
///
/// # Errors
///
/// A file cannot be written.
pub(super) fn tell_the_shell(wanted: ForTheShell, program: &str) -> Result<String, Failure> {
    let output = wanted.run(definition(program), program, &manual::SECTIONS);
    output.map_err(|error| Failure::error(format!("cannot write the manual pages: {error}")))
}

/// Handles the completion protocol of `patronictl`. For `_PATRONICTL_COMPLETE=bash_source patronictl`, found in shell profiles, returns
/// Quorate's completion script. For the request that Patroni's script sends on each Tab, returns empty output, which keeps help text
/// out of the command line. Returns `None` if the variable is unset or empty.
pub(super) fn answer_to_a_variable(program: &str, variable: impl Fn(&str) -> Option<String>) -> Option<Result<String, Failure>> {
    let name = format!("_{}_COMPLETE", program.replace(['-', '.'], "_")).to_uppercase();
    let wanted = variable(&name).filter(|wanted| !wanted.is_empty())?;
    let shell = wanted.strip_suffix("_source").and_then(|shell| shell.parse().ok());
    Some(shell.map_or_else(|| Ok(String::new()), |shell| tell_the_shell(ForTheShell::Completion { shell }, program)))
}
