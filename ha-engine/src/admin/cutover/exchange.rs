//! Checks, exchanges and restores the files of the local PostgreSQL. [`Disk`](crate::admin::disk::Disk) documents the steps.

use std::io::Read as _;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use dcs_core::model::Timeline;

use crate::admin::Node;
use crate::admin::disk::{Data, Ledger, Outcome, Stage, Work};
use crate::admin::local::installation::Installation;
use crate::admin::local::swap::{self, Places};
use crate::admin::local::{consumers, scratch, tree};
use crate::admin::restore::{self, replayed_tablespaces};
use crate::ports::postgres::{PostgresData as _, PostgresStatus as _};
use crate::postgres::blocking;
use crate::postgres::datadir::markers::operation::Programs;
use crate::postgres::datadir::{data_dir, volumes};
use crate::postgres::preflight::debian;
use crate::types::operation::request::{Assessment, Request};
use crate::types::operation::{Cutover, Identity};

impl Node {
    pub(crate) async fn classify(&self, cutover: Option<&Cutover>, work: Work<'_>) -> Result<Data> {
        let inspect = |places: &Places| {
            // Every version's control file begins with the system identifier.
            let mut id = [0; 8];
            if !data_dir::lacks_control_file(&places.data) {
                std::fs::File::open(places.data.join("global/pg_control"))?.read_exact(&mut id)?;
            }
            Ok((data_dir::is_empty(&places.data)?, u64::from_ne_bytes(id).to_string()))
        };
        let (is_empty, system_id) = self.on_disk(inspect).await?;
        if is_empty {
            return Ok(Data::Empty);
        }
        let Some(cutover) = cutover else { return Ok(Data::Former) };
        let is_current = match cutover.has_installed(&system_id) {
            Some(is_current) => is_current,
            None => {
                let programs = self.installed(work).await?;
                let own = programs.identity(&programs.control(&self.postgres.data_dir()).await?)?;
                cutover.is_continued_by(own.timeline, self.switch_points(own.timeline).await.as_deref())
            }
        };
        Ok(if is_current { Data::Current } else { Data::Former })
    }

    pub(crate) async fn switch_points(&self, timeline: u32) -> Option<Vec<u64>> {
        let (lines, _) = self.postgres.history_file(Timeline(timeline)).await?;
        Some(lines.iter().map(|line| line.lsn.0).collect())
    }

    pub(crate) async fn assess(
        &self,
        request: &Request,
        members: Option<&[String]>,
        former_major: Option<u32>,
        work: Work<'_>,
    ) -> Assessment {
        let _guard = self.rehearsal.lock().await;
        let checks = async {
            self.clear_rehearsal().await?;
            let renamed = self.postgres.settings().postgresql.bin_name.0.iter().any(|(usual, name)| usual != name);
            ensure!(!renamed, "`postgresql.bin_name` renames PostgreSQL's programs; use the manual procedure");
            self.on_disk(|places| places.check().and(places.check_leftovers())).await?;
            if let Some(major) = former_major {
                self.find(major, work).await?;
            }
            match (request, members) {
                (Request::Upgrade { to, keep }, _) => {
                    let mut found = self.assess_upgrade(*to, members, work).await?;
                    if keep.is_some()
                        && let Err(error) = self.on_disk(restore::check_space).await
                    {
                        found.notes.push(format!("`--go-back` needs room for a second copy on the upgraded members: {error}"));
                    }
                    Ok(found)
                }
                (Request::GoBack {}, Some(_)) => {
                    let note = "the kept member has no `quorate.upgrade_hook`; if there is an archive, switch it back manually";
                    let notes = Vec::from_iter((!work.settings.switches_archive()).then(|| note.to_owned()));
                    self.stopped_at(work).await.map(|_| Assessment { notes, ..Assessment::default() })
                }
                (Request::Restore { target }, Some(members)) => {
                    self.on_disk(restore::check_space).await?;
                    self.assess_restore(target, members, work).await
                }
                (Request::Rehearse {}, Some(_)) => {
                    self.on_disk(restore::check_space).await?;
                    self.check_restore_method(work).await.map(|()| Assessment::default())
                }
                (_, None) => self.on_disk(restore::check_space).await.map(|()| Assessment::default()),
            }
        };
        let found = checks.await;
        self.progress.clear();
        self.clear_rehearsal().await.and(found).unwrap_or_else(|error| Assessment::refusal(format!("{error:#}")))
    }

    pub(crate) async fn end_rehearsal(&self) -> Result<()> {
        let _guard = self.rehearsal.lock().await;
        self.clear_rehearsal().await
    }

    async fn clear_rehearsal(&self) -> Result<()> {
        let directory = self.places().await.rehearsal;
        if tokio::fs::try_exists(&directory).await.unwrap_or_default() {
            scratch::kill_leftovers(&directory, None).await?;
            blocking(move || tree::remove(&directory)).await?;
        }
        Ok(())
    }

    /// Opens the stage of operation `id` with an empty work directory. Any earlier attempt must have been undone.
    pub(in crate::admin) async fn open_stage(&self, id: u64) -> Result<Places> {
        ensure!(self.ledger().stage.is_none_or(|stage| stage.moves.is_empty()), "an earlier attempt has not been undone");
        self.clean_up().await?;
        let volumes = self.on_disk(|places| places.check_leftovers().and(Ok(places.volumes()))).await?;
        self.change(|ledger| ledger.stage = Some(Stage { id, volumes, ..Stage::default() })).await?;
        self.on_disk(|places| {
            tree::remove(&places.work)?;
            tree::create(&places.work).and(Ok(places.clone()))
        })
        .await
    }

    pub(crate) async fn begin(&self, id: u64) -> Result<()> {
        self.open_stage(id).await.map(drop)
    }

    pub(crate) async fn former_data_path(&self, id: u64) -> PathBuf {
        self.places().await.former(id)
    }

    pub(crate) async fn install(&self) -> Result<()> {
        let stage = self.stage()?;
        self.on_disk(move |places| {
            ensure!(places.all_volumes() == stage.volumes.iter().cloned().collect(), "the tablespaces have changed since the restore");
            if stage.versions.is_none() {
                places.hand_over_unarchived_wal()?;
            }
            tree::carry_over(&places.data, &places.new_data())?;
            stage.volumes.iter().chain([&places.work]).try_for_each(|path| tree::sync(path))
        })
        .await?;
        self.exchange(Outcome::Open).await
    }

    pub(in crate::admin) async fn exchange(&self, outcome: Outcome) -> Result<()> {
        ensure!(self.postgres.postmaster().await.is_none(), "another program has started PostgreSQL");
        self.postgres.stop_archive_worker().await;
        let (stage, places) = (self.stage()?, self.places().await);
        let kept = stage.versions.is_none().then(|| places.former(stage.id));
        let former = kept.clone().unwrap_or_else(|| places.old_data());
        let moves = self.on_disk(move |places| places.exchange(&former)).await?;
        self.change_stage(|stage| {
            stage.moves.extend(moves.clone());
            (stage.former, stage.outcome) = (kept, outcome);
        })
        .await?;
        blocking(move || swap::apply(&moves)).await
    }

    pub(crate) async fn set_aside(&self, id: u64) -> Result<()> {
        self.open_stage(id).await?;
        self.on_disk(|places| tree::create(&places.new_data())).await?;
        self.exchange(Outcome::Committed).await
    }

    pub(crate) async fn supersede(&self, id: u64) -> Result<()> {
        if let Err(error) = self.on_disk(restore::check_space).await {
            tracing::warn!("removing the former data before the clone: {error:#}");
            return Ok(self.postgres.remove_data_directory().await?);
        }
        let former = self.former_data_path(id).await;
        self.change(|ledger| ledger.superseded = Some(former)).await?;
        self.set_aside(id).await
    }

    pub(crate) async fn remove_superseded(&self) -> Result<()> {
        let Some(former) = self.ledger().superseded else { return Ok(()) };
        blocking(move || tree::remove(&former)).await?;
        self.change(|ledger| ledger.superseded = None).await
    }

    pub(crate) async fn remove_slots(&self) -> Result<()> {
        self.on_disk(|places| consumers::remove_slots(&places.data).and_then(|()| tree::sync(&places.data))).await
    }

    pub(crate) async fn present_slots(&self, names: Vec<String>) -> Vec<String> {
        let directory = self.postgres.data_dir().join("pg_replslot");
        blocking(move || names.into_iter().filter(|name| directory.join(name).exists()).collect()).await
    }

    pub(crate) async fn kill_leftovers(&self) -> Result<()> {
        let (Some(stage), places) = (self.ledger().stage, self.places().await) else { return Ok(()) };
        // `pg_upgrade` starts a server on the old data.
        scratch::kill_leftovers(&places.work, (!stage.moves.is_empty()).then_some(&*places.data)).await
    }

    pub(crate) async fn undo(&self, system_id: Option<&str>, work: Work<'_>) -> Result<()> {
        let Some(stage) = self.ledger().stage else { return Ok(()) };
        self.kill_leftovers().await?;
        if !stage.moves.is_empty() {
            self.on_disk(move |places| {
                // The step may have failed on a full disk, so free some space for the marker first.
                [places.bundle(), places.new_data().join("pg_wal")].iter().try_for_each(|path| tree::remove(path))?;
                swap::reverse(&stage.moves)
            })
            .await?;
            self.postgres.forget_data().await;
        }
        if let Some((from, to)) = stage.versions.filter(|_| stage.hook_ran)
            && self.stopped_at(work).await.is_ok_and(|own| Some(&*own.system_id) == system_id)
            && let Err(error) = self.run_hook(to, from, work).await
        {
            tracing::error!("cannot switch the archive back to PostgreSQL {from}; do that manually: {error:#}");
        }
        self.change_stage(|stage| (stage.moves, stage.outcome, stage.hook_ran) = (Vec::new(), Outcome::Undone, false)).await
    }

    pub(crate) async fn park(&self) -> Result<()> {
        self.change(|ledger| ledger.parked = true).await
    }

    pub(crate) async fn adopt(&self, cutover: Option<&Cutover>, work: Work<'_>) -> Result<()> {
        let was_parked = self.ledger().parked;
        let mut next = Ledger { parked: false, ..self.ledger() };
        if let Some(&Cutover { id, data: Identity { major, .. }, .. }) = cutover {
            (next.applied, next.programs) = (id, None);
            if Installation::at(self.configured(), major).await.is_none() {
                next.programs = Some(Programs { configured: self.configured(), major, directory: self.find(major, work).await?.directory });
            }
        }
        next.stage.iter_mut().for_each(|stage| (stage.moves, stage.outcome) = (Vec::new(), Outcome::Committed));
        self.change(|ledger| ledger.clone_from(&next)).await?;
        self.postgres.set_clone_urgent(was_parked);
        self.postgres.use_programs(next.programs.filter(|programs| programs.configured == self.configured()));
        if self.postgres.postmaster().await.is_none() {
            self.postgres.forget_data().await;
        }
        if let Some(cutover) = cutover.filter(|cutover| cutover.data.major > cutover.former_major) {
            self.unregister_from_debian(cutover.data.major).await;
        }
        Ok(())
    }

    /// Unregisters the outdated clusters from Debian's tools. `quoratectl check` reports the clusters that remain.
    async fn unregister_from_debian(&self, major: u32) {
        let settings = self.postgres.settings();
        let unregister = move || {
            for cluster in debian::stale_clusters(&settings.postgresql, major) {
                if cluster.is_in_use() {
                    tracing::warn!("{}", cluster.warning());
                } else if let Err(error) = cluster.unregister() {
                    tracing::warn!("cannot unregister the cluster from Debian's tools ({error}): {}", cluster.warning());
                }
            }
        };
        blocking(unregister).await;
    }

    pub(crate) async fn clean_up(&self) -> Result<()> {
        let Some(stage) = self.ledger().stage else { return Ok(()) };
        self.kill_leftovers().await?;
        if stage.outcome == Outcome::Committed && !stage.moves.is_empty() {
            let moves = stage.moves.clone();
            blocking(move || swap::apply(&moves)).await?;
            self.change_stage(|stage| stage.moves.clear()).await?;
        }
        if stage.outcome != Outcome::Committed {
            let staged = stage.volumes.clone();
            self.on_disk(move |places| Ok(replayed_tablespaces::remove(places, &staged)?)).await?;
        }
        let data_dir = self.postgres.data_dir();
        self.on_disk(move |places| places.clean_up(&stage).map(|()| volumes::record(&data_dir))).await?;
        self.change(|ledger| ledger.stage = None).await
    }
}
