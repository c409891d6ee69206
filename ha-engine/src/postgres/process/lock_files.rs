//! Removes lock files left by a power failure, which PostgreSQL would mistake for those of a running server. All functions block.
//!
//! PostgreSQL replaces a lock file only if no process of its user has the PID in that file. Each boot assigns roughly the same PIDs as the
//! previous one, so in a container that PID is often in use again.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::processes::Stat;
use super::server_processes;

/// The age at which an empty lock file counts as abandoned. A starting server fills the file at once, so a crash has lost its content.
const ABANDONED_AFTER: Duration = Duration::from_secs(10);

/// Returns the socket paths of a server with these settings.
pub(crate) fn sockets(data_dir: &Path, unix_socket_directories: &str, port: u16) -> Vec<PathBuf> {
    let names = unix_socket_directories.split(',').map(|name| name.trim().trim_matches('"'));
    // An abstract socket (`@name`) has no lock file.
    names
        .filter(|name| !name.is_empty() && !name.starts_with('@'))
        .map(|name| data_dir.join(name).join(format!(".s.PGSQL.{port}")))
        .collect()
}

/// Removes the stale lock files of `sockets`, and an empty `postmaster.pid`.
///
/// This cannot race with a manual start, because PostgreSQL refuses to replace such a file.
pub(crate) fn remove_stale(data_dir: &Path, sockets: &[PathBuf]) {
    let pid_file = data_dir.join("postmaster.pid");
    if is_abandoned(&pid_file) && server_processes::of(data_dir).is_empty() {
        remove(&pid_file);
    }
    for socket in sockets {
        let mut lock_file = socket.clone();
        lock_file.as_mut_os_string().push(".lock");
        if (is_abandoned(&lock_file) || names_another_process(&lock_file)) && has_no_listener(socket) {
            remove(&lock_file);
        }
    }
}

fn is_abandoned(lock_file: &Path) -> bool {
    let Ok(metadata) = fs::metadata(lock_file) else { return false };
    metadata.len() == 0 && metadata.modified().is_ok_and(|at| at.elapsed().is_ok_and(|age| age >= ABANDONED_AFTER))
}

/// Whether the PID in the file belongs to a process that is not the server of the data directory in the file.
fn names_another_process(lock_file: &Path) -> bool {
    let Ok(text) = fs::read_to_string(lock_file) else { return false };
    let mut lines = text.lines();
    let Some(pid) = lines.next().and_then(|line| line.trim().parse().ok()) else { return false };
    let Some(data_dir) = lines.next() else { return false };
    Stat::of(pid).is_some() && !server_processes::wrote_pid_file(pid, Path::new(data_dir))
}

/// Whether nothing listens on `socket`. A server in another container can share the directory, and its PID is meaningless in this one.
fn has_no_listener(socket: &Path) -> bool {
    UnixStream::connect(socket).is_err_and(|error| matches!(error.kind(), ErrorKind::ConnectionRefused | ErrorKind::NotFound))
}

fn remove(lock_file: &Path) {
    match fs::remove_file(lock_file) {
        Ok(()) => tracing::info!("removed the stale lock file {}", lock_file.display()),
        Err(error) => tracing::warn!("cannot remove the stale lock file {}: {error}", lock_file.display()),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn lock_file_is_removed_only_if_no_server_can_own_it() {
        let reused = format!("{}\n/var/lib/data\n1700000000\n5432\n", std::process::id());
        // Columns: the file's content, its age, whether a server listens, and whether the file is kept.
        for (text, age, listens, stays) in [
            (reused.as_str(), Duration::ZERO, false, false),
            (reused.as_str(), Duration::ZERO, true, true),
            ("", ABANDONED_AFTER, false, false),
            ("", ABANDONED_AFTER, true, true),
            ("", Duration::ZERO, false, true),
            ("not a PID\n/var/lib/data\n", ABANDONED_AFTER, false, true),
        ] {
            let volume = tempfile::tempdir().unwrap();
            let (data_dir, lock_file) = (volume.path().join("data"), volume.path().join(".s.PGSQL.5432.lock"));
            fs::create_dir(&data_dir).unwrap();
            fs::write(&lock_file, text).unwrap();
            fs::File::options().write(true).open(&lock_file).unwrap().set_modified(SystemTime::now() - age).unwrap();
            let sockets = sockets(&data_dir, "@abstract, /nonexistent, \"..\"", 5432);
            let _listener = listens.then(|| UnixListener::bind(&sockets[1]).unwrap());
            remove_stale(&data_dir, &sockets);
            assert_eq!(lock_file.exists(), stays, "{text:?}, {age:?}, {listens}");
        }
    }

    #[test]
    fn pid_file_is_removed_only_if_empty_and_old() {
        for (text, age, stays) in [("", ABANDONED_AFTER, false), ("", Duration::ZERO, true), ("1\n", ABANDONED_AFTER, true)] {
            let data_dir = tempfile::tempdir().unwrap();
            let pid_file = data_dir.path().join("postmaster.pid");
            fs::write(&pid_file, text).unwrap();
            fs::File::options().write(true).open(&pid_file).unwrap().set_modified(SystemTime::now() - age).unwrap();
            remove_stale(data_dir.path(), &[]);
            assert_eq!(pid_file.exists(), stays, "{text:?}, {age:?}");
        }
    }
}
