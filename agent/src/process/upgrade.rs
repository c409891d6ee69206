//! Replaces the running agent with the installed binary, in the same process.
//!
//! The new program starts as it would after a crash of the agent: it adopts PostgreSQL and the leader lock. The old lease guard stays armed
//! until the new one takes over, so an upgrade at any moment is as safe as such a restart. The checks here only prevent an outage.

use std::ffi::{CString, OsString};
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::ServerState;
use ha_engine::EngineHandle;
use ha_engine::postgres::umask;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::stat::Mode;
use serde_json::{Map, Value, json};
use tokio::sync::{Mutex, watch};

use crate::config::LocalConfig;
use crate::telemetry::LogHandle;

/// The keys of the identity that a reload can change.
pub(crate) const STORE: &str = "store";
pub(crate) const LISTEN: &str = "restapi.listen";

/// The command-line option that makes a binary check the configuration and print its [`description`].
const CHECK: &str = "--upgrade-check";
/// The timeout for the new binary's check.
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay before the exec, so that the REST response and the last log lines can be written.
const FLUSH_DELAY: Duration = Duration::from_millis(100);
/// The maximum number of characters that are kept from the new binary's error output.
const MAX_ERROR_LENGTH: usize = 2000;

/// The reason why an upgrade was refused.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("{0}; try again later")]
    Busy(String),
    #[error("{} cannot take over: {reason}", program.display())]
    Rejected { program: PathBuf, reason: String },
}

/// Returns the settings that must be equal in the old and the new agent. Later versions compare them too, so the format must not change.
fn identity(local: &LocalConfig) -> Map<String, Value> {
    let tree = Value::Object(local.tree().clone());
    let store = local.store().ok().map(|store| json!([store.section, tree[store.section]]));
    let node = [
        ("name", json!(tree["name"])),
        ("scope", json!(tree["scope"])),
        ("namespace", json!(tree["namespace"])),
        ("postgresql.data_dir", json!(tree["postgresql"]["data_dir"])),
        (STORE, json!(store)),
        (LISTEN, json!(tree["restapi"]["listen"])),
    ];
    node.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
}

/// Returns the output of [`CHECK`], which contains the store's credentials.
pub(crate) fn description(local: &LocalConfig) -> Value {
    json!({"version": env!("CARGO_PKG_VERSION"), "node": identity(local)})
}

/// Upgrades this process.
#[derive(Clone)]
pub(crate) struct Upgrader {
    program: PathBuf,
    log: LogHandle,
    /// The [`identity`] in effect. `None` once the agent shuts down.
    identity: Arc<watch::Sender<Option<Map<String, Value>>>>,
    /// Held during an upgrade.
    running: Arc<Mutex<()>>,
}

impl std::fmt::Debug for Upgrader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Upgrader").field("program", &self.program).finish_non_exhaustive()
    }
}

impl Upgrader {
    /// Records where this program is installed. Call it at startup, before the file is replaced. Blocks.
    pub(crate) fn new(local: &LocalConfig, log: LogHandle) -> Option<Self> {
        Some(Self {
            program: crate::program::installed_path()?,
            log,
            identity: Arc::new(watch::Sender::new(Some(identity(local)))),
            running: Arc::default(),
        })
    }

    /// Records that a reload has applied [`STORE`] or [`LISTEN`] from `local`.
    pub(crate) fn record_reload(&self, key: &str, local: &LocalConfig) {
        self.identity.send_modify(|known| known.iter_mut().for_each(|known| known.extend(identity(local).remove_entry(key))));
    }

    /// Prevents upgrades during shutdown, because the new program would not know about the stop signal.
    pub(crate) fn shut_down(&self) {
        self.identity.send_replace(None);
    }

    /// Checks the installed binary and returns its version. A background task executes the binary shortly afterwards.
    pub(crate) async fn start(&self, handle: &EngineHandle) -> Result<String, Refusal> {
        let running = Arc::clone(&self.running).try_lock_owned().map_err(|_| Refusal::Busy("an upgrade is in progress".to_owned()))?;
        let version = self.check().await.map_err(|reason| Refusal::Rejected { program: self.program.clone(), reason })?;
        renew_lease(handle).await.and_then(|()| ensure_idle(handle)).map_err(Refusal::Busy)?;
        tracing::info!("upgrading the agent in place to {} (version {version})", self.program.display());
        let (Self { program, log, identity, .. }, handle) = (self.clone(), handle.clone());
        tokio::spawn(async move {
            let _running = running;
            tokio::time::sleep(FLUSH_DELAY).await;
            if log.queue_state().waiting > 0 {
                tokio::time::sleep(FLUSH_DELAY).await;
            }
            let may_upgrade = identity.borrow().as_ref().map(drop).ok_or_else(|| "the agent is shutting down".to_owned());
            let reason = may_upgrade.and_then(|()| ensure_idle(&handle)).map_or_else(|busy| busy, |()| execute(&program));
            tracing::error!("the upgrade failed, and this agent keeps running: {reason}");
        });
        Ok(version)
    }

    /// Runs the installed binary to check the configuration, and returns its version.
    async fn check(&self) -> Result<String, String> {
        let mut command = tokio::process::Command::new(&self.program);
        command.arg(CHECK).args(std::env::args_os().skip(1)).env_remove("NOTIFY_SOCKET").stdin(Stdio::null()).kill_on_drop(true);
        let output = tokio::time::timeout(CHECK_TIMEOUT, command.output()).await;
        let output = output.map_err(|_| format!("`{CHECK}` did not finish in time"))?.map_err(|error| error.to_string())?;
        if !output.status.success() {
            let error: String = String::from_utf8_lossy(&output.stderr).trim().chars().take(MAX_ERROR_LENGTH).collect();
            return Err(if error.is_empty() { output.status.to_string() } else { error });
        }
        let theirs: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let version = theirs["version"].as_str().ok_or_else(|| format!("it does not support `{CHECK}`"))?;
        let ours = self.identity.borrow().clone().ok_or("the agent is shutting down")?;
        match ours.iter().find(|(key, value)| theirs["node"][key.as_str()] != **value) {
            Some((key, _)) => {
                Err(format!("the setting \"{key}\" differs from the one in effect; reload, undo the change, or restart the agent"))
            }
            None => Ok(version.to_owned()),
        }
    }
}

/// Runs an HA cycle, so that the new agent starts with a full lease.
async fn renew_lease(handle: &EngineHandle) -> Result<(), String> {
    let (requested_at, mut snapshots) = (handle.clock().now(), handle.subscribe());
    let deadline = Deadline::after(handle.snapshot().settings.global.retry_timeout);
    handle.wake();
    let cycle =
        snapshots.wait_for(|snapshot| snapshot.view_loaded_at.is_some_and(|at| at >= requested_at) && snapshot.next_run > requested_at);
    match deadline.bound("a cycle", async { cycle.await.is_ok() }).await {
        Ok(true) => Ok(()),
        _ => Err("the store does not respond".to_owned()),
    }
}

/// Fails if a restart of the agent would interrupt an operation or lose in-memory state.
fn ensure_idle(handle: &EngineHandle) -> Result<(), String> {
    let (snapshot, state) = (handle.snapshot(), handle.postgres().local().state);
    let view = snapshot.view.as_ref().ok_or("the store does not respond")?;
    let is_due = |key: &dcs_core::model::FailoverKey| !key.request.is_empty() && key.request.scheduled_at.is_none();
    Err(match &snapshot.task {
        Some(task) => format!("{task} is in progress"),
        None if handle.failsafe_is_active() => "failsafe mode is active".to_owned(),
        None if state.is_starting() || state == ServerState::Stopping => format!("PostgreSQL is {state}"),
        None if snapshot.scheduled_restart.is_some() => "the new agent would forget the scheduled restart".to_owned(),
        None if view.failover.as_ref().is_some_and(is_due) || handle.routers().hold().is_some() => "the primary is moving".to_owned(),
        None => return Ok(()),
    })
}

/// Executes `program` with this process's arguments. Returns only on failure, with the error, and leaves the process unchanged.
fn execute(program: &Path) -> String {
    let text = |text: OsString| CString::new(text.into_vec()).unwrap_or_default();
    let arguments: Vec<CString> = std::env::args_os().map(text).collect();
    // The new agent uses its initial umask for files outside the data directory, so restore the inherited one.
    let restricted = nix::sys::stat::umask(Mode::from_bits_truncate(umask::inherited()));
    // SIGHUP would kill the new program before it installs a handler. A blocked signal stays pending instead.
    let hangup = SigSet::from(Signal::SIGHUP);
    let Err(error) = hangup.thread_block().and_then(|()| nix::unistd::execv(&text(program.into()), &arguments));
    let _ = hangup.thread_unblock();
    nix::sys::stat::umask(restricted);
    format!("cannot execute {}: {error}", program.display())
}
