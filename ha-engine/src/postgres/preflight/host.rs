//! Checks what a trial start does not cover: directories, memory and the files that the agent writes. All functions block.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use nix::unistd::{AccessFlags, access, geteuid};

use super::trial::MEMORY_SIZE;
use crate::postgres::config::files::Paths;
use crate::postgres::config::parameters::Parameters;
use crate::settings::PostgresSettings;
use crate::settings::value::{bool_word, parse_int};
use crate::types::preflight::Fault;

/// Returns a fault for each directory or file that the server or the agent cannot write. A start writes the configuration files first.
pub(super) fn write_faults(settings: &PostgresSettings, values: &Parameters) -> Vec<(Fault, String)> {
    let paths = Paths::new(settings);
    let is_set = |lines: &Option<Vec<String>>| lines.as_ref().is_some_and(|lines| !lines.is_empty());
    let access_files = [
        (&paths.pg_hba, is_set(&settings.pg_hba) && !paths.hba_redirected(values.get("hba_file"))),
        (&paths.pg_ident, is_set(&settings.pg_ident) && !paths.ident_redirected(values.get("ident_file"))),
    ];
    let access_files = access_files.into_iter().filter(|(_, is_written)| *is_written).filter_map(|(path, _)| irreplaceable(path));
    let passfile = settings.pgpass.parent().filter(|_| settings.krbsrvname.is_none());
    let passfile = passfile.and_then(|directory| uncreatable("postgresql.pgpass", &paths.data_dir.join(directory), usize::MAX));
    let control = paths.data_dir.join("global/pg_control");
    let control = access(&control, AccessFlags::W_OK).err().map(|error| format!("cannot write to {}: {}", control.display(), error.desc()));
    let data =
        [unwritable(&paths.data_dir), unwritable(&paths.wal_dir), control].into_iter().flatten().map(|error| (Fault::Promotion, error));
    let conf = irreplaceable(&paths.postgresql_conf).map(|error| (Fault::Reload, error));
    let also_start_faults = data.chain(conf).flat_map(|(fault, error)| [(fault, error.clone()), (Fault::Start, error)]);
    also_start_faults.chain(access_files.chain(passfile).map(|error| (Fault::Start, error))).collect()
}

/// Returns the reasons why a server with these `values` would not start on this host.
pub(super) fn start_faults(data_dir: &Path, values: &Parameters) -> Vec<String> {
    let is_on = |name| values.get(name).and_then(bool_word) == Some(true);
    let sockets = values.get("unix_socket_directories").unwrap_or_default().split(',').map(|name| name.trim().trim_matches('"'));
    // The agent creates a socket's directory with its parents. PostgreSQL creates only the log directory itself.
    let sockets =
        sockets.filter(|name| !name.is_empty() && !name.starts_with('@')).map(|name| ("unix_socket_directories", name, usize::MAX));
    let log = values.get("log_directory").filter(|_| is_on("logging_collector")).map(|name| ("log_directory", name, 2));
    let directories = sockets.chain(log).filter_map(|(parameter, name, levels)| uncreatable(parameter, &data_dir.join(name), levels));
    // A trial start overrides this parameter to stay away from real data, so it has to be checked here.
    let other_data_dir = values.get("data_directory").filter(|path| fs::canonicalize(path).ok() != fs::canonicalize(data_dir).ok());
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    let overcommits = read("/proc/sys/vm/overcommit_memory").trim() == "1";
    let size = |name, unit, kilobytes| Some(parse_int(values.get(name)?, Some(unit))?.saturating_mul(kilobytes));
    let shared = size(MEMORY_SIZE, "MB", 1024).or_else(|| size("shared_buffers", "8kB", 8)).filter(|_| !overcommits);
    let has_no_huge_pages =
        || ["/proc/sys/vm/nr_hugepages", "/proc/sys/vm/nr_overcommit_hugepages"].into_iter().all(|path| read(path).trim() == "0");
    let pages = (is_on("huge_pages") && !values.contains("huge_page_size") && has_no_huge_pages())
        .then_some("huge_pages is on, but vm.nr_hugepages is 0");
    directories
        .chain(other_data_dir.map(|path| format!("data_directory is {path}, which differs from `postgresql.data_dir`")))
        .chain(pages.map(str::to_owned))
        .chain(shared.and_then(exceeds_memory))
        .collect()
}

/// Returns an error message if `kilobytes` exceeds memory plus swap. The message omits the requested size, so that it stays the same when
/// an unrelated setting changes.
fn exceeds_memory(kilobytes: i64) -> Option<String> {
    let meminfo = <procfs::Meminfo as procfs::Current>::current().ok()?;
    let memory = i64::try_from(meminfo.mem_total.saturating_add(meminfo.swap_total) >> 10).ok()?;
    (kilobytes > memory)
        .then(|| format!("shared_buffers and the other shared memory exceed this machine's {} MB of memory and swap", memory >> 10))
}

/// Returns the reason why `directory` can be neither written nor created. The check applies to the nearest existing directory among
/// `levels` ancestors, counting `directory` itself.
fn uncreatable(setting: &str, directory: &Path, levels: usize) -> Option<String> {
    Some(format!("{setting}: {}", unwritable(directory.ancestors().take(levels).find(|path| path.exists()).unwrap_or(directory))?))
}

/// Returns the reason why the agent can neither overwrite nor replace `file`. The agent replaces only files that its user owns.
fn irreplaceable(file: &Path) -> Option<String> {
    let Ok(target) = fs::canonicalize(file) else { return unwritable(file.parent()?) };
    let error = access(&target, AccessFlags::W_OK).err()?;
    let is_own = target.metadata().is_ok_and(|metadata| metadata.uid() == geteuid().as_raw());
    (!is_own || unwritable(target.parent()?).is_some()).then(|| format!("the agent cannot write {}: {}", file.display(), error.desc()))
}

/// Returns the reason why no file can be created in `directory`. The kernel's check accounts for read-only mounts.
fn unwritable(directory: &Path) -> Option<String> {
    let error = access(directory, AccessFlags::W_OK | AccessFlags::X_OK).err()?;
    Some(format!("cannot write to {}: {}", directory.display(), error.desc()))
}
