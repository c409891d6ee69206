//! Finds PostgreSQL's programs on this machine.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use nix::unistd::{AccessFlags, access};

pub(super) const OLDEST_POSTGRESQL: u32 = 13;

pub(super) const SERVER_PROGRAMS: [&str; 5] = ["postgres", "initdb", "pg_basebackup", "pg_controldata", "pg_rewind"];

/// The locations of packaged PostgreSQL installations: `PARENT/PREFIX*/bin`.
const INSTALLATIONS: [(&str, &str); 4] =
    [("/usr/lib/postgresql", ""), ("/usr", "pgsql-"), ("/usr/lib", "postgresql"), ("/usr/local", "pgsql")];

/// Returns the first server installation on `PATH`, else the one that `pg_config` reports, else the newest packaged one.
pub(super) fn find_postgresql(user: &str) -> Result<(u32, PathBuf)> {
    let pg_config_dir = output_of(Path::new("pg_config"), "--bindir").map(PathBuf::from);
    let on_path = which::which_all("postgres").into_iter().flatten().filter_map(|program| Some(program.parent()?.to_owned()));
    let preferred = on_path.filter(|directory| directory.is_absolute()).chain(pg_config_dir).find_map(|directory| inspect(&directory).ok());
    let packaged = INSTALLATIONS.into_iter().flat_map(|(parent, prefix)| {
        let entries = fs::read_dir(parent).into_iter().flatten().flatten();
        entries.filter(move |entry| entry.file_name().to_string_lossy().starts_with(prefix)).map(|entry| entry.path().join("bin"))
    });
    preferred.or_else(|| packaged.filter_map(|directory| inspect(&directory).ok()).max()).with_context(|| {
        format!(
            "found no PostgreSQL server, version {OLDEST_POSTGRESQL} or newer, that user `{user}` can run\n\n\
             hint: install it with `apt-get install postgresql` or `dnf install postgresql-server`, \
             or pass the directory of `initdb` with `--bin-dir`"
        )
    })
}

/// Returns the major version and absolute path of a server installation. Fails if it is incomplete or unsupported.
pub(super) fn inspect(directory: &Path) -> Result<(u32, PathBuf)> {
    let directory = directory.canonicalize()?;
    if let Some(missing) = SERVER_PROGRAMS.iter().find(|name| !is_executable(&directory.join(name))) {
        bail!("it has no executable `{missing}`");
    }
    let version = output_of(&directory.join("postgres"), "--version")?;
    let major = major_version(&version).with_context(|| format!("`postgres --version` printed {version:?}"))?;
    ensure!(major >= OLDEST_POSTGRESQL, "it has PostgreSQL {major}, and the demo needs {OLDEST_POSTGRESQL} or newer");
    Ok((major, directory))
}

pub(super) fn major_version(version: &str) -> Option<u32> {
    version.split_whitespace().nth(2)?.split(|character: char| !character.is_ascii_digit()).next()?.parse().ok()
}

fn output_of(program: &Path, argument: &str) -> Result<String> {
    let output = Command::new(program).arg(argument).current_dir("/").output()?;
    ensure!(output.status.success(), "`{} {argument}` failed: {}", program.display(), String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

pub(super) fn is_executable(path: &Path) -> bool {
    path.is_file() && access(path, AccessFlags::X_OK).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn major_version_is_parsed_from_releases_and_betas() {
        for (version, major) in [
            ("postgres (PostgreSQL) 15.18 (Debian 15.18-0+deb12u1)", Some(15)),
            ("postgres (PostgreSQL) 19beta1", Some(19)),
            ("postgres (PostgreSQL) 9.6.24", Some(9)),
            ("postgres (PostgreSQL) devel", None),
            ("", None),
        ] {
            assert_eq!(major_version(version), major, "{version}");
        }
    }
}
