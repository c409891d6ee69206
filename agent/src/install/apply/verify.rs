//! Verifies that a host can run a member: programs, mounts, directories, addresses and the configuration. Changes nothing on the host.

use std::fs;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, TcpListener};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use nix::unistd::User;
use serde_json::Value;
use tempfile::TempDir;

use super::command::Command;
use crate::install::bundle::Files;
use crate::install::cluster::Kind;
use crate::install::directory::Directory;
use crate::install::init::render::INSTALL_DIR;
use crate::install::programs::{OLDEST_POSTGRESQL, SERVER_PROGRAMS, is_executable, major_version};
use crate::volumes::mounts::Mounts;

/// Returns the path in the setting at `pointer`, such as `/postgresql/data_dir`.
pub(super) fn path_in(settings: &Value, pointer: &str) -> Option<PathBuf> {
    Some(Path::new(INSTALL_DIR).join(settings.pointer(pointer)?.as_str()?))
}

/// Verifies PostgreSQL's programs, and returns their major version.
pub(super) async fn programs(settings: &Value, user: &User) -> Result<u32> {
    let bin_dir = path_in(settings, "/postgresql/bin_dir").unwrap_or_default();
    if let Some(missing) = SERVER_PROGRAMS.iter().find(|name| !is_executable(&bin_dir.join(name))) {
        bail!(
            "PostgreSQL's server is not installed: {} has no `{missing}`\n\n\
             hint: install its package, or set `postgresql.bin_dir` in the directory's settings/patroni.yml",
            bin_dir.display()
        );
    }
    let version = Command::as_user(user, &bin_dir.join("postgres").to_string_lossy()).args(["--version"]).run().await?;
    let major = major_version(&version).with_context(|| format!("`postgres --version` printed {version:?}"))?;
    ensure!(major >= OLDEST_POSTGRESQL, "{} has PostgreSQL {major}\n\nhint: install {OLDEST_POSTGRESQL} or newer", bin_dir.display());
    Ok(major)
}

/// Returns the major version of the data directory, if it has been initialized.
pub(super) fn data_version(settings: &Value) -> Option<u32> {
    fs::read_to_string(path_in(settings, "/postgresql/data_dir")?.join("PG_VERSION")).ok()?.trim().parse().ok()
}

pub(super) fn has_content(directory: &Path) -> bool {
    fs::read_dir(directory).is_ok_and(|entries| entries.flatten().any(|entry| entry.file_name() != "lost+found"))
}

/// Fails if `path` is on a volume in `fstab` that is not mounted. The member would otherwise write to the underlying file system.
pub(super) fn ensure_mounted(path: &Path, fstab: &str, mounts: &Mounts) -> Result<()> {
    let entries = fstab.lines().map(str::trim).filter(|line| !line.starts_with('#'));
    for mount_point in entries.filter_map(|line| line.split_whitespace().nth(1)).map(|field| field.replace(r"\040", " ")) {
        let real = Path::new(&mount_point).canonicalize().unwrap_or_else(|_| PathBuf::from(&mount_point));
        ensure!(
            !(mount_point != "/" && path.starts_with(&mount_point) && mounts.is_unmounted(&real)),
            "{mount_point}, the volume of {}, is not mounted\n\nhint: mount it, or remove it from /etc/fstab",
            path.display()
        );
    }
    Ok(())
}

/// Returns the first address in a setting such as `/restapi/listen`. A host name is treated as the wildcard address.
pub(super) fn listener(settings: &Value, pointer: &str) -> Option<(IpAddr, u16)> {
    let (hosts, port) = settings.pointer(pointer)?.as_str()?.rsplit_once(':')?;
    let address = hosts.split(',').next()?.trim_matches(['[', ']']).parse::<IpAddr>().ok().filter(|address| !address.is_unspecified());
    Some((address.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), port.parse().ok()?))
}

/// Fails if this host does not have the address, or if the port is in use and `may_be_in_use` is false.
pub(super) fn ensure_can_listen((address, port): (IpAddr, u16), may_be_in_use: bool) -> Result<()> {
    match TcpListener::bind((address, port)).map_err(|error| error.kind()) {
        Err(ErrorKind::AddrNotAvailable) => {
            bail!(
                "this host does not have the address {address}\n\nhint: check that it is the member's host, and name it by its own address"
            )
        }
        Err(ErrorKind::AddrInUse) if !may_be_in_use => {
            bail!("port {port} is in use\n\nhint: stop the program that `ss -ltnp` shows there, or create the cluster with other ports")
        }
        _ => Ok(()),
    }
}

/// Creates a temporary directory with the content that `/etc/quorate` will have once `files` replace `present`.
pub(super) fn stage(present: &Files, files: &Files, user: &User) -> Result<TempDir> {
    let staged = tempfile::Builder::new().prefix("quorate-apply-").tempdir_in("/run")?;
    fs::set_permissions(&staged, fs::Permissions::from_mode(0o755))?;
    let mut directory = Directory::unlocked(staged.path().to_owned()).owned_by(user.clone());
    let changed = Files::from_iter(files.clone().into_iter().filter(|(name, content)| present.get(name) != Some(content)));
    // Unchanged files are linked and not copied, so validation shows whether the service's user can read the originals.
    for entry in fs::read_dir(INSTALL_DIR).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_removed = present.contains_key(&name) && !files.contains_key(&name);
        if !is_removed && !changed.contains_key(&name) {
            symlink(entry.path(), staged.path().join(name))?;
        }
    }
    changed.into_iter().for_each(|(name, content)| directory.create(&name, content));
    directory.commit()?;
    Ok(staged)
}

/// Validates the staged configuration. Ignores findings about settings that already have a finding in the installed configuration.
pub(super) async fn configuration(staged: &Path, kind: Kind, user: &User) -> Result<()> {
    let mut findings = findings_in(staged, kind, user).await?;
    if !findings.is_empty() && Path::new(INSTALL_DIR).join(kind.configuration()).exists() {
        let setting = |finding: &String| finding.split(' ').next().filter(|word| !word.contains('/')).map(str::to_owned);
        let known = Vec::from_iter(findings_in(Path::new(INSTALL_DIR), kind, user).await?.iter().filter_map(setting));
        findings.retain(|finding| setting(finding).is_none_or(|setting| !known.contains(&setting)));
    }
    let findings = findings.join("\n").replace(staged.to_string_lossy().as_ref(), INSTALL_DIR);
    ensure!(findings.is_empty(), "the new configuration is invalid:\n{findings}\n\nhint: correct your own settings");
    Ok(())
}

async fn findings_in(directory: &Path, kind: Kind, user: &User) -> Result<Vec<String>> {
    let validation = Command::as_user(user, &std::env::current_exe()?.to_string_lossy()).args(["--validate-config", "-i"]);
    let finished = validation.args([directory.join(kind.configuration())]).finish().await?;
    let findings = finished.stderr.lines().filter(|line| !finished.is_success && !line.is_empty() && !line.starts_with("warning: "));
    Ok(findings.map(str::to_owned).collect())
}
