//! Runs operations on the machines of Quorate's simulation. This module is not part of the public API.

mod backups;

use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use async_trait::async_trait;
use dcs_core::Deadline;
use dcs_core::model::Lsn;

use super::cutover::runner::URGENT_POLL;
use super::disk::{Converted, Data, Disk, Ledger, Outcome, Stage, Work};
pub use super::repository::catalogue::simulated::{Content, Origin, SEGMENT_SIZE, Taken};
use super::{Host, Operator};
use crate::admin::upgrade::bundle::digest_of;
use crate::cancel::Cancel;
use crate::driver::handle::EngineHandle;
use crate::postgres::datadir::markers::operation::Move;
use crate::types::operation::request::{Assessment, RecoveryTarget, Request};
use crate::types::operation::{Cutover, Digest, Identity, Restored};
use crate::types::page_format::PageFormat;

/// The content of the bundle that the standbys fetch.
const BUNDLE: &[u8] = b"catalogs";

/// How long a standby waits for the shutdown checkpoint.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub struct ControlFile {
    pub system_id: String,
    pub major: u32,
    pub timeline: u32,
    pub checkpoint: u64,
    pub is_shut_down: bool,
    pub switch_points: Vec<u64>,
}

#[derive(Clone, Copy, Debug)]
pub enum Change {
    /// Builds the next version's data next to the current data.
    StageUpgrade,
    /// Restores a copy of the current data next to it, on a new timeline.
    StageRestore,
    /// Exchanges the current and the staged data.
    Install,
    /// Reverses that exchange, if it has happened.
    Reverse,
    /// Empties the data directory.
    SetAside,
    /// Removes the staged and the replaced data.
    Tidy,
}

/// The files of one simulated node.
#[async_trait]
pub trait Machine: Send + Sync + fmt::Debug {
    fn read_marker(&self) -> Option<String>;
    fn write_marker(&self, text: String);
    fn control_file(&self) -> Option<ControlFile>;
    /// Clears the stopped server's cached state, so that the `Postgres` port derives its role from the data directory again.
    fn forget_data(&self);
    async fn apply(&self, change: Change) -> Result<(), String>;
    /// Takes a backup. Dropping the future kills it.
    async fn back_up(&self) -> Result<Taken, String>;
    /// Returns the timeline of the running primary, and the first segment that may wait for its archiver.
    fn wal_position(&self) -> Option<(Origin, u64)>;
    /// Waits for a response of the repository.
    async fn reach_repository(&self) -> Result<(), String>;
    fn with_repository(&self, access: &mut dyn FnMut(&mut Content));
}

/// Creates a real operator that works on a simulated machine.
pub fn operator(engine: EngineHandle, machine: Arc<dyn Machine>, host: Arc<dyn Host>) -> Operator {
    Operator::with_disk(Arc::new(SimulatedDisk { machine, activity: Mutex::default() }), engine, host)
}

#[derive(Debug)]
struct SimulatedDisk {
    machine: Arc<dyn Machine>,
    activity: Mutex<Option<String>>,
}

impl SimulatedDisk {
    fn activity(&self) -> MutexGuard<'_, Option<String>> {
        self.activity.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn apply(&self, change: Change) -> Result<()> {
        self.machine.apply(change).await.map_err(anyhow::Error::msg)
    }

    fn change(&self, change: impl FnOnce(&mut Ledger)) -> Result<()> {
        let mut ledger = self.ledger();
        change(&mut ledger);
        self.machine.write_marker(serde_json::to_string(&ledger)?);
        Ok(())
    }

    fn record_renames(&self) -> Result<()> {
        let mut stage = self.ledger().stage.context("the operation's marker is missing")?;
        stage.moves = vec![Move { from: "new".into(), to: "data".into(), inode: 1 }];
        self.change(|ledger| ledger.stage = Some(stage))
    }

    fn close_stage(&self, outcome: Outcome) -> Result<()> {
        let closed = self.ledger().stage.map(|stage| Stage { moves: Vec::new(), outcome, ..stage });
        self.change(|ledger| ledger.stage = closed)
    }
}

#[async_trait]
impl Disk for SimulatedDisk {
    fn ledger(&self) -> Ledger {
        self.machine.read_marker().and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default()
    }

    async fn classify(&self, cutover: Option<&Cutover>, _: Work<'_>) -> Result<Data> {
        let Some(own) = self.machine.control_file() else { return Ok(Data::Empty) };
        let Some(cutover) = cutover else { return Ok(Data::Former) };
        let is_current =
            cutover.has_installed(&own.system_id).unwrap_or_else(|| cutover.is_continued_by(own.timeline, Some(&own.switch_points)));
        Ok(if is_current { Data::Current } else { Data::Former })
    }

    async fn stopped_at(&self, _: Work<'_>) -> Result<Identity> {
        let own = self.machine.control_file().context("the data directory has no cluster")?;
        ensure!(own.is_shut_down, "PostgreSQL did not shut down cleanly");
        Ok(Identity { system_id: own.system_id, major: own.major, timeline: own.timeline, checkpoint: own.checkpoint })
    }

    async fn switch_points(&self, _: u32) -> Option<Vec<u64>> {
        Some(self.machine.control_file()?.switch_points)
    }

    async fn begin(&self, id: u64) -> Result<()> {
        ensure!(self.ledger().stage.is_none_or(|stage| stage.moves.is_empty()), "an earlier attempt has not been undone");
        self.clean_up().await?;
        self.change(|ledger| ledger.stage = Some(Stage { id, ..Stage::default() }))
    }

    async fn restore(&self, id: u64, _: &RecoveryTarget, _: Option<Restored>, _: Work<'_>) -> Result<Vec<String>> {
        self.begin(id).await?;
        self.apply(Change::StageRestore).await?;
        Ok(Vec::new())
    }

    async fn rehearse_restore(&self, id: u64, _: Work<'_>) -> Result<Vec<String>> {
        self.begin(id).await?;
        self.apply(Change::StageRestore).await?;
        Ok(Vec::new())
    }

    async fn prepare_conversion(&self, id: u64, _: u32, _: Work<'_>) -> Result<()> {
        self.begin(id).await
    }

    async fn convert(&self, _: &Identity, _: &Cancel) -> Result<Converted> {
        self.record_renames()?;
        self.apply(Change::StageUpgrade).await?;
        Ok(Converted { bundle: digest_of(BUNDLE)?, notes: Vec::new() })
    }

    async fn read_bundle(&self, _: u64, _: u64) -> Result<Vec<u8>> {
        Ok(BUNDLE.to_vec())
    }

    async fn await_replay(&self, shutdown: &Identity, _: &Cancel) {
        let limit = Deadline::after(REPLAY_TIMEOUT);
        while !limit.has_passed() && self.machine.control_file().is_some_and(|own| own.checkpoint != shutdown.checkpoint) {
            tokio::time::sleep(URGENT_POLL).await;
        }
    }

    async fn verify_stop(&self, shutdown: &Identity, work: Work<'_>) -> Result<()> {
        ensure!(self.stopped_at(work).await? == *shutdown, "it did not stop at the primary's shutdown checkpoint");
        Ok(())
    }

    async fn link(&self, shutdown: &Identity, _: u32, _: Digest, work: Work<'_>) -> Result<()> {
        self.verify_stop(shutdown, work).await?;
        self.record_renames()?;
        self.apply(Change::StageUpgrade).await
    }

    async fn install(&self) -> Result<()> {
        self.record_renames()?;
        self.apply(Change::Install).await
    }

    async fn undo(&self, _: Option<&str>, _: Work<'_>) -> Result<()> {
        if self.ledger().stage.is_some_and(|stage| !stage.moves.is_empty()) {
            self.apply(Change::Reverse).await?;
            self.machine.forget_data();
        }
        self.close_stage(Outcome::Undone)
    }

    async fn adopt(&self, cutover: Option<&Cutover>, _: Work<'_>) -> Result<()> {
        self.machine.forget_data();
        self.close_stage(Outcome::Committed)?;
        self.change(|ledger| {
            ledger.parked = false;
            ledger.applied = cutover.map_or(ledger.applied, |cutover| cutover.id);
        })
    }

    async fn park(&self) -> Result<()> {
        self.change(|ledger| ledger.parked = true)
    }

    async fn set_aside(&self, _: u64) -> Result<()> {
        self.apply(Change::SetAside).await
    }

    async fn supersede(&self, id: u64) -> Result<()> {
        self.set_aside(id).await
    }

    async fn clean_up(&self) -> Result<()> {
        self.apply(Change::Tidy).await?;
        self.change(|ledger| ledger.stage = None)
    }

    async fn progress(&self) -> Option<String> {
        self.activity().clone()
    }

    fn set_progress(&self, text: String) {
        *self.activity() = Some(text);
    }

    fn clear_progress(&self) {
        *self.activity() = None;
    }

    // The simulation has no programs, hooks, table files or logical replication.

    async fn page_format(&self, _: Work<'_>) -> Result<PageFormat> {
        Ok(PageFormat::default())
    }

    async fn has_unlogged_tables(&self) -> bool {
        true
    }

    async fn former_data_path(&self, _: u64) -> PathBuf {
        PathBuf::new()
    }

    async fn assess(&self, _: &Request, _: Option<&[String]>, _: Option<u32>, _: Work<'_>) -> Assessment {
        Assessment::default()
    }

    async fn end_rehearsal(&self) -> Result<()> {
        Ok(())
    }

    async fn final_record(&self) -> Option<Lsn> {
        None
    }

    async fn forget_conversion(&self) {}

    async fn await_wal_readers(&self, _: &Cancel) -> Result<()> {
        Ok(())
    }

    async fn await_checkpoint_record(&self, _: Lsn) {}

    async fn await_consumers(&self, _: &Cancel) -> Result<bool> {
        Ok(false)
    }

    async fn write_bundle(&self, _: u64, _: &[u8]) -> Result<()> {
        Ok(())
    }

    async fn changed_tables(&self) -> Result<Option<String>> {
        Ok(None)
    }

    async fn switch_archive(&self, _: u32, _: u32, _: Work<'_>) -> Result<()> {
        Ok(())
    }

    async fn run_hook(&self, _: u32, _: u32, _: Work<'_>) -> Result<()> {
        Ok(())
    }

    async fn kill_leftovers(&self) -> Result<()> {
        Ok(())
    }

    async fn remove_superseded(&self) -> Result<()> {
        Ok(())
    }

    async fn remove_slots(&self) -> Result<()> {
        Ok(())
    }

    async fn present_slots(&self, _: Vec<String>) -> Vec<String> {
        Vec::new()
    }

    async fn disable_subscriptions(&self) -> Option<String> {
        None
    }

    async fn analyze(&self, _: u32) -> Option<String> {
        None
    }
}
