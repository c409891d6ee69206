//! `quorate apply`: installs one member's files on this host.
//!
//! ```text
//!   member's directory, /etc/quorate ─► identify installed member ─► new files ─► verify ─► write ─► start or reload
//! ```

pub(super) mod command;
mod files;
mod installation;
mod occupant;
pub(super) mod pgbouncer;
pub(super) mod repository;
pub(super) mod servers;
mod service;
pub(super) mod session;
#[cfg(all(feature = "raft", feature = "etcd"))]
#[cfg(test)]
mod tests;
mod verify;

use std::fs::{File, TryLockError};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use clap::ValueHint;
use nix::unistd::Uid;

use self::installation::Installation;
pub(super) use self::installation::Report;
pub(super) use self::service::units;
use super::bundle::Bundle;
use crate::control::requests::Wait;
use crate::install::cluster::Kind;
use crate::install::directory::absolute;

/// How long a run waits for the lock. An earlier run may be finishing its last request.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// A copy of the member's directory, such as main/n1.
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath, value_parser = absolute, required_unless_present = "session")]
    directory: Option<String>,

    /// Verify the host and show the changes, but make none.
    #[arg(long)]
    dry_run: bool,

    /// Serve `quorate deploy` on the standard input and output.
    #[arg(long, value_name = "KIND", hide = true, conflicts_with_all = ["directory", "dry_run"])]
    session: Option<Kind>,
}

pub(crate) async fn run(options: &Options) -> Result<()> {
    if let Some(kind) = options.session {
        return session::serve(kind).await;
    }
    let bundle = Bundle::read(options.directory.as_deref().unwrap_or("."))?;
    let _lock = lock(bundle.kind()).await?;
    let installation = Installation::prepare(&bundle).await?;
    let report = if options.dry_run { installation.report } else { installation.install().await? };
    Ok(std::io::stdout().write_all(summary(&bundle, &report, options.dry_run).as_bytes())?)
}

/// Formats the report. Scripts can check the first word to learn whether anything has changed.
fn summary(bundle: &Bundle, report: &Report, is_dry_run: bool) -> String {
    let name = &bundle.manifest.member.name;
    let units = units(bundle.kind()).join(" ");
    let mut lines = vec![match (report.changes.is_empty(), is_dry_run) {
        (true, _) => format!("Unchanged: {name} is up to date"),
        (false, true) => format!("Would change {name}:"),
        (false, false) => format!("Changed {name}:"),
    }];
    lines.extend(report.changes.iter().map(|change| format!("  {change}")));
    let remarks = [
        (report.is_outdated, "The running agent is of an earlier version. First run `quoratectl upgrade-agent`, or restart it.".to_owned()),
        (report.needs_restart, format!("The new address takes effect with `systemctl restart {units}`.")),
        (!report.is_new && !report.is_running, format!("{name} is stopped, and stays so until `systemctl start {units}`.")),
    ];
    lines.extend(remarks.into_iter().filter(|(applies, _)| *applies).map(|(_, remark)| remark));
    lines.join("\n") + "\n"
}

/// Acquires the lock that excludes other runs for a member of this kind on this host.
async fn lock(kind: Kind) -> Result<File> {
    ensure!(Uid::effective().is_root(), "only root can install a member\n\nhint: use sudo");
    let path = format!("/run/quorate-apply-{kind}.lock");
    let file = File::options().append(true).create(true).mode(0o600).open(&path).with_context(|| format!("cannot open {path}"))?;
    let wait = Wait::new(LOCK_TIMEOUT);
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::Error(error)) => return Err(error).with_context(|| format!("cannot lock {path}")),
            Err(TryLockError::WouldBlock) => {}
        }
        let busy_error =
            |_| anyhow!("another `quorate deploy` or `quorate apply` is working on this host\n\nhint: wait until it has ended");
        wait.sleep_or_fail("").await.map_err(busy_error)?;
    }
}
