//! Latency histograms, which Patroni does not have.

use ha_engine::timings::{Histogram, Timings};

use super::metrics::Page;

/// Renders the latency histograms of a node.
pub(super) fn metrics_text(timings: &Timings, scope: &str, name: &str) -> String {
    let mut page = Page::new(scope, name);
    histogram(&mut page, "cycle_seconds", "Duration of the cycles of the HA loop.", &[("", &timings.cycles)]);
    histogram(&mut page, "lock_renewal_seconds", "Duration of leader lock renewals in the store.", &[("", &timings.renewals)]);
    histogram(
        &mut page,
        "takeover_seconds",
        "Duration of the phases of a takeover by this node: from seeing the free lock to acquiring it, and from then to leading.",
        &[(",phase=\"lock\"", &timings.locks_taken), (",phase=\"promotion\"", &timings.promotions)],
    );
    page.text
}

/// Writes one histogram, with a series for each set of labels.
fn histogram(page: &mut Page, name: &str, help: &str, series: &[(&str, &Histogram)]) {
    let name = format!("quorate_{name}");
    page.head("histogram", &name, help);
    for (labels, histogram) in series {
        let bucket = format!("{name}_bucket");
        for (bound, count) in histogram.buckets() {
            page.sample(&bucket, &format!("{labels},le=\"{}\"", bound.as_secs_f64()), count);
        }
        page.sample(&bucket, &format!("{labels},le=\"+Inf\""), histogram.count());
        page.sample(&format!("{name}_sum"), labels, histogram.sum().as_secs_f64());
        page.sample(&format!("{name}_count"), labels, histogram.count());
    }
}
