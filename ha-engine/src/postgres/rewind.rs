//! `pg_rewind`: making a diverged data directory follow its source again.

use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::{HistoryLine, Lsn, Timeline};

use super::connection::{Connection, NEUTRAL_OPTIONS, PATIENT_OPTIONS, SHORT_OPTIONS};
use super::control::{ClusterState, ReadError};
use super::external::missing_segment;
use super::runner::{Finished, Program, RunError};
use super::walsender::{Walsender, WalsenderError};
use super::{LocalPostgres, PROGRAM, blocking, history, processes, rewind_mark, shown};
use crate::cancel::Cancel;
use crate::decide::observation::Upstream;
use crate::ports::{RewindOutcome, StopHook, StopMode, StopOutcome, StopRequest};

/// Bound of a small question to the source.
const QUESTION: Duration = Duration::from_secs(6);

/// How long `pg_rewind` may neither read nor write anything: a source that has gone silent must not keep the node for ever.
const PATIENCE: Duration = Duration::from_secs(15 * 60);

/// How running `pg_rewind` ended.
enum Attempt {
    Done,
    Cancelled,
    Failed {
        /// It may have changed something.
        begun: bool,
    },
}

impl LocalPostgres {
    pub(super) async fn rewind_to(&self, source: &Upstream, source_checkpointed: bool, cancel: &Cancel) -> RewindOutcome {
        let not_yet = |reason: String| RewindOutcome::NotYet(reason);
        if !self.stop_for_rewind().await {
            let reason = "Can not run pg_rewind because postgres is still running";
            tracing::warn!("{reason}");
            return not_yet(reason.to_owned());
        }
        let (path, programs) = (self.data_dir(), [self.program("pg_rewind")]);
        // A former engine of this very process may have left it running.
        if !blocking(move || processes::working_on(&path, &programs)).await.is_empty() {
            return not_yet("another pg_rewind works on the data directory".to_owned());
        }
        let half_rewound = self.is_half_rewound().await;
        if half_rewound && self.has_new_control_file().await {
            tracing::error!("Can not run pg_rewind again: the machine went down before what it had written was on disk");
            return RewindOutcome::Failed;
        }
        // Half of a file, as it may lie there now, is nothing for the archive.
        if !half_rewound {
            self.archive_ready_wal(cancel).await;
        }
        if cancel.is_cancelled() {
            return not_yet("cancelled".to_owned());
        }
        if let Err(reason) = self.check_source(source, source_checkpointed, cancel).await {
            return not_yet(reason);
        }
        let Some(timelines) = self.timelines_of(source).await else {
            return not_yet(format!("{} does not tell its history", source.name));
        };
        if half_rewound && !self.was_rewound_to(&timelines).await {
            tracing::error!("Can not run pg_rewind again: the data have pages of a history that {} does not share", source.name);
            return RewindOutcome::Failed;
        }
        match self.run_rewind(source, &timelines, half_rewound, cancel).await {
            Attempt::Done => RewindOutcome::Done,
            Attempt::Cancelled => not_yet("cancelled".to_owned()),
            Attempt::Failed { begun } if self.is_not_in_recovery(source, Deadline::after(QUESTION)).await => {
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

    /// Whether the control file was read and allows no other attempt. That it could not be read in time says nothing about it.
    async fn control_file_is_damaged(&self) -> bool {
        match self.control.read(self.program("pg_controldata"), &self.data_dir(), Deadline::after(PROGRAM)).await {
            Ok(data) => !data.rewindable,
            Err(error) => matches!(error, ReadError::Rejected(_)),
        }
    }

    /// Whether an interrupted rewind has left the data. For whoever is about to work on them: the mark of a rewind that has ended by
    /// itself is taken away, because the next change of the control file would make it look like an interrupted one.
    pub(super) async fn is_half_rewound(&self) -> bool {
        let path = self.data_dir();
        let half_rewound = blocking(move || rewind_mark::is_half_rewound(&path)).await;
        if !half_rewound {
            self.remove_rewind_mark().await;
        }
        half_rewound
    }

    /// The data are whole: rewound to the end, or others.
    pub(super) async fn remove_rewind_mark(&self) {
        let path = self.data_dir();
        if let Err(error) = blocking(move || rewind_mark::remove(&path)).await {
            tracing::error!("the mark of a rewind could not be removed, and PostgreSQL may not be started because of it: {error}");
        }
    }

    async fn put_rewind_mark(&self, timelines: &[String]) {
        let (path, source) = (self.data_dir(), timelines.last().cloned().unwrap_or_default());
        if let Err(error) = blocking(move || rewind_mark::put(&path, &source)).await {
            // Without a rewind the node would never come back.
            tracing::warn!("there is no room for a file beside the data directory, so nobody would know of an interrupted rewind: {error}");
        }
    }

    /// The timelines that the source has been on, each with where it began; nothing if it cannot be asked now.
    async fn timelines_of(&self, source: &Upstream) -> Option<Vec<String>> {
        let target = self.upstream_target(source, &self.settings().postgresql.authentication.replication).writable();
        let deadline = Deadline::after(QUESTION);
        let ask = async {
            let mut walsender = Walsender::open(&target, deadline).await?;
            let timeline = walsender.identify(deadline).await?.timeline;
            // The first one has no history.
            let history = if timeline > Timeline(1) { walsender.history(timeline, deadline).await? } else { None };
            Ok::<_, WalsenderError>((timeline, history.unwrap_or_default()))
        };
        match ask.await {
            Ok((timeline, history)) => Some(timelines(timeline, &history::parse(&history))),
            Err(error) => {
                tracing::error!("Exception when working with primary via replication connection: {}", dcs_core::chain(&error));
                None
            }
        }
    }

    /// Whether the history that an interrupted rewind has taken pages from is a part of this one. Pages of another would be taken for good.
    async fn was_rewound_to(&self, timelines: &[String]) -> bool {
        let path = self.data_dir();
        blocking(move || rewind_mark::source(&path)).await.is_some_and(|source| timelines.contains(&source))
    }

    /// Whether `pg_rewind` has written its last file. Another attempt would take the data for a part of the source's history, and leave
    /// them as they are.
    async fn has_new_control_file(&self) -> bool {
        let path = self.data_dir();
        blocking(move || ClusterState::peek(&path)).await == Some(ClusterState::InArchiveRecovery)
    }

    async fn stop_for_rewind(&self) -> bool {
        if self.postmaster().await.is_none() {
            return true;
        }
        let request =
            StopRequest { mode: StopMode::Fast, checkpoint_first: false, hook: StopHook::Run, timeout: None, part_of_restart: false };
        matches!(self.stop_server(request, None).await, StopOutcome::Stopped(_))
    }

    /// Whether the source is a primary whose control file already has its timeline: `pg_rewind` would take an older one for
    /// the truth. The reason if not.
    async fn check_source(&self, source: &Upstream, checkpointed: bool, cancel: &Cancel) -> Result<(), String> {
        if checkpointed && !self.is_not_in_recovery(source, Deadline::after(QUESTION)).await {
            return Err(format!("{} is not accessible or not a primary", source.name));
        }
        if !checkpointed && !source.remote {
            let reason = format!("Waiting for checkpoint on {} before rewind", source.name);
            tracing::info!("{reason}");
            return Err(reason);
        }
        let settings = self.settings();
        let authentication = &settings.postgresql.authentication;
        // A superuser may run the checkpoint. Another user can only look whether there was one. What a member key says of that
        // is looked after as well: it may be from before a power failure, and the leader was promoted again since.
        let runs_it = !checkpointed && authentication.rewind() == &authentication.superuser;
        let checked = if runs_it { self.checkpoint_on(source, cancel).await } else { self.has_checkpoint(source).await };
        checked.map_err(|reason| {
            tracing::warn!("Can not use {} for rewind: {reason}", source.name);
            format!("Can not use {} for rewind: {reason}", source.name)
        })
    }

    /// Takes as long as the source needs to write what it has in memory.
    async fn checkpoint_on(&self, source: &Upstream, cancel: &Cancel) -> Result<(), &'static str> {
        let run = async {
            let deadline = Deadline::after(Duration::from_secs(86_400));
            let mut connection = Connection::open(&self.leader_target(source), "Patroni", PATIENT_OPTIONS, deadline).await?;
            let rows = connection.query("SELECT pg_catalog.pg_is_in_recovery()", deadline).await?;
            if rows.first().is_none_or(|row| row.flag(0)) {
                return Ok(false);
            }
            connection.query("CHECKPOINT", deadline).await.map(|_| true)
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
        let deadline = Deadline::after(QUESTION);
        let ask = async {
            let mut connection = Connection::open(&self.leader_target(source), "Patroni", SHORT_OPTIONS, deadline).await?;
            connection.query(sql, deadline).await
        };
        match ask.await {
            Ok(rows) if rows.first().is_some_and(|row| row.flag(0)) => Ok(()),
            Ok(_) => Err("leader has not run a checkpoint yet"),
            Err(error) => {
                tracing::error!("Exception when working with leader: {error}");
                Err("not accessible or not healthy")
            }
        }
    }

    /// Runs `pg_rewind`, fetching WAL that it misses and cannot fetch itself. `half_rewound`: an earlier attempt has changed the data already.
    async fn run_rewind(&self, source: &Upstream, timelines: &[String], half_rewound: bool, cancel: &Cancel) -> Attempt {
        let settings = self.settings();
        let settings = &settings.postgresql;
        let major = self.major().await.unwrap_or_default();
        let conninfo = super::conninfo::ConnInfo::for_upstream(source, settings.authentication.rewind(), &settings.database)
            .with("target_session_attrs", "read-write");
        let handover = self.hand_over(conninfo, major).await;
        tracing::info!("running pg_rewind from {}", handover.connstring);

        let restore_command = self.configured_value("restore_command").await.filter(|command| !command.is_empty());
        // Before 15 it looked for the configuration in the data directory only.
        let restores_itself =
            restore_command.is_some() && (major >= 150_000 || (major >= 130_000 && settings.config_dir == settings.data_dir));
        let mut program = Program::new(self.program("pg_rewind"));
        if restores_itself {
            program = program.arg("--restore-target-wal");
            if major >= 150_000 && settings.config_dir != settings.data_dir {
                program = program.arg(format!("--config-file={}", shown(&self.paths().postgresql_conf)));
            }
        }
        let program = program
            .arg("-D")
            .arg(&settings.data_dir)
            .args(["--source-server", &handover.connstring])
            .in_english()
            .patience(PATIENCE)
            .env("PGOPTIONS", format!("{NEUTRAL_OPTIONS} -c statement_timeout=0"));
        let program = handover.give_to(program).outliving();
        if cancel.is_cancelled() {
            return Attempt::Cancelled;
        }
        let cancel = &cancel.outright();
        let mut begun = false;
        let mut fetched = std::collections::BTreeSet::new();
        loop {
            self.put_rewind_mark(timelines).await;
            let done = match program.run(cancel, None).await {
                Ok(done) => done,
                Err(error) => {
                    tracing::info!("pg_rewind exit code=None");
                    tracing::error!("{}", dcs_core::chain(&error));
                    if cancel.is_cancelled() {
                        return Attempt::Cancelled;
                    }
                    // A program that is not there, while its package is replaced for example, has changed nothing.
                    begun |= !matches!(&error, RunError::Io { source, .. } if source.kind() == std::io::ErrorKind::NotFound);
                    if !(half_rewound || begun) {
                        self.remove_rewind_mark().await;
                    }
                    return Attempt::Failed { begun };
                }
            };
            tracing::info!("pg_rewind exit code={}", done.code());
            tracing::info!(" stdout={}", done.stdout);
            tracing::info!(" stderr={}", done.stderr);
            begun |= has_begun(&done);
            if done.success() || !(half_rewound || begun) {
                self.remove_rewind_mark().await;
            }
            if done.success() {
                return Attempt::Done;
            }
            let (Some(command), false) = (&restore_command, restores_itself) else { return Attempt::Failed { begun } };
            let Some(missing) = missing_segment(&done.stderr).or_else(|| missing_segment(&done.stdout)) else {
                return Attempt::Failed { begun };
            };
            // A segment that was fetched and is still missed would be fetched for ever.
            if !fetched.insert(missing.clone()) || !self.restore_segment(command, &missing, cancel).await {
                tracing::info!("Failed to fetch WAL segment {missing} required for pg_rewind");
                return Attempt::Failed { begun };
            }
        }
    }
}

/// The timelines of a history that has led to `current`, each with where it began: a number alone may have been given twice.
fn timelines(current: Timeline, history: &[HistoryLine]) -> Vec<String> {
    let begins = std::iter::once(Lsn::ZERO).chain(history.iter().map(|line| line.lsn));
    let numbers = history.iter().map(|line| line.timeline).chain([current.0]);
    numbers.zip(begins).map(|(number, begin)| format!("{number} {begin}")).collect()
}

/// Whether `pg_rewind` came so far that it may have changed something: it says from where it rewinds, reads both directories, and begins.
fn has_begun(done: &Finished) -> bool {
    [&done.stdout, &done.stderr].iter().any(|said| said.contains("rewinding from last common checkpoint"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_history_is_a_part_of_those_that_go_on_from_it() {
        let line = |timeline, lsn| HistoryLine { timeline, lsn: Lsn(lsn), reason: String::new(), timestamp: None, new_leader: None };
        let second = timelines(Timeline(2), &[line(1, 0x100)]);
        assert_eq!(second, ["1 0/0", "2 0/100"]);
        let third = timelines(Timeline(3), &[line(1, 0x100), line(2, 0x200)]);
        assert!(third.contains(&second[1]) && !second.contains(&third[2]));
        assert!(!timelines(Timeline(2), &[line(1, 0x180)]).contains(&second[1]), "another timeline of this number");
    }
}
