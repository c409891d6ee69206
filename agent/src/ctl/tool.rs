//! The entry point of `quoratectl`: parses arguments, builds the context, runs the command and reports the result.

use std::env;
use std::future::Future;
use std::io::Write as _;
use std::path::Path;
use std::process::ExitCode;

use dcs_core::registry::Registry;
use tokio::signal::unix::{SignalKind, signal};

use super::arguments::{self, Command, Extras, Job, Request};
use super::commands::{
    backup, check, cluster_role, dsn, edit_config, failover, flush, history, list, operation, pause, query, reinit, reload, remove,
    restart, show_config, stop_start, switchover, upgrade_agent, version, why,
};
use super::context::Context;
use super::databases::Servers;
use super::editor::Programs;
use super::log;
use super::settings::{self, Settings};
use super::stores::ConfiguredStores;
use super::target::Global;
use super::time::LocalTime;
use crate::certificates::{self, Files};
use crate::config::{Environment, LocalConfig};
use crate::console::failure::Failure;
use crate::console::prompt::Console;
use crate::control::rest_client::RestClient;

/// Runs the tool with the arguments of this process.
pub fn main() -> ExitCode {
    main_with(&crate::builtin_stores())
}

/// Like [`main`], with the stores of `registry`.
pub(crate) fn main_with(registry: &Registry) -> ExitCode {
    let variable = |name: &str| env::var(name).ok();
    log::start(variable);
    let program = arguments::program(env::args_os().next().as_ref());
    let result = match arguments::answer_to_a_variable(&program, variable) {
        Some(output) => output.and_then(|text| print(&text)),
        None => parse_and_run(registry, &program),
    };
    ExitCode::from(result.unwrap_or_else(|failure| report(&failure)))
}

fn print(text: &str) -> Result<u8, Failure> {
    Console::standard().write(text).map(|()| 0)
}

/// Prints `failure`, and returns its exit status.
fn report(failure: &Failure) -> u8 {
    if let Some(report) = failure.report() {
        // If this write fails too, only the exit status reports the failure.
        let _ = std::io::stderr().write_all(report.as_bytes());
    }
    failure.exit_status()
}

/// Parses the command line of this process, runs it, and returns the exit status.
fn parse_and_run(registry: &Registry, program: &str) -> Result<u8, Failure> {
    match Request::parse(env::args_os())? {
        Request::HelpOrVersion(text) => print(&text),
        Request::ShellSupport(wanted) => print(&arguments::tell_the_shell(wanted, program)?),
        // A check that cannot run exits with the critical status, so that monitoring does not mistake it for a warning.
        Request::Run { global, is_strict, job } if matches!(*job, Job::Check(_)) => {
            Ok(run_blocking(registry, global, is_strict, *job).unwrap_or_else(|failure| report(&failure).max(check::CRITICAL)))
        }
        Request::Run { global, is_strict, job } => run_blocking(registry, global, is_strict, *job),
    }
}

fn run_blocking(registry: &Registry, global: Global, is_strict: bool, job: Job) -> Result<u8, Failure> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .map_err(|error| Failure::error(format!("cannot start the async runtime: {error}")))?;
    let result = runtime.block_on(until_interrupted(run(registry, global, is_strict, job), ignored_signals()));
    // A thread may still be blocked on a prompt.
    runtime.shutdown_background();
    result
}

/// Returns the mask of signals ignored at startup, as under `nohup`: bit 0 is signal 1. Zero if the system does not report it.
fn ignored_signals() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok()).unwrap_or(0)
}

/// Cancels the command on SIGINT, SIGHUP or SIGTERM, so that it can clean up. The first two have no effect if `ignored` has them.
async fn until_interrupted(command: impl Future<Output = Result<u8, Failure>>, ignored: u64) -> Result<u8, Failure> {
    let is_handled = |kind: SignalKind| ignored & (1 << (kind.as_raw_value() - 1)) == 0;
    let listen = |kind| signal(kind).map_err(|error| Failure::error(format!("cannot install signal handlers: {error}")));
    let (mut interrupt, mut hangup, mut terminate) =
        (listen(SignalKind::interrupt())?, listen(SignalKind::hangup())?, listen(SignalKind::terminate())?);
    // A signal drops the command's future, which deletes its temporary files and kills its child processes.
    tokio::select! {
        result = command => result,
        _ = interrupt.recv(), if is_handled(SignalKind::interrupt()) => Err(Failure::Aborted),
        _ = hangup.recv(), if is_handled(SignalKind::hangup()) => Err(Failure::Aborted),
        _ = terminate.recv() => Err(Failure::Aborted),
    }
}

async fn run(registry: &Registry, global: Global, is_strict: bool, mut job: Job) -> Result<u8, Failure> {
    let needs_store = !matches!(&job, Job::Command(Command::Version(options), _) if options.cluster.is_none());
    let installed = needs_store.then_some(Path::new(settings::INSTALLED));
    let config = settings::load_with(registry, &global, Environment::of_this_process(), installed)?;
    for warning in config.warnings() {
        tracing::debug!("{warning}");
    }
    for topic in ["`ctl.insecure` is not", "`ctl.keyfile` has no effect", "the connection to the store is not encrypted"] {
        config.log_warnings_about(topic);
    }
    #[cfg(feature = "raft")]
    if let Some(directory) = settings::cache_directory() {
        dcs_raft::transport::cache_keys_in(directory);
    }
    #[cfg(feature = "raft")]
    if let Job::RaftByName(command) = &mut job {
        command.read_names(&config);
    }
    if let Job::Check(options) = &mut job {
        options.certificates = Files::of_client(&config).read().await;
    }
    let is_strict = settings::is_strict(&config)? || is_strict;
    let outcome = run_with(&config, &global, is_strict, job).await;
    if !matches!(outcome, Ok(0)) {
        config.log_repeated_keys();
    }
    match outcome {
        Err(Failure::Error(message)) => Err(Failure::Error(with_expiry_hint(message, &config).await)),
        other => other,
    }
}

/// Runs a `quoratectl` command line on behalf of another command of this program, with strict exit statuses.
pub(crate) async fn run_line(config: &LocalConfig, words: &[String]) -> Result<u8, Failure> {
    let line = ["quoratectl"].into_iter().chain(words.iter().map(String::as_str)).map(std::ffi::OsString::from);
    let Request::Run { global, job, .. } = Request::parse(line)? else { return Err(Failure::error("it is not a command")) };
    run_with(config, &global, true, *job).await
}

/// Appends a renewal hint to `message` if an expired certificate may have caused the failure.
async fn with_expiry_hint(message: String, config: &LocalConfig) -> String {
    let now = jiff::Timestamp::now().as_second();
    let own = Files::of_client(config).read().await;
    let expired = own.iter().filter_map(|certificate| certificate.expiry(now)).filter(|expiry| expiry.has_expired);
    let mut causes: Vec<String> = expired.map(|expiry| expiry.text).collect();
    if causes.is_empty() && certificates::is_expiry_error(&message) {
        causes.push("the certificate of a server has expired".to_owned());
    }
    if causes.is_empty() {
        return message;
    }
    format!("{message}\n\nhint: {}; {}", causes.join("; "), certificates::renewal_instructions(Settings::of(config).scope.as_deref()))
}

async fn run_with(config: &LocalConfig, global: &Global, is_strict: bool, job: Job) -> Result<u8, Failure> {
    let mut context = Context {
        program: arguments::program(env::args_os().next().as_ref()),
        command: job.name(),
        settings: Settings::of(config),
        console: Console::standard().strict(is_strict),
        time: LocalTime::system(),
        agents: Box::new(RestClient::new(config, global.insecure)?),
        #[cfg(feature = "raft")]
        raft: super::raft_nodes::configured(config),
        stores: Box::new(ConfiguredStores::new(config.clone())),
        databases: Box::new(Servers::new(config)),
        programs: Programs::of_this_process(),
    };
    execute_job(&mut context, job).await
}

/// Runs `job`, and returns the exit status.
pub(super) async fn execute_job(context: &mut Context, job: Job) -> Result<u8, Failure> {
    match job {
        Job::Backup(target, action) => backup::run(context, &target, action).await?,
        Job::Check(options) => return check::run(context, options).await,
        Job::RollingRestart(options) => restart::rolling::run(context, options).await?,
        Job::Start(target) => stop_start::start(context, &target).await?,
        Job::Stop { target, force } => stop_start::stop(context, &target, force).await?,
        Job::Operation(options) => operation::run(context, options).await?,
        Job::UpgradeAgent(options) => upgrade_agent::run(context, options).await?,
        #[cfg(feature = "raft")]
        Job::RaftByName(command) => {
            let options = command.resolve(context).await?.options(&context.program)?;
            execute(context, Command::Raft(options)).await?;
        }
        Job::Command(command, extras) => execute_with(context, command, extras).await?,
    }
    context.console.outcome().map(|()| 0)
}

/// Runs one command.
///
/// # Errors
///
/// The command fails.
pub async fn execute(context: &mut Context, command: Command) -> Result<(), Failure> {
    execute_with(context, command, Extras::default()).await
}

async fn execute_with(context: &mut Context, command: Command, Extras { site, dry_run, wait }: Extras) -> Result<(), Failure> {
    match command {
        Command::List(options) => list::run_in_site(context, options, site).await,
        Command::Switchover(options) => switchover::run_in_site(context, options, site).await,
        Command::Failover(options) => failover::run_in_site(context, options, site).await,
        Command::Restart(options) => restart::run(context, options).await,
        #[cfg(feature = "raft")]
        Command::Raft(options) => super::commands::raft::run(context, options).await,
        Command::Reload(options) => reload::run_or_wait(context, options, wait).await,
        Command::Reinit(options) => reinit::run(context, options).await,
        Command::ClusterRole(options) => cluster_role::run(context, options).await,
        Command::Pause(options) => pause::run(context, options).await,
        Command::History(options) => history::run(context, options).await,
        Command::ShowConfig(options) => show_config::run(context, options).await,
        Command::EditConfig(options) => edit_config::run_or_preview(context, options, dry_run).await,
        Command::Version(options) => version::run(context, options).await,
        Command::Flush(options) => flush::run(context, options).await,
        Command::Remove(options) => remove::run(context, options).await,
        Command::Dsn(options) => dsn::run(context, options).await,
        Command::Query(options) => query::run(context, options).await,
        Command::Why(options) => why::run(context, options).await,
    }
}
