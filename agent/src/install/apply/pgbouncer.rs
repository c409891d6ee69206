//! The packaged PgBouncer on a router's host.

use std::borrow::Cow;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use anyhow::{Context as _, Result, anyhow, ensure};
use nix::unistd::User;
use procfs::process::LimitValue;
use serde_json::json;

use super::command::Command;
use super::service::{PGBOUNCER, install_drop_in, property, systemctl};
use crate::install::bundle::Bundle;
use crate::install::bundle::syntax::Syntax;
use crate::install::cluster::Kind;
use crate::install::directory::{self, aside_path};
use crate::install::init::render::INSTALL_DIR;

const FILE: &str = "pgbouncer.ini";
const PACKAGED_FILE: &str = "/etc/pgbouncer/pgbouncer.ini";
const PREPARED_STATEMENTS: &str = "max_prepared_statements";
/// The required limit of open files. Each client and server connection needs one, and the usual limit is 1,024.
const FILE_LIMIT: u64 = 65_536;

/// Returns `bundle` with its settings adapted to this host's PgBouncer version.
pub(super) async fn adapt(bundle: &Bundle) -> Result<Cow<'_, Bundle>> {
    let Some(text) = bundle.files.get(FILE).filter(|_| bundle.kind() == Kind::Router) else { return Ok(Cow::Borrowed(bundle)) };
    let mut adapted = bundle.clone();
    adapted.files.insert(FILE.to_owned(), for_version(text, &version_output().await?)?);
    Ok(Cow::Owned(adapted))
}

/// Returns the `--version` output of the unit's program, or an empty string if the unit runs a wrapper.
async fn version_output() -> Result<String> {
    let properties = systemctl(&["show", "--property=ExecStart"], &[PGBOUNCER]).run().await?;
    let program = properties.split_once("path=").and_then(|(_, rest)| rest.split(" ;").next());
    let Some(program) = program.filter(|program| Path::new(program).ends_with(PGBOUNCER)) else { return Ok(String::new()) };
    Ok(Command::new(program).args(["--version"]).finish().await?.stdout)
}

/// Enables prepared statements, which versions 1.21 to 1.23 disable by default. Earlier versions fail to start with that setting.
pub(super) fn for_version(text: &str, version_output: &str) -> Result<String> {
    let version = version_output.strip_prefix("PgBouncer ").unwrap_or_default();
    let version = Vec::from_iter(version.split(|letter: char| !letter.is_ascii_digit()).map_while(|number| number.parse::<u32>().ok()));
    let mut settings = Syntax::Ini.parse(text, FILE)?;
    let is_set = !settings[PGBOUNCER][PREPARED_STATEMENTS].is_null();
    if is_set || version[..] < [1, 21][..] {
        return Ok(text.to_owned());
    }
    settings[PGBOUNCER][PREPARED_STATEMENTS] = json!(["200"]);
    Ok(Syntax::Ini.write(&settings))
}

/// Raises the limit of open files for the unit's next start. The user's drop-in files still override it.
pub(super) async fn raise_file_limit_of_unit() -> Result<()> {
    let properties = systemctl(&["show", "--property=LimitNOFILESoft"], &[PGBOUNCER]).run().await?;
    // `infinity` does not parse as a number, so it does not count as low.
    let is_low = property(&properties, "LimitNOFILESoft").parse().is_ok_and(|limit: u64| limit < FILE_LIMIT);
    if !is_low {
        return Ok(());
    }
    install_drop_in(PGBOUNCER, "10-quorate.conf", format!("[Service]\nLimitNOFILE={FILE_LIMIT}\n")).await?;
    systemctl(&["daemon-reload"], &[]).run().await.map(drop)
}

/// Raises the limit of open files for the unit's running process, because a reload does not replace that process.
pub(super) async fn raise_file_limit_in_place(user: &User) -> Result<()> {
    let properties = systemctl(&["show", "--property=MainPID"], &[PGBOUNCER]).run().await?;
    let Ok(pid @ 1..) = property(&properties, "MainPID").parse() else { return Ok(()) };
    raise_file_limit_of(pid, user).await.map_err(|error| anyhow!("{error:#}\n\nhint: run `systemctl restart {PGBOUNCER}` on that host"))
}

/// Raises the soft limit of one of `user`'s processes as far as its hard limit allows.
pub(in crate::install) async fn raise_file_limit_of(pid: u32, user: &User) -> Result<()> {
    // The process may have exited.
    let Ok(limits) = procfs::process::Process::new(pid.cast_signed()).and_then(|process| process.limits()) else { return Ok(()) };
    let (LimitValue::Value(soft), LimitValue::Value(hard)) = (limits.max_open_files.soft_limit, limits.max_open_files.hard_limit) else {
        return Ok(());
    };
    let wanted = FILE_LIMIT.min(hard);
    if soft >= wanted {
        return Ok(());
    }
    let prlimit = Command::as_user(user, "prlimit").args([format!("--pid={pid}"), format!("--nofile={wanted}:")]);
    prlimit.run().await.map(drop).context("cannot raise PgBouncer's limit of open files")
}

fn is_linked() -> bool {
    fs::read_link(PACKAGED_FILE).is_ok_and(|target| target == Path::new(INSTALL_DIR).join(FILE))
}

/// Fails if the installed PgBouncer already serves databases. The package's sample file configures none.
pub(super) fn ensure_unused() -> Result<()> {
    if is_linked() || !Path::new(PACKAGED_FILE).exists() {
        return Ok(());
    }
    let settings = Syntax::Ini.parse(&directory::read(PACKAGED_FILE)?, PACKAGED_FILE)?;
    ensure!(
        settings["databases"].is_null() && settings[""].is_null(),
        "{PACKAGED_FILE} configures databases, so this PgBouncer is in use\n\nhint: choose another host, or move that file away"
    );
    Ok(())
}

/// Makes the package's unit read the generated file.
pub(super) fn link() -> Result<()> {
    let path = Path::new(PACKAGED_FILE);
    if is_linked() {
        return Ok(());
    }
    let replace = || {
        if path.symlink_metadata().is_ok() {
            fs::rename(path, aside_path(path))?;
        }
        symlink(Path::new(INSTALL_DIR).join(FILE), path)
    };
    replace().with_context(|| format!("cannot replace {PACKAGED_FILE}"))
}
