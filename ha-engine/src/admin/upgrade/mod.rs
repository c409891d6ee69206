//! One node's share of a major upgrade.

mod analyze;
pub(super) mod bundle;
mod conversion;
mod counters;
mod indexes;
pub(super) mod rehearsal;
pub(super) mod tables;
mod tools;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use dcs_core::Deadline;
use dcs_core::model::{Lsn, Timeline};

use self::conversion::{Conversion, describe_changes};
use self::indexes::Baseline;
use self::tables::{REWRITTEN_CATALOGS, Snapshot};
use super::archiver;
use super::local::consumers;
use super::local::consumers::{FinalWal, KEEPS_SLOTS, Slot};
use super::local::login::Login;
use super::local::output::listing;
use super::local::progress::Activity;
use super::local::scratch;
use super::local::scratch::POLL_INTERVAL;
use super::local::{swap, tree};
use crate::admin::Node;
use crate::admin::disk::Converted;
use crate::admin::disk::Work;
use crate::cancel::Cancel;
use crate::postgres::client::connection::Connection;
use crate::postgres::datadir::wal;
use crate::postgres::process::runner::Program;
use crate::postgres::{PROGRAM_TIMEOUT, locked};
use crate::stall::Stall;
use crate::types::observation::Monitor;
use crate::types::operation::{Digest, Identity};
use crate::types::page_format::PageFormat;

/// The timeout for `quorate.upgrade_hook`. Clients are held while the hook runs.
const HOOK_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a standby that lacks WAL, or delays its replay, may make no progress before it counts as behind.
const RECEIVE_STALL_TIMEOUT: Duration = Duration::from_secs(3);

/// The stall timeout for a standby that has received all WAL. Replaying a single record, such as `DROP DATABASE`, can take a long time.
const REPLAY_STALL_TIMEOUT: Duration = Duration::from_secs(45);

/// The stall timeout for the replay before clients are held, when a query may still block the replay.
const EARLY_REPLAY_STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Resumes the replay and terminates the sessions that could block it, since the standby is about to stop anyway. Returns whether the
/// standby has an apply delay.
const UNBLOCK_REPLAY: &str = "SELECT current_setting('recovery_min_apply_delay') <> '0', pg_wal_replay_resume(), \
    (SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity \
    WHERE datid IS NOT NULL AND backend_type <> 'walsender' AND application_name NOT LIKE 'Patroni%')";

/// The state that the primary has prepared for `pg_upgrade`.
#[derive(Debug)]
pub(crate) struct Prepared {
    conversion: Conversion,
    rewritten_catalogs: BTreeSet<String>,
    baseline: Baseline,
    /// The logical slots at the shutdown, unless `pg_upgrade` keeps them.
    slots: Vec<Slot>,
    /// A session that keeps the smart shutdown from completing after [`Node::await_consumers`].
    last_session: Option<Connection>,
}

impl Node {
    pub(crate) async fn prepare_conversion(&self, id: u64, to: u32, work: Work<'_>) -> Result<Prepared> {
        let places = self.open_stage(id).await?;
        let old = self.installed(work).await?;
        let new = self.find(to, work).await?;
        let conversion = Conversion::prepare(&self.postgres, [&old, &new], &places.data, &places.work, work.cancel).await?;
        let rewritten_catalogs = BTreeSet::from_iter(Login::of(&self.postgres).names_in_all_databases(REWRITTEN_CATALOGS).await?);
        let baseline = Baseline::of(&self.postgres).await?;
        self.on_disk(|places| tree::sync(&places.work)).await?;
        Ok(Prepared { conversion, rewritten_catalogs, baseline, slots: Vec::new(), last_session: None })
    }

    /// Waits for the archiver and the logical consumers. The conversion would fail for the same reasons, but only after clients were held.
    pub(crate) async fn await_wal_readers(&self, prepared: &Prepared, cancel: &Cancel) -> Result<()> {
        while let Some(files) = self.watch_archiver().await?.into_result()? {
            tracing::info!("waiting for the archiver, which has {files} files left");
        }
        // Even a short backlog can contain a file that takes a long time, or on which the archiver fails.
        if let Some(file) = self.await_archiver(archiver::STALL_TIMEOUT).await? {
            archiver::Backlog::Stalled(file).into_result()?;
        }
        let mut connection = Login::of(&self.postgres).connect(None).await?;
        let mut connected = consumers::slots(&mut connection).await?;
        connected.retain(|slot| slot.is_active);
        // A slot whose consumer has connected since the check must be kept, even if it is briefly disconnected when the primary stops.
        locked(&self.expendable_slots).retain(|name| connected.iter().all(|slot| slot.name != *name));
        let behind = self.with_unread_changes(connected, prepared, &mut connection, cancel).await?;
        let slow = consumers::slow_consumers(&mut connection, behind, &self.progress).await?;
        consumers::ensure_none_late(&self.with_unread_changes(slow, prepared, &mut connection, cancel).await?)
    }

    /// Returns those of `slots` that have unread changes. Positions alone do not show that: some consumers confirm only the changes that
    /// they receive, and so never reach the end of the WAL.
    async fn with_unread_changes(
        &self,
        slots: Vec<Slot>,
        prepared: &Prepared,
        connection: &mut Connection,
        cancel: &Cancel,
    ) -> Result<Vec<Slot>> {
        if slots.is_empty() {
            return Ok(slots);
        }
        let Monitor::Primary(primary) = self.postgres.query_monitor(false, Deadline::after(PROGRAM_TIMEOUT)).await?.0 else {
            bail!("it is no longer the primary");
        };
        let old = &prepared.conversion.old;
        let end = consumers::flushed(connection).await?;
        let segments = self.postgres.segments().await?;
        let wal = FinalWal { programs: &old.programs, directory: &old.data.join("pg_wal"), segments, timeline: primary.timeline.0, end };
        let (_, unread) = consumers::split_by_progress(&slots, wal, &old.scratch, cancel).await;
        Ok(unread)
    }

    pub(crate) async fn await_consumers(&self, prepared: &mut Prepared, cancel: &Cancel) -> Result<bool> {
        if prepared.conversion.old.programs.major() >= KEEPS_SLOTS {
            return Ok(false);
        }
        let mut connection = Login::of(&self.postgres).connect(None).await?;
        prepared.slots = consumers::slots(&mut connection).await?;
        if !prepared.slots.iter().any(|slot| slot.is_active) {
            return Ok(false);
        }
        // Run `before_stop` first, because the hook may need to connect.
        self.postgres.call_before_stop(None).await;
        if let Err(error) = consumers::catch_up(&self.postgres, &mut connection, &mut prepared.slots, &self.progress, cancel).await {
            tracing::warn!("cannot wait for the consumers of the logical slots: {error:#}");
        }
        prepared.last_session = Some(connection);
        Ok(true)
    }

    /// Records that the old data is about to be disabled, and that the tablespaces are about to receive files of the new version.
    async fn begin_linking(&self, from: u32, to: u32) -> Result<()> {
        self.postgres.stop_archive_worker().await;
        let (disabling, volumes) =
            self.on_disk(move |places| places.check_tablespaces(to).and(Ok((places.plan_disable()?, places.volumes())))).await?;
        self.change_stage(|stage| (stage.moves, stage.volumes, stage.versions) = (vec![disabling], volumes, Some((from, to)))).await
    }

    pub(crate) async fn convert(&self, prepared: &Prepared, shutdown: &Identity, cancel: &Cancel) -> Result<Converted> {
        let Conversion { old, new, survey } = &prepared.conversion;
        if let Some(file) = self.on_disk(|places| Ok(wal::ready(&places.data)?)).await?.first().filter(|_| survey.archives) {
            bail!("{file} was not archived before the shutdown; repair `archive_command`");
        }
        let (kept, lost) = self.split_slots(prepared, shutdown, cancel).await?;
        let format = PageFormat::of_control(&old.programs.control(&old.data).await?);
        let from = old.programs.major();
        let catalogs = prepared.rewritten_catalogs.clone();
        self.on_disk(move |places| Snapshot::take(&places.old_tables(&places.volumes(), from), catalogs)?.save(&places.snapshot())).await?;
        self.begin_linking(from, new.programs.major()).await?;
        let report = prepared.conversion.run(&kept, &prepared.baseline, &self.progress, cancel).await?;
        self.verify_tables().await?;
        self.progress.set_text("packing the new files for the standbys");
        let pack = |places: &swap::Places| {
            let digest = bundle::pack(&places.data, &places.new_data(), format, &places.bundle())?;
            places.stage_wal().and(Ok(digest))
        };
        let lost_slots =
            listing("these logical slots had unread changes and are lost; give their consumers a new copy", &consumers::names(&lost));
        let notes = lost_slots.into_iter().chain(report.notes).chain(report.reminder).collect();
        Ok(Converted { bundle: self.on_disk(pack).await?, notes })
    }

    async fn split_slots(&self, prepared: &Prepared, shutdown: &Identity, cancel: &Cancel) -> Result<(Vec<Slot>, Vec<Slot>)> {
        if prepared.slots.is_empty() {
            return Ok(Default::default());
        }
        let old = &prepared.conversion.old;
        let end = self.postgres.shutdown_position_if_clean().await.context("cannot find the end of the WAL")?.checkpoint_end;
        let segments = self.postgres.segments().await?;
        let wal = FinalWal { programs: &old.programs, directory: &old.data.join("pg_wal"), segments, timeline: shutdown.timeline, end };
        let expendable = locked(&self.expendable_slots).clone();
        let (read, unread) = consumers::split_by_progress(&prepared.slots, wal, &old.scratch, cancel).await;
        consumers::ensure_none_late(unread.iter().filter(|slot| slot.is_active || !expendable.contains(&slot.name)))?;
        Ok((read, unread))
    }

    pub(crate) async fn changed_tables(&self) -> Result<Option<String>> {
        let Some(stage) = self.ledger().stage.filter(|stage| !stage.moves.is_empty()) else { return Ok(None) };
        let Some((from, _)) = stage.versions else { return Ok(None) };
        self.on_disk(move |places| {
            // A standby has no snapshot, because it runs no server on its files during the upgrade.
            let Some(snapshot) = Snapshot::load(&places.snapshot())? else { return Ok(None) };
            Ok(describe_changes(&snapshot.changes(&places.old_tables(&stage.volumes, from))?))
        })
        .await
    }

    /// Fails if a standby's table files would no longer match the new data.
    pub(crate) async fn verify_tables(&self) -> Result<()> {
        self.changed_tables().await?.map_or(Ok(()), |changes| bail!(changes))
    }

    pub(crate) async fn await_checkpoint_record(&self, checkpoint: Lsn) {
        let delay = Login::of(&self.postgres).names("SHOW recovery_min_apply_delay").await;
        if !delay.is_ok_and(|delay| delay == ["0"]) {
            return;
        }
        let mut stall = Stall::default();
        while let Ok((Monitor::Standby(standby), _)) = self.postgres.query_monitor(false, Deadline::after(PROGRAM_TIMEOUT)).await {
            if standby.replayed > checkpoint || standby.replay_paused || stall.unchanged_for(standby.replayed) >= EARLY_REPLAY_STALL_TIMEOUT
            {
                return;
            }
            self.show_replay(standby.replayed, checkpoint);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn show_replay(&self, replayed: Lsn, goal: Lsn) {
        self.progress.set_text(format!("replaying the WAL: {} bytes left", goal.saturating_sub(replayed)));
    }

    pub(crate) async fn await_replay(&self, shutdown: &Identity, cancel: &Cancel) {
        let mut reached = (Lsn::ZERO, Lsn::ZERO);
        let mut stall = Deadline::after(RECEIVE_STALL_TIMEOUT);
        while !stall.has_passed() && !cancel.is_cancelled() {
            if let Ok((Monitor::Standby(standby), _)) = self.postgres.query_monitor(false, stall).await {
                if standby.replayed.0 > shutdown.checkpoint {
                    return;
                }
                let unblocked = stall.bound("the standby's sessions", Login::of(&self.postgres).query(None, UNBLOCK_REPLAY)).await;
                let is_delayed = matches!(unblocked, Ok(Ok(rows)) if rows.first().is_some_and(|row| row.flag(0)));
                let received = standby.received;
                if (received, standby.replayed) != reached {
                    reached = (received, standby.replayed);
                    self.show_replay(standby.replayed, Lsn(shutdown.checkpoint));
                    stall = Deadline::after(if received.0 > shutdown.checkpoint && !is_delayed {
                        REPLAY_STALL_TIMEOUT
                    } else {
                        RECEIVE_STALL_TIMEOUT
                    });
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    pub(crate) async fn verify_stop(&self, shutdown: &Identity, work: Work<'_>) -> Result<()> {
        let own = self.stopped_at(work).await?;
        let (found, wanted) = (Lsn(own.checkpoint), Lsn(shutdown.checkpoint));
        ensure!(
            own == *shutdown,
            "it did not stop at the primary's shutdown checkpoint {wanted}, but at {found} on timeline {}",
            own.timeline
        );
        Ok(())
    }

    pub(crate) async fn link(&self, shutdown: &Identity, to: u32, digest: Digest, work: Work<'_>) -> Result<()> {
        self.verify_stop(shutdown, work).await?;
        let format = self.page_format(work).await?;
        self.begin_linking(shutdown.major, to).await?;
        let files = Arc::new(AtomicUsize::new(0));
        self.progress.set(Activity::Linking(Arc::clone(&files)));
        self.on_disk(move |places| {
            swap::apply(&[places.plan_disable()?])?;
            bundle::unpack(&places.data, &places.new_data(), &format, &places.bundle(), &digest, &files)?;
            tree::remove(&places.bundle())?;
            places.stage_wal()
        })
        .await
    }

    pub(crate) async fn page_format(&self, work: Work<'_>) -> Result<PageFormat> {
        Ok(PageFormat::of_control(&self.installed(work).await?.control(&self.postgres.data_dir()).await?))
    }

    pub(crate) async fn switch_archive(&self, from: u32, to: u32, work: Work<'_>) -> Result<()> {
        self.change_stage(|stage| stage.hook_ran = true).await?;
        self.run_hook(from, to, work).await?;
        let history = Timeline(2).history_file();
        for command in self.postgres.restore_commands() {
            let found = self.postgres.fetch_from_archive(&command, &history, work.cancel, PROGRAM_TIMEOUT).await?;
            ensure!(found.is_none(), "`restore_command` still finds the old {history}; `quorate.upgrade_hook` must switch the archive");
        }
        Ok(())
    }

    pub(crate) async fn run_hook(&self, from: u32, to: u32, work: Work<'_>) -> Result<()> {
        let (name, hook) = match (&work.settings.upgrade_hook, &work.settings.repository) {
            (Some(hook), _) => ("`quorate.upgrade_hook`", hook.clone()),
            (None, Some(own)) => ("`pgbackrest stanza-upgrade`", self.pgbackrest(own).await?.command(["--no-online", "stanza-upgrade"])),
            (None, None) => return Ok(()),
        };
        let program = Program::new(&hook.program)
            .args(&hook.arguments)
            .logging_output()
            .env("PGDATA", std::path::absolute(self.postgres.data_dir())?);
        let program = program.env("QUORATE_OLD_VERSION", from.to_string()).env("QUORATE_NEW_VERSION", to.to_string());
        let directory = self.places().await.work;
        let run = scratch::run(&directory, name, program, work.cancel);
        Deadline::after(HOOK_TIMEOUT).bound(name, run).await?.map(drop)
    }
}
