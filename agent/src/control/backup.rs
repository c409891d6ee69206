//! Requests a backup, the backup catalogue or an expiry from the primary. The agents complete the work even if this client exits.

use std::time::Duration;

use ha_engine::admin::{Backup, BackupStatus, Expiry, RepositoryReport};
use serde_json::json;

use super::client::Client;
use super::error::{Error, ErrorKind};
use super::operation::progress_interval;

/// The interval between two requests for the result.
const POLL_INTERVAL: Duration = Duration::from_millis(300);

impl Client {
    /// Takes a backup on the primary, and passes lines of its output to `progress`. Fails with [`ErrorKind::Failed`] and the tool's error.
    /// The client's timeout applies only while no backup runs. The agents continue if the future is dropped.
    ///
    /// The backup begins after this call. If the primary changes, the new primary repeats it.
    pub async fn backup(&self, mut progress: impl FnMut(&str) + Send) -> Result<Backup, Error> {
        let id: u64 = self.post_operation("backup", json!({})).await?;
        let began = tokio::time::Instant::now();
        let mut wait = self.wait();
        let mut reported = Reported::default();
        loop {
            let status: BackupStatus = match self.post_operation("backups", json!({})).await {
                Ok(status) => status,
                Err(error) => {
                    wait.sleep_or_fail(format!("the result of the backup is unknown: {error}")).await?;
                    continue;
                }
            };
            if let Some(ended) = status.backups.result_of(id) {
                return outcome(ended);
            }
            let Some(running) = &status.backups.running else {
                wait.sleep_or_fail("the backup stays queued: it needs a primary under Quorate, and waits for an upgrade or a restore")
                    .await?;
                continue;
            };
            // A backup's duration depends on the data size, so the timeout restarts while the agent that runs the backup responds.
            if status.is_running_here {
                wait = self.wait();
            }
            wait.sleep_or_fail(format!("the agent of {}, which began the backup, does not respond", running.member)).await?;
            if reported.backup != Some(running.id) {
                let what = if running.id < id { "waiting for an earlier backup on" } else { "backing up" };
                progress(&format!("{what} {}", running.member));
                reported.backup = Some(running.id);
            }
            let is_line_due = began.elapsed() >= reported.line_at + progress_interval(began.elapsed());
            if let Some(line) = status.progress.filter(|line| is_line_due && *line != reported.line) {
                progress(&format!("  {line}"));
                reported = Reported { line, line_at: began.elapsed(), ..reported };
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the contents of the repository. This has no timeout, because the agent limits how long its read may stall.
    pub(crate) async fn catalogue(&self) -> Result<RepositoryReport, Error> {
        loop {
            if let Some(report) = self.post_operation("catalogue", json!({})).await? {
                return Ok(report);
            }
        }
    }

    /// Confirms `expiry`, and waits until its outdated backups have been deleted.
    pub(crate) async fn expire(&self, expiry: &Expiry) -> Result<(), Error> {
        let () = self.post_operation("expire", json!(expiry)).await?;
        let mut wait = self.wait();
        let mut last_count = usize::MAX;
        loop {
            let status: BackupStatus = self.post_operation("backups", json!({})).await?;
            if let Some(error) = status.backups.expiry_error {
                return Err(Error::new(ErrorKind::Failed, format!("the expiry has failed: {error}")));
            }
            let count = self.catalogue().await?.backups.iter().filter(|backup| expiry.outdated.contains(&backup.label)).count();
            if count == 0 {
                return Ok(());
            }
            if count < last_count {
                (last_count, wait) = (count, self.wait());
            }
            wait.sleep_or_fail("the expiry is confirmed, and the primary is still deleting; `quoratectl backup --list` shows the rest")
                .await?;
        }
    }
}

/// The progress that was last reported to the caller.
#[derive(Default)]
struct Reported {
    backup: Option<u64>,
    line: String,
    line_at: Duration,
}

fn outcome(ended: &Backup) -> Result<Backup, Error> {
    let member = &ended.member;
    match (&ended.error, &ended.damage) {
        (Some(error), _) => Err(Error::new(ErrorKind::Failed, format!("the backup on {member} has failed: {error}"))),
        (None, Some(damage)) => {
            let message = format!("{member} took the backup, but the database has damaged pages: {damage}\n\nhint: run `quoratectl check`");
            Err(Error::new(ErrorKind::Failed, message))
        }
        (None, None) => Ok(ended.clone()),
    }
}
