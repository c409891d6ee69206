//! The tool itself: reads the command line, puts the context together, runs the command, and says how it ended.

use std::env;
use std::ffi::OsString;
use std::future::Future;
use std::io::Write as _;
use std::process::ExitCode;

use dcs_core::registry::Registry;
use tokio::signal::unix::{SignalKind, signal};

use crate::config::Environment;

use super::arguments::{Command, Invocation, Parsed};
use super::commands::{
    cluster_role, dsn, edit_config, failover, flush, history, list, pause, query, reinit, reload, remove, restart, show_config, switchover,
    version, why,
};
use super::context::Context;
use super::databases::Servers;
use super::editor::Programs;
use super::failure::Failure;
use super::prompt::Console;
use super::rest_client::RestClient;
use super::settings::{self, Settings};
use super::stores::ConfiguredStores;
use super::time::LocalTime;
use super::{arguments, log};

/// Runs the tool with the arguments of this process.
pub fn main() -> ExitCode {
    main_with(&crate::builtin_stores())
}

/// The same for a program with the stores of `registry`.
pub(crate) fn main_with(registry: &Registry) -> ExitCode {
    let variable = |name: &str| env::var(name).ok();
    log::start(variable);
    let program = arguments::program(env::args_os().next().as_ref());
    let ended = match arguments::answer_to_a_variable(&program, variable) {
        Some(answer) => answer.and_then(|text| Console::standard().write(&text)),
        None => do_what_was_typed(registry, &program),
    };
    let Err(failure) = ended else { return ExitCode::SUCCESS };
    if let Some(report) = failure.report() {
        // If even this cannot be written, the exit status has to do.
        let _ = std::io::stderr().write_all(report.as_bytes());
    }
    ExitCode::from(failure.exit_status())
}

fn do_what_was_typed(registry: &Registry, program: &str) -> Result<(), Failure> {
    match Invocation::parse(env::args_os())? {
        Parsed::Answer(text) => Console::standard().write(&text),
        Parsed::ForTheShell(wanted) => Console::standard().write(&arguments::tell_the_shell(wanted, program)?),
        Parsed::Run(invocation) => run_to_end(registry, *invocation, env::args_os().next()),
    }
}

fn run_to_end(registry: &Registry, invocation: Invocation, program: Option<OsString>) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .map_err(|error| Failure::error(format!("the tool cannot start: {error}")))?;
    let ended = runtime.block_on(until_interrupted(run(registry, invocation, program), ignored_signals()));
    // A thread may still wait for an answer that nobody needs any more.
    runtime.shutdown_background();
    ended
}

/// The signals that this process was started to ignore, by `nohup` for one: bit 0 for signal 1. None where the system does not tell.
fn ignored_signals() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok()).unwrap_or(0)
}

/// Gives the command up when the user interrupts it or the terminal goes away, so that it can clean up.
async fn until_interrupted(command: impl Future<Output = Result<(), Failure>>, ignored: u64) -> Result<(), Failure> {
    let counts = |kind: SignalKind| ignored & (1 << (kind.as_raw_value() - 1)) == 0;
    let listen = |kind| signal(kind).map_err(|error| Failure::error(format!("signals cannot be caught: {error}")));
    let (mut interrupt, mut hangup, mut terminate) =
        (listen(SignalKind::interrupt())?, listen(SignalKind::hangup())?, listen(SignalKind::terminate())?);
    // The losing branches own nothing but the command, whose files and children go with it.
    tokio::select! {
        ended = command => ended,
        _ = interrupt.recv(), if counts(SignalKind::interrupt()) => Err(Failure::Aborted),
        _ = hangup.recv(), if counts(SignalKind::hangup()) => Err(Failure::Aborted),
        _ = terminate.recv() => Err(Failure::Aborted),
    }
}

async fn run(registry: &Registry, invocation: Invocation, program: Option<OsString>) -> Result<(), Failure> {
    let Invocation { global, command } = invocation;
    let config = settings::load_with(registry, &global, Environment::of_this_process())?;
    for warning in config.warnings() {
        tracing::debug!("{warning}");
    }
    config.log_warnings_about("`ctl.insecure` is not");
    let mut context = Context {
        program: arguments::program(program.as_ref()),
        command: command.name(),
        settings: Settings::of(&config),
        console: Console::standard(),
        time: LocalTime::system(),
        agents: Box::new(RestClient::new(&config, global.insecure)?),
        #[cfg(feature = "raft")]
        raft: super::raft_nodes::configured(&config),
        stores: Box::new(ConfiguredStores::new(config)),
        databases: Box::new(Servers),
        programs: Programs::of_this_process(),
    };
    execute(&mut context, command).await
}

/// Runs one command.
///
/// # Errors
///
/// As the command says.
pub async fn execute(context: &mut Context, command: Command) -> Result<(), Failure> {
    match command {
        Command::List(options) => list::run(context, options).await,
        Command::Switchover(options) => switchover::run(context, options).await,
        Command::Failover(options) => failover::run(context, options).await,
        Command::Restart(options) => restart::run(context, options).await,
        #[cfg(feature = "raft")]
        Command::Raft(options) => super::commands::raft::run(context, options).await,
        Command::Reload(options) => reload::run(context, options).await,
        Command::Reinit(options) => reinit::run(context, options).await,
        Command::ClusterRole(options) => cluster_role::run(context, options).await,
        Command::Pause(options) => pause::run(context, options).await,
        Command::History(options) => history::run(context, options).await,
        Command::ShowConfig(options) => show_config::run(context, options).await,
        Command::EditConfig(options) => edit_config::run(context, options).await,
        Command::Version(options) => version::run(context, options).await,
        Command::Flush(options) => flush::run(context, options).await,
        Command::Remove(options) => remove::run(context, options).await,
        Command::Dsn(options) => dsn::run(context, options).await,
        Command::Query(options) => query::run(context, options).await,
        Command::Why(options) => why::run(context, options).await,
    }
}
