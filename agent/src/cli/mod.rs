//! Entry points of `quorate` and `quoratectl`, also for programs that add their own stores.

mod archive;
#[cfg(feature = "kubernetes-unpinned")]
mod chart;
mod serve;

use std::ffi::OsString;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::builder::{OsStringValueParser, TypedValueParser as _};
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand, ValueHint};
use dcs_core::registry::Registry;
use ha_engine::postgres::lease_guard;

use self::serve::{Service, act_as_init, check_for_upgrade, serve};
use crate::config::{Environment, ValidateOptions, WRAPPER};
use crate::console::completions::{self, ForTheShell, Section};
use crate::install::{apply, demo, deploy, init};

/// The program name of Patroni's witness.
const PATRONI_RAFT_CONTROLLER: &str = "patroni_raft_controller";

/// PostgreSQL high availability: the agent that runs on each database node.
#[derive(Debug, Parser)]
#[command(
    name = "quorate",
    propagate_version = true,
    args_conflicts_with_subcommands = true,
    disable_help_subcommand = true,
    infer_long_args = true
)]
struct Arguments {
    /// Validate the configuration, report every problem, and exit.
    #[arg(long, group = "mode")]
    validate_config: bool,

    /// Write a sample configuration to CONFIG or standard output, and exit.
    #[arg(long, group = "mode")]
    generate_sample_config: bool,

    /// Write a configuration for a PostgreSQL server running on this machine to CONFIG or standard output, and exit.
    #[arg(long, group = "mode")]
    generate_config: bool,

    /// Check that this binary can replace a running agent. That agent passes this option.
    #[arg(long, group = "mode", hide = true)]
    upgrade_check: bool,

    /// With --generate-config: the superuser's connection string, as `host=... user=...` or `postgres://...`.
    #[arg(long, value_name = "DSN")]
    dsn: Option<String>,

    /// With --validate-config: do not report listen ports that are already in use.
    #[arg(short, long)]
    ignore_listen_port: bool,

    /// With --validate-config: print the configuration, including settings from the environment.
    #[arg(short, long)]
    print: bool,

    /// A YAML configuration file, or a directory of them. If omitted, `PATRONI_CONFIGURATION` or the `PATRONI_*` variables are used.
    // An empty argument counts as absent, so the parser must accept it: units and entrypoints pass `"$CONFIG"`.
    #[arg(value_name = "CONFIG", value_hint = ValueHint::AnyPath, value_parser = OsStringValueParser::new().map(PathBuf::from))]
    config: Option<PathBuf>,

    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Describe a new cluster in a directory, or change that description: members, databases, backups, certificates and passwords.
    Init(Box<init::Options>),
    /// Bring the hosts and the cluster to the state that a directory from `init` describes, through ssh and sudo.
    Deploy(deploy::Options),
    /// Install one member's files on this host. `deploy` does this on every host.
    Apply(apply::Options),
    /// In an emergency, discard this node's WAL that waits for the archive. This leaves a gap in the backups.
    DiscardWal(archive::DiscardOptions),
    /// Run pgBackRest for PostgreSQL. The generated `archive_command` and `restore_command` use this command.
    #[command(name = WRAPPER, hide = true, subcommand)]
    Transfer(archive::Transfer),
    /// Start a temporary three-node cluster on this machine, kill its primary, and show the failover.
    Demo(demo::Options),
    /// Clean up after the demo that started this process.
    #[command(name = demo::JANITOR, hide = true)]
    DemoJanitor,
    /// Run the lease guard. The agent starts this command.
    #[command(name = lease_guard::ROLE, hide = true)]
    LeaseGuard {
        /// The generation of the agent that started this guard.
        generation: u64,
        /// The PostgreSQL data directory.
        data_dir: PathBuf,
    },
    /// Restart the lease guard of a primary whose agent and guard have both died. The systemd unit runs this when the agent exits.
    #[command(hide = true)]
    ResumeGuard,
    #[cfg(feature = "kubernetes-unpinned")]
    #[command(flatten)]
    Chart(chart::Command),
    /// Keep a PgBouncer pointed at the primary, and hold its clients during a switchover.
    Router {
        /// The configuration; `scope`, `namespace`, the store, `quorate.router`, `ctl` and `log` are read.
        #[arg(value_name = "CONFIG", value_hint = ValueHint::AnyPath)]
        config: PathBuf,
    },
    /// Run a Raft witness: a node of the embedded store that votes and stores data, but runs no PostgreSQL or REST API.
    #[cfg(feature = "raft")]
    RaftController {
        /// The configuration; only the `raft` and `log` sections are read. If omitted, the `PATRONI_RAFT_*` variables are used.
        #[arg(value_name = "CONFIG")]
        config: Option<PathBuf>,
    },
    /// Form a new Raft cluster from the data of this stopped node, after the majority has been lost permanently.
    #[cfg(feature = "raft")]
    RaftRecover {
        /// The configuration; only the `raft` section is read.
        #[arg(value_name = "CONFIG")]
        config: Option<PathBuf>,
        /// Do not ask for the cluster ID as confirmation.
        #[arg(long)]
        force: bool,
    },
    #[command(flatten)]
    ForTheShell(ForTheShell),
}

/// Extra sections of the manual page.
const SECTIONS: [Section; 3] = [
    Section {
        heading: "SIGNALS",
        terms: &[
            ("SIGHUP", "Reload the configuration."),
            ("SIGTERM, SIGINT", "Stop PostgreSQL, release the leader lock and exit. In maintenance mode PostgreSQL keeps running."),
        ],
    },
    Section {
        heading: "ENVIRONMENT",
        terms: &[
            ("PATRONI_CONFIGURATION", "The whole configuration as YAML, used if no file is given."),
            ("PATRONI_*", "Individual settings, which override the file."),
        ],
    },
    Section {
        heading: "EXIT STATUS",
        terms: &[
            ("0", "The agent was stopped by a signal, or the configuration is valid."),
            ("1", "The agent failed to start or hit a fatal error, or the configuration is invalid."),
            ("2", "Invalid command line."),
            ("5", "The last lines of the log could not be written."),
        ],
    },
];

/// Returns the command-line definition for a program with this name.
fn definition(name: &str) -> clap::Command {
    Arguments::command().display_name(name).version(completions::version(name))
}

/// Parses the command line, including the program name.
fn parse(command_line: impl IntoIterator<Item = OsString>) -> Result<Arguments, clap::Error> {
    let mut arguments: Vec<OsString> = command_line.into_iter().collect();
    let name = completions::called(arguments.first(), "quorate");
    if name == PATRONI_RAFT_CONTROLLER {
        arguments.insert(1, "raft-controller".into());
    }
    if command_names_a_configuration(&arguments, Path::new(".")) {
        arguments[1] = Path::new(".").join(&arguments[1]).into();
    }
    let mut arguments = Arguments::from_arg_matches(&definition(&name).try_get_matches_from(arguments)?)?;
    arguments.config = arguments.config.filter(|config| !config.as_os_str().is_empty());
    Ok(arguments)
}

/// Whether a first argument that matches a subcommand is a configuration in `cwd` instead. That is so if the agent's options follow
/// it, or if it is the only argument and names a file or a directory of YAML files.
fn command_names_a_configuration(arguments: &[OsString], cwd: &Path) -> bool {
    let [program, first, options @ ..] = arguments else { return false };
    if !["apply", "demo", "deploy", "init", "router"].iter().any(|command| first == command) {
        return false;
    }
    // Both `deploy` and the agent accept `--print`, so the options alone are ambiguous.
    if first == "deploy" && !cwd.join(first).exists() {
        return false;
    }
    if !options.is_empty() {
        return definition("quorate").try_get_matches_from([program, &"./demo".into()].into_iter().chain(options)).is_ok();
    }
    let is_yaml = |entry: std::fs::DirEntry| entry.path().extension().is_some_and(|extension| extension == "yml" || extension == "yaml");
    let path = cwd.join(first);
    std::fs::read_dir(&path).map_or_else(|_| path.exists(), |entries| entries.flatten().any(is_yaml))
}

/// Runs the command line of `quorate` with the stores of `registry`: the agent with its signals, log and lease guard, and
/// `--validate-config`. Started under the name `quoratectl` or `patronictl`, it is the control tool instead.
///
/// Call it first in `main`, and outside a runtime, because the lease guard is another instance of this program.
pub fn main(registry: Registry) -> ExitCode {
    if matches!(completions::called(std::env::args_os().next().as_ref(), "quorate").as_str(), "quoratectl" | "patronictl") {
        return crate::ctl::main(&registry);
    }
    let arguments = parse(std::env::args_os()).unwrap_or_else(|error| error.exit());
    let environment = Environment::of_this_process();
    crate::program::note_subcommands();
    if arguments.validate_config {
        let options = ValidateOptions { ignore_listen_port: arguments.ignore_listen_port };
        return crate::config::validate_config(registry, arguments.config.as_deref(), environment, options, arguments.print);
    }
    if arguments.upgrade_check {
        return check_for_upgrade(arguments.config.as_deref(), environment, registry);
    }
    if arguments.generate_sample_config {
        return crate::config::generate_sample_config(arguments.config.as_deref(), &environment);
    }
    if arguments.generate_config {
        return crate::config::generate_config(arguments.config.as_deref(), arguments.dsn.as_deref(), &environment);
    }
    match arguments.command {
        None => serve(Service::Agent, arguments.config.as_deref(), environment, registry),
        Some(Command::Demo(options)) => act_as_init().unwrap_or_else(|| demo::run(&options)),
        Some(Command::Init(options)) => run_tool(init::run(&options, &registry)),
        Some(Command::Deploy(options)) => run_tool(deploy::run(&options, &registry)),
        Some(Command::Apply(options)) => run_tool(apply::run(&options)),
        Some(Command::DiscardWal(options)) => run_tool(archive::discard(&options, environment)),
        #[cfg(feature = "kubernetes-unpinned")]
        Some(Command::Chart(command)) => run_tool(command.run(environment)),
        Some(Command::Transfer(transfer)) => transfer.run(),
        Some(Command::Router { config }) => serve(Service::Router, Some(&config), environment, registry),
        Some(Command::DemoJanitor) => demo::janitor(),
        Some(Command::LeaseGuard { generation, data_dir }) => match lease_guard::run(generation, data_dir) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                eprintln!("cannot run the lease guard, which only the agent should start: {error}");
                ExitCode::FAILURE
            }
        },
        Some(Command::ResumeGuard) => match lease_guard::resume() {
            Ok(resumed) => {
                resumed.iter().for_each(|data_dir| eprintln!("started a new lease guard for {}", data_dir.display()));
                ExitCode::SUCCESS
            }
            Err(error) => {
                eprintln!("cannot start a lease guard: {error}");
                ExitCode::FAILURE
            }
        },
        #[cfg(feature = "raft")]
        Some(Command::RaftController { config }) => serve(Service::RaftController, config.as_deref(), environment, registry),
        #[cfg(feature = "raft")]
        Some(Command::RaftRecover { config, force }) => recover(config.as_deref(), environment, force),
        Some(Command::ForTheShell(request)) => print_completions_or_manual(request),
    }
}

/// Runs a command that administers a cluster, and reports its error.
fn run_tool(command: impl Future<Output = anyhow::Result<()>>) -> ExitCode {
    let attempt = || {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
        let outcome = runtime.block_on(command);
        // A thread may still be blocked on standard input.
        runtime.shutdown_background();
        outcome
    };
    let Err(error) = attempt() else { return ExitCode::SUCCESS };
    let _ = writeln!(std::io::stderr(), "error: {error:#}");
    ExitCode::FAILURE
}

/// Writes a completion script or manual pages for the invoked program name.
fn print_completions_or_manual(request: ForTheShell) -> ExitCode {
    let name = completions::called(std::env::args_os().next().as_ref(), "quorate");
    let output = request.run(definition(&name), &name, &SECTIONS);
    match output.and_then(|text| std::io::stdout().write_all(text.as_bytes())) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("cannot write the completion script or manual pages: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the interactive Raft recovery.
#[cfg(feature = "raft")]
fn recover(config: Option<&Path>, environment: Environment, force: bool) -> ExitCode {
    use dcs_core::chain;

    use crate::config::LocalConfig;
    use crate::console::failure::Failure;
    use crate::console::prompt::Console;

    let attempt = || {
        let local = LocalConfig::load(config, environment).map_err(|error| Failure::error(chain(&error)))?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let outcome = runtime.block_on(crate::raft::recover::run(&local, force, &mut Console::standard()));
        runtime.shutdown_background();
        outcome
    };
    let Err(failure) = attempt() else { return ExitCode::SUCCESS };
    if let Some(report) = failure.report() {
        eprint!("{report}");
    }
    ExitCode::from(failure.exit_status())
}

#[cfg(test)]
mod tests {
    use ha_engine::decide::COMPATIBLE_VERSION;

    use super::*;

    fn parse(line: &str) -> Arguments {
        super::parse(line.split(' ').map(OsString::from)).expect("the command line is valid")
    }

    #[test]
    fn clap_definition_is_valid() {
        definition("quorate").debug_assert();
    }

    #[test]
    fn path_without_subcommand_is_agent_configuration() {
        for name in ["quorate", "/usr/bin/patroni"] {
            let arguments = parse(&format!("{name} /etc/quorate.yml"));
            assert!(arguments.command.is_none());
            assert_eq!(arguments.config.as_deref(), Some(Path::new("/etc/quorate.yml")));
        }
        let arguments = parse("quorate --validate-config -i q.yml");
        assert!(arguments.validate_config && arguments.ignore_listen_port && arguments.command.is_none());
    }

    #[test]
    fn configuration_may_be_named_like_subcommand() {
        for line in
            ["quorate demo.yml", "quorate --validate-config demo", "quorate demo --validate-config", "quorate router -i", "quorate init -i"]
        {
            assert!(parse(line).config.is_some(), "{line}");
        }
        for (file, expected) in [("other", false), ("demo", true), ("demo/node.yml", true), ("demo/notes.txt", false)] {
            let cwd = tempfile::tempdir().unwrap();
            let path = cwd.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, "").unwrap();
            let arguments = ["quorate", "demo", "--once"].map(OsString::from);
            assert_eq!(command_names_a_configuration(&arguments[..2], cwd.path()), expected, "{file}");
            assert!(!command_names_a_configuration(&arguments, cwd.path()), "{file}");
        }
    }

    /// Matches Patroni's argument parser.
    #[test]
    fn empty_argument_and_abbreviated_options_are_accepted() {
        let arguments = super::parse(["patroni", ""].map(OsString::from)).expect("the command line is valid");
        assert!(arguments.config.is_none() && arguments.command.is_none());
        assert!(parse("patroni --validate q.yml").validate_config);
        let ignored = parse("patroni --dsn host=db q.yml");
        assert!(!ignored.generate_config && ignored.config.is_some(), "--dsn alone still runs the agent");
        assert!(super::parse(["patroni", "--generate"].map(OsString::from)).is_err(), "the abbreviation is ambiguous");
    }

    #[test]
    fn version_output_depends_on_program_name() {
        let version_output =
            |name: &str| super::parse([name, "--version"].map(OsString::from)).expect_err("--version ends parsing").to_string();
        assert_eq!(version_output("/usr/bin/patroni"), format!("patroni {COMPATIBLE_VERSION}\n"));
        assert!(version_output("quorate").starts_with("quorate "));
    }

    #[cfg(feature = "raft")]
    #[test]
    fn witness_runs_by_subcommand_or_patroni_program_name() {
        for line in ["quorate raft-controller w.yml", "/usr/bin/patroni_raft_controller w.yml"] {
            match parse(line).command {
                Some(Command::RaftController { config }) => assert_eq!(config.as_deref(), Some(Path::new("w.yml")), "{line}"),
                other => panic!("{line}: {other:?}"),
            }
        }
    }
}
