//! Compares the warnings and errors in Patroni's log with the reviewed list in `expected-warnings.txt`.

const EXPECTED: &str = include_str!("expected-warnings.txt");

const LEVELS: [&str; 3] = ["WARNING: ", "ERROR: ", "CRITICAL: "];

/// Patroni's warnings and errors, without timestamps. The exception that ends a traceback is appended to its message.
pub(super) fn warnings(log: &str) -> Vec<String> {
    let mut messages: Vec<String> = Vec::new();
    let (mut after_warning, mut in_traceback) = (false, false);
    for line in log.lines() {
        if line.starts_with(|first: char| first.is_ascii_digit()) {
            // PostgreSQL writes to the same file, with a dot before its milliseconds.
            if let Some((_, message)) = line.get("2026-12-18 15:55:43".len()..).and_then(|rest| rest.strip_prefix(',')?.split_once(' ')) {
                after_warning = LEVELS.iter().any(|level| message.starts_with(level));
                messages.extend(after_warning.then(|| message.to_owned()));
            }
        } else if line.starts_with("Traceback") {
            in_traceback = true;
            if !after_warning {
                messages.push(line.to_owned());
            }
        } else if in_traceback
            && !line.starts_with(char::is_whitespace)
            && let Some(message) = messages.last_mut()
        {
            in_traceback = false;
            message.push_str(&format!(" => {line}"));
        }
    }
    messages
}

/// Returns the pattern in the list that matches `warning`.
pub(super) fn expected_as(warning: &str) -> Option<&'static str> {
    EXPECTED.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).find(|pattern| matches(pattern, warning))
}

/// `*` matches any text.
fn matches(pattern: &str, text: &str) -> bool {
    let Some((head, tail)) = pattern.split_once('*') else { return pattern == text };
    text.strip_prefix(head).is_some_and(|rest| (0..=rest.len()).filter_map(|start| rest.get(start..)).any(|rest| matches(tail, rest)))
}

#[scenario(ci, no_cluster)]
fn every_expected_warning_has_a_level_and_a_reason() {
    for entry in EXPECTED.split("\n\n").skip(1) {
        let patterns: Vec<&str> = entry.lines().skip_while(|line| line.starts_with("# ")).collect();
        assert!(entry.starts_with("# ") && !patterns.is_empty(), "{entry}");
        assert!(patterns.iter().all(|pattern| LEVELS.iter().any(|level| pattern.starts_with(level))), "{entry}");
    }
}

#[scenario(ci, no_cluster)]
fn unexpected_warnings_and_tracebacks_are_detected() {
    let log = "\
2026-12-18 15:55:43,001 WARNING: Postgresql is not running.
2026-12-18 15:55:43.002 UTC [7] ERROR:  a message of PostgreSQL
2026-12-18 15:55:43,003 ERROR: watchprefix failed: KeyError('value')
2026-12-18 15:55:43,004 ERROR: Unexpected exception
Traceback (most recent call last):
  File \"ha.py\", line 1
TypeError: one
2026-12-18 15:55:43,005 INFO: no action
Traceback (most recent call last):
TypeError: two
";
    let mut found = warnings(log);
    assert_eq!(found.len(), 4);
    found.retain(|warning| expected_as(warning).is_none());
    let unexpected = [
        "ERROR: watchprefix failed: KeyError('value')",
        "ERROR: Unexpected exception => TypeError: one",
        "Traceback (most recent call last): => TypeError: two",
    ];
    assert_eq!(found, unexpected);
}
