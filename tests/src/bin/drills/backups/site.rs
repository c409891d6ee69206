//! The machine that a run uses: its sandbox, programs, addresses and backup repository.

use std::fs::{self, Permissions};
use std::net::Ipv4Addr;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use tests::process::Program;
use tests::sandbox::Sandbox;
use tests::{Agent, agents, postgres};

pub(super) const OLD_MAJOR: u32 = 15;
pub(super) const NEW_MAJOR: u32 = 18;

/// The number of lines that a failed run prints from the end of each log.
const LOG_LINES: usize = 40;

pub(super) struct Site {
    pub(super) sandbox: Sandbox,
    pub(super) repository: PathBuf,
    pub(super) old_bin_dir: PathBuf,
    pub(super) new_bin_dir: PathBuf,
    /// The directory with `quorate`, `quoratectl` and `pgbackrest`.
    bin: PathBuf,
}

impl Site {
    pub(super) fn create() -> Result<Self> {
        let [old_bin_dir, new_bin_dir] = postgres::bin_dirs_of([OLD_MAJOR, NEW_MAJOR])?;
        let sandbox = Sandbox::create()?;
        let bin = sandbox.make("bin")?;
        let quorate = agents::runnable_by_all(&Agent::Quorate.daemon()?, &sandbox.make("copies")?)?;
        symlink(&quorate, bin.join("quorate"))?;
        symlink(&quorate, bin.join("quoratectl"))?;
        // Debian stable's pgBackRest does not support the new version.
        symlink(store_servers::program("pgbackrest/bin/pgbackrest", "pgbackrest")?, bin.join("pgbackrest"))?;
        let repository = sandbox.make("repository")?;
        Ok(Self { sandbox, repository, old_bin_dir, new_bin_dir, bin })
    }

    pub(super) fn address(&self, host: u8) -> Ipv4Addr {
        self.sandbox.network().address(host)
    }

    /// Returns `quorate` or `quoratectl`, to run in `directory` as the unprivileged user.
    pub(super) fn program(&self, name: &str, directory: &Path) -> Program {
        let mut program = Program::new(&self.bin.join(name), directory, self.sandbox.account());
        program.environment.push(("PATH".to_owned(), format!("{}:/usr/sbin:/usr/bin:/bin", self.bin.display())));
        program
    }

    /// Makes the repository inaccessible until the result is dropped.
    pub(super) fn begin_outage(&self) -> Result<Outage<'_>> {
        let permissions = fs::metadata(&self.repository)?.permissions();
        fs::set_permissions(&self.repository, Permissions::from_mode(0o000)).context("cannot change the repository's permissions")?;
        Ok(Outage { repository: &self.repository, permissions })
    }

    pub(super) fn log(&self, node: &str) -> PathBuf {
        self.sandbox.directory().join(format!("{node}.log"))
    }

    pub(super) fn print_log_tails(&self) {
        let entries = fs::read_dir(self.sandbox.directory()).into_iter().flatten().flatten();
        let mut logs: Vec<PathBuf> = entries.map(|entry| entry.path()).filter(|path| path.extension() == Some("log".as_ref())).collect();
        logs.sort();
        for log in logs {
            let bytes = fs::read(&log).unwrap_or_default();
            let text = String::from_utf8_lossy(&bytes);
            let lines: Vec<&str> = text.lines().collect();
            println!("== {}\n{}", log.display(), lines[lines.len().saturating_sub(LOG_LINES)..].join("\n"));
        }
    }
}

/// Repairs the repository when dropped, so that the sandbox can also be removed after a failure.
#[must_use]
pub(super) struct Outage<'a> {
    repository: &'a Path,
    permissions: Permissions,
}

impl Drop for Outage<'_> {
    fn drop(&mut self) {
        if let Err(error) = fs::set_permissions(self.repository, self.permissions.clone()) {
            eprintln!("cannot repair {}: {error}", self.repository.display());
        }
    }
}
