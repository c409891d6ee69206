//! An agent whose store is SQLite. Linked under the name `quoratectl`, it is the control tool.

use std::process::ExitCode;

use sqlite_store::SqliteFactory;

fn main() -> ExitCode {
    agent::cli::main(agent::builtin_stores().with(SqliteFactory))
}
