//! The programs of one major version.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use dcs_core::Deadline;

use crate::cancel::Cancel;
use crate::postgres::config::parameters::parse_version_output;
use crate::postgres::datadir::control_data;
use crate::postgres::process::runner::Program;
use crate::postgres::server::write_config::resolve_program;
use crate::postgres::{PROGRAM_TIMEOUT, blocking};
use crate::settings::OperationSettings;
use crate::types::operation::Identity;
use crate::types::server::ControlData;

#[derive(Clone, Debug)]
pub(in crate::admin) struct Installation {
    pub(in crate::admin) directory: PathBuf,
    /// The version number, such as 180002.
    pub(in crate::admin) version: u32,
}

impl Installation {
    /// Finds version `major` in `quorate.bin_dirs`, or else in the `known` directories and those of the Debian and RPM packages.
    pub(in crate::admin) async fn find(major: u32, settings: &OperationSettings, known: [PathBuf; 2]) -> Result<Self> {
        let packaged = [format!("/usr/lib/postgresql/{major}/bin"), format!("/usr/pgsql-{major}/bin")];
        let named = settings.bin_dirs.get(&major);
        let usual = || known.into_iter().chain(packaged.iter().map(PathBuf::from)).collect();
        for directory in named.map_or_else(usual, |named| vec![named.clone()]) {
            if let Some(found) = Self::at(directory, major).await {
                return Ok(found);
            }
        }
        match named {
            Some(named) => bail!("{} has no PostgreSQL {major}; install it there, or correct `quorate.bin_dirs`", named.display()),
            None => bail!(
                "PostgreSQL {major} is not in {}; install it, or add its directory to `quorate.bin_dirs` and reload",
                packaged.join(" or ")
            ),
        }
    }

    /// Returns the programs in `directory` if they are of version `major`. An empty `directory` stands for the `PATH`.
    pub(in crate::admin) async fn at(directory: PathBuf, major: u32) -> Option<Self> {
        Self::of_any_version(directory).await.filter(|found| found.major() == major)
    }

    pub(in crate::admin) async fn of_any_version(directory: PathBuf) -> Option<Self> {
        let postgres = blocking(move || std::path::absolute(resolve_program(directory.join("postgres")))).await.ok()?;
        let version = version_of(Program::new(&postgres)).await?;
        Some(Self { directory: postgres.parent()?.to_owned(), version })
    }

    pub(in crate::admin) fn major(&self) -> u32 {
        self.version / 10_000
    }

    pub(in crate::admin) fn program(&self, name: &str) -> Program {
        Program::new(self.directory.join(name))
    }

    /// Whether the program `name` runs, and is of the server's major version.
    pub(in crate::admin) async fn has(&self, name: &str) -> bool {
        version_of(self.program(name)).await.is_some_and(|version| version / 10_000 == self.major())
    }

    /// Reads the control file of `data`, with times in UTC.
    pub(in crate::admin) async fn control(&self, data: &Path) -> Result<ControlData> {
        let program = self.program("pg_controldata").arg(data).in_english().env("TZ", "UTC");
        let done = program.run(&Cancel::never(), Some(Deadline::after(PROGRAM_TIMEOUT))).await?;
        ensure!(done.success() && !done.stdout.contains("WARNING"), "cannot read the control file of {}: {}", data.display(), done.stderr);
        control_data::parse(&done.stdout).context("pg_controldata has printed no cluster state")
    }

    pub(in crate::admin) fn identity(&self, control: &ControlData) -> Result<Identity> {
        Ok(Identity {
            system_id: control.system_id().context("the control file has no system identifier")?.as_str().to_owned(),
            major: self.major(),
            timeline: control.checkpoint_timeline.max(control.minimum_recovery_timeline).context("the control file has no timeline")?.0,
            checkpoint: control.checkpoint.0,
        })
    }
}

async fn version_of(program: Program) -> Option<u32> {
    let done = program.arg("--version").run(&Cancel::never(), Some(Deadline::after(PROGRAM_TIMEOUT))).await.ok()?;
    parse_version_output(&done.stdout)
}
