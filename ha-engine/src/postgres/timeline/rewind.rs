//! Runs `pg_rewind`, so that a diverged data directory can follow its source again.

use std::path::{Path, PathBuf};
use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::{HistoryLine, Timeline};

use super::history;
use super::lineage::Lineage;
use crate::cancel::Cancel;
use crate::postgres::client::connection::{NEUTRAL_OPTIONS, NO_TIMEOUT_OPTIONS, SHORT_OPTIONS};
use crate::postgres::client::conninfo::with_keepalives;
use crate::postgres::client::walsender::{Walsender, WalsenderError};
use crate::postgres::datadir::control::{ClusterState, ReadError};
use crate::postgres::datadir::markers;
use crate::postgres::datadir::{pinned_wal, volumes};
use crate::postgres::process::archive_commands::missing_segment;
use crate::postgres::process::runner::{Program, RunError};
use crate::postgres::process::{options, processes};
use crate::postgres::{LocalPostgres, PROGRAM_TIMEOUT, blocking, path_text};
use crate::types::observation::Upstream;
use crate::types::page_format::PageFormat;
use crate::types::server::{RewindOutcome, StopHook, StopMode, StopOutcome, StopRequest};

/// The timeout for a short query on the source.
const QUERY_TIMEOUT: Duration = Duration::from_secs(6);

/// How long `pg_rewind` may run without any I/O. An unresponsive source must not block the node forever.
const STALL_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// How long the source host may leave packets unacknowledged before the connection fails.
const TCP_TIMEOUT: Duration = Duration::from_secs(30);

/// The minimum free space, in MiB, to start `pg_rewind`. It copies whole WAL segments, and cannot resume after a failed write.
const MIN_FREE_MIB: u64 = 64;

/// The maximum number of retries after a source that still responds has dropped the connection of `pg_rewind`.
const MAX_DISCONNECTS: u32 = 3;

/// The outcome of running `pg_rewind`.
enum Attempt {
    Done,
    Cancelled,
    /// The source was out of connections. Nothing has changed.
    OutOfConnections,
    /// `pg_rewind` lost its connection after it began to write.
    Disconnected,
    Failed {
        /// Whether `pg_rewind` may have changed the data directory.
        begun: bool,
    },
}

impl LocalPostgres {
    pub(crate) async fn rewind_to(&self, source: &Upstream, source_checkpointed: bool, cancel: &Cancel) -> RewindOutcome {
        let not_yet = |reason: String| RewindOutcome::NotYet(reason);
        if !self.stop_for_rewind().await {
            let reason = "Can not run pg_rewind because postgres is still running";
            tracing::warn!("{reason}");
            return not_yet(reason.to_owned());
        }
        let (path, programs) = (self.data_dir(), [self.program("pg_rewind")]);
        // An earlier engine in this process may have left `pg_rewind` running.
        if !blocking(move || processes::working_on(&path, &programs)).await.is_empty() {
            return not_yet("another pg_rewind is running on the data directory".to_owned());
        }
        let half_rewound = self.is_half_rewound().await;
        if half_rewound && self.has_new_control_file().await {
            tracing::error!("Can not run pg_rewind again: the machine went down before what it had written was on disk");
            return RewindOutcome::Failed;
        }
        // After an interrupted rewind, files may be partially written and must not be archived.
        if !half_rewound {
            self.archive_ready_wal(cancel).await;
            self.pin_unarchived_wal().await;
        }
        self.stop_archive_worker().await;
        if cancel.is_cancelled() {
            return not_yet("cancelled".to_owned());
        }
        if let Err(reason) = self.check_source(source, source_checkpointed, cancel).await {
            return not_yet(reason);
        }
        let Some(timelines) = self.timelines_of(source).await else {
            return not_yet(format!("could not read the timeline history of {}", source.name));
        };
        if half_rewound && let Err(outcome) = self.prepare_another_rewind(source, &timelines).await {
            return outcome;
        }
        if self.may_read_files_of(source).await == Some(false) {
            let function = "pg_catalog.pg_read_binary_file(text, bigint, bigint, boolean)";
            tracing::error!("cannot rewind: grant the rewind user EXECUTE on function {function} on {}", source.name);
            return RewindOutcome::Refused(source.name.clone());
        }
        match self.page_format_mismatch(source).await {
            Ok(None) => {}
            Ok(Some(difference)) => {
                tracing::error!("cannot rewind, because this node's pages would be unreadable: {difference}; reinitialize this node");
                return RewindOutcome::Refused(source.name.clone());
            }
            Err(error) => return not_yet(format!("cannot compare the control file with that of {}: {error}", source.name)),
        }
        let path = self.data_dir();
        if let Some(full) = blocking(move || directory_low_on_space(&path, MIN_FREE_MIB)).await {
            tracing::error!(
                "cannot rewind: the volume of {} has less than {MIN_FREE_MIB} MiB available; free some space",
                path_text(&full)
            );
            return RewindOutcome::Refused(source.name.clone());
        }
        if !half_rewound {
            self.cached().rewind_disconnects = 0;
            self.make_rewind_repeatable().await;
        }
        let attempt = self.without_lost_and_found(Vec::new(), self.run_rewind(source, &timelines, half_rewound, cancel)).await;
        let path = self.data_dir();
        if let Err(error) = blocking(move || markers::rewind::clean_up(&path)).await {
            tracing::warn!("cannot remove the WAL that was saved for the rewind: {error}");
        }
        match attempt {
            Attempt::Done => {
                let path = self.data_dir();
                blocking(move || pinned_wal::forget_status(&path)).await;
                RewindOutcome::Done
            }
            Attempt::Cancelled => not_yet("cancelled".to_owned()),
            Attempt::OutOfConnections => not_yet(format!("{} has no free connection for pg_rewind", source.name)),
            Attempt::Disconnected => {
                let is_healthy = self.is_not_in_recovery(source, Deadline::after(QUERY_TIMEOUT)).await;
                self.cached().rewind_disconnects += u32::from(is_healthy);
                if self.cached().rewind_disconnects > MAX_DISCONNECTS {
                    tracing::error!("Failed to rewind from healthy primary: {}", source.name);
                    return RewindOutcome::Failed;
                }
                not_yet(format!("pg_rewind has lost its connection to {}, and will be repeated", source.name))
            }
            Attempt::Failed { begun } if self.is_not_in_recovery(source, Deadline::after(QUERY_TIMEOUT)).await => {
                tracing::error!("Failed to rewind from healthy primary: {}", source.name);
                if begun { RewindOutcome::Failed } else { RewindOutcome::Refused(source.name.clone()) }
            }
            Attempt::Failed { .. } => {
                let reason = format!("Failed to rewind because primary {} become unreachable", source.name);
                tracing::warn!("{reason}");
                // The attempt may have damaged the control file: then no other attempt can succeed.
                if self.control_file_is_damaged().await { RewindOutcome::Failed } else { not_yet(reason) }
            }
        }
    }

    /// Whether the rewind user may call the function that `pg_rewind` first needs after it has begun to write.
    async fn may_read_files_of(&self, source: &Upstream) -> Option<bool> {
        let sql = "SELECT pg_catalog.has_function_privilege('pg_catalog.pg_read_binary_file(text, bigint, bigint, boolean)', 'EXECUTE')";
        let deadline = Deadline::after(QUERY_TIMEOUT);
        let mut connection = self.connect_to_leader(source, SHORT_OPTIONS, deadline).await.ok()?;
        Some(connection.query(sql, deadline).await.ok()?.first()?.flag(0))
    }

    /// Returns the difference between the page formats of this node and `source` that rules out a rewind, if any. `pg_rewind` installs the
    /// source's control file without checking that it matches the remaining local pages.
    async fn page_format_mismatch(&self, source: &Upstream) -> anyhow::Result<Option<String>> {
        let own = match self.control.read(self.program("pg_controldata"), &self.data_dir(), Deadline::after(PROGRAM_TIMEOUT)).await {
            // `pg_rewind` fails on an invalid control file too.
            Err(ReadError::Rejected(_)) => return Ok(None),
            control => PageFormat::of_control(&control?),
        };
        let deadline = Deadline::after(QUERY_TIMEOUT);
        let mut connection = self.connect_to_leader(source, SHORT_OPTIONS, deadline).await?;
        Ok(own.rewind_obstacle(&connection.page_format(deadline).await?, source.name.as_str()))
    }

    /// Whether the control file was read and rules out another attempt. A read timeout is no evidence of damage.
    pub(super) async fn control_file_is_damaged(&self) -> bool {
        match self.control.read(self.program("pg_controldata"), &self.data_dir(), Deadline::after(PROGRAM_TIMEOUT)).await {
            Ok(data) => !data.rewindable,
            Err(error) => matches!(error, ReadError::Rejected(_)),
        }
    }

    /// Whether an interrupted rewind has left the data partially rewound. Call it before changing the data: it removes the marker of a
    /// rewind that finished unsupervised, which would look interrupted after the next change to the control file.
    pub(crate) async fn is_half_rewound(&self) -> bool {
        let path = self.data_dir();
        let half_rewound = blocking(move || markers::rewind::is_half_rewound(&path)).await;
        if !half_rewound {
            self.remove_rewind_marker().await;
        }
        half_rewound
    }

    /// Removes the marker once the data is fully rewound or replaced.
    pub(crate) async fn remove_rewind_marker(&self) {
        self.remove_marker_with(markers::rewind::remove).await;
    }

    async fn remove_marker_with(&self, remove: fn(&Path) -> std::io::Result<()>) {
        let path = self.data_dir();
        if let Err(error) = blocking(move || remove(&path)).await {
            tracing::error!("could not remove the rewind marker, which may prevent PostgreSQL from starting: {error}");
        }
    }

    async fn write_rewind_marker(&self, timelines: &[String]) {
        let (path, source) = (self.data_dir(), timelines.last().cloned().unwrap_or_default());
        if let Err(error) = blocking(move || markers::rewind::write(&path, &source)).await {
            // Continue without the marker: the node cannot rejoin without a rewind.
            tracing::warn!("cannot create the rewind marker beside the data directory: {error}; an interrupted rewind will go undetected");
        }
    }

    /// Returns the source's timelines with their start positions, or `None` if the source cannot be queried.
    async fn timelines_of(&self, source: &Upstream) -> Option<Vec<String>> {
        let target = self.upstream_target(source, &self.settings().postgresql.authentication.replication).writable();
        let deadline = Deadline::after(QUERY_TIMEOUT);
        let request = async {
            let mut walsender = Walsender::open(&target, deadline).await?;
            let timeline = walsender.identify(deadline).await?.timeline;
            // The first timeline has no history file.
            let history = if timeline > Timeline(1) { walsender.history(timeline, deadline).await? } else { None };
            Ok::<_, WalsenderError>((timeline, history.unwrap_or_default()))
        };
        match request.await {
            Ok((timeline, history)) => Some(timelines(timeline, &history::parse(&history))),
            Err(error) => {
                tracing::error!("Exception when working with primary via replication connection: {}", dcs_core::chain(&error));
                None
            }
        }
    }

    /// Whether `pg_rewind` has written the control file, its last file. Another attempt would treat the data as part of the source's
    /// history, and leave it unchanged.
    async fn has_new_control_file(&self) -> bool {
        let path = self.data_dir();
        blocking(move || ClusterState::peek(&path)).await == Some(ClusterState::InArchiveRecovery)
    }

    async fn stop_for_rewind(&self) -> bool {
        if self.postmaster().await.is_none() {
            return true;
        }
        let request = StopRequest {
            mode: StopMode::Fast,
            checkpoint_first: false,
            hook: StopHook::Run,
            timeout: None,
            part_of_restart: false,
            flush_commits: false,
        };
        matches!(self.stop_server(request, None).await, StopOutcome::Stopped(_))
    }

    /// Checks that the source is a primary whose control file already has its timeline, because `pg_rewind` trusts the control file.
    async fn check_source(&self, source: &Upstream, checkpointed: bool, cancel: &Cancel) -> Result<(), String> {
        if checkpointed && !self.is_not_in_recovery(source, Deadline::after(QUERY_TIMEOUT)).await {
            return Err(format!("{} is not accessible or not a primary", source.name));
        }
        if !checkpointed && !source.remote {
            let reason = format!("Waiting for checkpoint on {} before rewind", source.name);
            tracing::info!("{reason}");
            return Err(reason);
        }
        let settings = self.settings();
        let authentication = &settings.postgresql.authentication;
        // A superuser can run the checkpoint; other users can only check for one. Verify the member key's claim too: it may predate a power
        // failure and another promotion.
        let runs_checkpoint = !checkpointed && authentication.rewind() == &authentication.superuser;
        let checked = if runs_checkpoint { self.checkpoint_on(source, cancel).await } else { self.has_checkpoint(source).await };
        checked.map_err(|reason| {
            tracing::warn!("Can not use {} for rewind: {reason}", source.name);
            format!("Can not use {} for rewind: {reason}", source.name)
        })
    }

    /// Runs CHECKPOINT on the source without a time limit.
    async fn checkpoint_on(&self, source: &Upstream, cancel: &Cancel) -> Result<(), &'static str> {
        let run = async {
            let deadline = Deadline::after(Duration::from_secs(86_400));
            let mut connection = self.connect_to_leader(source, NO_TIMEOUT_OPTIONS, deadline).await?;
            let rows = connection.query("SELECT pg_catalog.pg_is_in_recovery()", deadline).await?;
            if rows.first().is_none_or(|row| row.flag(0)) {
                return Ok(false);
            }
            connection.checkpoint(deadline).await.map(|()| true)
        };
        let done = tokio::select! {
            done = run => done,
            () = cancel.cancelled() => return Err("cancelled"),
        };
        match done {
            Ok(true) => Ok(()),
            Ok(false) => Err("is_in_recovery=true"),
            Err(error) => {
                tracing::error!("Exception during CHECKPOINT: {error}");
                Err("not accessible or not healthy")
            }
        }
    }

    async fn has_checkpoint(&self, source: &Upstream) -> Result<(), &'static str> {
        let sql = "SELECT NOT pg_catalog.pg_is_in_recovery() AND pg_catalog.substr(pg_catalog.pg_walfile_name(\
             pg_catalog.pg_current_wal_lsn()), 1, 8) = pg_catalog.lpad(pg_catalog.upper(pg_catalog.to_hex(timeline_id)), 8, '0') \
             FROM pg_catalog.pg_control_checkpoint()";
        let deadline = Deadline::after(QUERY_TIMEOUT);
        let request = async {
            let mut connection = self.connect_to_leader(source, SHORT_OPTIONS, deadline).await?;
            connection.query(sql, deadline).await
        };
        match request.await {
            Ok(rows) if rows.first().is_some_and(|row| row.flag(0)) => Ok(()),
            Ok(_) => Err("leader has not run a checkpoint yet"),
            Err(error) => {
                tracing::error!("Exception when working with leader: {error}");
                Err("not accessible or not healthy")
            }
        }
    }

    /// Returns the restore commands that may provide this node's WAL. Writes the first to `postgresql.conf`, where `pg_rewind` looks for
    /// it: a former primary has none there.
    async fn restore_commands_for_rewind(&self) -> Vec<String> {
        let mut commands = self.restore_commands();
        if let Some(command) = commands.first() {
            self.vet(&self.settings()).await;
            self.cached().recovery.get_or_insert_default().settings.insert("restore_command".to_owned(), command.clone());
            if let Err(error) = self.write_postgresql_conf(None).await {
                tracing::warn!("pg_rewind may run without a restore_command: postgresql.conf could not be written: {error}");
            }
        }
        let configured = self.configured_value("restore_command").await.filter(|command| !command.is_empty());
        commands.retain(|command| self.cached().substitute_for("restore_command", command).is_none());
        commands.splice(..0, configured);
        commands.dedup();
        commands
    }

    async fn restore_with_any(&self, commands: &[String], segment: &str, cancel: &Cancel) -> bool {
        for command in commands {
            if self.restore_segment(command, segment, cancel).await {
                return true;
            }
        }
        false
    }

    /// Runs `pg_rewind`, and restores any missing WAL that it cannot fetch itself. `half_rewound` means that an earlier attempt has already
    /// changed the data.
    async fn run_rewind(&self, source: &Upstream, timelines: &[String], half_rewound: bool, cancel: &Cancel) -> Attempt {
        let settings = self.settings();
        let settings = &settings.postgresql;
        let major = self.major().await.unwrap_or_default();
        let credentials = self.rewind_credentials(source, Deadline::after(QUERY_TIMEOUT)).await;
        let conninfo = crate::postgres::client::conninfo::ConnInfo::for_upstream(source, &credentials, &settings.database)
            .with("target_session_attrs", "read-write");
        // This comes first, because a standby's configuration puts the replication user into the password file.
        let mut restore_commands = self.restore_commands_for_rewind().await;
        let libpq = self.libpq_connection(conninfo, major).await;
        tracing::info!("running pg_rewind from {}", libpq.connstring);

        // Before PostgreSQL 15, `pg_rewind` looks for the configuration only in the data directory.
        let restores_itself =
            !restore_commands.is_empty() && (major >= 150_000 || (major >= 130_000 && settings.config_dir == settings.data_dir));
        let mut program = Program::new(self.program("pg_rewind"));
        if restores_itself {
            restore_commands.remove(0);
            program = program.arg("--restore-target-wal");
            if major >= 150_000 && settings.config_dir != settings.data_dir {
                program = program.arg(format!("--config-file={}", path_text(&self.paths().postgresql_conf)));
            }
        }
        let extra = options::rewind(settings.replica_method_sections.get("rewind").unwrap_or(&serde_json::Value::Null));
        extra.errors.iter().for_each(|error| tracing::error!("{error}"));
        let program = program
            .args(&extra.arguments)
            .arg("-D")
            .arg(&settings.data_dir)
            .args(["--source-server", &with_keepalives(&libpq.connstring, TCP_TIMEOUT)])
            .in_english()
            .with_stall_timeout(STALL_TIMEOUT)
            .env("PGOPTIONS", format!("{NEUTRAL_OPTIONS} -c statement_timeout=0"));
        let program = libpq.apply_to(program).outliving();
        if cancel.is_cancelled() {
            return Attempt::Cancelled;
        }
        let cancel = &cancel.outright();
        let mut begun = false;
        let mut fetched = std::collections::BTreeSet::new();
        loop {
            if cancel.is_cancelled() {
                return Attempt::Cancelled;
            }
            self.write_rewind_marker(timelines).await;
            let done = match program.run(cancel, None).await {
                Ok(done) => done,
                Err(error) => {
                    tracing::info!("pg_rewind exit code=None");
                    tracing::error!("{}", dcs_core::chain(&error));
                    if cancel.is_cancelled() {
                        return Attempt::Cancelled;
                    }
                    // A program that could not be started, for example during a package upgrade, has changed nothing.
                    use std::io::ErrorKind::{ExecutableFileBusy, NotFound, OutOfMemory, PermissionDenied, WouldBlock};
                    let not_started = [NotFound, PermissionDenied, ExecutableFileBusy, OutOfMemory, WouldBlock];
                    begun |= !matches!(&error, RunError::Io { source, .. } if not_started.contains(&source.kind()));
                    if !(half_rewound || begun) {
                        self.remove_rewind_marker().await;
                    }
                    return Attempt::Failed { begun };
                }
            };
            tracing::info!("pg_rewind exit code={}", done.code());
            tracing::info!(" stdout={}", done.stdout);
            tracing::info!(" stderr={}", done.stderr);
            begun |= may_have_begun_writing(&done.stdout, &done.stderr, done.code() == 1);
            if done.success() || !(half_rewound || begun) {
                // Another run may follow, so the saved WAL stays.
                self.remove_marker_with(|path| markers::Marker::Rewind.remove(path)).await;
            }
            if done.success() {
                return Attempt::Done;
            }
            if begun && has_lost_connection(&done.stderr) {
                return Attempt::Disconnected;
            }
            if !begun && is_out_of_connections(&done.stderr) {
                return Attempt::OutOfConnections;
            }
            let missing = missing_segment(&done.stderr).or_else(|| missing_segment(&done.stdout));
            let Some(missing) = missing.filter(|_| !restore_commands.is_empty()) else { return Attempt::Failed { begun } };
            // A segment that is still reported missing after a fetch would be fetched forever.
            if !fetched.insert(missing.clone()) || !self.restore_with_any(&restore_commands, &missing, cancel).await {
                tracing::info!("Failed to fetch WAL segment {missing} required for pg_rewind");
                return Attempt::Failed { begun };
            }
        }
    }
}

/// Returns the timelines that lead to `current`, with their start positions, because an ID alone may have been used twice.
fn timelines(current: Timeline, history: &[HistoryLine]) -> Vec<String> {
    Lineage::new(current, history).timelines().iter().map(|(number, begin)| format!("{number} {begin}")).collect()
}

/// Whether `pg_rewind` may have changed the data directory. It prints the common checkpoint, reads both directories and the local WAL, and
/// then begins to write. `exited_with_error` means that it exited by itself, so its last error message is the cause.
fn may_have_begun_writing(stdout: &str, stderr: &str, exited_with_error: bool) -> bool {
    const WHILE_READING: [&str; 7] = [
        "could not fetch file list",
        "could not open directory",
        "could not read directory",
        "could not read symbolic link",
        "could not read WAL record",
        "could not restore file",
        "is of different type in source and target",
    ];
    let reason = stderr.lines().rfind(|line| line.starts_with("pg_rewind: error: ") || line.starts_with("pg_rewind: fatal: "));
    let was_reading = exited_with_error && reason.is_some_and(|line| WHILE_READING.iter().any(|error| line.contains(error)));
    !was_reading && [stdout, stderr].iter().any(|output| output.contains("rewinding from last common checkpoint"))
}

fn is_out_of_connections(stderr: &str) -> bool {
    ["too many clients", "too many connections", "connection slots are reserved"].iter().any(|error| stderr.contains(error))
}

fn has_lost_connection(stderr: &str) -> bool {
    const ERRORS: [&str; 8] = [
        "server closed the connection",
        "terminating connection",
        "could not receive data from server",
        "could not send data to server",
        "no connection to the server",
        "SSL SYSCALL error",
        "SSL error",
        "SSL connection has been closed",
    ];
    ERRORS.iter().any(|error| stderr.contains(error))
}

/// Returns the data or WAL directory whose volume is known to have less than `mebibytes` available. Performs blocking I/O.
fn directory_low_on_space(data_dir: &Path, mebibytes: u64) -> Option<PathBuf> {
    let is_full = |directory: &PathBuf| volumes::space(directory).is_some_and(|volume| volume.available >> 20 < mebibytes);
    [data_dir.to_owned(), data_dir.join("pg_wal")].into_iter().find(is_full)
}

#[cfg(test)]
mod tests {
    use dcs_core::model::Lsn;

    use super::*;

    #[test]
    fn low_space_is_reported_only_when_measured() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(directory_low_on_space(directory.path(), 1), None);
        assert_eq!(directory_low_on_space(directory.path(), u64::MAX).as_deref(), Some(directory.path()));
        assert_eq!(directory_low_on_space(&directory.path().join("missing"), u64::MAX), None);
    }

    #[test]
    fn only_read_phase_errors_prove_data_unchanged() {
        for (errors, exited_with_error, begun) in [
            ("error: could not fetch file list: ERROR:  permission denied for function pg_ls_dir", true, false),
            ("fatal: could not open directory \"d/lost+found\": Permission denied", true, false),
            ("error: could not open file \"x\": No such file\npg_rewind: fatal: could not read WAL record at 0/1", true, false),
            ("error: could not open directory \"x\"", false, true),
            ("error: could not open directory \"x\"\npg_rewind: fatal: could not fsync file \"y\"", true, true),
            ("error: could not write file \"x\": No space left on device", true, true),
        ] {
            let stderr = format!("pg_rewind: rewinding from last common checkpoint at 0/1 on timeline 1\npg_rewind: {errors}\n");
            assert_eq!(may_have_begun_writing("", &stderr, exited_with_error), begun, "{errors}");
        }
    }

    #[test]
    fn descendant_history_contains_ancestor_timelines() {
        let line = |timeline, lsn| HistoryLine { timeline, lsn: Lsn(lsn), reason: String::new(), timestamp: None, new_leader: None };
        let second = timelines(Timeline(2), &[line(1, 0x100)]);
        assert_eq!(second, ["1 0/0", "2 0/100"]);
        let third = timelines(Timeline(3), &[line(1, 0x100), line(2, 0x200)]);
        assert!(third.contains(&second[1]) && !second.contains(&third[2]));
        assert!(!timelines(Timeline(2), &[line(1, 0x180)]).contains(&second[1]), "same ID, but a different start position");
    }
}
