//! Evaluates the cluster's backups, and the creation of the cluster from a backup. Does no I/O.

use ha_engine::admin::{Backup, BackupStatus, RecoveryState};
use jiff::Timestamp;

use super::finding::Severity::{Critical, Info, Warning};
use super::finding::{Diagnostics, Finding};

const OVERDUE: &str = "backup.overdue";
const RECOVERY_RUNNING: &str = "recovery.running";
const RECOVERY_FAILED: &str = "recovery.failed";
const RECOVERY_BLOCKED: &str = "recovery.blocked";

/// Returns the backup findings that the primary reports for the whole cluster.
pub(super) fn of_primary(status: &BackupStatus, scope: &str) -> Vec<Finding> {
    let backups = &status.backups;
    if !status.is_configured() {
        let fix = format!(
            "unless another scheduler takes them, run `quorate init {scope} --backup-repo DIR`, or set the chart's `backup` values or \
             `quorate.backup_command`"
        );
        return vec![Info.finding("backup.none", "the agents take no backups, and replication does not undo a DROP TABLE", fix)];
    }
    let last = backups
        .last_success
        .as_ref()
        .map_or("no backup has succeeded".to_owned(), |last| format!("the last successful one began at {}", start(last)));
    let mut found = Vec::new();
    if let Some(failure) = &backups.failure {
        let error = failure.error.as_deref().unwrap_or_default();
        let cause = format!("{} failed on {} at {}, and {last}: {error}", failure.reason, failure.member, start(failure));
        let fix = match status.has_command {
            true => format!("remove the cause, and run `quoratectl backup {scope}`"),
            false => "set the command, or end the backups with `quoratectl edit-config -s quorate.backup_schedule=`".to_owned(),
        };
        found.push(Warning.finding("backup.failed", cause, fix));
    }
    if let Some((reason, since_ms)) = status.overdue {
        let cause = format!("{reason} has been due since {}, and {last}", utc(Timestamp::from_millisecond(since_ms).unwrap_or_default()));
        let fix = match &backups.running {
            Some(running) => format!("it has been running on {} since {}; if it hangs, kill it there", running.member, start(running)),
            None => format!("run `quoratectl backup {scope}`"),
        };
        found.push(Warning.finding(OVERDUE, cause, fix));
    }
    if found.is_empty() && backups.last_success.is_none() {
        found.push(Info.finding(
            "backup.pending",
            "the first backup has not finished",
            "wait for it; a new `archive_mode` needs a restart first",
        ));
    }
    if !status.has_schedule {
        let fix = "run `quoratectl edit-config -s 'quorate.backup_schedule=0 2 * * *'`, unless another scheduler runs `quoratectl backup`";
        found.push(Info.finding("backup.unscheduled", "the backups have no schedule", fix));
    }
    found
}

/// Returns a finding if a standby that may become the primary could not take the scheduled backups.
pub(super) fn of_candidate(status: &BackupStatus) -> Option<Finding> {
    (status.has_schedule && !status.has_command).then(|| {
        let cause = "it has neither `quorate.backup` nor `quorate.backup_command`, so the backups would fail if it took over";
        Warning.finding("backup.unconfigured", cause, "copy the backup settings from the primary's file, and reload")
    })
}

/// Returns a finding if a standby sees that a backup is overdue. A primary under Patroni or an earlier version of Quorate takes no
/// backups, and does not report them as overdue.
pub(super) fn overdue_on_standby(status: &BackupStatus) -> Option<Finding> {
    let last = status.backups.last_success.as_ref()?;
    let (reason, _) = status.overdue.filter(|_| status.is_configured())?;
    let cause = format!("it sees that {reason} is overdue, and that the last one began at {}", start(last));
    Some(Warning.finding(OVERDUE, cause, "make sure that the primary runs under this version of Quorate"))
}

/// Removes the standbys' findings about overdue backups if the primary reports on the backups itself.
pub(super) fn drop_overdue_of_standbys(findings: &mut Vec<Finding>, members: &[Diagnostics]) {
    if members.iter().any(|member| member.leads && member.last_backup.is_some()) {
        findings.retain(|finding| finding.code != OVERDUE || finding.member.is_none());
    }
}

/// Whether the cluster is still to be created from a backup.
pub(super) fn awaits_recovery(findings: &[Finding]) -> bool {
    findings.iter().any(|finding| [RECOVERY_RUNNING, RECOVERY_FAILED, RECOVERY_BLOCKED].contains(&finding.code.as_str()))
}

/// Returns the finding for a node that has `quorate.recovery` and no longer needs it.
pub(super) fn leftover_recovery() -> Finding {
    let cause = "it still has `quorate.recovery`, and could return to that source and time if the cluster were lost";
    Info.finding(
        "recovery.leftover",
        cause,
        "run `quorate deploy`, remove that section and reload, or remove the chart's `recovery` values",
    )
}

pub(super) fn of_recovery(state: &RecoveryState, scope: &str) -> Finding {
    match state {
        RecoveryState::Running(activity) => {
            Warning.finding(RECOVERY_RUNNING, format!("it is creating the cluster from a backup: {activity}"), "wait for it")
        }
        RecoveryState::Failed(error) => {
            let cause = format!("it cannot create the cluster from the backup: {error}");
            Critical.finding(
                RECOVERY_FAILED,
                cause,
                "correct the repository, or `quorate.recovery` and the files that it names; the agent retries, at once if you restart it",
            )
        }
        _ => {
            let cause = "it does not recover the backup, because the store or another member still has a cluster";
            let fix = format!("start the members that have its data; if all data is gone, run `quoratectl remove {scope}`");
            Critical.finding(RECOVERY_BLOCKED, cause, fix)
        }
    }
}

fn start(backup: &Backup) -> String {
    utc(backup.started())
}

/// Formats `time` for the messages about backups.
pub(crate) fn utc(time: Timestamp) -> String {
    time.strftime("%Y-%m-%d %H:%M:%S UTC").to_string()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_unfinished_recovery_hides_other_findings() {
        assert!(awaits_recovery(&[of_recovery(&RecoveryState::Blocked, "main")]));
        assert!(!awaits_recovery(&[leftover_recovery(), Warning.finding("recovery.failing", "", "")]));
    }

    #[test]
    fn standby_reports_overdue_backup_only_if_primary_cannot() {
        let backup = json!({"id": 1, "member": "a", "reason": "schedule", "started_ms": 0});
        let status: BackupStatus =
            serde_json::from_value(json!({"has_schedule": true, "last_success": backup, "overdue": ["schedule", 0]})).unwrap();
        for (last_backup, count) in [(None, 1), (status.backups.last_success.clone(), 0)] {
            let mut findings = vec![overdue_on_standby(&status).unwrap().on("b")];
            drop_overdue_of_standbys(&mut findings, &[Diagnostics { leads: true, last_backup, ..Diagnostics::default() }]);
            assert_eq!(findings.len(), count);
        }
    }

    #[test]
    fn only_failed_and_overdue_backups_are_warnings() {
        let backup = json!({"id": 1, "member": "a", "reason": "schedule", "started_ms": 0, "ended_ms": 1, "error": null});
        let overdue = json!(["schedule", 0]);
        for (status, expected) in [
            (json!({"has_command": false, "has_schedule": false, "failure": backup}), vec![(Info, "backup.none")]),
            (json!({"last_success": backup}), vec![]),
            (json!({"running": backup}), vec![(Info, "backup.pending")]),
            (json!({"last_success": backup, "has_schedule": false}), vec![(Info, "backup.unscheduled")]),
            (json!({"last_success": backup, "failure": backup}), vec![(Warning, "backup.failed")]),
            (json!({"running": backup, "overdue": overdue}), vec![(Warning, "backup.overdue")]),
        ] {
            let mut merged = json!({"has_command": true, "has_schedule": true});
            merged.as_object_mut().unwrap().extend(status.as_object().unwrap().clone());
            let found = of_primary(&serde_json::from_value(merged).unwrap(), "main");
            assert_eq!(Vec::from_iter(found.iter().map(|finding| (finding.severity, finding.code.as_str()))), expected, "{status}");
        }
    }
}
