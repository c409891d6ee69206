//! Runs the agent, a router or a witness as a process: log, runtime and signals.

use std::io::Write as _;
use std::path::Path;
use std::process::ExitCode;
use std::sync::{Arc, Mutex, PoisonError};

use dcs_core::chain;
use dcs_core::registry::Registry;
use ha_engine::driver::Ended;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use crate::certificates::{Changes, Files, log_expiry};
use crate::config::{Environment, LocalConfig, LogLevel};
use crate::control::settings::Settings;
use crate::node::supervise::builder::Process;
use crate::node::supervise::{Agent, check_configuration};
use crate::process::pid1;
use crate::process::signals::Signals;
use crate::process::upgrade::{self, Upgrader};
use crate::router::{self, Router};
use crate::telemetry::Log;
#[cfg(feature = "raft")]
use crate::volumes::member_file;

/// Exit status when the log could not be flushed at shutdown.
const LOG_STUCK: u8 = 5;

/// The service to run.
#[derive(Clone, Copy, Debug)]
pub(super) enum Service {
    Agent,
    Router,
    #[cfg(feature = "raft")]
    RaftController,
}

/// As PID 1, runs this program in a child and returns its exit status. Returns `None` if the caller should do the work.
pub(super) fn act_as_init() -> Option<ExitCode> {
    if pid1::is_this() {
        return Some(match pid1::run_this_program_in_a_child() {
            Ok(status) => ExitCode::from(status),
            Err(error) => {
                eprintln!("running as PID 1: cannot start the agent as a child process: {error}");
                ExitCode::FAILURE
            }
        });
    }
    if let Err(error) = pid1::receive_signals() {
        eprintln!("cannot unblock signals: {error}");
        return Some(ExitCode::FAILURE);
    }
    None
}

/// Sets up logging, the runtime and signal handlers, and runs the service.
pub(super) fn serve(service: Service, config: Option<&Path>, environment: Environment, registry: Registry) -> ExitCode {
    install_sighup_handler();
    if let Some(code) = act_as_init() {
        return code;
    }
    let log = match Log::install(LogLevel::Info) {
        Ok(log) => log,
        Err(error) => {
            eprintln!("cannot start logging: {error}");
            return ExitCode::FAILURE;
        }
    };
    ha_engine::postgres::reap_inherited_children();
    let local = match LocalConfig::load(config, environment) {
        Ok(local) => local.with_registry(registry),
        Err(error) => {
            eprintln!("{}", chain(&error));
            return ExitCode::FAILURE;
        }
    };
    let runtime = match tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("cannot start the async runtime: {error}");
            return ExitCode::FAILURE;
        }
    };
    let log = Arc::new(Mutex::new(log));
    let code =
        if apply_log_settings(&log, &local) { runtime.block_on(supervise(service, local, Arc::clone(&log))) } else { ExitCode::FAILURE };
    // Blocking work, such as on a hung file system, must not delay the exit.
    runtime.shutdown_background();
    match Arc::into_inner(log).and_then(|log| log.into_inner().ok()).map(Log::shutdown) {
        // Print nothing: stderr itself may be stuck, which would block the exit.
        Some(Err(_)) => ExitCode::from(LOG_STUCK),
        _ => code,
    }
}

/// Runs `--upgrade-check`: fails if an agent could not start with the configuration, and otherwise prints a description of that agent.
pub(super) fn check_for_upgrade(config: Option<&Path>, environment: Environment, registry: Registry) -> ExitCode {
    let check = || {
        let local = LocalConfig::load(config, environment)?.with_registry(registry);
        let description = upgrade::description(&local);
        // This opens the log file, and writes nothing to it.
        Log::start(LogLevel::Info)?.0.apply(&local.log()?.0)?;
        install_crypto_provider();
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(check_configuration(local))?;
        anyhow::Ok(writeln!(std::io::stdout(), "{description}")?)
    };
    let Err(error) = check() else { return ExitCode::SUCCESS };
    eprintln!("{error:#}");
    ExitCode::FAILURE
}

/// Keeps SIGHUP from killing the process before [`Signals`] listens. After an upgrade the signal is still blocked at this point.
fn install_sighup_handler() {
    // The handler outlives the runtime. A failure recurs in `Signals::listen`, which reports it.
    if let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_io().build() {
        let _entered = runtime.enter();
        drop(signal(SignalKind::hangup()));
    }
}

fn install_crypto_provider() {
    if rustls::crypto::aws_lc_rs::default_provider().install_default().is_err() {
        tracing::debug!("a cryptography provider is already installed");
    }
}

/// Applies the `log` section. Reports the error and returns `false` if it is unusable.
fn apply_log_settings(log: &Mutex<Log>, local: &LocalConfig) -> bool {
    let (settings, warnings) = match local.log() {
        Ok(settings) => settings,
        Err(error) => {
            tracing::error!("{}", chain(&error));
            return false;
        }
    };
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    let applied = log.lock().unwrap_or_else(PoisonError::into_inner).apply(&settings);
    if let Err(error) = &applied {
        tracing::error!("{error}");
    }
    applied.is_ok()
}

/// Runs the service until a signal arrives or it exits.
async fn supervise(service: Service, local: LocalConfig, log: Arc<Mutex<Log>>) -> ExitCode {
    install_crypto_provider();
    let signals = match Signals::listen() {
        Ok(signals) => signals,
        Err(error) => {
            tracing::error!(critical = true, "cannot install signal handlers: {error}");
            return ExitCode::FAILURE;
        }
    };
    match service {
        Service::Agent => run_agent_and_router(local, &log, signals).await,
        Service::Router => run_router(local, &log, signals).await,
        #[cfg(feature = "raft")]
        Service::RaftController => run_raft_controller(local, &log, signals).await,
    }
}

/// Runs the agent and, if one is configured, a router. The router exits last, so that it can finish holding clients during a shutdown.
async fn run_agent_and_router(local: LocalConfig, log: &Mutex<Log>, signals: Signals) -> ExitCode {
    let (configs, reloads) = watch::channel(local.clone());
    let first = local.clone();
    let router = tokio::spawn(async move {
        // A failure of the router must not keep the agent from managing PostgreSQL.
        let failed = |error| tracing::error!("cannot start the router; correct this and reload: {}", chain(&error));
        router::run(Router::open(&first).await.map_err(failed).unwrap_or_default(), reloads).await;
    });
    let code = run_agent(local, log, signals, configs).await;
    if router.await.is_ok() { code } else { ExitCode::FAILURE }
}

/// Runs a router until a signal arrives.
async fn run_router(mut local: LocalConfig, log: &Mutex<Log>, mut signals: Signals) -> ExitCode {
    local.log_warnings_about("");
    let mut certificates = Changes::of(Files::of_client(&local).paths()).await;
    let opened = Router::open(&local).await.map_err(|error| chain(&error));
    let missing = || "the section `quorate.router` is missing; add it with `include` and `databases`".to_owned();
    let router = match opened.and_then(|router| router.ok_or_else(missing)) {
        Ok(router) => router,
        Err(error) => {
            tracing::error!(critical = true, "{error}");
            return ExitCode::FAILURE;
        }
    };
    let (configs, reloads) = watch::channel(local.clone());
    let expiry = log_expiry(Settings::of(&local).scope, reloads.clone(), Files::of_client);
    let control = async move {
        crate::process::systemd::ready();
        let mut stop_signal = std::pin::pin!(signals.stop_requested());
        loop {
            tokio::select! {
                () = &mut stop_signal => break,
                Some(()) = signals.hangup.recv() => crate::process::systemd::reloading(),
                () = certificates.next(Files::of_client(&local).paths()) => {
                    configs.send_replace(local.clone());
                    continue;
                }
            }
            let former = local.clone();
            let Ok(read) = tokio::task::spawn_blocking(move || former.read_again()).await else { break };
            match read {
                Ok(next) => {
                    local = next.unwrap_or(local);
                    local.log_warnings_about("");
                    apply_log_settings(log, &local);
                    configs.send_replace(local.clone());
                }
                Err(error) => tracing::error!("reload failed, keeping the previous configuration: {}", chain(&error)),
            }
            crate::process::systemd::ready();
        }
        crate::process::systemd::stopping();
    };
    let (ended, (), ()) = tokio::join!(tokio::spawn(router::run(Some(router), reloads)), control, expiry);
    if ended.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs the agent until a signal arrives or it exits. Sends each reloaded configuration to `configs`.
async fn run_agent(local: LocalConfig, log: &Mutex<Log>, signals: Signals, configs: watch::Sender<LocalConfig>) -> ExitCode {
    let upgrader = Upgrader::new(&local, log.lock().unwrap_or_else(PoisonError::into_inner).handle());
    let process = Process { on_waiting: crate::process::systemd::ready, upgrader: upgrader.clone() };
    let builder = crate::AgentBuilder { process, ..Agent::builder(local).lease_guard() };
    let agent = match builder.start(signals.stop_requested()).await {
        Ok(Some(agent)) => agent,
        Ok(None) => return ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!(critical = true, "{}", chain(&error));
            return ExitCode::FAILURE;
        }
    };
    agent.show_log_queue(log.lock().unwrap_or_else(PoisonError::into_inner).handle());
    let stop_signal = signals.stop_requested();
    let stopping = async move {
        stop_signal.await;
        upgrader.iter().for_each(Upgrader::shut_down);
        crate::process::systemd::stopping();
    };
    let (handle, second_signal) = (agent.handle().clone(), signals.stop_signals_received(2));
    tokio::spawn(async move {
        second_signal.await;
        // Sending fails if the engine has already exited, and then there is nothing left to release.
        let _ = handle.send(ha_engine::Command::Shutdown).await;
    });
    let handle = agent.handle().clone();
    tokio::spawn(async move {
        let mut hangup = signals.hangup;
        while hangup.recv().await.is_some() {
            crate::process::systemd::reloading();
            if handle.reload().await.is_err() {
                return;
            }
            crate::process::systemd::ready();
        }
    });
    crate::process::systemd::ready();
    let reloaded = |local: &LocalConfig| {
        apply_log_settings(log, local);
        configs.send_replace(local.clone());
    };
    match agent.run(stopping, reloaded).await {
        Ended::Shutdown => ExitCode::SUCCESS,
        Ended::Fatal(_) => ExitCode::FAILURE,
    }
}

/// Runs a witness until a signal arrives or it exits.
#[cfg(feature = "raft")]
async fn run_raft_controller(local: LocalConfig, log: &Mutex<Log>, mut signals: Signals) -> ExitCode {
    for warning in local.warnings() {
        tracing::debug!("{warning}");
    }
    let (configs, reloads) = watch::channel(local.clone());
    let mut expiry = tokio::task::JoinSet::new();
    expiry.spawn(log_expiry(Settings::of(&local).scope, reloads, Files::of_client));
    let volumes = local.volumes().unwrap_or_default();
    tokio::select! {
        () = member_file::await_volumes(&volumes, crate::process::systemd::ready) => {}
        () = signals.stop_requested() => return ExitCode::SUCCESS,
    }
    let mut certificates = Changes::of(Files::of_client(&local).paths()).await;
    let mut controller = match crate::raft::controller::RaftController::start(local).await {
        Ok(controller) => controller,
        Err(error) => {
            tracing::error!(critical = true, "{}", chain(&error));
            return ExitCode::FAILURE;
        }
    };
    member_file::ensure_recorded(&volumes).await;
    // Do not wait for a cluster: the other nodes may start later.
    crate::process::systemd::ready();
    let mut stop_signal = std::pin::pin!(signals.stop_requested());
    let code = loop {
        let certificate_paths = Files::of_client(&configs.borrow()).paths();
        tokio::select! {
            () = &mut stop_signal => break ExitCode::SUCCESS,
            // The node has logged the cause. The service manager may restart it.
            _ = controller.ended() => break ExitCode::FAILURE,
            Some(()) = signals.hangup.recv() => {}
            () = certificates.next(certificate_paths) => {
                controller.reload_certificates().await;
                continue;
            }
        }
        crate::process::systemd::reloading();
        let local = controller.reload().await;
        member_file::ensure_recorded(&local.volumes().unwrap_or_default()).await;
        apply_log_settings(log, local);
        configs.send_replace(local.clone());
        crate::process::systemd::ready();
    };
    crate::process::systemd::stopping();
    controller.stop().await;
    code
}
