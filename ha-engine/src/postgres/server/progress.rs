//! Reads the progress of checkpoints and shutdowns from outside the server, which accepts no queries while it stops.

use crate::postgres::datadir::control::ClusterState;
use crate::postgres::datadir::wal::{self, Status};
use crate::postgres::process::postmaster::{PidFile, Process, is_of_kind};
use crate::postgres::process::processes;
use crate::postgres::{LocalPostgres, blocking};
use crate::types::backlog::ShutdownWork;

/// A checkpointer that only polls for the WAL senders also uses a tick of CPU time now and then.
const TICKS_OF_WORK: u64 = 100;

impl LocalPostgres {
    pub(crate) async fn read_checkpoint_progress(&self) -> Option<u64> {
        let postmaster = self.postmaster().await?;
        blocking(move || {
            let checkpointer = child(&postmaster, "checkpointer")?;
            let (state, ticks) = processes::state_and_ticks(checkpointer)?;
            // A long fsync moves no counter.
            let in_progress = if state == processes::State::InKernel { fastrand::u64(1..1024) } else { 0 };
            Some(processes::bytes_moved(checkpointer).unwrap_or_default().wrapping_add(ticks / TICKS_OF_WORK + in_progress))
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
            let senders = postmaster.wal_senders();
            let is_physical = |pid: &i32| listed.iter().any(|sender| sender.pid == *pid && !sender.is_logical);
            Some(ShutdownWork {
                is_checkpointed: matches!(ClusterState::peek(&data_dir), Some(ClusterState::ShutDown | ClusterState::ShutDownInRecovery)),
                unarchived: child(&postmaster, "archiver").map(|_| files()),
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
