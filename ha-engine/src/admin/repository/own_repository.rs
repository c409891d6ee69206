//! The node's own repository: its configuration file, the primary's view of it, and the backups that are written to it.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use async_trait::async_trait;
use dcs_core::model::Timeline;

use super::PgBackRest;
use super::catalogue::branch::{Branch, Position};
use super::catalogue::rivals::Ambiguous;
use super::catalogue::{Catalogue, annotation};
use super::port::{Stanza, Tool as _};
use crate::admin::Node;
use crate::admin::local::login::Login;
use crate::admin::local::output::errors_in;
use crate::admin::local::room;
use crate::postgres::datadir::wal;
use crate::postgres::process::archive_worker::{ARCHIVER_ERROR, PUSH_TIMED_OUT};
use crate::postgres::{blocking, locked};
use crate::settings::Repository;
use crate::settings::repository::Server;

/// The agent's in-memory state for its own repository.
#[derive(Debug, Default)]
pub(in crate::admin) struct RepositoryState {
    /// The tool, and the configuration that was last written for it.
    tool: tokio::sync::Mutex<Option<(PgBackRest, String)>>,
    /// The backups that a restore has found to be damaged, and that the repository does not mark as damaged yet.
    damaged: std::sync::Mutex<BTreeSet<String>>,
}

impl Node {
    /// Returns the pgBackRest wrapper for this node's `repository`, after bringing its configuration file up to date.
    pub(in crate::admin) async fn pgbackrest(&self, repository: &Repository) -> Result<PgBackRest> {
        let settings = self.postgres.settings();
        let data_dir = std::path::absolute(&settings.postgresql.data_dir)?;
        self.postgres.set_archive_spool(repository.spool(&data_dir).join("archive").join(&repository.stanza).join("out"));
        let processes = blocking({
            let policy = settings.global.backups();
            move || policy.processes()
        });
        let server = Server { data_dir: &data_dir, port: settings.postgresql.listen.port, processes: processes.await };
        let (file, text) = (repository.file(&data_dir), repository.configuration(server));

        let mut known = self.own_repository.tool.lock().await;
        if let Some((tool, _)) = known.as_ref().filter(|(tool, written)| tool.repository == *repository && *written == text)
            && tokio::fs::metadata(&file).await.is_ok_and(|metadata| metadata.len() > 0)
        {
            return Ok(tool.clone());
        }
        let tool = PgBackRest::configure(repository, file, server).await?;
        *known = Some((tool.clone(), text));
        self.postgres.replace_failing_archive_worker().await;
        Ok(tool)
    }

    /// Returns the catalogue of this node's repository, including the damage that is not recorded there yet.
    pub(in crate::admin) async fn catalogue(&self, tool: &PgBackRest) -> Result<Catalogue> {
        let mut catalogue = tool.catalogue().await?;
        let damaged = self.damaged_backups();
        for backup in catalogue.backups.iter_mut().filter(|backup| damaged.contains(&backup.label)) {
            backup.annotations.insert(annotation::DAMAGED.to_owned(), annotation::YES.to_owned());
        }
        Ok(catalogue)
    }

    pub(in crate::admin) fn note_damage(&self, labels: impl IntoIterator<Item = String>) {
        locked(&self.own_repository.damaged).extend(labels);
    }

    pub(in crate::admin) fn damaged_backups(&self) -> BTreeSet<String> {
        locked(&self.own_repository.damaged).clone()
    }

    /// Returns the primary's position. Call it before reading the catalogue, so that the listing has every segment that counts as archived.
    pub(in crate::admin) async fn wal_position(&self) -> Result<Position> {
        let (timeline, lsn) = self.position().await?;
        let id = Login::of(&self.postgres).names("SELECT system_identifier FROM pg_control_system()").await?.concat();
        let segments = self.postgres.segments().await?;
        let data_dir = self.postgres.data_dir();
        let waiting = blocking(move || wal::ready(&data_dir)).await?;
        // The server marks a segment as ready only after it has flushed it.
        let is_being_written = segments.number(lsn).saturating_sub(1);
        let history = match timeline {
            Timeline(1) => Vec::new(),
            _ => self.postgres.read_history_file(timeline).await.with_context(|| format!("cannot read {}", timeline.history_file()))?.0,
        };
        Ok(Position {
            system_id: id.parse::<i64>()?.cast_unsigned(),
            timeline: timeline.0,
            history,
            segments,
            archived_until: segments.numbers(&waiting).into_iter().fold(is_being_written, u64::min),
        })
    }

    /// Returns the timeline that a recovery of the cluster on the `own` branch would follow.
    pub(in crate::admin) async fn latest_timeline(&self, tool: &PgBackRest, own: &Branch<'_>) -> Result<Result<u32, Ambiguous>> {
        let last_commits = tool.last_commits(own.catalogue.suspects(own.system), &self.places().await.data).await?;
        Ok(own.catalogue.latest_timeline(own.system, &last_commits))
    }

    /// Returns the reason why a database of this size could not be restored next to the current data, if there is one.
    pub(in crate::admin) async fn lack_of_space(&self, bytes: u64) -> Option<String> {
        // A running restore is already using that space.
        if self.ledger().stage.is_some() {
            return None;
        }
        self.on_disk(move |places| room::ensure_room(&places.data, bytes)).await.err().map(|error| error.to_string())
    }

    /// Adds the archiver's error to an archive timeout. With a full or read-only repository, pgBackRest reports only the timeout.
    async fn with_archiver_error(&self, error: anyhow::Error) -> anyhow::Error {
        const ARCHIVE_TIMEOUT: &str = "[082]";
        match tokio::fs::read_to_string(self.postgres.data_dir().join(ARCHIVER_ERROR)).await {
            Ok(output) if error.to_string().contains(ARCHIVE_TIMEOUT) => {
                anyhow::anyhow!("{error} The archiver reports: {}", errors_in(&output))
            }
            _ => error,
        }
    }
}

/// pgBackRest, running on the node that owns the repository.
pub(in crate::admin) struct OwnStanza<'a> {
    pub(in crate::admin) node: &'a Node,
    pub(in crate::admin) tool: PgBackRest,
}

#[async_trait]
impl Stanza for OwnStanza<'_> {
    fn repository(&self) -> &Repository {
        &self.tool.repository
    }

    fn display_command(&self, args: &str) -> String {
        self.tool.display_command(args)
    }

    async fn catalogue(&self) -> Result<Catalogue> {
        self.node.catalogue(&self.tool).await
    }

    async fn latest_timeline(&self, own: &Branch<'_>) -> Result<Result<u32, Ambiguous>> {
        self.node.latest_timeline(&self.tool, own).await
    }

    async fn ensure_writable(&self) -> Result<()> {
        self.tool.ensure_writable().await
    }

    async fn register(&self, action: &str) -> Result<()> {
        self.tool.register(action, &self.node.places().await.data).await
    }

    async fn back_up(&self, is_full: bool, annotations: &[(&str, String)]) -> Result<()> {
        let Self { node, tool } = self;
        let mut options = Vec::from_iter(annotations.iter().map(|(key, value)| format!("--annotation={key}={value}")));
        options.push(if is_full { "--type=full" } else { "--type=diff" }.to_owned());
        // The repository has just responded, so clear the timeout marker. An archiver that still skipped the repository would sleep for
        // as long as the backup waits for its WAL.
        let _ = tokio::fs::remove_file(node.postgres.data_dir().join(PUSH_TIMED_OUT)).await;
        // pgBackRest compares this path with the server's `data_directory`, so use the server's exact spelling.
        let data_dir = Login::of(&node.postgres).names("SHOW data_directory").await?.concat();
        let fixed = ["--repo=1", "--no-expire-auto", "--log-level-console=detail", "backup"].map(str::to_owned);
        let server = [format!("--pg1-path={data_dir}"), format!("--pg1-port={}", node.postgres.target().port)];
        match node.back_up(&tool.command(server.into_iter().chain(options).chain(fixed)), false).await {
            Ok(()) => Ok(()),
            Err(error) => Err(node.with_archiver_error(error).await),
        }
    }

    async fn damaged_files(&self, label: &str) -> Vec<String> {
        self.tool.details(label).await.map(|details| details.damaged_files).unwrap_or_default()
    }

    async fn record_damage(&self) -> Result<()> {
        for label in self.node.damaged_backups() {
            if self.tool.catalogue().await?.backup(&label).is_some() {
                self.tool.annotate(&label, annotation::DAMAGED, annotation::YES).await?;
            }
            locked(&self.node.own_repository.damaged).remove(&label);
        }
        Ok(())
    }

    async fn annotate(&self, label: &str, key: &str, value: &str) -> Result<()> {
        self.tool.annotate(label, key, value).await
    }

    async fn delete(&self, label: &str) -> Result<()> {
        self.tool.delete(label).await
    }

    async fn delete_old_wal(&self, full_count: usize) -> Result<()> {
        self.tool.delete_old_wal(full_count).await
    }
}
