//! Locates, writes, backs up and restores PostgreSQL's configuration files.
//!
//! Each file is written under a temporary name and renamed, so a crash or a full disk leaves the previous version. Symbolic links are
//! followed, not replaced. All functions block.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

pub(crate) use self::directories::ensure_directories;
pub(crate) use self::includes::{last_value, names_other_data, with_includes};
use super::render;
use crate::postgres::datadir::data_dir;
use crate::postgres::datadir::durable::{self, error_with_path};
use crate::settings::PostgresSettings;

mod directories;
mod includes;

/// The paths of a server's configuration and signal files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Paths {
    /// The data directory.
    pub(crate) data_dir: PathBuf,
    /// The directory of the configuration files.
    pub(crate) config_dir: PathBuf,
    /// `postgresql.conf`.
    pub(crate) postgresql_conf: PathBuf,
    /// `postgresql.base.conf`: the original configuration.
    pub(crate) base_conf: PathBuf,
    /// `pg_hba.conf`.
    pub(crate) pg_hba: PathBuf,
    /// `pg_ident.conf`.
    pub(crate) pg_ident: PathBuf,
    /// `pg_hosts.conf`, since PostgreSQL 19.
    pub(crate) pg_hosts: PathBuf,
    /// `postgresql.auto.conf`.
    pub(crate) auto_conf: PathBuf,
    /// `standby.signal`.
    pub(crate) standby_signal: PathBuf,
    /// `recovery.signal`.
    pub(crate) recovery_signal: PathBuf,
    /// `pg_wal`.
    pub(crate) wal_dir: PathBuf,
    /// The file that `postgresql.conf` includes first.
    pub(crate) include: String,
    /// Whether the operator has configured a file to include, in which case the original configuration is not renamed.
    custom_conf: bool,
}

impl Paths {
    /// Returns the paths for a node with these settings.
    pub(crate) fn new(settings: &PostgresSettings) -> Self {
        let PostgresSettings { data_dir, config_dir, config_base_name: name, .. } = settings;
        let base_name = format!("{name}.base.conf");
        let custom = settings.custom_conf.as_ref().filter(|path| !path.is_empty());
        Self {
            data_dir: data_dir.clone(),
            config_dir: config_dir.clone(),
            postgresql_conf: config_dir.join(format!("{name}.conf")),
            base_conf: config_dir.join(&base_name),
            pg_hba: config_dir.join("pg_hba.conf"),
            pg_ident: config_dir.join("pg_ident.conf"),
            pg_hosts: config_dir.join("pg_hosts.conf"),
            auto_conf: data_dir.join("postgresql.auto.conf"),
            standby_signal: data_dir.join("standby.signal"),
            recovery_signal: data_dir.join("recovery.signal"),
            wal_dir: data_dir.join("pg_wal"),
            include: custom.cloned().unwrap_or(base_name),
            custom_conf: custom.is_some(),
        }
    }

    /// Returns the file that `postgresql.conf` includes, or will include after [`keep_original_conf`].
    pub(crate) fn first_file(&self) -> PathBuf {
        let is_original = !self.custom_conf && !self.base_conf.exists() && !is_generated(&self.postgresql_conf);
        if is_original { self.postgresql_conf.clone() } else { self.config_dir.join(&self.include) }
    }

    /// Whether the `hba_file` parameter points to a file other than the one that the agent manages.
    pub(crate) fn hba_redirected(&self, hba_file: Option<&str>) -> bool {
        hba_file.is_some_and(|path| Path::new(path) != self.pg_hba)
    }

    /// Whether the `ident_file` parameter points to a file other than the one that the agent manages.
    pub(crate) fn ident_redirected(&self, ident_file: Option<&str>) -> bool {
        ident_file.is_some_and(|path| Path::new(path) != self.pg_ident)
    }

    /// Whether the `hosts_file` parameter points to a file other than the one that the agent manages.
    pub(crate) fn hosts_redirected(&self, hosts_file: Option<&str>) -> bool {
        hosts_file.is_some_and(|path| Path::new(path) != self.pg_hosts)
    }

    /// Returns the files to back up, each with the path of its backup. Redirected files are skipped, as the agent does not manage them.
    fn backups(&self, hba_redirected: bool, ident_redirected: bool) -> Vec<(&Path, PathBuf)> {
        let files = [
            (&self.postgresql_conf, true),
            (&self.base_conf, !self.custom_conf),
            (&self.pg_hba, !hba_redirected),
            (&self.pg_ident, !ident_redirected),
            (&self.pg_hosts, true),
        ];
        let pair = |path: &'_ PathBuf| {
            let mut name = path.file_name().unwrap_or_default().to_owned();
            name.push(".backup");
            self.data_dir.join(name)
        };
        files.into_iter().filter(|(_, is_managed)| *is_managed).map(|(path, _)| (path.as_path(), pair(path))).collect()
    }
}

/// The permissions of configuration files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Modes {
    /// The mode of files outside the data directory.
    outside: u32,
}

impl Modes {
    /// Returns the modes for an agent that was started with this umask.
    pub(crate) fn from_umask(umask: u32) -> Self {
        Self { outside: 0o666 & !umask }
    }

    /// Removes access for other users if `content` sets a password: `sslpassword` in `primary_conninfo`, or the secret of an LDAP or RADIUS
    /// server in `pg_hba.conf`.
    fn for_content(self, content: &[u8]) -> Self {
        let text = String::from_utf8_lossy(content).to_ascii_lowercase();
        let has_secret = ["password=", "ldapbindpasswd=", "radiussecrets="].iter().any(|setting| text.contains(setting));
        if has_secret { Self { outside: self.outside & !0o007 } } else { self }
    }

    /// Returns the mode for the file at `path`, following links.
    fn of(self, data_dir: &Path, path: &Path) -> Permissions {
        let real = |path: &Path| fs::canonicalize(path).unwrap_or_else(|_| path.to_path_buf());
        let parent = path.parent().map_or_else(PathBuf::new, real);
        if parent.starts_with(real(data_dir)) { data_dir::file_mode(data_dir) } else { Permissions::from_mode(self.outside) }
    }
}

/// Replaces the content of `path`. A symbolic link is kept, and its target is replaced. If the file cannot be replaced (no permission on
/// the directory, a bind mount, another owner), it is overwritten in place.
///
/// # Errors
///
/// The file could not be written. The previous content is intact, unless the file had to be overwritten in place.
pub(crate) fn write(paths: &Paths, modes: Modes, path: &Path, content: &[u8]) -> io::Result<()> {
    let target = link_target(path)?;
    let mode = modes.for_content(content).of(&paths.data_dir, &target);
    durable::write(&target, content, &mode).map_err(|error| error_with_path(path, &error))
}

/// Follows all symbolic links from `path` and returns the final target, even if that does not exist yet.
fn link_target(path: &Path) -> io::Result<PathBuf> {
    let mut target = path.to_path_buf();
    for _ in 0..40 {
        match fs::read_link(&target) {
            Ok(next) => target = target.parent().unwrap_or(Path::new("")).join(next),
            Err(_) => return Ok(target),
        }
    }
    Err(io::Error::other(format!("too many symbolic links at {}", path.display())))
}

/// Renames the original `postgresql.conf` to `postgresql.base.conf`. Does nothing if that file exists, or if the operator has configured a
/// file to include.
///
/// # Errors
///
/// There is no configuration to keep, or it could not be renamed.
pub(crate) fn keep_original_conf(paths: &Paths, modes: Modes) -> io::Result<()> {
    if paths.custom_conf || paths.base_conf.exists() {
        return Ok(());
    }
    if !is_generated(&paths.postgresql_conf) {
        let renamed = fs::rename(&paths.postgresql_conf, &paths.base_conf);
        return renamed.map_err(|error| error_with_path(&paths.postgresql_conf, &error));
    }
    // The base file was removed. Renaming the generated file would make it include itself.
    let backups = paths.backups(true, true);
    let backup = backups.iter().find(|(path, _)| *path == paths.base_conf).map(|(_, backup)| backup);
    let original = backup.and_then(|backup| fs::read(backup).ok());
    tracing::warn!(
        "{} is missing and {}",
        paths.base_conf.display(),
        if original.is_some() { "is restored from its backup" } else { "has no backup, an empty one is created" }
    );
    write(paths, modes, &paths.base_conf, &original.unwrap_or_default())
}

fn is_generated(path: &Path) -> bool {
    fs::read(path).is_ok_and(|content| content.starts_with(render::HEADER_MARK.as_bytes()))
}

/// Removes recovery parameters, and the agent-managed parameter `managed`, from `postgresql.auto.conf`, where they would take precedence.
pub(crate) fn clean_auto_conf(paths: &Paths, modes: Modes, managed: Option<&str>) {
    let content = match fs::read(&paths.auto_conf) {
        Ok(content) => content,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return,
        Err(error) => {
            tracing::info!("Failed to read {}: {error}", paths.auto_conf.display());
            return;
        }
    };
    let Some(cleaned) = render::without_managed_settings(&content, managed) else { return };
    if let Err(error) = write(paths, modes, &paths.auto_conf, &cleaned) {
        tracing::error!("Failed to remove some unwanted parameters from {error}");
    }
}

/// Copies the configuration files into the data directory, where a base backup finds them. Failures are logged.
pub(crate) fn save_backups(paths: &Paths, modes: Modes, hba_redirected: bool, ident_redirected: bool) {
    for (file, backup) in paths.backups(hba_redirected, ident_redirected) {
        let saved = match fs::read(file) {
            // This runs at every start, so skip an unchanged copy.
            Ok(content) if fs::read(&backup).is_ok_and(|saved| saved == content) => Ok(()),
            Ok(content) => write(paths, modes, &backup, &content),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(error_with_path(file, &error)),
        };
        if let Err(error) = saved {
            tracing::error!("unable to create backup copies of configuration files: {error}");
        }
    }
    if let Err(error) = includes::save(paths, modes) {
        tracing::error!("unable to create backup copies of included configuration files: {error}");
    }
}

/// Restores missing configuration files from their backups. `pg_ident.conf` is created empty if it has no backup. Failures are logged.
pub(crate) fn restore_backups(paths: &Paths, modes: Modes, hba_redirected: bool, ident_redirected: bool) {
    for (file, backup) in paths.backups(hba_redirected, ident_redirected) {
        if file.is_file() {
            continue;
        }
        let restored = match fs::read(&backup) {
            Ok(content) if file == paths.postgresql_conf || file == paths.base_conf => includes::restore(paths, modes, file, &content),
            Ok(content) => write(paths, modes, file, &content),
            Err(error) if error.kind() == io::ErrorKind::NotFound && file == paths.pg_ident => write(paths, modes, file, b""),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(error_with_path(&backup, &error)),
        };
        if let Err(error) = restored {
            tracing::error!("unable to restore configuration files from backup: {error}");
        }
    }
}

/// Makes the next start a standby or a targeted recovery.
///
/// Only one signal file may exist. PostgreSQL removes only the one that it acted on. The other, left by a backup tool, would make the
/// promoted server enter recovery at its next start and switch to a new timeline.
///
/// # Errors
///
/// A signal file could not be created or removed.
pub(crate) fn write_signal(paths: &Paths, modes: Modes, standby: bool) -> io::Result<()> {
    if standby {
        write(paths, modes, &paths.standby_signal, b"")?;
        remove_recovery_signal(paths)
    } else {
        remove_file(&paths.standby_signal)?;
        write(paths, modes, &paths.recovery_signal, b"")
    }
}

/// Removes `recovery.signal`.
///
/// # Errors
///
/// The signal file could not be removed.
pub(crate) fn remove_recovery_signal(paths: &Paths) -> io::Result<()> {
    remove_file(&paths.recovery_signal)
}

/// Removes the signal files and `recovery.conf`, so that the server next starts as a primary.
///
/// # Errors
///
/// A file could not be removed.
pub(crate) fn remove_recovery_files(paths: &Paths) -> io::Result<()> {
    // `recovery.conf` belongs to version 11 and older. Later versions refuse to start if it exists.
    let old = paths.data_dir.join("recovery.conf");
    [&old, &paths.standby_signal, &paths.recovery_signal].into_iter().try_for_each(|path| remove_file(path))
}

/// Removes the promotion trigger file, so that a copied one does not promote the standby.
///
/// # Errors
///
/// The file exists and could not be removed.
pub(crate) fn remove_trigger_file(data_dir: &Path, configured: Option<&str>) -> io::Result<()> {
    let name = configured.filter(|name| !name.is_empty()).unwrap_or("promote");
    remove_file(&data_dir.join(name))
}

fn remove_file(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result.map_err(|error| error_with_path(path, &error)),
    }
}

#[cfg(test)]
mod tests;
