//! `quoratectl`: inspects and manages PostgreSQL clusters.

use std::process::ExitCode;

fn main() -> ExitCode {
    agent::ctl::main(&agent::builtin_stores())
}
