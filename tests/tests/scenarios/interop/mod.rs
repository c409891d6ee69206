//! Interoperability with the real Patroni from PyPI: migration to Quorate and back, mixed clusters, and either control tool on either
//! kind of cluster. `make interop` runs these tests.

mod callbacks;
mod check;
mod failsafe;
mod files;
mod log;
mod mixed;
mod operating;
mod rest;
mod takeover;
mod tools;

use std::io::Write;

use anyhow::Result;
use tests::skip;

/// The environment variable that names the file of measurements, which `make interop` prints at its end.
const FIGURES: &str = "QUORATE_TEST_FIGURES";

/// Returns true, and reports why the test is skipped, if a cluster with both agents cannot run here.
fn skip_unless_both_agents() -> Result<bool> {
    Ok(skip::unless_quorate("this test has both agents")? || skip::unless_patroni_installed())
}

/// Prints a measurement, and appends it to the summary of `make interop`.
fn report_figure(figure: &str) -> Result<()> {
    println!("{figure}");
    if let Some(path) = std::env::var_os(FIGURES) {
        writeln!(std::fs::OpenOptions::new().create(true).append(true).open(path)?, "{figure}")?;
    }
    Ok(())
}

/// Removes the line in which `quoratectl` shows how it has read a scheduled time. `patronictl` has no such line.
fn without_time_note(stderr: &str) -> String {
    let is_note = |line: &str| ["restart", "switchover"].iter().any(|action| line.starts_with(&format!("The time of the {action} is ")));
    stderr.split_inclusive('\n').filter(|line| !is_note(line)).collect()
}
