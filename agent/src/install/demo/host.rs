//! The demo's requirements on the machine: an unprivileged user and the programs to run.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::unistd::{Uid, User, setgid, setgroups, setuid};

use super::{Options, Store};
use crate::install::programs::{find_postgresql, inspect};

/// This executable, held open: its path may be inaccessible once privileges are dropped.
pub(super) struct ThisProgram(File);

impl ThisProgram {
    pub(super) fn open() -> Result<Self> {
        let mut file = File::open("/proc/self/exe").context("cannot open /proc/self/exe; the demo needs a mounted /proc")?;
        if !Uid::effective().is_root() || file.metadata()?.permissions().mode() & 0o005 == 0o005 {
            return Ok(Self(file));
        }
        // Other users cannot run the file, as after a build by root with a restrictive umask. Use a copy in memory.
        let mut copy = File::from(memfd_create("quorate", MFdFlags::MFD_CLOEXEC)?);
        std::io::copy(&mut file, &mut copy)?;
        Ok(Self(copy))
    }

    /// Returns a command that runs this executable under `name`, which is `quorate` or `quoratectl`.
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
    /// The path of etcd. `None` with embedded Raft.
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
            let found = which::which_all("etcd").into_iter().flatten().find(|path| path.is_absolute());
            found.context("`etcd` is not on the PATH\n\nhint: `apt-get install etcd-server`, or omit `--store` to use embedded Raft")
        });
        Ok(Self { bin_dir, major, etcd: etcd.transpose()? })
    }
}
