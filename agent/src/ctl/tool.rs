//! The entry point of `quoratectl`: parses arguments, builds the context, runs the command and reports the result.

use std::env;
use std::future::Future;
use std::io::Write as _;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;

use dcs_core::registry::Registry;
use tokio::signal::unix::{SignalKind, signal};

use super::arguments::{self, Invocation, Request};
use super::commands::{Command, check};
use super::context::Context;
use super::databases::Servers;
use super::editor::Programs;
use super::log;
use super::settings;
use super::stores::ConfiguredStores;
use super::time::LocalTime;
use crate::certificates::{self, Files};
use crate::config::{Environment, LocalConfig};
use crate::console::failure::Failure;
use crate::console::prompt::Console;
use crate::control::rest_client::RestClient;
use crate::control::settings::Settings;

/// Runs the tool with the arguments of this process, and the stores of `registry`.
pub fn main(registry: &Registry) -> ExitCode {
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
        Request::Run(invocation) if matches!(invocation.command, Command::Check(_)) => {
            Ok(run_blocking(registry, *invocation).unwrap_or_else(|failure| report(&failure).max(check::CRITICAL)))
        }
        Request::Run(invocation) => run_blocking(registry, *invocation),
    }
}

fn run_blocking(registry: &Registry, invocation: Invocation) -> Result<u8, Failure> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .map_err(|error| Failure::error(format!("cannot start the async runtime: {error}")))?;
    let result = runtime.block_on(until_interrupted(run(registry, invocation), ignored_signals()));
    // A thread may still be blocked on a prompt.
    runtime.shutdown_background();
    result
}

/// Returns the mask of signals ignored at startup, as under `nohup`: bit 0 is signal 1. Zero if the system does not report it.
fn ignored_signals() -> u64 {
    procfs::process::Process::myself().and_then(|process| process.status()).map_or(0, |status| status.sigign)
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

async fn run(registry: &Registry, invocation: Invocation) -> Result<u8, Failure> {
    let installed = invocation.command.needs_store().then_some(Path::new(settings::INSTALLED));
    let config = settings::load(registry, &invocation.global, Environment::of_this_process(), installed)?;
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
    let mut context = context(&config, &invocation)?;
    let outcome = invocation.run(&mut context).await;
    if !matches!(outcome, Ok(0)) {
        config.log_repeated_keys();
    }
    match outcome {
        Err(Failure::Error(message)) => Err(Failure::Error(with_expiry_hint(message, &config).await)),
        other => other,
    }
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

fn context(config: &LocalConfig, invocation: &Invocation) -> Result<Context, Failure> {
    let is_strict = settings::is_strict(config)? || invocation.is_strict;
    Ok(Context {
        program: arguments::program(env::args_os().next().as_ref()),
        settings: Settings::of(config),
        console: Console::standard().strict(is_strict),
        time: LocalTime::system(),
        agents: Arc::new(RestClient::new(config, invocation.global.insecure)?),
        certificates: Files::of_client(config),
        #[cfg(feature = "raft")]
        raft: crate::control::raft::configured(config),
        stores: Box::new(ConfiguredStores::new(config.clone())),
        databases: Box::new(Servers::new(config)),
        programs: Programs::of_this_process(),
    })
}
