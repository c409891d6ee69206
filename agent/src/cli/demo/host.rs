//! What the demo needs from the machine: an unprivileged user and the programs to run.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::unistd::{AccessFlags, Uid, User, access, setgid, setgroups, setuid};

use super::{Options, Store};

const OLDEST_POSTGRESQL: u32 = 13;

const SERVER_PROGRAMS: [&str; 5] = ["postgres", "initdb", "pg_basebackup", "pg_controldata", "pg_rewind"];

/// Where packagers install PostgreSQL: `PARENT/PREFIX*/bin`.
const INSTALLATIONS: [(&str, &str); 4] =
    [("/usr/lib/postgresql", ""), ("/usr", "pgsql-"), ("/usr/lib", "postgresql"), ("/usr/local", "pgsql")];

/// This executable, held open: its path may be inaccessible once privileges are dropped.
pub(super) struct ThisProgram(File);

impl ThisProgram {
    pub(super) fn open() -> Result<Self> {
        let mut file = File::open("/proc/self/exe").context("cannot open /proc/self/exe; the demo needs a mounted /proc")?;
        if !Uid::effective().is_root() || file.metadata()?.permissions().mode() & 0o005 == 0o005 {
            return Ok(Self(file));
        }
        // Root built it under a restrictive umask.
        let mut copy = File::from(memfd_create("quorate", MFdFlags::MFD_CLOEXEC)?);
        std::io::copy(&mut file, &mut copy)?;
        Ok(Self(copy))
    }

    /// A command that runs it under the name `quorate` or `quoratectl`.
    pub(super) fn command(&self, name: &str) -> Command {
        let mut command = Command::new(format!("/proc/self/fd/{}", self.0.as_raw_fd()));
        command.arg0(name);
        command
    }
}

/// Switches from root to `postgres` or `nobody`, and returns the name of the current user.
pub(super) fn drop_privileges() -> Result<String> {
    let uid = Uid::effective();
    if !uid.is_root() {
        let user =
            User::from_uid(uid)?.with_context(|| format!("user ID {uid} has no entry in the user database, which `initdb` requires"))?;
        return Ok(user.name);
    }
    let user = ["postgres", "nobody"].into_iter().find_map(|name| User::from_name(name).ok().flatten()).context(
        "PostgreSQL refuses to run as root, and neither user `postgres` nor `nobody` exists\n\nhint: run the demo as an ordinary user",
    )?;
    let switched = setgroups(&[user.gid]).and_then(|()| setgid(user.gid)).and_then(|()| setuid(user.uid));
    switched.with_context(|| format!("cannot switch from root to user `{}`; run the demo as an ordinary user", user.name))?;
    Ok(user.name)
}

/// The servers that the demo starts.
pub(super) struct Programs {
    pub(super) bin_dir: PathBuf,
    pub(super) major: u32,
    /// Absent with embedded Raft.
    pub(super) etcd: Option<PathBuf>,
}

impl Programs {
    /// Finds programs that the current user, `user`, can run.
    pub(super) fn find(options: &Options, user: &str) -> Result<Self> {
        let (major, bin_dir) = match &options.bin_dir {
            Some(directory) => inspect(directory).with_context(|| format!("user `{user}` cannot use --bin-dir {}", directory.display()))?,
            None => find_postgresql(user)?,
        };
        let etcd = (options.store == Store::Etcd3).then(|| {
            let found = search_path().into_iter().map(|directory| directory.join("etcd")).find(|path| is_executable(path));
            found.context("`etcd` is not on the PATH\n\nhint: `apt-get install etcd-server`, or omit `--store` to use embedded Raft")
        });
        Ok(Self { bin_dir, major, etcd: etcd.transpose()? })
    }
}

/// The first server on the PATH, else the one of `pg_config`, else the newest packaged one.
fn find_postgresql(user: &str) -> Result<(u32, PathBuf)> {
    let of_pg_config = output_of(Path::new("pg_config"), "--bindir").map(PathBuf::from);
    let preferred = search_path().into_iter().chain(of_pg_config).find_map(|directory| inspect(&directory).ok());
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

/// The major version and the absolute path of a complete, supported server installation.
fn inspect(directory: &Path) -> Result<(u32, PathBuf)> {
    let directory = directory.canonicalize()?;
    if let Some(missing) = SERVER_PROGRAMS.iter().find(|name| !is_executable(&directory.join(name))) {
        bail!("it has no executable `{missing}`");
    }
    let version = output_of(&directory.join("postgres"), "--version")?;
    let major = major_version(&version).with_context(|| format!("`postgres --version` printed {version:?}"))?;
    ensure!(major >= OLDEST_POSTGRESQL, "it has PostgreSQL {major}, and the demo needs {OLDEST_POSTGRESQL} or newer");
    Ok((major, directory))
}

fn major_version(version: &str) -> Option<u32> {
    version.split_whitespace().nth(2)?.split(|character: char| !character.is_ascii_digit()).next()?.parse().ok()
}

fn output_of(program: &Path, argument: &str) -> Result<String> {
    let output = Command::new(program).arg(argument).current_dir("/").output()?;
    ensure!(output.status.success(), "`{} {argument}` failed: {}", program.display(), String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

fn search_path() -> Vec<PathBuf> {
    std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()).filter(|directory| directory.is_absolute()).collect()
}

fn is_executable(path: &Path) -> bool {
    path.is_file() && access(path, AccessFlags::X_OK).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_major_version_is_read_from_releases_and_betas() {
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
