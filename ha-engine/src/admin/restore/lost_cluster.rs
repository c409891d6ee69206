//! Recovers the backup of a lost cluster next to an empty data directory.

use std::fs;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use dcs_core::Deadline;
use serde_json::{Map, Value};

use super::abort_if_disk_fills;
use super::recovery::choice::Source;
use super::recovery::{Purpose, Recovery};
use super::replayed_tablespaces;
use super::source;
use crate::admin::Node;
use crate::admin::disk::Work;
use crate::admin::local::login::QUERY_TIMEOUT;
use crate::admin::local::scratch;
use crate::admin::local::scratch::Scratch;
use crate::admin::local::server::Server;
use crate::admin::local::swap::Places;
use crate::admin::local::{consumers, tree};
use crate::admin::repository::saved_config;
use crate::admin::repository::saved_config::Saved;
use crate::admin::until_cancelled;
use crate::postgres::LocalPostgres;
use crate::postgres::datadir::markers::Marker;
use crate::postgres::datadir::{data_dir, volumes};
use crate::postgres::process::runner::Program;
use crate::settings::{EffectiveSettings, RecoverySettings};
use crate::types::operation::request::RecoveryTarget;

/// A function that returns the node's settings under a backup's dynamic configuration, or under the default one for `None`.
pub(crate) type Preview<'a> = &'a (dyn Fn(Option<Map<String, Value>>) -> Result<Arc<EffectiveSettings>> + Sync);

impl Node {
    pub(crate) async fn is_empty(&self) -> Result<bool> {
        // The data of an interrupted operation may have been renamed.
        let has_stage = self.ledger().stage.is_some();
        self.on_disk(move |places| Ok(!has_stage && data_dir::is_empty(&places.data)?)).await
    }

    /// Leaves verified, stopped data for [`Node::install_recovered`]. Returns its dynamic configuration, and notes for the operator.
    pub(crate) async fn recover_lost_cluster(
        &self,
        settings: &RecoverySettings,
        preview: Preview<'_>,
        work: Work<'_>,
    ) -> Result<(Option<Map<String, Value>>, Vec<String>)> {
        if settings.source.is_none() {
            self.discard_recovered().await?;
        }
        let places = self.on_disk(|places| places.check_leftovers().and(tree::create(&places.work)).map(|()| places.clone())).await?;
        let outcome = abort_if_disk_fills(&places, self.recover_into(&places, settings, preview, work)).await;
        self.progress.clear();
        self.remember_attempt(&outcome);
        outcome
    }

    async fn recover_into(
        &self,
        places: &Places,
        settings: &RecoverySettings,
        preview: Preview<'_>,
        work: Work<'_>,
    ) -> Result<(Option<Map<String, Value>>, Vec<String>)> {
        scratch::kill_leftovers(&places.work, None).await?;
        let programs = self.configured_programs().await?;
        // The backup may lack the agent's own superuser, so connect as the bootstrap superuser.
        let bootstrap_superuser = self.postgres.bootstrap_superuser();
        let scratch = Scratch::new(&places.work, bootstrap_superuser.username.as_deref().unwrap_or("postgres")).await?;
        if let Some(command) = &settings.precondition {
            scratch.run("`quorate.recovery.precondition`", Program::new(&command.program).args(&command.arguments), work.cancel).await?;
        }
        let target = settings.target_time.clone().map(RecoveryTarget::Time);
        let lost = until_cancelled(work.cancel, self.open_source(places, settings, programs.major(), work)).await??;
        let provisional = self.postgres_for_recovered_data(places, &*preview(None)?);
        let mut recovery = Recovery {
            purpose: Purpose::NewCluster,
            postgres: &provisional,
            progress: &self.progress,
            work,
            places,
            server: Server::configure(&provisional, &scratch, &programs, &places.new_data()).await?,
            // With archiving on, the node's archiver later receives the history file and the first WAL of the new timeline.
            archives: work.settings.takes_backups(),
            source: Source::Method(&settings.method),
            target: target.as_ref(),
            timeline: settings.timeline,
            end: None,
        };
        if let Some(lost) = &lost {
            recovery.discard_log().await?;
            lost.choose(&mut recovery).await?;
        }
        recovery.run_method().await?;
        let backup = recovery.inspect_backup().await?;
        let control = backup.control.clone();
        let backup_start = backup.start_time()?;

        // Configure the server again, because the replay may need the backup's libraries and limits.
        let cached = self.on_disk(|places| Ok(saved_config::of_backup(&places.new_data()))).await?;
        let postgres = self.postgres_for_recovered_data(places, &*preview(cached.clone())?);
        let server = Server::configure(&postgres, &scratch, &programs, &places.new_data()).await?;
        let mut recovery = Recovery { postgres: &postgres, server, ..recovery };
        let mut recovered = recovery.complete(backup).await?;
        while let Some(earlier) = recovered.timeline_at_target {
            tracing::info!("the former cluster was restored after the target time; recovering again, along timeline {earlier}");
            recovery.discard().await?;
            match &lost {
                Some(lost) => lost.choose_up_to(&mut recovery, earlier).await?,
                None => recovery.timeline = Some(earlier),
            }
            recovered = recovery.run().await?;
        }
        let mut notes = [recovered.notes(), recovery.notes_on_backup()].concat();

        let login = recovery.server.login();
        let document = match Saved::read(&login, &control).await? {
            Some(saved) => Some(saved.or_newer(cached, backup_start)),
            None => cached,
        };
        let (mut connection, deadline) = (login.connect(None).await?, Deadline::after(QUERY_TIMEOUT));
        for superuser in [&bootstrap_superuser, &postgres.settings().postgresql.authentication.superuser] {
            postgres.ensure_role(&mut connection, superuser, "SUPERUSER", deadline).await?;
        }
        // `pg_rewind` needs its privileges in the agent's database.
        let mut connection = login.connect(Some(&postgres.settings().postgresql.database)).await?;
        postgres.ensure_replication_roles(&mut connection, deadline).await?;
        notes.extend(consumers::disable_subscriptions(&login).await?);
        self.progress.set_text("writing the recovered data to disk");
        recovery.server.stop(work.cancel).await?;
        if let Some(lost) = &lost {
            lost.take_over_stanza(&places.new_data()).await?;
        }
        scratch::kill_leftovers(&places.work, None).await?;
        Ok((document, notes))
    }

    /// Returns a `LocalPostgres` that points to the recovered data. It is used only to generate a configuration, and never runs a server.
    fn postgres_for_recovered_data(&self, places: &Places, settings: &EffectiveSettings) -> Arc<LocalPostgres> {
        let mut settings = settings.clone();
        if settings.postgresql.config_dir == settings.postgresql.data_dir {
            settings.postgresql.config_dir = places.new_data();
        }
        settings.postgresql.data_dir = places.new_data();
        LocalPostgres::new(Arc::new(settings), Arc::clone(&self.postgres.clock))
    }

    /// Moves the recovered data into the node's data directory. The engine must be suspended.
    pub(crate) async fn install_recovered(&self) -> Result<()> {
        self.on_disk(|places| {
            let recovered = places.new_data();
            // These markers describe the lost node and its store.
            for marker in [Marker::Store, Marker::Clone, Marker::Promotion] {
                marker.remove(&recovered)?;
            }
            places.returning_volumes().iter().chain([&places.work]).try_for_each(|path| tree::sync(path))?;
            ensure!(data_dir::is_empty(&places.data)?, "{} is no longer empty", places.data.display());
            fs::rename(&recovered, &places.data).with_context(|| {
                format!("cannot replace {}; if it is a mount point, set `postgresql.data_dir` to a subdirectory", places.data.display())
            })?;
            volumes::record(&places.data);
            tree::sync(&places.data)
        })
        .await
    }

    /// Stops the programs of a failed recovery, and keeps its files.
    pub(crate) async fn end_attempt(&self) -> Result<()> {
        scratch::kill_leftovers(&self.places().await.work, None).await
    }

    /// Removes the files that a recovery from a catalogue has kept for its next attempt, if there are any.
    pub(crate) async fn discard_attempt(&self) -> Result<()> {
        let has_attempt = tokio::fs::try_exists(self.places().await.work.join(source::CONFIGURATION)).await.unwrap_or_default();
        if has_attempt && self.ledger().stage.is_none() { self.discard_recovered().await } else { Ok(()) }
    }

    /// Removes the work directory, and the tablespaces of a recovery that was not installed.
    pub(crate) async fn discard_recovered(&self) -> Result<()> {
        scratch::kill_leftovers(&self.places().await.work, None).await?;
        self.on_disk(|places| {
            places.check_leftovers()?;
            replayed_tablespaces::remove(places, &[])?;
            Ok(tree::remove(&places.work)?)
        })
        .await
    }
}
