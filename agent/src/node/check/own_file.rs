//! Checks whether the agent and its server would start with the configuration file that is on disk. Changes nothing.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use dcs_core::Deadline;
use ha_engine::EngineHandle;
use ha_engine::ports::Fault;
use ha_engine::settings::{WatchdogMode, WatchdogSettings};
use nix::unistd::{AccessFlags, access};

use super::finding::Finding;
use super::finding::Severity::Warning;
use super::preflight::OWN_FILE;
use crate::client::http::HttpClientSettings;
use crate::config::{AgentSettings, LocalConfig};
use crate::telemetry::rolling::FILE_NAME;

pub(super) async fn check(handle: &EngineHandle, source: &Arc<AgentSettings>, deadline: Deadline) -> Option<Finding> {
    let error = format!("{:#}", validate(handle, Arc::clone(source), deadline).await.err()?);
    // Only the first line is reported, because the other lines quote the file.
    let cause = format!("its agent's configuration on disk does not work: {}", error.lines().next()?);
    Some(Warning.finding(OWN_FILE, cause, "correct it before the agent restarts; `quorate --validate-config -i` has the details"))
}

async fn validate(handle: &EngineHandle, source: Arc<AgentSettings>, deadline: Deadline) -> anyhow::Result<()> {
    let current_watchdog = handle.snapshot().settings.watchdog.clone();
    let read = move || {
        let (local, changed) = source.on_disk()?;
        local.router()?;
        check_named_files(&local)?;
        // The member's status already reports on the watchdog in use.
        changed.iter().map(|settings| &settings.watchdog).filter(|next| **next != current_watchdog).try_for_each(check_watchdog)?;
        anyhow::Ok(changed)
    };
    let Some(settings) = tokio::task::spawn_blocking(read).await?? else { return Ok(()) };
    let found = handle.postgres().preview_settings(settings, deadline).await;
    let fault = found.faults.into_iter().find(|(fault, _)| *fault != Fault::Program).map(|(_, error)| error);
    let error = fault.or_else(|| found.rejected.into_iter().find(|it| it.is_fatal).map(|it| it.error));
    error.map_or(Ok(()), |error| Err(anyhow::Error::msg(error)))
}

/// Checks that the configured certificates, keys and log file are usable. Does blocking I/O.
fn check_named_files(local: &LocalConfig) -> anyhow::Result<()> {
    if let Some(tls) = local.rest_api()?.0.to_server_tls() {
        tls.config().context("the certificates of the REST API cannot be used")?;
    }
    let ctl = local.ctl()?;
    if ctl.certfile.is_some() || ctl.cacert.is_some() {
        HttpClientSettings::for_peers(ctl).client()?;
    }
    if let Some(key) = local.store().ok().and_then(|store| store.options.get("key")?.as_str().map(str::to_owned)) {
        check_access(Path::new(&key), AccessFlags::R_OK, "read the store's key")?;
    }
    let Some(log) = local.log()?.0.file else { return Ok(()) };
    match log.dir.join(FILE_NAME) {
        file if file.exists() => check_access(&file, AccessFlags::W_OK, "write the log file"),
        _ => check_access(&log.dir, AccessFlags::W_OK | AccessFlags::X_OK, "create the log file in"),
    }
}

/// Checks the permissions of a required watchdog device without opening it, which would arm it. Does blocking I/O.
fn check_watchdog(watchdog: &WatchdogSettings) -> anyhow::Result<()> {
    if watchdog.mode == WatchdogMode::Required {
        check_access(&watchdog.device, AccessFlags::W_OK, "use the required watchdog")
    } else {
        Ok(())
    }
}

fn check_access(path: &Path, mode: AccessFlags, action: &str) -> anyhow::Result<()> {
    access(path, mode).map_err(std::io::Error::from).with_context(|| format!("cannot {action} `{}`", path.display()))
}
