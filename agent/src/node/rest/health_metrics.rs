//! Metrics for the health verdict, the lease margin, failover readiness, the WAL archive and logical slots.

use ha_engine::health::Level;
use ha_engine::ports::WalStatus;
use ha_engine::{EngineHandle, Snapshot};

use super::metrics::Page;

pub(super) fn metrics_text(handle: &EngineHandle, snapshot: &Snapshot, successors: Option<usize>) -> String {
    let (health, fencing) = (handle.health(), handle.fencing());
    let mut page = Page::new(&snapshot.settings.scope, handle.me.as_str());
    page.head("gauge", "quorate_health", "Value is 1 for the current health status of PostgreSQL, 0 for the others.");
    for level in [Level::Healthy, Level::Degraded, Level::Failed] {
        page.sample("quorate_health", &format!(",status=\"{}\"", level.as_str()), u8::from(level == health.level()));
    }
    let last = snapshot.timings.lease_margin().filter(|_| snapshot.lease.is_some());
    for (metric, help, margin) in [
        ("quorate_lease_margin_seconds", "Time left before the primary would have been fenced, at the last confirmed lock renewal.", last),
        ("quorate_lease_margin_min_seconds", "The lowest lease margin since the agent started.", snapshot.timings.lowest_lease_margin()),
    ] {
        page.head("gauge", metric, help);
        if let Some(margin) = margin {
            page.sample(metric, "", margin.as_secs_f64());
        }
    }
    page.head("gauge", "quorate_fencing_armed", "Value is 1 if this method would stop the primary should the agent hang, 0 otherwise.");
    for (method, armed) in [("lease_guard", fencing.lease_guard), ("watchdog", fencing.watchdog)] {
        page.sample("quorate_fencing_armed", &format!(",method=\"{method}\""), u8::from(armed));
    }
    page.head("gauge", "quorate_eligible_successors", "Number of members that could win an election now; only the leader reports it.");
    if let Some(successors) = successors {
        page.sample("quorate_eligible_successors", "", successors);
    }
    page.head("gauge", "quorate_commits_alone", "Value is 1 if this primary commits without a standby in a synchronous mode, 0 otherwise.");
    page.sample("quorate_commits_alone", "", u8::from(handle.commits_alone()));
    page.head("gauge", "quorate_rejected_settings", "Number of configured values that PostgreSQL rejects; the last working ones stay.");
    page.sample("quorate_rejected_settings", "", handle.postgres().rejected_settings().len());
    add_wal_metrics(&mut page, &handle.wal_status());
    page.text
}

fn add_wal_metrics(page: &mut Page, wal: &WalStatus) {
    let broken = wal.logical_slots.values().filter(|condition| condition.is_broken()).count();
    let (lost, unusable) = if wal.is_primary { (broken, 0) } else { (0, broken) };
    for (metric, help, value) in [
        (
            "quorate_archive_gap",
            "Value is 1 if a failover has left a gap in the WAL archive since the last backup, 0 otherwise.",
            usize::from(wal.archive_gap.is_some()),
        ),
        (
            "quorate_archive_pending_files",
            "Number of WAL files from before this primary's promotion that wait for the archive.",
            wal.archive_pending,
        ),
        (
            "quorate_missing_wal",
            "Value is 1 if this standby cannot catch up because the WAL that it needs is gone, 0 otherwise.",
            usize::from(wal.missing_wal.is_some()),
        ),
        ("quorate_logical_slots_lost", "Number of permanent logical slots that are invalid or missing on this primary.", lost),
        ("quorate_logical_slots_unusable", "Number of permanent logical slots that would be lost if this standby took over.", unusable),
    ] {
        page.head("gauge", metric, help);
        page.sample(metric, "", value);
    }
}
