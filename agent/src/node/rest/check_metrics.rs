//! The metrics of the cluster check and of the certificates.

use std::collections::BTreeMap;

use super::metrics::{Page, escaped};
use crate::certificates::Certificate;
use crate::node::check::{Report, Severity};

/// The maximum number of time series for findings. The most severe findings are kept.
const MAX_SERIES: usize = 200;
/// The maximum length of a label value, in characters. Finding codes come from other agents, so their length is not trusted.
const MAX_LABEL_LENGTH: usize = 64;

pub(super) fn metrics_text(scope: &str, name: &str, report: Option<&Report>, certificates: &[Certificate]) -> String {
    let mut page = Page::new(scope, name);
    add_check_metrics(&mut page, report);
    add_certificate_metrics(&mut page, certificates);
    page.text
}

fn add_check_metrics(page: &mut Page, report: Option<&Report>) {
    let ended = report.and_then(|report| report.time.parse::<jiff::Timestamp>().ok());
    page.head("gauge", "quorate_check_timestamp_seconds", "Epoch seconds when the last cluster check ended, 0 before the first.");
    page.sample("quorate_check_timestamp_seconds", "", ended.map_or(0, jiff::Timestamp::as_second));

    page.head(
        "gauge",
        "quorate_check_status",
        "Result of the last cluster check: 0 if sound, 1 with a warning, 2 with a critical finding.",
    );
    if let Some(report) = report {
        let status = match report.severity() {
            Severity::Info => 0,
            Severity::Warning => 1,
            Severity::Critical => 2,
        };
        page.sample("quorate_check_status", "", status);
    }

    let label = |text: &str| escaped(&text.chars().take(MAX_LABEL_LENGTH).collect::<String>());
    let mut counts = BTreeMap::<String, usize>::new();
    for finding in report.iter().flat_map(|report| &report.findings) {
        let member = label(finding.member.as_deref().unwrap_or_default());
        let labels = format!(",severity=\"{}\",code=\"{}\",member=\"{member}\"", finding.severity.as_str(), label(&finding.code));
        if counts.len() < MAX_SERIES || counts.contains_key(&labels) {
            *counts.entry(labels).or_default() += 1;
        }
    }
    page.head("gauge", "quorate_check_findings", "Number of findings of the last cluster check with this severity, code and member.");
    for (labels, count) in counts {
        page.sample("quorate_check_findings", &labels, count);
    }
}

fn add_certificate_metrics(page: &mut Page, certificates: &[Certificate]) {
    let readable = certificates.iter().filter_map(|certificate| {
        let labels = format!(",file=\"{}\"", escaped(&certificate.path.to_string_lossy()));
        Some((labels, certificate.earliest_validity()?))
    });
    page.head("gauge", "quorate_certificate_expiry_timestamp_seconds", "Epoch seconds when the certificate in this file expires.");
    for (labels, validity) in readable.clone() {
        page.sample("quorate_certificate_expiry_timestamp_seconds", &labels, validity.end);
    }
    page.head("gauge", "quorate_certificate_start_timestamp_seconds", "Epoch seconds when the certificate in this file became valid.");
    for (labels, validity) in readable {
        page.sample("quorate_certificate_start_timestamp_seconds", &labels, validity.start);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn samples(findings: &[Value], certificates: &[Certificate]) -> Vec<String> {
        let failover = json!({"loss": "none", "summary": ""});
        let report = json!({"scope": "s", "time": "1970-01-01T00:01:00.5Z", "status": "", "failover": failover, "findings": findings});
        let text = metrics_text("s", "a", Some(&serde_json::from_value(report).unwrap()), certificates);
        text.lines().filter(|line| !line.starts_with('#')).map(|line| line.replace("scope=\"s\",name=\"a\"", "")).collect()
    }

    fn finding(code: &str) -> Value {
        json!({"severity": "warning", "code": code, "member": "b", "cause": "", "fix": ""})
    }

    #[test]
    fn metrics_count_findings_and_list_readable_certificates() {
        let certificates = [
            Certificate { path: "/a\".crt".into(), validity: Ok(5..9), in_use: None },
            Certificate { path: "/gone".into(), validity: Err(String::new()), in_use: None },
        ];
        let expected = [
            "quorate_check_timestamp_seconds{} 60",
            "quorate_check_status{} 1",
            r#"quorate_check_findings{,severity="warning",code="disk.low",member="b"} 2"#,
            r#"quorate_certificate_expiry_timestamp_seconds{,file="/a\".crt"} 9"#,
            r#"quorate_certificate_start_timestamp_seconds{,file="/a\".crt"} 5"#,
        ];
        assert_eq!(samples(&[finding("disk.low"), finding("disk.low")], &certificates), expected);
    }

    #[test]
    fn number_of_series_is_bounded() {
        let findings = Vec::from_iter((0..1000).map(|number| finding(&number.to_string())));
        assert_eq!(samples(&findings, &[]).len(), MAX_SERIES + 2);
    }
}
