//! Formats a report for a terminal.

use std::fmt::Write as _;

use super::cluster::Report;

impl Report {
    pub(crate) fn to_text(&self) -> String {
        let mut text = format!("Cluster {}: {}\n{}\n", self.scope, self.status, self.failover.summary);
        if let Some(tolerance) = self.tolerance {
            let _ = writeln!(text, "{}", tolerance.summary());
        }
        if let Some(backup) = &self.last_backup {
            let (started, seconds) = (super::utc(backup.started()), backup.duration().as_secs_f64());
            let _ = writeln!(text, "Last backup: {started} on {}, in {seconds:.1} s", backup.member);
        }
        for route in &self.routers {
            let targets = [("writes", &route.writes), ("reads", &route.reads)].into_iter().filter(|(_, members)| !members.is_empty());
            let targets: Vec<String> = targets.map(|(traffic, members)| format!("{traffic} go to {}", members.join(", "))).collect();
            let _ =
                writeln!(text, "Router {}: {}", route.name, if targets.is_empty() { "no route".to_owned() } else { targets.join("; ") });
        }
        for finding in &self.findings {
            let (severity, member) = (finding.severity.as_str().to_uppercase(), finding.member.as_deref().unwrap_or("cluster"));
            let _ =
                write!(text, "\n{severity} {member}: {} [{}]\n  Fix: {}\n", one_line(&finding.cause), finding.code, one_line(&finding.fix));
        }
        // Strip control characters, because names and errors come from other machines.
        text.replace(|character: char| character.is_control() && character != '\n', " ")
    }
}

fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}
