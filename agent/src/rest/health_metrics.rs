//! The metrics of the health verdict and the lease margin.

use ha_engine::Snapshot;
use ha_engine::health::{Health, Level};

use super::metrics::Page;

pub(super) fn metrics_text(health: &Health, snapshot: &Snapshot, name: &str) -> String {
    let mut page = Page::new(&snapshot.settings.scope, name);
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
    page.text
}
