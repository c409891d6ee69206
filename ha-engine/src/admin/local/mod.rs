//! What upgrades, restores and backups share on a node: its ledger, its programs, its files and a private server.

pub(super) mod checkpoint;
pub(super) mod consumers;
pub(super) mod installation;
pub(super) mod login;
pub(super) mod output;
pub(super) mod progress;
pub(super) mod room;
pub(super) mod scratch;
pub(super) mod server;
pub(super) mod survey;
pub(super) mod swap;
pub(super) mod tree;

use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use anyhow::{Context as _, Result, ensure};

use self::installation::Installation;
use self::progress::Progress;
use self::swap::Places;
use super::Node;
use super::disk::{Ledger, Stage, Work};
use crate::postgres::datadir::data_dir;
use crate::postgres::datadir::markers::operation::Programs;
use crate::postgres::{LocalPostgres, blocking, locked};
use crate::settings::OperationSettings;
use crate::types::operation::Identity;

impl Node {
    /// Reads the ledger, and makes `postgres` use the programs of the last upgrade.
    pub(crate) async fn open(postgres: Arc<LocalPostgres>, settings: &OperationSettings) -> Result<Self, String> {
        let (data_dir, configured) = (postgres.data_dir(), postgres.settings().postgresql.bin_dir.clone());
        postgres.set_configured_bin_dir(configured.clone());
        let read = move || Ledger::read(&data_dir).map(|ledger| (ledger.programs_for(&data_dir, &configured), ledger));
        let (programs, ledger) = blocking(read).await?;
        let with_configured_dir =
            |old: Programs| Programs { directory: settings.bin_dirs.get(&old.major).cloned().unwrap_or(old.directory), ..old };
        let programs = programs.map(with_configured_dir);
        postgres.use_programs(programs.clone());
        let node = Self {
            postgres,
            ledger: Mutex::new(ledger),
            rehearsal: tokio::sync::Mutex::default(),
            progress: Progress::default(),
            prepared: tokio::sync::Mutex::default(),
            expendable_slots: Mutex::default(),
            backup_output: Arc::default(),
            own_repository: Default::default(),
            last_recovery: Mutex::default(),
        };
        // Programs that were recorded for a different `bin_dir` stay in the ledger, in case the change of that setting is a mistake.
        if node.ledger().programs.is_some_and(|stored| stored.configured == node.configured() && Some(stored) != programs) {
            node.change(|ledger| ledger.programs = programs).await.map_err(|error| format!("{error:#}"))?;
        }
        Ok(node)
    }

    /// Returns the configured `postgresql.bin_dir`.
    pub(super) fn configured(&self) -> PathBuf {
        self.postgres.configured_bin_dir()
    }

    pub(crate) fn ledger(&self) -> Ledger {
        locked(&self.ledger).clone()
    }

    pub(super) async fn change(&self, change: impl FnOnce(&mut Ledger)) -> Result<()> {
        let (mut next, data_dir) = (self.ledger(), self.postgres.data_dir());
        let has_no_stage = next.stage.is_none();
        change(&mut next);
        let (written, next) = blocking(move || (next.write(&data_dir), next)).await;
        match written {
            // Without a stage, a failed write is harmless: the next agent process derives the same state from the store.
            Err(error) if has_no_stage && next.stage.is_none() => tracing::warn!("cannot write {error}"),
            written => written.context("cannot write the operation's marker")?,
        }
        *locked(&self.ledger) = next;
        Ok(())
    }

    pub(super) async fn change_stage(&self, change: impl FnOnce(&mut Stage)) -> Result<()> {
        self.stage()?;
        self.change(|ledger| ledger.stage.as_mut().map_or((), change)).await
    }

    pub(super) fn stage(&self) -> Result<Stage> {
        self.ledger().stage.context("the operation's marker is missing")
    }

    pub(super) async fn places(&self) -> Places {
        let data_dir = self.postgres.data_dir();
        blocking(move || Places::of(&data_dir)).await
    }

    pub(super) async fn on_disk<T: Send + 'static>(&self, work: impl FnOnce(&Places) -> Result<T> + Send + 'static) -> Result<T> {
        let data_dir = self.postgres.data_dir();
        blocking(move || work(&Places::of(&data_dir))).await
    }

    pub(super) async fn find(&self, major: u32, work: Work<'_>) -> Result<Installation> {
        Installation::find(major, work.settings, [self.postgres.settings().postgresql.bin_dir.clone(), self.configured()]).await
    }

    /// Returns the programs with which this node would create a cluster.
    pub(super) async fn configured_programs(&self) -> Result<Installation> {
        let directory = self.postgres.settings().postgresql.bin_dir.clone();
        Installation::of_any_version(directory).await.context("cannot run `postgres`; correct `postgresql.bin_dir`")
    }

    /// Returns the programs that match the version of the current data directory.
    pub(super) async fn installed(&self, work: Work<'_>) -> Result<Installation> {
        let major = self.on_disk(|places| data_dir::major_version(&places.data).context("the data directory has no cluster")).await?;
        self.find(major / 10_000, work).await
    }

    pub(crate) async fn stopped_at(&self, work: Work<'_>) -> Result<Identity> {
        let programs = self.installed(work).await?;
        let control = programs.control(&self.postgres.data_dir()).await?;
        ensure!(control.cluster_state.starts_with("shut down"), "PostgreSQL did not shut down cleanly: it is {}", control.cluster_state);
        programs.identity(&control)
    }
}
