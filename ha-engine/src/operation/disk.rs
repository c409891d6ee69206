//! The port for an operation's work on this node's files.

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

/// The settings and the cancellation of one step.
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

/// No method starts the cluster's own server. Until [`Disk::adopt`], every change can be [undone](Disk::undo).
#[async_trait]
pub(super) trait Disk: Send + Sync + fmt::Debug {
    /// What operations have done to this node's files.
    fn ledger(&self) -> Ledger;

    /// What the running step or check is doing, if that takes long.
    async fn progress(&self) -> Option<String>;

    /// Sets that text. The coordinator takes each new text of a standby for progress.
    fn say(&self, text: String);

    /// Called at the end of each step.
    fn clear_progress(&self);

    /// Without a cutover, any data count as former ones.
    async fn classify(&self, cutover: Option<&Cutover>, work: Work<'_>) -> Result<Data>;

    /// Where the server has stopped. Fails unless that was a clean shutdown.
    async fn stopped_at(&self, work: Work<'_>) -> Result<Identity>;

    /// The positions in the history file of `timeline`, if the data directory has that.
    async fn switch_points(&self, timeline: u32) -> Option<Vec<u64>>;

    /// The format of the data files, which a linked standby must share with its primary.
    async fn page_format(&self, work: Work<'_>) -> Result<PageFormat>;

    /// Where the operation `id` keeps this node's former data.
    async fn former(&self, id: u64) -> PathBuf;

    /// Whether the running primary has any, or that is unknown.
    async fn has_unlogged_tables(&self) -> bool;

    /// Checks this node, and leaves no file behind. The coordinator gets the names of all `members`. `former_major` is the version that
    /// the cluster would go back to.
    async fn assess(&self, request: &Request, members: Option<&[String]>, former_major: Option<u32>, work: Work<'_>) -> Assessment;

    /// Waits for a running check, and removes what a killed one has left.
    async fn end_rehearsal(&self) -> Result<()>;

    /// Begins the stage of a member that makes no new data itself.
    async fn begin(&self, id: u64) -> Result<()>;

    /// Leaves the recovered data, stopped, where [`Disk::install`] finds them. Returns the notes about them. The recovery follows the
    /// history of the current timeline, or of the one that the `later` restore has left.
    async fn restore(&self, id: u64, target: &RecoveryTarget, later: Option<Restored>, work: Work<'_>) -> Result<Vec<String>>;

    /// Restores the latest backup and the archive beside the data, and verifies the copy. Returns the report.
    async fn rehearse_restore(&self, id: u64, work: Work<'_>) -> Result<Vec<String>>;

    /// A record of the stopped primary that follows all of its commits, and that the archive gets.
    async fn final_record(&self) -> Option<Lsn>;

    /// Creates the empty cluster of version `to` while the primary still serves.
    async fn prepare_conversion(&self, id: u64, to: u32, work: Work<'_>) -> Result<()>;

    /// Frees what [`Disk::prepare_conversion`] keeps in memory.
    async fn forget_conversion(&self);

    /// Lets the archiver of the serving primary catch up. Before a conversion, so do the logical consumers, and a stall is an error.
    async fn await_wal_readers(&self, cancel: &Cancel) -> Result<()>;

    /// Waits while this standby's replay approaches the record of the primary's `checkpoint`. Its queries and any delay stay.
    async fn await_checkpoint_record(&self, checkpoint: Lsn);

    /// Notes the positions of the logical slots, once their consumers have caught up. Returns whether that has run `before_stop` and begun
    /// the shutdown.
    async fn await_consumers(&self, cancel: &Cancel) -> Result<bool>;

    /// Runs `pg_upgrade --link` on the primary, which has stopped at `shutdown`, and packs the result for the standbys.
    async fn convert(&self, shutdown: &Identity, cancel: &Cancel) -> Result<Converted>;

    /// At most `limit` bytes of the files that the primary has packed.
    async fn read_bundle(&self, offset: u64, limit: u64) -> Result<Vec<u8>>;

    /// Stores a received piece of them. The first piece replaces an earlier transfer.
    async fn write_bundle(&self, offset: u64, piece: &[u8]) -> Result<()>;

    /// Lets this standby replay up to the primary's `shutdown` checkpoint, and waits for as long as it makes progress.
    async fn await_replay(&self, shutdown: &Identity, cancel: &Cancel);

    /// Fails unless this standby has stopped exactly where the primary has. Any other would be corrupted by linking, without an error.
    async fn verify_stop(&self, shutdown: &Identity, work: Work<'_>) -> Result<()>;

    /// Builds the new version from the received bundle and this standby's own table files.
    async fn link(&self, shutdown: &Identity, to: u32, digest: Digest, work: Work<'_>) -> Result<()>;

    /// Says which of the old version's table files have changed since `pg_upgrade` began. No private server may be running.
    async fn changed_tables(&self) -> Result<Option<String>>;

    /// Puts the new data, with the present configuration, in the place of the stopped server's.
    async fn install(&self) -> Result<()>;

    /// Has the hook switch the archive to the installed data. Fails if the old timelines would still stop the standbys.
    async fn switch_archive(&self, from: u32, to: u32, work: Work<'_>) -> Result<()>;

    /// Runs `quorate.upgrade_hook`.
    async fn run_hook(&self, from: u32, to: u32, work: Work<'_>) -> Result<()>;

    /// Ends the programs of an interrupted step.
    async fn sweep(&self) -> Result<()>;

    /// Puts the old data back. The archive follows if they are still those of the cluster `system_id`.
    async fn undo(&self, system_id: Option<&str>, work: Work<'_>) -> Result<()>;

    /// Records that the data directory reflects `cutover`, and switches to its programs. From here on nothing is undone.
    async fn adopt(&self, cutover: Option<&Cutover>, work: Work<'_>) -> Result<()>;

    /// Records that the data predate a cutover.
    async fn park(&self) -> Result<()>;

    /// Renames the stopped server's data, and leaves an empty data directory for a clone.
    async fn set_aside(&self, id: u64) -> Result<()>;

    /// Empties the stopped server's data directory for a clone. If there is room, the data stay until [`Disk::remove_superseded`].
    async fn supersede(&self, id: u64) -> Result<()>;

    /// Removes the data that [`Disk::supersede`] has kept.
    async fn remove_superseded(&self) -> Result<()>;

    /// Removes the replication slots of the stopped server, whose data are from an earlier time.
    async fn remove_slots(&self) -> Result<()>;

    /// Which of the logical slots `names` the data directory has.
    async fn present_slots(&self, names: Vec<String>) -> Vec<String>;

    /// Disables the subscriptions of data from an earlier time. Returns a note for the operator.
    async fn disable_subscriptions(&self) -> Option<String>;

    /// Analyzes every table of the new primary, and returns the note about those that failed. Before version 18 it has no statistics, so a
    /// coarse pass comes first.
    async fn analyze(&self, major: u32) -> Option<String>;

    /// Ends the stage: completes committed renames, and removes the temporary files.
    async fn tidy(&self) -> Result<()>;
}
