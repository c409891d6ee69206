//! `quorate`: the agent with the built-in stores.

use std::process::ExitCode;

fn main() -> ExitCode {
    agent::cli::main(agent::builtin_stores())
}
