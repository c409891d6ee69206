//! The interface through which an operation works on this node's files.

use std::fmt;
use std::path::PathBuf;

use anyhow::Result;
use async_trait::async_trait;
use dcs_core::model::Lsn;

use crate::cancel::Cancel;
pub(super) use crate::postgres::datadir::markers::operation::{Ledger, Outcome, Stage};
use crate::settings::OperationSettings;
use crate::types::operation::request::{Assessment, RecoveryTarget, Request};
use crate::types::operation::{Cutover, Digest, Identity, Restored};
use crate::types::page_format::PageFormat;

/// The settings and the cancellation token of one step.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Work<'a> {
    pub(crate) settings: &'a OperationSettings,
    pub(crate) cancel: &'a Cancel,
}

/// How a data directory relates to a cutover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Data {
    Empty,
    Current,
    Former,
}

/// The result of `pg_upgrade`.
#[derive(Debug)]
pub(crate) struct Converted {
    pub(crate) bundle: Digest,
    pub(crate) notes: Vec<String>,
}

/// The file operations of one node. No method starts the cluster's own server, and until [`Disk::adopt`] every change can be
/// [undone](Disk::undo).
#[async_trait]
pub(super) trait Disk: Send + Sync + fmt::Debug {
    /// Returns the record of the changes that operations have made to this node's files.
    fn ledger(&self) -> Ledger;

    /// Returns a description of the long-running step or check, if there is one.
    async fn progress(&self) -> Option<String>;

    /// Sets the progress text. The coordinator treats each change of a standby's text as progress.
    fn set_progress(&self, text: String);

    /// Clears the progress text. Called at the end of each step.
    fn clear_progress(&self);

    /// Returns how the data directory relates to `cutover`. Without a cutover, any data counts as former data.
    async fn classify(&self, cutover: Option<&Cutover>, work: Work<'_>) -> Result<Data>;

    /// Returns the identity and position of the stopped server's data. Fails unless the shutdown was clean.
    async fn stopped_at(&self, work: Work<'_>) -> Result<Identity>;

    /// Returns the switch points in the history file of `timeline`, if the data directory has that file.
    async fn switch_points(&self, timeline: u32) -> Option<Vec<u64>>;

    /// Returns the format of the data files, which a linked standby must share with its primary.
    async fn page_format(&self, work: Work<'_>) -> Result<PageFormat>;

    /// Returns the path at which the operation `id` keeps this node's former data.
    async fn former_data_path(&self, id: u64) -> PathBuf;

    /// Whether the running primary has unlogged tables. Also `true` if that cannot be determined.
    async fn has_unlogged_tables(&self) -> bool;

    /// Checks this node, and leaves no files behind. `members` is set only on the coordinator, and lists all members. `former_major` is the
    /// version that the cluster would go back to.
    async fn assess(&self, request: &Request, members: Option<&[String]>, former_major: Option<u32>, work: Work<'_>) -> Assessment;

    /// Waits for a running check, and removes the leftovers of a killed one.
    async fn end_rehearsal(&self) -> Result<()>;

    /// Opens the stage on a member that does not build new data itself.
    async fn begin(&self, id: u64) -> Result<()>;

    /// Recovers a backup to `target`, and leaves the stopped data ready for [`Disk::install`]. Returns notes for the operator. The recovery
    /// follows the history of the current timeline, or of the timeline that the `later` restore abandoned.
    async fn restore(&self, id: u64, target: &RecoveryTarget, later: Option<Restored>, work: Work<'_>) -> Result<Vec<String>>;

    /// Restores the latest backup and the archived WAL next to the data directory, and verifies the copy. Returns the report.
    async fn rehearse_restore(&self, id: u64, work: Work<'_>) -> Result<Vec<String>>;

    /// Returns the position of a WAL record that follows all commits of the stopped primary, and that is going to be archived.
    async fn final_record(&self) -> Option<Lsn>;

    /// Creates the empty cluster of version `to` while the primary still serves clients.
    async fn prepare_conversion(&self, id: u64, to: u32, work: Work<'_>) -> Result<()>;

    /// Frees the state that [`Disk::prepare_conversion`] keeps in memory.
    async fn forget_conversion(&self);

    /// Waits for the running primary's archiver to catch up. Before an upgrade, also waits for the logical consumers, and fails on a stall.
    async fn await_wal_readers(&self, cancel: &Cancel) -> Result<()>;

    /// Waits while this standby's replay advances toward the primary's `checkpoint` record. Queries and any apply delay are left alone.
    async fn await_checkpoint_record(&self, checkpoint: Lsn);

    /// Waits for the logical consumers to catch up, and records the positions of their slots. Returns whether it has run `before_stop` and
    /// begun the shutdown.
    async fn await_consumers(&self, cancel: &Cancel) -> Result<bool>;

    /// Runs `pg_upgrade --link` on the primary, which has stopped at `shutdown`, and packs the result for the standbys.
    async fn convert(&self, shutdown: &Identity, cancel: &Cancel) -> Result<Converted>;

    /// Reads at most `limit` bytes of the bundle that the primary has packed.
    async fn read_bundle(&self, offset: u64, limit: u64) -> Result<Vec<u8>>;

    /// Stores a received chunk of the bundle. The first chunk replaces an earlier transfer.
    async fn write_bundle(&self, offset: u64, piece: &[u8]) -> Result<()>;

    /// Lets this standby replay up to the primary's `shutdown` checkpoint, and waits for as long as it makes progress.
    async fn await_replay(&self, shutdown: &Identity, cancel: &Cancel);

    /// Fails unless this standby has stopped at exactly the primary's position. Linking would silently corrupt any other standby.
    async fn verify_stop(&self, shutdown: &Identity, work: Work<'_>) -> Result<()>;

    /// Builds the new version from the received bundle and this standby's own table files.
    async fn link(&self, shutdown: &Identity, to: u32, digest: Digest, work: Work<'_>) -> Result<()>;

    /// Describes the old version's table files that have changed since `pg_upgrade` began, if any. No private server may be running.
    async fn changed_tables(&self) -> Result<Option<String>>;

    /// Replaces the stopped server's data with the new data, and carries the current configuration over.
    async fn install(&self) -> Result<()>;

    /// Runs the hook that switches the archive to the installed data. Fails if the old timelines would still block the standbys.
    async fn switch_archive(&self, from: u32, to: u32, work: Work<'_>) -> Result<()>;

    /// Runs `quorate.upgrade_hook`.
    async fn run_hook(&self, from: u32, to: u32, work: Work<'_>) -> Result<()>;

    /// Terminates the programs of an interrupted step.
    async fn kill_leftovers(&self) -> Result<()>;

    /// Restores the old data. Also switches the archive back if that data still belongs to the cluster `system_id`.
    async fn undo(&self, system_id: Option<&str>, work: Work<'_>) -> Result<()>;

    /// Records that the data directory reflects `cutover`, and switches to the matching programs. After this, nothing can be undone.
    async fn adopt(&self, cutover: Option<&Cutover>, work: Work<'_>) -> Result<()>;

    /// Records that the data predates a cutover, so that PostgreSQL is not started on it.
    async fn park(&self) -> Result<()>;

    /// Renames the stopped server's data, and leaves an empty data directory for a clone.
    async fn set_aside(&self, id: u64) -> Result<()>;

    /// Empties the stopped server's data directory for a clone. If space allows, the data is kept until [`Disk::remove_superseded`].
    async fn supersede(&self, id: u64) -> Result<()>;

    /// Removes the data that [`Disk::supersede`] has kept.
    async fn remove_superseded(&self) -> Result<()>;

    /// Removes the replication slots of the stopped server, whose data is from an earlier point in time.
    async fn remove_slots(&self) -> Result<()>;

    /// Returns those of the logical slots `names` that exist in the data directory.
    async fn present_slots(&self, names: Vec<String>) -> Vec<String>;

    /// Disables the subscriptions after a return to an earlier point in time. Returns a note for the operator.
    async fn disable_subscriptions(&self) -> Option<String>;

    /// Analyzes every table of the new primary, and returns a note about the tables that failed. Before version 18, `pg_upgrade` keeps no
    /// statistics, so a coarse pass runs first.
    async fn analyze(&self, major: u32) -> Option<String>;

    /// Closes the stage: completes committed renames, and removes the temporary files.
    async fn clean_up(&self) -> Result<()>;
}
