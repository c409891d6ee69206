//! Records the tests that cannot run on this machine.
//!
//! Rust's test runner cannot skip a test at run time. A test that lacks a prerequisite reports it here and passes.
//! `scripts/run-tests` prints the list at the end, and fails the run if `CI=true`.
//!
//! This crate has no dependencies, so the unit tests of every crate can use it.

use std::fs::OpenOptions;
use std::io::Write;

/// The environment variable that holds the path of the list of skipped tests.
pub const REPORT: &str = "QUORATE_TEST_SKIPPED";

const PREFIX: &str = "not run: ";

/// Reports that the test `what` did not run because the prerequisite `lacking` is missing.
///
/// # Panics
///
/// Panics if the list cannot be written.
pub fn report_not_run(what: &str, lacking: &str) {
    forward(&format!("{PREFIX}{what}: {}\n", lacking.replace('\n', " ")));
}

/// Calls [`report_not_run`] for the current test.
pub fn this_test(lacking: &str) {
    report_not_run(std::thread::current().name().unwrap_or("a test"), lacking);
}

/// Prints the standard error of a test process, and adds the reports in it to the list.
///
/// # Panics
///
/// Panics if the list cannot be written.
pub fn forward(stderr: &str) {
    eprint!("{stderr}");
    let Some(path) = std::env::var_os(REPORT) else { return };
    for line in stderr.split_inclusive('\n').filter(|line| line.starts_with(PREFIX)) {
        // One write per line keeps the lines of parallel tests apart.
        let written = OpenOptions::new().create(true).append(true).open(&path).and_then(|mut file| file.write_all(line.as_bytes()));
        written.unwrap_or_else(|error| panic!("cannot write to {}: {error}", path.display()));
    }
}
