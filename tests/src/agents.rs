//! Selects the agent under test and locates its executables.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use store_servers::on_the_path;

/// The environment variable that selects the agent for scenarios: `quorate` (default) or `patroni`.
pub const AGENT_VARIABLE: &str = "QUORATE_TEST_AGENT";

/// The environment variable for a directory with `patroni` and `patronictl`, overriding those from `scripts/install-servers`.
pub const PATRONI: &str = "QUORATE_TEST_PATRONI";

/// Which agent runs the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Agent {
    /// This project's agent.
    Quorate,
    /// Patroni, which Quorate replaces.
    Patroni,
}

impl Agent {
    /// Returns the agent that the environment selects.
    ///
    /// # Errors
    ///
    /// If the variable names an unknown agent.
    pub fn from_environment() -> Result<Self> {
        match std::env::var(AGENT_VARIABLE).as_deref() {
            Err(_) | Ok("" | "quorate") => Ok(Self::Quorate),
            Ok("patroni") => Ok(Self::Patroni),
            Ok(other) => bail!("{AGENT_VARIABLE} is `{other}`, but the agents are `quorate` and `patroni`"),
        }
    }

    /// Returns the display name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Quorate => "Quorate",
            Self::Patroni => "Patroni",
        }
    }

    /// Returns the path of the daemon that runs on each node.
    ///
    /// # Errors
    ///
    /// If the daemon is not built or installed.
    pub fn daemon(self) -> Result<PathBuf> {
        match self {
            Self::Quorate => workspace_binary("quorate"),
            Self::Patroni => patroni("patroni"),
        }
    }

    /// Returns the path of the control tool.
    ///
    /// # Errors
    ///
    /// If the control tool is not built or installed.
    pub fn control_tool(self) -> Result<PathBuf> {
        match self {
            Self::Quorate => workspace_binary("quoratectl"),
            Self::Patroni => patroni("patronictl"),
        }
    }
}

/// Locates a workspace binary in the directory of the profile that built the current executable, such as `target/debug`.
///
/// # Errors
///
/// If the binary has not been built.
pub fn workspace_binary(name: &str) -> Result<PathBuf> {
    let this = std::env::current_exe().context("cannot tell where this program is")?;
    // Cargo puts a program into that directory, and a test into `build/PACKAGE/HASH/out` below it.
    let above_test = this.ancestors().nth(4).filter(|directory| directory.ends_with("build")).and_then(Path::parent);
    [this.parent(), above_test].into_iter().flatten().map(|directory| directory.join(name)).find(|path| path.is_file()).with_context(|| {
        format!(
            "`{name}` is not built beside {}\n\nhint: `cargo build --workspace --bins --examples`, with the same profile",
            this.display()
        )
    })
}

fn patroni(name: &str) -> Result<PathBuf> {
    if let Some(directory) = std::env::var_os(PATRONI) {
        return Ok(PathBuf::from(directory).join(name));
    }
    store_servers::program(&format!("patroni-4.1.6/bin/{name}"), "patroni")
}

/// Whether all users can enter this directory or run this executable. The user that runs agents cannot access a checkout in root's home.
#[must_use]
pub fn is_world_accessible(path: &Path) -> bool {
    path.ancestors().all(|part| fs::metadata(part).is_ok_and(|found| found.permissions().mode() & 0o001 != 0))
}

/// Returns `program` if all users can run it in place, or otherwise a copy of it in `directory`.
///
/// # Errors
///
/// If the executable cannot be copied.
pub fn runnable_by_all(program: &Path, directory: &Path) -> Result<PathBuf> {
    if is_world_accessible(program) {
        return Ok(program.to_owned());
    }
    let name = program.file_name().context("a program has a name")?;
    let copy = directory.join(name);
    if !copy.exists() {
        // A hard link is cheaper than a copy, but works only within one file system.
        if fs::hard_link(program, &copy).is_err() {
            fs::copy(program, &copy).with_context(|| format!("cannot copy {} to {}", program.display(), copy.display()))?;
        }
    }
    Ok(copy)
}

/// Finds a Python interpreter that all users can run, which rules out one in root's home directory.
#[must_use]
pub fn python() -> Option<PathBuf> {
    let candidates = [Some(PathBuf::from("/usr/bin/python3")), on_the_path("python3")];
    candidates.into_iter().flatten().find(|python| fs::canonicalize(python).is_ok_and(|program| is_world_accessible(&program)))
}
