//! An agent's side of upgrades, restores and backups: file operations, the backup command and the `/operation` routes.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use dcs_core::model::{Role, ServerState};
use ha_engine::Cancel;
use ha_engine::admin::simulation::{Change, Content, ControlFile, Machine, Origin, Taken};
use ha_engine::admin::{Host, Operator};
use ha_engine::ports::postgres::*;
use ha_engine::settings::{CommandLine, OperationSettings, Repository};
use serde_json::Value;

use super::local::{LocalServer, QUERY};
use crate::event::Event;
use crate::model::archiver::{SEGMENT_SIZE, number_of};
use crate::model::data::{CHECKPOINT_LENGTH, ControlState, Data};
use crate::model::server::{Phase, Server};
use crate::model::wal::Kind;
use crate::world::backups::Run;
use crate::world::{PeerRequest, PeerResponse, Reply, repository};

/// How long a backup waits for its last segment to be archived (`archive-timeout`).
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(60);

#[async_trait]
impl Machine for LocalServer {
    fn read_marker(&self) -> Option<String> {
        self.inspect(|server, _| server.operation.marker.clone())
    }

    fn write_marker(&self, text: String) {
        self.change(|server, _, _| server.operation.marker = Some(text));
    }

    fn control_file(&self) -> Option<ControlFile> {
        self.inspect(|server, _| server.data.as_ref().map(control_file))
    }

    fn forget_data(&self) {
        if self.inspect(|server, _| server.process.is_some()) {
            return;
        }
        self.enter(ServerState::Stopped);
        match self.inspect(|server, _| server.data.as_ref().map(|data| data.standby)) {
            None => self.set_role(Role::Uninitialized),
            Some(true) => self.set_role(Role::Replica),
            Some(false) if self.local().role == Role::Primary => {}
            Some(false) => self.set_role(Role::Demoted),
        }
    }

    async fn apply(&self, change: Change) -> Result<(), String> {
        let longest = if matches!(change, Change::StageUpgrade | Change::StageRestore) { 15_000 } else { 300 };
        let span =
            self.change(|server, rng, now| server.disk_stalls_until.saturating_sub(now) + Duration::from_millis(rng.u64(20..longest)));
        tokio::time::sleep(span).await;
        self.note(&format!("files: {change:?}"));
        self.change(|server, _, now| apply(server, change, now))
    }

    async fn back_up(&self) -> Result<Taken, String> {
        let (start, started_at) = (self.process(|_, data, _| data.wal.flushed).unwrap_or_default(), self.clock.wall().as_second());
        let run = self.world.lock().begin_backup(self.me);
        let mut command = BackupCommand { server: self, success: None };
        // Some backups outlast the next due time, and some fail.
        let (span, fails) = self.change(|_, rng, _| {
            let longest = if rng.u8(0..8) == 0 { 80_000 } else { 20_000 };
            (Duration::from_millis(rng.u64(500..longest)), rng.u8(0..10) == 0)
        });
        let process = self.process(|process, _, _| process.id);
        let has_stopped = |server: &Server, _| (server.process.as_ref().map(|process| process.id) != process).then_some(());
        if self.until(span, &Cancel::never(), has_stopped).await.is_some() {
            return Err("the server has stopped".to_owned());
        }
        if fails && self.world.lock().has_faults {
            return Err("the repository does not respond".to_owned());
        }
        let (timeline, end) = self.finish_backup().await.ok_or("the backup's WAL was not archived")?;
        command.success = run;
        Ok(Taken { timeline, wal: start..end, time: started_at..self.clock.wall().as_second() })
    }

    fn wal_position(&self) -> Option<(Origin, u64)> {
        self.process(|process, data, _| {
            let responds = process.phase == Phase::Production && process.accepts_queries();
            // Like the real query, this allows for a completed segment that is not marked yet.
            let archived_until = data.archive_status.first_unarchived(&data.wal).min(number_of(data.wal.flushed) - 1);
            responds.then(|| (repository::origin(data), archived_until))
        })?
    }

    async fn reach_repository(&self) -> Result<(), String> {
        tokio::time::sleep(QUERY * 10).await;
        if self.inspect(|server, _| server.faults.cut_from_repository) { Err("the repository does not respond".to_owned()) } else { Ok(()) }
    }

    fn with_repository(&self, access: &mut dyn FnMut(&mut Content)) {
        let mut world = self.world.lock();
        let was_restorable = world.is_restorable(self.me);
        let Some(content) = &mut world.repository else { return };
        let before = content.backups();
        access(content);
        if content.backups() < before {
            world.record(Event::BackupsExpired(self.me));
        }
        if was_restorable && !world.is_restorable(self.me) {
            world.violation(format!("SAF29: {} deletes the last backup that reaches the end of the archive, or its WAL", self.me));
        }
    }
}

impl LocalServer {
    /// Returns the timeline and the position at which a backup ends. With a repository, it completes that segment and waits for the archiver.
    async fn finish_backup(&self) -> Option<(u32, u64)> {
        let (id, timeline, end) = self.process(|process, data, _| (process.id, data.wal.timeline, data.wal.flushed)).unwrap_or_default();
        if !self.archives() {
            return Some((timeline, end));
        }
        self.switch_segment();
        let deadline = tokio::time::Instant::now() + ARCHIVE_TIMEOUT;
        let has_segment = || self.world.lock().repository.as_ref().is_some_and(|content| content.has_segment(timeline, number_of(end)));
        while !has_segment() {
            self.process(|process, _, _| process.id).filter(|running| *running == id)?;
            if tokio::time::Instant::now() >= deadline {
                return None;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Some((timeline, end))
    }

    /// Completes the current segment of a primary.
    pub(super) fn switch_segment(&self) {
        self.change(|server, _, now| {
            if server.is_writable(now)
                && let Some(data) = &mut server.data
            {
                data.wal.append(Kind::Noop, SEGMENT_SIZE - data.wal.end() % SEGMENT_SIZE);
            }
        });
    }
}

/// A running backup command. It ends when this is dropped.
struct BackupCommand<'a> {
    server: &'a LocalServer,
    success: Option<Run>,
}

impl Drop for BackupCommand<'_> {
    fn drop(&mut self) {
        self.server.world.lock().end_backup(self.server.me, self.success);
    }
}

fn control_file(data: &Data) -> ControlFile {
    // A standby's last restartpoint is at the last checkpoint that it has replayed.
    let replayed = data.wal.records.iter().rfind(|record| record.kind == Kind::ShutdownCheckpoint && record.end <= data.wal.replayed);
    ControlFile {
        system_id: data.system_id.to_string(),
        major: data.major,
        timeline: data.wal.timeline,
        checkpoint: replayed.map_or(0, |record| record.end - CHECKPOINT_LENGTH),
        is_shut_down: matches!(data.control.state, ControlState::ShutDown | ControlState::ShutDownInRecovery),
        switch_points: data.wal.history.iter().map(|(_, at)| *at).collect(),
    }
}

fn apply(server: &mut Server, change: Change, now: Duration) -> Result<(), String> {
    let files = &mut server.operation;
    match change {
        Change::StageRestore => files.staged = server.data.as_ref().map(|data| data.restored(now)),
        Change::Tidy => {
            files.staged = None;
            files.replaced = None;
        }
        _ if server.process.is_some() => return Err("PostgreSQL is running".to_owned()),
        Change::StageUpgrade => files.staged = server.data.as_ref().map(Data::upgraded),
        Change::Install => {
            let mut staged = files.staged.take().ok_or("nothing is staged")?;
            staged.names = server.data.as_ref().map(|data| data.names.clone()).unwrap_or_default();
            files.replaced = server.data.replace(staged);
        }
        Change::Reverse => server.data = files.replaced.take().or(server.data.take()),
        Change::SetAside => server.data = None,
    }
    Ok(())
}

#[async_trait]
impl Host for LocalServer {
    fn settings(&self) -> OperationSettings {
        let mut settings = OperationSettings::default();
        settings.backup_command = CommandLine::split("backup").ok().filter(|_| self.takes_backups && !self.archives());
        settings.repository = self.archives().then(|| Repository::new(crate::SCOPE));
        settings
    }

    async fn post(&self, api_url: &str, route: &str, body: &Value, limit: Duration) -> Result<(u16, Bytes), String> {
        let node = crate::node_in(api_url).ok_or("unknown host")?;
        let end = tokio::time::Instant::now() + limit;
        match tokio::time::timeout_at(end, self.world.send_to_peer(self.me, node, PeerRequest::Operation(route.to_owned(), body.clone())))
            .await
        {
            Ok(Ok(Reply::Response(PeerResponse::Operation(Some(body))))) => Ok((200, body.into())),
            Ok(Ok(Reply::Response(_))) => Ok((503, Bytes::new())),
            Ok(Ok(Reply::Refused)) => Err("connection refused".to_owned()),
            Ok(Err(_)) | Err(_) => {
                tokio::time::sleep_until(end).await;
                Err("timed out".to_owned())
            }
        }
    }
}

/// Handles another agent's request. Returns the response body on success.
pub(super) async fn serve(operator: Option<&Operator>, route: &str, body: &Value) -> Option<Vec<u8>> {
    match route {
        "status" => operator?.status().await.ok().map(|_| Vec::new()),
        "progress" => serde_json::to_vec(&operator?.progress().await).ok(),
        "files" => operator?.files(body["token"].as_str()?, body["offset"].as_u64()?).await.ok(),
        _ => None,
    }
}
