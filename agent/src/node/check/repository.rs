//! Evaluates a node's report on the backup repository. Does no I/O.

use ha_engine::admin::{BackupState, BackupStatus, Expiry, RepositoryReport};

use super::finding::Finding;
use super::finding::Severity::{Critical, Info, Warning};
use ha_engine::size;

pub(super) const ARCHIVE_GAP: &str = "archive.gap";
const DAMAGED: &str = "backup.damaged";
const REPOSITORY: &str = "backup.repository";
const RETENTION: &str = "backup.retention";
const TIMELINE: &str = "backup.timeline";

/// Returns the findings that every node reports about itself. The repository report must list the last backup only if it `is_current`.
pub(super) fn of_node(status: &BackupStatus, is_current: bool) -> Vec<Finding> {
    let fix = "check this node's mount, keys and network, and compare its `quorate.backup` with that of the other nodes";
    let mut found = Vec::new();
    let last = status.backups.last_success.as_ref().and_then(|last| last.label.as_ref()).filter(|_| is_current);
    match (&status.repository, last) {
        (Some(Err(error)), _) => found.push(Warning.finding(REPOSITORY, format!("it cannot use the backup repository: {error}"), fix)),
        (Some(Ok(report)), Some(label)) if report.backups.iter().all(|backup| backup.label != *label) => {
            found.push(Warning.finding(REPOSITORY, format!("it does not see the last backup, {label}, in {}", report.repository), fix));
        }
        _ => {}
    }
    if let Some(days) = status.longer_own_retention {
        let cause = format!("its own pgBackRest options keep the backups for {days} days, which is longer than the cluster's retention");
        let fix = "raise `quorate.backup_retention_days`, or remove `repo1-retention-full` and `repo1-retention-full-type` on this node";
        found.push(Warning.finding(RETENTION, cause, fix));
    }
    found
}

/// Returns the repository findings that the primary reports for the whole cluster.
pub(super) fn of_primary(status: &BackupStatus, scope: &str) -> Vec<Finding> {
    let mut found = Vec::new();
    if let Some(error) = status.backups.rehearsal.as_ref().and_then(|rehearsal| rehearsal.error.as_ref()) {
        let fix = format!("remove the cause, and run `quoratectl restore {scope} --rehearse`");
        found.push(Warning.finding("backup.rehearsal", format!("the last rehearsal of a restore has failed: {error}"), fix));
    }
    let Some(Ok(report)) = &status.repository else { return found };
    if let Some(error) = &status.backups.expiry_error {
        let fix = format!("allow the nodes to delete in the repository, and run `quoratectl backup {scope} --expire`");
        found.push(Warning.finding("backup.expiry", format!("old backups cannot be deleted: {error}"), fix));
    }
    found.extend(damage(status, report, scope));
    found.extend(timeline(report, scope));
    found.extend(report.expiry.iter().filter(|_| !report.backups.is_empty()).filter_map(|expiry| retention(expiry, scope)));
    if let Some((first, last)) = &report.gap {
        let cause = format!("the archive lacks the WAL from {first} to {last}, so a restore ends there");
        found.push(Critical.finding(
            ARCHIVE_GAP,
            cause,
            format!("the agent takes a new backup; run `quoratectl backup {scope}` to watch it"),
        ));
    }
    if let Some(lack) = &report.lack_of_space {
        let fix = "enlarge the volume, or see \"Restore without room for a copy\" in the manual";
        found.push(Warning.finding("restore.space", format!("`quoratectl restore` would not fit beside the data: {lack}"), fix));
    }
    found
}

fn damage(status: &BackupStatus, report: &RepositoryReport, scope: &str) -> Option<Finding> {
    let newest = report.newest()?;
    let label = &newest.label;
    let replace = format!("check the repository's storage, and run `quoratectl backup {scope}`");
    match newest.state {
        BackupState::PageErrors => {
            let last = status.backups.last_success.as_ref().filter(|last| last.label.as_ref() == Some(label));
            let details = last.and_then(|last| last.damage.as_ref()).map(|damage| format!(": {damage}")).unwrap_or_default();
            let member = last.map_or("the primary", |last| last.member.as_str());
            let fix = format!("switch over to a standby that can read those files, reinitialize {member} and take a backup; or restore");
            Some(Critical.finding(DAMAGED, format!("the backup {label} has found damaged pages in the database{details}"), fix))
        }
        BackupState::Damaged => Some(Critical.finding(DAMAGED, format!("the files of the backup {label} are damaged"), replace)),
        BackupState::LacksWal => Some(Critical.finding(DAMAGED, format!("the archive lacks the WAL of the backup {label}"), replace)),
        _ => {
            let earlier = report.backups.iter().rfind(|backup| backup.state == BackupState::Damaged)?;
            let cause = format!("the files of the earlier backup {} are damaged, and a restore skips it", earlier.label);
            Some(Info.finding(DAMAGED, cause, "check the repository's storage"))
        }
    }
}

fn timeline(report: &RepositoryReport, scope: &str) -> Option<Finding> {
    if let Some(reason) = &report.wrong_timeline {
        let cause = format!("a recovery would not return this cluster's data, and no backup expires: {reason}");
        let fix = format!("give the other cluster a repository of its own, and run `quoratectl backup {scope}`");
        return Some(Critical.finding(TIMELINE, cause, fix));
    }
    let cause = format!("another cluster has archived timeline {} in the repository; a recovery skips it", report.foreign_timeline?);
    Some(Info.finding(TIMELINE, cause, "make sure that no other cluster still archives there"))
}

fn retention(expiry: &Expiry, scope: &str) -> Option<Finding> {
    let confirm = format!("`quoratectl backup {scope} --expire`");
    let Some(days) = expiry.days else {
        let fix = "run `quoratectl edit-config -s quorate.backup_retention_days=DAYS`";
        return Some(Warning.finding(RETENTION, "no backup expires, because `quorate.backup_retention_days` is missing or invalid", fix));
    };
    if let Some(former) = expiry.former_days {
        let cause = format!("no backup expires, because the retention was {former} days and is now {days}");
        return Some(Warning.finding(RETENTION, cause, format!("set `quorate.backup_retention_days` back, or confirm it with {confirm}")));
    }
    let sound = expiry.last_sound.as_ref()?;
    let cause = format!("{} is the last backup without damaged pages, so it stays and takes {} more", sound.label, size(sound.bytes));
    Some(Warning.finding(RETENTION, cause, format!("repair the database and take a backup, or release it with {confirm}")))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn status(report: &Value) -> BackupStatus {
        let last = json!({"id": 1, "member": "a", "reason": "schedule", "started_ms": 0, "label": "last"});
        let mut status: BackupStatus = serde_json::from_value(json!({"last_success": last})).unwrap();
        status.repository = Some(Ok(serde_json::from_value(report.clone()).unwrap()));
        status
    }

    fn backup(label: &str, state: &str) -> Value {
        json!({
            "label": label, "type": "full", "started_ms": 0, "ended_ms": 0, "version": 18, "timeline": 1,
            "database_bytes": 1, "repository_bytes": 1, "state": state,
        })
    }

    /// A healthy repository yields no finding.
    #[test]
    fn each_repository_problem_yields_exactly_one_finding() {
        let expiry = |more: Value| json!({"backups": [backup("last", "ok")], "expiry": more});
        for (report, expected) in [
            (expiry(json!({"days": 7, "outdated": ["old"]})), None),
            (json!({"expiry": {"outdated": []}}), None),
            (json!({"backups": [backup("old", "page_errors"), backup("last", "ok"), backup("drill", "other_timeline")]}), None),
            (json!({"backups": [backup("last", "page_errors")]}), Some((Critical, DAMAGED))),
            (json!({"backups": [backup("old", "damaged"), backup("last", "ok")]}), Some((Info, DAMAGED))),
            (json!({"wrong_timeline": "why", "foreign_timeline": 3}), Some((Critical, TIMELINE))),
            (json!({"foreign_timeline": 3}), Some((Info, TIMELINE))),
            (json!({"gap": ["a", "b"]}), Some((Critical, ARCHIVE_GAP))),
            (json!({"lack_of_space": "why"}), Some((Warning, "restore.space"))),
            (expiry(json!({"outdated": []})), Some((Warning, RETENTION))),
            (expiry(json!({"days": 7, "former_days": 30, "outdated": []})), Some((Warning, RETENTION))),
            (expiry(json!({"days": 7, "outdated": ["old"], "last_sound": {"label": "old", "bytes": 1}})), Some((Warning, RETENTION))),
        ] {
            let found = of_primary(&status(&report), "main");
            assert_eq!(Vec::from_iter(found.iter().map(|it| (it.severity, it.code.as_str()))), Vec::from_iter(expected), "{report}");
        }
    }

    #[test]
    fn missing_last_backup_is_ignored_in_stale_report() {
        let stale = status(&json!({"backups": [backup("old", "ok")]}));
        assert_eq!((of_node(&stale, false).len(), of_node(&stale, true).len()), (0, 1));
        assert!(of_node(&status(&json!({"backups": [backup("last", "ok")]})), true).is_empty());
    }
}
