//! The two command lines, for programs that bring stores of their own.

mod demo;
mod serve;

use std::ffi::OsString;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::builder::{OsStringValueParser, TypedValueParser as _};
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand, ValueHint};
use dcs_core::registry::Registry;
use ha_engine::postgres::lease_guard;

use self::serve::{Service, act_as_init, serve};
use crate::config::{Environment, ValidateOptions};
use crate::for_the_shell::{self, ForTheShell, Section};

/// The name under which the witness of Patroni is started.
const RAFT_CONTROLLER_OF_PATRONI: &str = "patroni_raft_controller";

/// PostgreSQL high availability: the agent that runs beside every PostgreSQL.
#[derive(Debug, Parser)]
#[command(
    name = "quorate",
    propagate_version = true,
    args_conflicts_with_subcommands = true,
    disable_help_subcommand = true,
    infer_long_args = true
)]
struct Arguments {
    /// Check the configuration, say everything that is wrong with it, and end.
    #[arg(long, group = "mode")]
    validate_config: bool,

    /// Write a configuration to start from, to CONFIG or on stdout, and end.
    #[arg(long, group = "mode")]
    generate_sample_config: bool,

    /// Write the configuration of a PostgreSQL that runs on this machine, to CONFIG or on stdout, and end.
    #[arg(long, group = "mode")]
    generate_config: bool,

    /// With --generate-config: how to connect to it as a superuser, as `host=... user=...` or `postgres://...`.
    #[arg(long, value_name = "DSN")]
    dsn: Option<String>,

    /// With --validate-config: ports that something listens on already are fine.
    #[arg(short, long)]
    ignore_listen_port: bool,

    /// With --validate-config: print the configuration, environment included.
    #[arg(short, long)]
    print: bool,

    /// The configuration: a YAML file, or a directory of them. Without it, `PATRONI_CONFIGURATION` or the `PATRONI_*`
    /// variables alone.
    // An empty word counts as none, so the parser must let it pass: units and entrypoints write `"$CONFIG"`.
    #[arg(value_name = "CONFIG", value_hint = ValueHint::AnyPath, value_parser = OsStringValueParser::new().map(PathBuf::from))]
    config: Option<PathBuf>,

    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Start a temporary three-node cluster on this machine, kill its primary, and show the failover.
    Demo(demo::Options),
    /// Clean up after the demo that started this process.
    #[command(name = demo::JANITOR, hide = true)]
    DemoJanitor,
    /// Guard the lease of the agent that has started this.
    #[command(name = lease_guard::ROLE, hide = true)]
    LeaseGuard {
        /// Which agent's.
        generation: u64,
        /// The data directory of its server.
        data_dir: PathBuf,
    },
    /// Restart the lease guard of a primary whose agent and guard have both died. The systemd unit runs this when the agent exits.
    #[command(hide = true)]
    ResumeGuard,
    /// Run a node of the embedded store (`raft`) that votes and stores, without a PostgreSQL and a REST API.
    #[cfg(feature = "raft")]
    RaftController {
        /// The configuration, of which the sections `raft` and `log` are read. Without it, the `PATRONI_RAFT_*` variables.
        #[arg(value_name = "CONFIG")]
        config: Option<PathBuf>,
    },
    /// Form a new cluster of the embedded store from what this stopped node has, when its majority is lost for good.
    #[cfg(feature = "raft")]
    RaftRecover {
        /// The configuration, of which the section `raft` is read.
        #[arg(value_name = "CONFIG")]
        config: Option<PathBuf>,
        /// Do not ask for the id of the cluster.
        #[arg(long)]
        force: bool,
    },
    #[command(flatten)]
    ForTheShell(ForTheShell),
}

/// What the manual page has besides commands and options.
const SECTIONS: [Section; 3] = [
    Section {
        heading: "SIGNALS",
        terms: &[
            ("SIGHUP", "The configuration is read again."),
            (
                "SIGTERM, SIGINT",
                "PostgreSQL is stopped, the leader lock is given up, and the agent ends; in maintenance mode PostgreSQL goes on.",
            ),
        ],
    },
    Section {
        heading: "ENVIRONMENT",
        terms: &[
            ("PATRONI_CONFIGURATION", "The whole configuration as YAML, if no file is named."),
            ("PATRONI_*", "Single settings, which win over those of the file."),
        ],
    },
    Section {
        heading: "EXIT STATUS",
        terms: &[
            ("0", "The agent was asked to stop; or the configuration is valid."),
            ("1", "It cannot start, or cannot go on; or the configuration is not valid."),
            ("2", "The command line has no meaning."),
            ("5", "The last lines of the log could not be written."),
        ],
    },
];

/// The command line of a program with this name.
fn definition(name: &str) -> clap::Command {
    Arguments::command().display_name(name).version(for_the_shell::version(name))
}

/// Reads the command line, of which the first word is the name that the program was started under.
fn parse(typed: impl IntoIterator<Item = OsString>) -> Result<Arguments, clap::Error> {
    let mut arguments: Vec<OsString> = typed.into_iter().collect();
    let name = for_the_shell::called(arguments.first(), "quorate");
    if name == RAFT_CONTROLLER_OF_PATRONI {
        arguments.insert(1, "raft-controller".into());
    }
    if demo_names_a_configuration(&arguments, Path::new(".")) {
        arguments[1] = "./demo".into();
    }
    let mut arguments = Arguments::from_arg_matches(&definition(&name).try_get_matches_from(arguments)?)?;
    arguments.config = arguments.config.filter(|config| !config.as_os_str().is_empty());
    Ok(arguments)
}

/// Whether a first argument `demo` is a configuration in `cwd` rather than the subcommand: it is followed by options of the agent, or
/// stands alone and names a file or a directory of YAML files.
fn demo_names_a_configuration(arguments: &[OsString], cwd: &Path) -> bool {
    let [program, first, options @ ..] = arguments else { return false };
    if first != "demo" {
        return false;
    }
    if !options.is_empty() {
        return definition("quorate").try_get_matches_from([program, &"./demo".into()].into_iter().chain(options)).is_ok();
    }
    let is_yaml = |entry: std::fs::DirEntry| entry.path().extension().is_some_and(|extension| extension == "yml" || extension == "yaml");
    let path = cwd.join(first);
    std::fs::read_dir(&path).map_or_else(|_| path.exists(), |entries| entries.flatten().any(is_yaml))
}

/// Runs the command line of `quoratectl` with the stores of `registry`.
pub fn ctl_main(registry: Registry) -> ExitCode {
    crate::ctl::main_with(&registry)
}

/// Runs the command line of `quorate` with the stores of `registry`: the agent with its signals, log and lease guard, and
/// `--validate-config`. Started under the name `quoratectl` or `patronictl`, it runs [`ctl_main`] instead.
///
/// Call it first in `main`, and outside a runtime: the lease guard is this program, started once more.
pub fn main(registry: Registry) -> ExitCode {
    if matches!(for_the_shell::called(std::env::args_os().next().as_ref(), "quorate").as_str(), "quoratectl" | "patronictl") {
        return ctl_main(registry);
    }
    let arguments = parse(std::env::args_os()).unwrap_or_else(|error| error.exit());
    let environment = Environment::of_this_process();
    if arguments.validate_config {
        let options = ValidateOptions { ignore_listen_port: arguments.ignore_listen_port };
        return crate::config::validate_config_with(registry, arguments.config.as_deref(), environment, options, arguments.print);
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
        Some(Command::DemoJanitor) => demo::janitor(),
        Some(Command::LeaseGuard { generation, data_dir }) => match lease_guard::run(generation, data_dir) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                eprintln!("the lease guard is started by the agent: {error}");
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
        Some(Command::ForTheShell(wanted)) => tell_the_shell(wanted),
    }
}

/// Tells a shell or `man` about this program, under the name that it was started by.
fn tell_the_shell(wanted: ForTheShell) -> ExitCode {
    let name = for_the_shell::called(std::env::args_os().next().as_ref(), "quorate");
    let told = wanted.run(definition(&name), &name, &SECTIONS);
    match told.and_then(|text| std::io::stdout().write_all(text.as_bytes())) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("this cannot be written: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Forms a new cluster of the embedded store, in a conversation.
#[cfg(feature = "raft")]
fn recover(config: Option<&Path>, environment: Environment, force: bool) -> ExitCode {
    use dcs_core::chain;

    use crate::config::LocalConfig;
    use crate::ctl::failure::Failure;
    use crate::ctl::prompt::Console;

    let recovered = || {
        let local = LocalConfig::load(config, environment).map_err(|error| Failure::error(chain(&error)))?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let ended = runtime.block_on(crate::raft_recover::run(&local, force, &mut Console::standard()));
        runtime.shutdown_background();
        ended
    };
    let Err(failure) = recovered() else { return ExitCode::SUCCESS };
    if let Some(report) = failure.report() {
        eprint!("{report}");
    }
    ExitCode::from(failure.exit_status())
}

#[cfg(test)]
mod tests {
    use ha_engine::decide::member::COMPATIBLE_VERSION;

    use super::*;

    fn parse(line: &str) -> Arguments {
        super::parse(line.split(' ').map(OsString::from)).expect("a command line")
    }

    #[test]
    fn the_definition_is_sound() {
        definition("quorate").debug_assert();
    }

    #[test]
    fn a_file_alone_is_the_configuration_of_an_agent() {
        for name in ["quorate", "/usr/bin/patroni"] {
            let arguments = parse(&format!("{name} /etc/quorate.yml"));
            assert!(arguments.command.is_none());
            assert_eq!(arguments.config.as_deref(), Some(Path::new("/etc/quorate.yml")));
        }
        let arguments = parse("quorate --validate-config -i q.yml");
        assert!(arguments.validate_config && arguments.ignore_listen_port && arguments.command.is_none());
    }

    #[test]
    fn a_configuration_named_demo_is_still_a_configuration() {
        for line in ["quorate demo.yml", "quorate --validate-config demo", "quorate demo --validate-config"] {
            assert!(parse(line).config.is_some(), "{line}");
        }
        for (file, expected) in [("other", false), ("demo", true), ("demo/node.yml", true), ("demo/notes.txt", false)] {
            let cwd = tempfile::tempdir().unwrap();
            let path = cwd.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, "").unwrap();
            let arguments = ["quorate", "demo", "--once"].map(OsString::from);
            assert_eq!(demo_names_a_configuration(&arguments[..2], cwd.path()), expected, "{file}");
            assert!(!demo_names_a_configuration(&arguments, cwd.path()), "{file}");
        }
    }

    /// As the parser of Patroni has it.
    #[test]
    fn an_empty_word_is_no_configuration_and_options_may_be_shortened() {
        let arguments = super::parse(["patroni", ""].map(OsString::from)).expect("a command line");
        assert!(arguments.config.is_none() && arguments.command.is_none());
        assert!(parse("patroni --validate q.yml").validate_config);
        let ignored = parse("patroni --dsn host=db q.yml");
        assert!(!ignored.generate_config && ignored.config.is_some(), "the agent runs");
        assert!(super::parse(["patroni", "--generate"].map(OsString::from)).is_err(), "it could be two");
    }

    #[test]
    fn the_version_is_the_one_of_the_program_whose_name_it_has() {
        let told = |name: &str| super::parse([name, "--version"].map(OsString::from)).expect_err("it ends with that").to_string();
        assert_eq!(told("/usr/bin/patroni"), format!("patroni {COMPATIBLE_VERSION}\n"));
        assert!(told("quorate").starts_with("quorate "));
    }

    #[cfg(feature = "raft")]
    #[test]
    fn the_witness_has_a_command_and_the_name_that_patroni_gives_it() {
        for line in ["quorate raft-controller w.yml", "/usr/bin/patroni_raft_controller w.yml"] {
            match parse(line).command {
                Some(Command::RaftController { config }) => assert_eq!(config.as_deref(), Some(Path::new("w.yml")), "{line}"),
                other => panic!("{line}: {other:?}"),
            }
        }
    }
}
