//! Life with Patroni, the real one from PyPI: clusters that become ours and Patroni's again, clusters of both, and either control tool on
//! either cluster. `make interop` runs all of it.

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

/// Names the file that `make interop` shows at its end: what was measured.
const FIGURES: &str = "QUORATE_TEST_FIGURES";

/// True if a cluster of both agents cannot be had here, and then it says why the test did not run.
fn is_impossible() -> Result<bool> {
    Ok(skip::unless_quorate("this test has both agents")? || skip::unless_patroni_is_there())
}

/// Tells a figure: where the test's output goes, and at the end of `make interop`.
fn tell(figure: &str) -> Result<()> {
    println!("{figure}");
    if let Some(path) = std::env::var_os(FIGURES) {
        writeln!(std::fs::OpenOptions::new().create(true).append(true).open(path)?, "{figure}")?;
    }
    Ok(())
}
