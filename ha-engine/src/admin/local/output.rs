//! Extracts warnings or the cause of a failure from a program's output. The result is written to the store, so credentials are removed.

use std::fs;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::Path;

use crate::postgres::process::processes;
use crate::types::credentials::redact;

/// The limits on the `pg_upgrade` warnings that are written to the store.
const MAX_WARNINGS: usize = 20;
const MAX_WARNING_LENGTH: usize = 2000;

/// Returns the end of a log file. Blocks.
pub(in crate::admin) fn tail(log: &Path) -> String {
    let mut end = Vec::new();
    if let Ok(mut file) = fs::File::open(log) {
        // A shorter file is read from its start.
        let _ = file.seek(SeekFrom::End(-(1 << 16)));
        let _ = file.read_to_end(&mut end);
    }
    String::from_utf8_lossy(&end).into_owned()
}

/// Returns the last error messages in `output`. The other lines may quote statements, so they appear only in the agent's log.
pub(in crate::admin) fn errors_in(output: &str) -> String {
    const MAX_MESSAGES: usize = 4;
    let mut found = Vec::new();
    let mut follows_error = false;
    for line in output.lines() {
        let detail = from_level(line, &["DETAIL", "HINT", "CONTEXT"]);
        let message = if detail.is_some() { detail.filter(|_| follows_error) } else { error_in(line) };
        follows_error = message.is_some();
        found.extend(message.filter(|message| !found.contains(message)));
    }
    if found.is_empty() {
        return "see the agent's log".to_owned();
    }
    abridged(&found[found.len().saturating_sub(MAX_MESSAGES)..].join("; "))
}

fn from_level<'a>(line: &'a str, levels: &[&str]) -> Option<&'a str> {
    levels.iter().find_map(|level| line.find(&format!("{level}:"))).map(|start| &line[start..])
}

fn error_in(line: &str) -> Option<&str> {
    /// Causes of failure that PostgreSQL, the shell and pgBackRest print without an error level.
    const CAUSES: [&str; 8] = [
        "terminated by signal",
        "unrecognized configuration",
        "invalid value for",
        ": not found",
        "Permission denied",
        "No space left",
        "WARN: repo",
        "HTTP request failed",
    ];
    let unmarked = || CAUSES.iter().any(|cause| line.contains(cause)).then(|| from_level(line, &["LOG"]).unwrap_or(line));
    from_level(line, &["ERROR", "FATAL", "PANIC", "error"]).or_else(unmarked)
}

/// Returns `text` on one line of limited length, without credentials.
pub(in crate::admin) fn abridged(text: &str) -> String {
    on_one_line(text, Vec::new()).chars().take(700).collect()
}

/// Returns `text` on one line, without credentials. It is the output of a program that received `variables` besides the agent's own.
pub(in crate::admin) fn on_one_line(text: &str, variables: Vec<(String, String)>) -> String {
    let withheld = Vec::from_iter(processes::configuration_variables());
    let inherited = std::env::vars_os().filter(|(name, _)| !withheld.contains(name));
    let inherited = inherited.filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    redact(&text.split_whitespace().collect::<Vec<_>>().join(" "), inherited.chain(variables))
}

/// Returns the cause of a failure, from the `output` of `pg_upgrade` and the report or log in `directory` that it names. Blocks.
pub(in crate::admin) fn explain_pg_upgrade(output: &str, directory: &Path) -> String {
    let last = output.rsplit(" ok\n").next().unwrap_or_default();
    let named = |extension: &str| {
        let name = last.split(['"', '\n']).map(str::trim).find(|name| name.ends_with(extension))?;
        Some(tail(&directory.join(name)))
    };
    let is_cause = |line: &&str| ["from TOC entry", "ERROR:", "FATAL:", "error:"].iter().any(|mark| line.contains(mark));
    let logged = named(".log").map(|log| log.lines().filter(is_cause).collect::<Vec<_>>().join("; ")).filter(|text| !text.is_empty());
    let printed: Vec<&str> = last.lines().filter(|line| !line.ends_with(".txt") && !line.starts_with("Failure")).collect();
    let report = named(".txt").map(|report| format!(" {}", abridged(&report))).unwrap_or_default();
    abridged(&logged.unwrap_or_else(|| printed.join(" "))) + &report
}

/// Returns the warnings in the `output` of a successful `pg_upgrade`, each with the report that it names in `directory`. Blocks.
pub(in crate::admin) fn warnings_of_pg_upgrade(output: &str, directory: &Path) -> Vec<String> {
    let mut warnings: Vec<Vec<&str>> = Vec::new();
    let mut is_in_warning = false;
    for line in output.lines().map(str::trim) {
        // A step's name is padded with spaces, and its result is one word.
        let result = line.rsplit_once("  ").map(|(_, result)| result).filter(|result| matches!(*result, "ok" | "warning" | "notice"));
        if matches!(result, Some("warning" | "notice")) {
            warnings.push(Vec::new());
            is_in_warning = true;
        } else if line.starts_with("WARNING:") || line.contains(": warning:") {
            warnings.push(vec![line]);
            is_in_warning = true;
        } else if let Some(current) = warnings.last_mut().filter(|_| is_in_warning) {
            is_in_warning = result.is_none() && (!line.is_empty() || current.is_empty());
            current.extend((is_in_warning && !line.is_empty()).then_some(line));
        }
    }
    let with_report = |line: &&str| if line.ends_with(".txt") { tail(&directory.join(line)) } else { (*line).to_owned() };
    let mut found: Vec<String> = Vec::new();
    // Skip the notice about `update_extensions.sql`: the rehearsal lists the extensions from that script.
    for lines in warnings.iter().filter(|lines| !lines.contains(&"update_extensions.sql")) {
        let whole = on_one_line(&Vec::from_iter(lines.iter().map(with_report)).join(" "), Vec::new()).replace(" is in the file:", ":");
        tracing::warn!("pg_upgrade warns: {whole}");
        let shown: String = whole.chars().take(MAX_WARNING_LENGTH).collect();
        let note = format!("pg_upgrade warns: {shown}{}", if shown == whole { "" } else { " ... (the agent's log has more)" });
        found.extend((!found.contains(&note)).then_some(note));
    }
    if found.len() > MAX_WARNINGS {
        let rest = found.split_off(MAX_WARNINGS).len();
        found.push(format!("pg_upgrade has {rest} more warnings, which are in the agent's log"));
    }
    found
}

/// Returns `label` followed by the first few `names`, or `None` if there are no names.
pub(in crate::admin) fn listing(label: &str, names: &[String]) -> Option<String> {
    listing_of_at_most(10, label, names)
}

/// Like `listing`, but for lists in which the operator must act on every name. Shows more names, and logs all of them if some are cut off.
pub(in crate::admin) fn long_listing(label: &str, names: &[String]) -> Option<String> {
    const MAX_NAMES: usize = 50;
    if names.len() <= MAX_NAMES {
        return listing_of_at_most(MAX_NAMES, label, names);
    }
    tracing::info!("{label}: {}", names.join(", "));
    listing_of_at_most(MAX_NAMES, label, names).map(|listing| format!("{listing}, which are in the log of the primary's agent"))
}

fn listing_of_at_most(limit: usize, label: &str, names: &[String]) -> Option<String> {
    let rest = if names.len() > limit { format!(" and {} more", names.len() - limit) } else { String::new() };
    (!names.is_empty()).then(|| format!("{label}: {}{rest}", names[..names.len().min(limit)].join(", ")))
}
