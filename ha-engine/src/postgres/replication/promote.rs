//! Promotes the server, and wakes its startup process so that it notices the request.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;

use dcs_core::model::Role;
use dcs_core::{Deadline, chain};
use nix::sys::signal::Signal;
use tokio::time::Instant;

use crate::cancel::Cancel;
use crate::postgres::client::session::Work;
use crate::postgres::datadir::control::ClusterState;
use crate::postgres::datadir::data_dir;
use crate::postgres::datadir::markers;
use crate::postgres::process::polling;
use crate::postgres::process::postmaster::{Process, Signalled};
use crate::postgres::process::runner::Program;
use crate::postgres::{LocalPostgres, PROGRAM_TIMEOUT, blocking};
use crate::types::observation::Monitor;
use crate::types::server::{CallbackEvent, PromoteOutcome};

/// The delay between the promotion request and the first wake-up signal. Each later pause is four times as long as the previous one.
const FIRST_WAKEUP: Duration = Duration::from_millis(4);

/// The longest pause between wake-up signals.
const LONGEST_PAUSE: Duration = Duration::from_millis(500);

impl LocalPostgres {
    pub(crate) async fn call_pre_promote(&self, cancel: &Cancel) -> bool {
        let settings = self.settings();
        let Some(command) = &settings.postgresql.pre_promote else { return true };
        let program = Program::new(&command.program).args(&command.arguments).logging_output();
        match program.run(cancel, None).await {
            Ok(done) => {
                tracing::info!("pre_promote script `{program}` exited with {}", done.code());
                done.success()
            }
            Err(error) => {
                tracing::error!("pre_promote script `{program}`: {}", chain(&error));
                false
            }
        }
    }

    pub(crate) async fn promote_server(&self, limit: Duration, cancel: &Cancel) -> PromoteOutcome {
        if self.role() == Role::Primary {
            return PromoteOutcome::Promoted;
        }
        // The promotion starts PostgreSQL's archiver.
        let _archive_lock = self.acquire_archive_lock().await;
        if cancel.is_cancelled() {
            tracing::info!("PostgreSQL promote cancelled.");
            return PromoteOutcome::Cancelled;
        }
        let Some(process) = self.postmaster().await.filter(|process| !process.single_user) else {
            tracing::error!("PostgreSQL cannot be promoted because it is not running");
            return PromoteOutcome::Failed;
        };
        if self.role() != Role::Promoted {
            if let Err(error) = self.request_promotion(&process).await {
                tracing::error!("PostgreSQL cannot be promoted: {error}");
                return PromoteOutcome::Failed;
            }
            self.state.send_modify(|local| local.role = Role::Promoted);
            self.notify(CallbackEvent::RoleChange);
        }
        self.wait_for_promotion(&process, limit, cancel).await
    }

    /// Does what `pg_ctl promote` does, without spawning a process.
    async fn request_promotion(&self, process: &Process) -> io::Result<()> {
        let (path, process) = (self.data_dir(), process.clone());
        blocking(move || {
            match ClusterState::peek(&path) {
                // The server has already been promoted externally.
                Some(ClusterState::InProduction) => return Ok(()),
                Some(ClusterState::InArchiveRecovery) | None => {}
                Some(_) => return Err(io::Error::other("it is not in standby mode")),
            }
            create_promote_file(&path)?;
            markers::promotion::write(&path, &process);
            match process.signal(Signal::SIGUSR1) {
                Signalled::Yes => Ok(()),
                Signalled::Gone | Signalled::No => {
                    let _ = fs::remove_file(path.join("promote"));
                    markers::promotion::remove(&path);
                    Err(io::Error::other("the postmaster could not be signalled"))
                }
            }
        })
        .await
    }

    /// Waits until the control file shows `in production`. The startup process may have begun to wait for WAL just before the request, for
    /// up to `wal_retrieve_retry_interval` (5 s by default), and checks for the request only afterwards. A SIGHUP ends that wait. Repeating
    /// the request instead could leave a `promote` file behind.
    async fn wait_for_promotion(&self, process: &Process, limit: Duration, cancel: &Cancel) -> PromoteOutcome {
        let begin = Instant::now();
        let path = self.data_dir();
        let (mut wakeup_at, mut pause, mut wakeups) = (begin + FIRST_WAKEUP, FIRST_WAKEUP, 0_u32);
        let mut ended = std::pin::pin!(process.ended());
        loop {
            if self.is_in_production(&path).await {
                self.state.send_modify(|local| local.role = Role::Primary);
                return PromoteOutcome::Promoted;
            }
            let now = Instant::now();
            if now.duration_since(begin) >= limit {
                return PromoteOutcome::Requested;
            }
            if now >= wakeup_at {
                if wakeups == 0 {
                    tracing::info!("Waking up the startup process of PostgreSQL after the promotion request");
                }
                wakeups += 1;
                self.cached().commit_waiting.expect_reload(now);
                process.signal(Signal::SIGHUP);
                pause = (pause * 4).min(LONGEST_PAUSE);
                wakeup_at = now + pause;
            }
            tokio::select! {
                () = &mut ended => return PromoteOutcome::Failed,
                () = cancel.cancelled() => return PromoteOutcome::Requested,
                () = tokio::time::sleep(polling::pause_after(begin.elapsed())) => {}
            }
        }
    }

    async fn is_in_production(&self, path: &Path) -> bool {
        let path = path.to_owned();
        match blocking(move || ClusterState::peek(&path)).await {
            Some(state) => state == ClusterState::InProduction,
            None => self
                .read_control_data(Deadline::after(PROGRAM_TIMEOUT))
                .await
                .is_ok_and(|data| ClusterState::parse(&data.cluster_state) == ClusterState::InProduction),
        }
    }

    pub(crate) async fn resume_wal_replay(&self, deadline: Deadline) {
        tracing::info!("Resuming paused WAL replay for PostgreSQL 14+");
        if let Err(error) = self.heartbeat.query(&self.target(), "SELECT pg_catalog.pg_wal_replay_resume()", deadline).await {
            tracing::warn!("WAL replay could not be resumed: {error}");
        }
    }

    /// Runs CHECKPOINT unless the control file already shows the running primary's timeline. Returns whether it does afterwards.
    pub(crate) async fn checkpoint_after_promotion(&self, cancel: &Cancel) -> bool {
        if self.control_file_is_current().await {
            return true;
        }
        let forever = Deadline::after(Duration::from_secs(365 * 86_400));
        let checkpoint = async {
            let mut connection = self.separate_session(Work::Long, forever).await?;
            connection.checkpoint(forever).await
        };
        let result = tokio::select! {
            result = checkpoint => result,
            () = cancel.cancelled() => return false,
        };
        if let Err(error) = result {
            tracing::error!("Exception during CHECKPOINT: {error}");
        }
        self.control_file_is_current().await
    }

    async fn control_file_is_current(&self) -> bool {
        let deadline = Deadline::after(PROGRAM_TIMEOUT);
        let Ok((monitor, _)) = self.query_monitor(false, deadline).await else { return false };
        let Ok(data) = self.read_control_data(deadline).await else { return false };
        matches!(monitor, Monitor::Primary(primary) if data.checkpoint_timeline == Some(primary.timeline))
    }

    /// Sends SIGHUP, which reloads the configuration and wakes waiting processes. Runs no callback.
    pub(crate) async fn signal_reload(&self) -> bool {
        let Some(process) = self.postmaster().await.filter(|process| !process.single_user) else { return false };
        self.prepare_for_reload().await;
        process.signal(Signal::SIGHUP) == Signalled::Yes
    }

    /// Reloads the server's configuration, and calls `on_reload` if `callback` is set.
    pub(crate) async fn reload_server(&self, callback: bool) -> bool {
        let done = self.signal_reload().await;
        if done && callback {
            self.notify(CallbackEvent::Reload);
        }
        done
    }
}

fn create_promote_file(path: &Path) -> io::Result<()> {
    use std::os::unix::fs::PermissionsExt;
    let mode = data_dir::file_mode(path).mode();
    OpenOptions::new().create(true).write(true).truncate(true).mode(mode).open(path.join("promote")).map(drop)
}
