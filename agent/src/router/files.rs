//! The router's files: the include file, and beside it a lock, the last working entries and the records of the router's pauses.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions, TryLockError};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use dcs_core::Deadline;

use super::steps::{Entries, Pauses, Wanted};
use crate::config::Database;

/// The header of the include file. The router never overwrites a non-empty file that lacks it.
const HEADER: &str = "; Written by the Quorate router, which overwrites any change.\n[databases]\n";
/// The timeout of a file operation.
const IO_TIMEOUT: Duration = Duration::from_secs(2);
/// The mode of new files. They are not world-readable, because options may contain passwords.
const MODE: u32 = 0o640;
/// The maximum number of bytes that are read from a file.
const MAX_SIZE: u64 = 16 << 20;

#[derive(Debug, thiserror::Error)]
pub(crate) enum FileError {
    #[error("cannot use `{}`: {error}; the router's user must be able to write to its directory", path.display())]
    Io { path: PathBuf, error: io::Error },
    #[error("`{}` was not written by a router and is left as it is; set `quorate.router.include` to a new or empty file", .0.display())]
    Foreign(PathBuf),
    #[error("another router already controls `{}`; stop it, or give each PgBouncer its own `quorate.router.include`", .0.display())]
    Locked(PathBuf),
}

/// The locked files of one PgBouncer.
#[derive(Clone, Debug)]
pub(super) struct Files {
    pub(super) include: PathBuf,
    /// The name of the file's last entry. Routers that share a PgBouncer have different markers.
    pub(super) marker: String,
    _lock: Arc<File>,
}

impl Files {
    /// Takes the lock, and creates the include file if it is missing: PgBouncer does not start without it.
    pub(super) async fn open(include: &Path) -> Result<Self, FileError> {
        blocking(include, |include| {
            let is_empty = read_include(include)?.is_empty();
            let path = beside(include, "lock");
            let lock = File::options().create(true).append(true).open(&path).map_err(failed(&path))?;
            lock.try_lock().map_err(|error| match error {
                TryLockError::WouldBlock => FileError::Locked(include.to_owned()),
                TryLockError::Error(error) => failed(&path)(error),
            })?;
            if is_empty {
                replace(include, HEADER, MODE)?;
            }
            let marker = format!("quorate_router_{:08x}", crc32fast::hash(include.as_os_str().as_encoded_bytes()));
            Ok(Self { include: include.to_owned(), marker, _lock: Arc::new(lock) })
        })
        .await
    }

    /// Writes the wanted entries to the include file, and returns whether it changed. Leaves the file unchanged if there is no route.
    pub(super) async fn ensure_entries(&self, wanted: Wanted<'_>) -> Result<bool, FileError> {
        let Some(text) = render(wanted) else { return Ok(false) };
        blocking(
            &self.include,
            move |include| if read_include(include)? == text { Ok(false) } else { replace(include, &text, MODE).map(|()| true) },
        )
        .await
    }

    /// Flushes the include file to disk. The router calls this after it resumes clients, so that they do not wait for the disk.
    pub(super) async fn sync(&self) -> Result<(), FileError> {
        let sync = |path: &Path| File::open(path).and_then(|file| file.sync_all()).map_err(failed(path));
        blocking(&self.include, move |include| include.ancestors().take(2).try_for_each(sync)).await
    }

    /// Returns the entries that PgBouncer last loaded. If there is no record of them, returns the entries of `configured` that are already
    /// in the include file or that every PgBouncer version accepts.
    pub(super) async fn working_entries(&self, configured: &[Database]) -> Result<Entries, FileError> {
        let path = beside(&self.include, "working");
        let record = blocking(&path, read).await?;
        match serde_json::from_str::<Vec<Database>>(&record) {
            Ok(recorded) if recorded.iter().all(|entry| entry.problem().is_none()) => return Ok(recorded.into_iter().collect()),
            _ if record.is_empty() => {}
            _ => tracing::warn!("ignoring the damaged `{}`; the router replaces it once PgBouncer has loaded the entries", path.display()),
        }
        let text = blocking(&self.include, read).await?;
        let lines: BTreeMap<&str, &str> = text.lines().filter_map(|line| line.split_once(" = ")).collect();
        let is_written = |entry: &Database| lines.get(entry.name.as_str()).is_some_and(|line| line.ends_with(entry.options.trim_end()));
        Ok(configured.iter().filter(|entry| entry.is_portable() || is_written(entry)).cloned().collect())
    }

    pub(super) async fn save_working_entries(&self, entries: &Entries) -> Result<(), FileError> {
        let text = serde_json::json!(entries.by_name.values().collect::<Vec<_>>()).to_string();
        blocking(&beside(&self.include, "working"), move |path| replace(path, &text, 0o600)).await
    }

    /// Returns the pause record of the console with index `number`.
    pub(super) fn pauses(&self, number: usize) -> PauseFile {
        PauseFile(beside(&self.include, &if number == 0 { "pauses".to_owned() } else { format!("pauses.{number}") }))
    }
}

fn render(wanted: Wanted<'_>) -> Option<String> {
    wanted.routing.route.as_ref()?;
    // With `min_pool_size`, a paused PgBouncer starts logins and aborts them, which makes it reject clients after the resume.
    let value = |entry: &Database| Some(format!("{} min_pool_size=0 {}", wanted.address(entry)?, entry.options).trim_end().to_owned());
    let (entries, marker) = (&wanted.entries.by_name, wanted.marker);
    let (writes, reads): (Vec<_>, Vec<_>) = entries.values().partition(|entry| !entry.read_only);
    let lines: Option<String> = writes.iter().chain(&reads).map(|entry| Some(format!("{} = {}\n", entry.name, value(entry)?))).collect();
    // PgBouncer neither checks nor shows the value of `*`, so the marker repeats it.
    let any = entries.get(Database::ANY).and_then(value).unwrap_or_else(|| "min_pool_size=0".to_owned());
    Some(format!("{HEADER}{}{marker} = {any} dbname={marker} max_db_connections={}\n", lines?, wanted.entries.checksum))
}

/// The record of the router's pauses in one PgBouncer process.
#[derive(Debug)]
pub(super) struct PauseFile(PathBuf);

impl PauseFile {
    pub(super) async fn read(&self) -> Result<Pauses, FileError> {
        let (path, text) = (&self.0, blocking(&self.0, read).await?);
        if text.is_empty() {
            return Ok(Pauses::default());
        }
        Ok(serde_json::from_str(&text).unwrap_or_else(|error| {
            tracing::warn!("ignoring `{}`: {error}; if `SHOW DATABASES` lists a paused database, resume it manually", path.display());
            Pauses::default()
        }))
    }

    /// Writes the record, or removes it if nothing is paused. No fsync is needed, because a machine crash also ends PgBouncer's pauses.
    pub(super) async fn write(&self, pauses: &Pauses) -> Result<(), FileError> {
        let text = (!pauses.paused.is_empty()).then(|| serde_json::json!(pauses).to_string());
        blocking(&self.0, move |path| match text {
            Some(text) => replace(path, &text, MODE),
            None => {
                fs::remove_file(path).or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(failed(path)(error)) })
            }
        })
        .await
    }
}

async fn blocking<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce(&Path) -> Result<T, FileError> + Send + 'static,
) -> Result<T, FileError> {
    let owned = path.to_owned();
    match Deadline::after(IO_TIMEOUT).bound("a file", tokio::task::spawn_blocking(move || work(&owned))).await {
        Ok(Ok(outcome)) => outcome,
        Ok(Err(panic)) => Err(failed(path)(io::Error::other(panic))),
        Err(_) => Err(failed(path)(ErrorKind::TimedOut.into())),
    }
}

fn failed(path: &Path) -> impl Fn(io::Error) -> FileError {
    |error| FileError::Io { path: path.to_owned(), error }
}

fn beside(include: &Path, extension: &str) -> PathBuf {
    let mut name = include.as_os_str().to_owned();
    name.push(format!(".{extension}"));
    name.into()
}

/// Returns the contents of a file, or an empty string if it does not exist.
fn read(path: &Path) -> Result<String, FileError> {
    let mut bytes = Vec::new();
    match File::open(path).and_then(|file| file.take(MAX_SIZE).read_to_end(&mut bytes)) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(failed(path)(error)),
        _ => Ok(String::from_utf8_lossy(&bytes).into_owned()),
    }
}

fn read_include(path: &Path) -> Result<String, FileError> {
    let is_special = fs::metadata(path).is_ok_and(|metadata| !metadata.is_file());
    let text = if is_special { None } else { Some(read(path)?) };
    text.filter(|text| text.is_empty() || text.starts_with(HEADER)).ok_or_else(|| FileError::Foreign(path.to_owned()))
}

/// Replaces a file atomically. An existing file keeps its mode and, if permitted, its group. A new file gets `mode`.
fn replace(path: &Path, text: &str, mode: u32) -> Result<(), FileError> {
    let write = || {
        let target = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        let former = fs::metadata(&target).ok();
        let mut file = tempfile::NamedTempFile::new_in(target.parent().unwrap_or(&target))?;
        file.write_all(text.as_bytes())?;
        let _ = std::os::unix::fs::fchown(&file, None, former.as_ref().map(fs::Metadata::gid));
        file.as_file().set_permissions(former.map_or_else(|| Permissions::from_mode(mode), |former| former.permissions()))?;
        file.persist(target).map(drop).map_err(io::Error::from)
    };
    write().map_err(failed(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn open_refuses_foreign_file_and_second_router() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("pgbouncer.ini");
        fs::write(&path, "[pgbouncer]\n").unwrap();
        for foreign in [&path, directory.path()] {
            assert!(matches!(Files::open(foreign).await, Err(FileError::Foreign(_))));
        }
        assert_eq!(fs::read_to_string(&path).unwrap(), "[pgbouncer]\n");
        let path = directory.path().join("quorate.ini");
        let _first = Files::open(&path).await.unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), HEADER);
        assert!(matches!(Files::open(&path).await, Err(FileError::Locked(_))));
    }

    #[tokio::test]
    async fn pauses_round_trip_and_damaged_record_reads_as_empty() {
        let directory = tempfile::tempdir().unwrap();
        let files = Files::open(&directory.path().join("q.ini")).await.unwrap();
        let pauses = Pauses { pgbouncer: Some("1".to_owned()), paused: ["app".to_owned()].into(), ..Pauses::default() };
        files.pauses(0).write(&pauses).await.unwrap();
        assert_eq!(files.pauses(0).read().await.unwrap(), pauses);
        fs::write(directory.path().join("q.ini.pauses"), b"{\"paused\": \xff").unwrap();
        assert_eq!(files.pauses(0).read().await.unwrap(), Pauses::default());
    }

    #[tokio::test]
    async fn files_in_the_released_format_keep_their_route_and_pauses() {
        let directory = tempfile::tempdir().unwrap();
        let include = directory.path().join("q.ini");
        let route = "; Written by the Quorate router, which overwrites any change.\n[databases]\napp = host=a port=5432 min_pool_size=0\n";
        fs::write(&include, route).unwrap();
        fs::write(directory.path().join("q.ini.pauses"), r#"{"pgbouncer":"1","paused":["app"],"moved":["app"]}"#).unwrap();
        let pauses = Files::open(&include).await.unwrap().pauses(0).read().await.unwrap();
        let app = || ["app".to_owned()].into();
        assert_eq!(pauses, Pauses { pgbouncer: Some("1".to_owned()), paused: app(), moved: app(), limit: None });
        assert_eq!(fs::read_to_string(&include).unwrap(), route);
    }
}
