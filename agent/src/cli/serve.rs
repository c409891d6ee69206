//! Runs the agent or a witness as a process: log, runtime and signals.

use std::path::Path;
use std::process::ExitCode;
use std::sync::{Arc, Mutex, PoisonError};

use dcs_core::chain;
use dcs_core::registry::Registry;
use ha_engine::driver::Ended;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;

use crate::config::{Environment, LocalConfig, LogLevel};
use crate::first_process;
use crate::supervise::Agent;
use crate::telemetry::Log;

/// Exit status when the log could not be written at the end.
const LOG_STUCK: u8 = 5;

/// What is run until a signal comes.
#[derive(Clone, Copy, Debug)]
pub(super) enum Service {
    Agent,
    #[cfg(feature = "raft")]
    RaftController,
}

/// As process 1, runs this program in a child and returns its exit status. Returns nothing if the caller is to do the work itself.
pub(super) fn act_as_init() -> Option<ExitCode> {
    if first_process::is_this() {
        return Some(match first_process::run_this_program_in_a_child() {
            Ok(status) => ExitCode::from(status),
            Err(error) => {
                eprintln!("as process 1 the agent works in a child, which cannot be started: {error}");
                ExitCode::FAILURE
            }
        });
    }
    if let Err(error) = first_process::receive_signals() {
        eprintln!("signals cannot be received: {error}");
        return Some(ExitCode::FAILURE);
    }
    None
}

/// Runs the service with log, runtime and signals around it, until it ends.
pub(super) fn serve(service: Service, config: Option<&Path>, environment: Environment, registry: Registry) -> ExitCode {
    if let Some(code) = act_as_init() {
        return code;
    }
    let log = match Log::install(LogLevel::Info) {
        Ok(log) => log,
        Err(error) => {
            eprintln!("the log cannot be started: {error}");
            return ExitCode::FAILURE;
        }
    };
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
            eprintln!("the asynchronous runtime cannot be started: {error}");
            return ExitCode::FAILURE;
        }
    };
    let log = Arc::new(Mutex::new(log));
    let code =
        if apply_log_settings(&log, &local) { runtime.block_on(supervise(service, local, Arc::clone(&log))) } else { ExitCode::FAILURE };
    // Blocking work that is still under way (a file system that hangs) must not hold up the end.
    runtime.shutdown_background();
    match Arc::into_inner(log).and_then(|log| log.into_inner().ok()).map(Log::shutdown) {
        // Not a word about it: what is stuck may be stderr, and would hold up the end for ever.
        Some(Err(_)) => ExitCode::from(LOG_STUCK),
        _ => code,
    }
}

/// Takes the `log` section into use; `false` if it cannot be used, which is then said.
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

/// What the operating system asks for.
pub(super) struct Signals {
    /// How often the program was asked to stop.
    stopped: watch::Receiver<u32>,
    pub(super) hangup: Signal,
}

impl Signals {
    /// Listens from now on.
    pub(super) fn listen() -> std::io::Result<Self> {
        let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
        let hangup = signal(SignalKind::hangup())?;
        let (stop, stopped) = watch::channel(0_u32);
        tokio::spawn(async move {
            // The sender stays alive with this task.
            loop {
                tokio::select! {
                    _ = terminate.recv() => {}
                    _ = interrupt.recv() => {}
                }
                stop.send_modify(|times| *times = times.saturating_add(1));
            }
        });
        Ok(Self { stopped, hangup })
    }

    /// Completes when the program is asked to stop.
    pub(super) fn asked_to_stop(&self) -> impl Future<Output = ()> + Send + use<> {
        self.asked_so_often(1)
    }

    /// Completes when the program was asked to stop so often.
    fn asked_so_often(&self, often: u32) -> impl Future<Output = ()> + Send + use<> {
        let mut stopped = self.stopped.clone();
        async move {
            // A closed channel means that the signal task has gone; then nobody can ask any more.
            if stopped.wait_for(|times| *times >= often).await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }
}

/// Keeps the service up until a signal or its own end.
async fn supervise(service: Service, local: LocalConfig, log: Arc<Mutex<Log>>) -> ExitCode {
    if rustls::crypto::aws_lc_rs::default_provider().install_default().is_err() {
        tracing::debug!("a cryptography provider was installed before");
    }
    let signals = match Signals::listen() {
        Ok(signals) => signals,
        Err(error) => {
            tracing::error!(critical = true, "signals cannot be handled on this system: {error}");
            return ExitCode::FAILURE;
        }
    };
    match service {
        Service::Agent => run_agent(local, &log, signals).await,
        #[cfg(feature = "raft")]
        Service::RaftController => run_raft_controller(local, &log, signals).await,
    }
}

/// Brings the agent up and keeps it until a signal or its own end.
async fn run_agent(local: LocalConfig, log: &Mutex<Log>, signals: Signals) -> ExitCode {
    let agent = match Agent::start_guarded(local, signals.asked_to_stop()).await {
        Ok(Some(agent)) => agent,
        Ok(None) => return ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!(critical = true, "{}", chain(&error));
            return ExitCode::FAILURE;
        }
    };
    agent.show_log_queue(log.lock().unwrap_or_else(PoisonError::into_inner).handle());
    let asked_to_stop = signals.asked_to_stop();
    let stopping = async move {
        asked_to_stop.await;
        crate::service_manager::stopping();
    };
    let (handle, again) = (agent.handle().clone(), signals.asked_so_often(2));
    tokio::spawn(async move {
        again.await;
        // An engine that is gone has nothing left to give up.
        let _ = handle.send(ha_engine::Command::Shutdown).await;
    });
    let handle = agent.handle().clone();
    tokio::spawn(async move {
        let mut hangup = signals.hangup;
        while hangup.recv().await.is_some() {
            crate::service_manager::reloading();
            if handle.reload().await.is_err() {
                return;
            }
            crate::service_manager::ready();
        }
    });
    crate::service_manager::ready();
    let reloaded = |local: &LocalConfig| {
        apply_log_settings(log, local);
    };
    match agent.run(stopping, reloaded).await {
        Ended::Shutdown => ExitCode::SUCCESS,
        Ended::Fatal(_) => ExitCode::FAILURE,
    }
}

/// Brings a witness up and keeps it until a signal or its own end.
#[cfg(feature = "raft")]
async fn run_raft_controller(local: LocalConfig, log: &Mutex<Log>, mut signals: Signals) -> ExitCode {
    for warning in local.warnings() {
        tracing::debug!("{warning}");
    }
    let mut controller = match crate::raft_controller::RaftController::start(local).await {
        Ok(controller) => controller,
        Err(error) => {
            tracing::error!(critical = true, "{}", chain(&error));
            return ExitCode::FAILURE;
        }
    };
    // Not when it has a cluster: the others may be started after it.
    crate::service_manager::ready();
    let mut asked_to_stop = std::pin::pin!(signals.asked_to_stop());
    let code = loop {
        tokio::select! {
            () = &mut asked_to_stop => break ExitCode::SUCCESS,
            // What went wrong was said by the node. The service manager may start it anew.
            _ = controller.ended() => break ExitCode::FAILURE,
            Some(()) = signals.hangup.recv() => {}
        }
        crate::service_manager::reloading();
        apply_log_settings(log, controller.reload().await);
        crate::service_manager::ready();
    };
    crate::service_manager::stopping();
    controller.stop().await;
    code
}
