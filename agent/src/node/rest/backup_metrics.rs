//! Backup metrics. Every member reports the backup state recorded in the store, and the result of its last read of the repository.

use ha_engine::admin::{Backup, BackupStatus, RepositoryReport};

use super::metrics::Page;

pub(super) fn metrics_text(scope: &str, name: &str, status: &BackupStatus) -> String {
    let mut page = Page::new(scope, name);
    let backups = &status.backups;
    let last = backups.last_success.as_ref();
    let ended = last.and_then(Backup::ended).map_or(0, jiff::Timestamp::as_second);
    let duration = last.map(Backup::duration).unwrap_or_default().as_secs_f64();
    let flag = |is_set: bool| u8::from(is_set).to_string();
    let is_configured = status.is_configured();
    for (metric, help, value) in [
        ("last_success_timestamp_seconds", "Epoch seconds when the last successful backup ended, 0 without one.", ended.to_string()),
        ("last_success_duration_seconds", "Duration of the last successful backup.", duration.to_string()),
        ("running", "Value is 1 if a backup is running in the cluster, 0 otherwise.", flag(backups.running.is_some())),
        ("failed", "Value is 1 if the last backup that ended has failed, 0 otherwise.", flag(is_configured && backups.failure.is_some())),
        (
            "overdue",
            "Value is 1 if a due backup should have succeeded by now, 0 otherwise.",
            flag(is_configured && status.overdue.is_some()),
        ),
    ] {
        let metric = format!("quorate_backup_{metric}");
        page.head("gauge", &metric, help);
        page.sample(&metric, "", value);
    }
    if let Some(Ok(report)) = &status.repository {
        add_repository(&mut page, report);
    }
    page.text
}

fn add_repository(page: &mut Page, report: &RepositoryReport) {
    let seconds = |unix_ms: i64| (unix_ms / 1000).to_string();
    for (metric, help, value) in [
        ("count", "Number of backups in the repository.", Some(report.backups.len().to_string())),
        ("repository_bytes", "Size of the backups and the archive.", Some(report.bytes.to_string())),
        (
            "window_start_timestamp_seconds",
            "Epoch seconds of the earliest time that can be restored.",
            report.windows.first().map(|window| seconds(window.from_ms)),
        ),
        (
            "window_end_timestamp_seconds",
            "Epoch seconds of the latest time that could be restored at the last reading.",
            report.windows.last().map(|window| seconds(window.to_ms)),
        ),
    ] {
        let (metric, Some(value)) = (format!("quorate_backup_{metric}"), value) else { continue };
        page.head("gauge", &metric, help);
        page.sample(&metric, "", value);
    }
}
