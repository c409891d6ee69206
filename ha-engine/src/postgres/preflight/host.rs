//! Asks the operating system what a trial start leaves out: directories and memory. All functions block.

use std::fs;
use std::path::Path;

use nix::unistd::{AccessFlags, access};

use super::trial::MEMORY_SIZE;
use crate::postgres::config::parameters::Parameters;
use crate::settings::value::{bool_word, parse_int};

/// Why a server with these `values` would not start here.
pub(super) fn start_faults(data_dir: &Path, values: &Parameters) -> Vec<String> {
    let is_on = |name| values.get(name).and_then(bool_word) == Some(true);
    let sockets = values.get("unix_socket_directories").unwrap_or_default().split(',').map(|name| name.trim().trim_matches('"'));
    // The agent creates a socket's directory with its parents. PostgreSQL creates only the log directory itself.
    let sockets =
        sockets.filter(|name| !name.is_empty() && !name.starts_with('@')).map(|name| ("unix_socket_directories", name, usize::MAX));
    let log = values.get("log_directory").filter(|_| is_on("logging_collector")).map(|name| ("log_directory", name, 2));
    let directories = sockets.chain(log).filter_map(|(parameter, name, levels)| {
        let path = data_dir.join(name);
        Some(format!("{parameter}: {}", unwritable(path.ancestors().take(levels).find(|path| path.exists()).unwrap_or(&path))?))
    });
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    let overcommits = read("/proc/sys/vm/overcommit_memory").trim() == "1";
    let size = |name, unit, kilobytes| Some(parse_int(values.get(name)?, Some(unit))?.saturating_mul(kilobytes));
    let shared = size(MEMORY_SIZE, "MB", 1024).or_else(|| size("shared_buffers", "8kB", 8)).filter(|_| !overcommits);
    let has_none =
        || ["/proc/sys/vm/nr_hugepages", "/proc/sys/vm/nr_overcommit_hugepages"].into_iter().all(|path| read(path).trim() == "0");
    let pages =
        (is_on("huge_pages") && !values.contains("huge_page_size") && has_none()).then_some("huge_pages is on, but vm.nr_hugepages is 0");
    directories
        .chain(pages.map(str::to_owned))
        .chain(shared.and_then(|kilobytes| exceeds_memory(kilobytes, &read("/proc/meminfo"))))
        .collect()
}

/// The text omits the requested size, so that it stays the same when an unrelated setting changes.
fn exceeds_memory(kilobytes: i64, meminfo: &str) -> Option<String> {
    let field = |name: &str| meminfo.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse::<i64>().ok());
    let memory = field("MemTotal:")?.saturating_add(field("SwapTotal:")?);
    (kilobytes > memory)
        .then(|| format!("shared_buffers and the other shared memory exceed this machine's {} MB of memory and swap", memory >> 10))
}

/// Why no file can be created in `directory`. The kernel accounts for read-only mounts.
pub(super) fn unwritable(directory: &Path) -> Option<String> {
    let error = access(directory, AccessFlags::W_OK | AccessFlags::X_OK).err()?;
    Some(format!("cannot write to {}: {}", directory.display(), error.desc()))
}
