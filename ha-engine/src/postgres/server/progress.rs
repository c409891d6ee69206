//! Reads the progress of checkpoints and shutdowns from outside the server, which accepts no queries while it stops.

use std::ffi::OsStr;

use procfs::process::FDTarget;

use crate::postgres::datadir::control::ClusterState;
use crate::postgres::datadir::wal::{self, Status};
use crate::postgres::process::postmaster::{PidFile, Process, is_of_kind};
use crate::postgres::process::processes;
use crate::postgres::{LocalPostgres, blocking};
use crate::types::backlog::ShutdownWork;
use crate::types::server::SenderProgress;
use crate::types::wal::is_segment;

/// The CPU ticks that count as progress. A checkpointer that only polls for the WAL senders also uses a tick occasionally.
const CPU_TICKS_STEP: u64 = 100;

/// The bytes of archiver output that count as progress. A command that only logs its retries takes a long time to write this much.
const OUTPUT_STEP: u64 = 64 << 10;

/// The change in a socket's send queue that counts as progress, in bytes. Keepalive messages alone never queue this much.
const QUEUE_STEP: u64 = 8192;

impl LocalPostgres {
    pub(crate) async fn read_checkpoint_progress(&self) -> Option<u64> {
        let postmaster = self.postmaster().await?;
        blocking(move || {
            let checkpointer = child(&postmaster, "checkpointer")?;
            let (state, ticks) = processes::state_and_ticks(checkpointer)?;
            // No counter advances during a long fsync, so a random value reports it as progress.
            let in_progress = if state == processes::State::InKernel { fastrand::u64(1..1024) } else { 0 };
            Some(processes::io_bytes(checkpointer).unwrap_or_default().wrapping_add(ticks / CPU_TICKS_STEP + in_progress))
        })
        .await
    }

    pub(crate) async fn read_shutdown_work(&self) -> Option<ShutdownWork> {
        let postmaster = self.postmaster().await?;
        let listed = self.listed_wal_senders(&postmaster);
        let data_dir = self.data_dir();
        blocking(move || {
            if PidFile::read(&data_dir)?.status.as_deref() != Some("stopping") {
                return None;
            }
            let files = || wal::with_status(&data_dir, &[Status::Ready]).map_or(usize::MAX, |files| files.len());
            let archiver = child(&postmaster, "archiver");
            let senders = postmaster.wal_senders();
            let is_physical = |pid: &i32| listed.iter().any(|sender| sender.pid == *pid && !sender.is_logical);
            Some(ShutdownWork {
                is_checkpointed: matches!(ClusterState::peek(&data_dir), Some(ClusterState::ShutDown | ClusterState::ShutDownInRecovery)),
                unarchived: archiver.map(|_| files()),
                archiver_output: archiver.map_or(0, processes::bytes_written_by_descendants) / OUTPUT_STEP,
                has_senders: !senders.is_empty(),
                has_logical_senders: !senders.iter().all(is_physical),
            })
        })
        .await
    }
}

fn child(postmaster: &Process, kind: &str) -> Option<i32> {
    let mut children = processes::child_pids(postmaster.pid()).into_iter();
    children.find(|pid| processes::title(*pid).is_some_and(|title| is_of_kind(&title, &[kind])))
}

/// Returns the progress of a WAL sender, given the previously `known` progress. Performs blocking I/O.
///
/// A logical sender that waits for a confirmation opens, reads and closes its last segment in a loop. Therefore neither its I/O counters
/// nor its open files are enough to show progress.
pub(super) fn of_wal_sender(pid: i32, known: &SenderProgress) -> SenderProgress {
    let process = procfs::process::Process::new(pid);
    let targets = Vec::from_iter(process.iter().flat_map(procfs::process::Process::fd).flatten().flatten().map(|fd| fd.target));
    let (mut segment, mut sockets) = (known.segment.clone(), Vec::new());
    for target in targets {
        match target {
            FDTarget::Path(path) => {
                segment = segment.max(path.file_name().and_then(OsStr::to_str).filter(|name| is_segment(name)).map(str::to_owned))
            }
            FDTarget::Socket(inode) => sockets.push(inode),
            _ => {}
        }
    }
    SenderProgress { segment, queued: process.map_or(0, |process| send_queue(&process, &sockets)) / QUEUE_STEP }
}

/// Returns the unacknowledged bytes of the TCP sockets with these inodes.
fn send_queue(process: &procfs::process::Process, inodes: &[u64]) -> u64 {
    let sockets = [process.tcp(), process.tcp6()].into_iter().flatten().flatten();
    sockets.filter(|socket| inodes.contains(&socket.inode)).map(|socket| u64::from(socket.tx_queue)).sum()
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::{Read as _, Write as _};
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::AsRawFd as _;
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    #[test]
    fn sender_progress_advances_only_with_newer_segment() {
        let directory = tempfile::tempdir().unwrap();
        let open = |name: &str| fs::File::create(directory.path().join(name)).unwrap();
        let read = |known: &SenderProgress| of_wal_sender(std::process::id().cast_signed(), known);
        let file = open("FFFFFFFF0000000000000003");
        let first = read(&SenderProgress::default());
        drop(file);
        assert_eq!(first.segment.as_deref(), Some("FFFFFFFF0000000000000003"));
        assert_eq!(read(&first).segment, first.segment);
        let _next = open("FFFFFFFF0000000000000004");
        assert!(read(&first).segment > first.segment);
    }

    #[test]
    fn send_queue_counts_unacknowledged_bytes() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut sender = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (mut receiver, _) = listener.accept().unwrap();
        let inode = fs::metadata(format!("/proc/self/fd/{}", sender.as_raw_fd())).unwrap().ino();
        let queued = |inode| send_queue(&procfs::process::Process::myself().unwrap(), &[inode]);
        assert_eq!(queued(inode), 0);

        sender.set_nonblocking(true).unwrap();
        let mut sent = 0;
        while let Ok(length) = sender.write(&[0; 1 << 16]) {
            sent += length;
        }
        let full = queued(inode);
        assert!(full > QUEUE_STEP && queued(1) == 0, "{full}");

        receiver.read_exact(&mut vec![0; sent]).unwrap();
        assert!(queued(inode) < full);
    }
}
