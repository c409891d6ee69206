//! The content of the store's `operation` key. Every change is a compare-and-set, so an operation is either committed or rolled back.

pub(crate) mod request;

use std::collections::BTreeMap;
use std::fmt;

use dcs_core::model::{ClusterView, OperationKey, Role};
use serde::{Deserialize, Serialize};

use self::request::{Assessment, Request};
use super::backup::{BackupReason, Backups, Rehearsal};
use super::credentials::without_credentials;

const FORMAT: u32 = 1;

/// The member key field that shows that the member stays stopped, because its data predate the last cutover.
pub const FORMER_DATA: &str = "former_data";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(into = "Stored")]
pub(crate) struct Record {
    /// The current or last operation.
    pub(crate) operation: Option<Operation>,
    /// The cutover of the last committed operation.
    pub(crate) cutover: Option<Cutover>,
    pub(crate) backups: Backups,
    /// The last operation that was not a rehearsal, while `operation` is a rehearsal.
    before_rehearsal: Option<Operation>,
}

/// The record in the store. Earlier versions could not parse a rehearsal, so it has its own field, which they ignore.
#[derive(Deserialize, Serialize)]
struct Stored {
    format: u32,
    operation: Option<Operation>,
    cutover: Option<Cutover>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    rehearsal: Option<Operation>,
    #[serde(default, skip_serializing_if = "Backups::is_empty")]
    backups: Backups,
}

impl From<Stored> for Record {
    fn from(Stored { operation, cutover, rehearsal, backups, .. }: Stored) -> Self {
        match rehearsal {
            None => Self { operation, cutover, backups, before_rehearsal: None },
            Some(_) => Self { operation: rehearsal, cutover, backups, before_rehearsal: operation },
        }
    }
}

impl From<Record> for Stored {
    fn from(Record { mut operation, cutover, backups, before_rehearsal }: Record) -> Self {
        let rehearsal = operation.take_if(|operation| operation.request.is_rehearsal());
        Self { format: FORMAT, operation: operation.or(before_rehearsal), cutover, rehearsal, backups }
    }
}

impl Record {
    /// Parses `key`. Omits a cutover that no longer matches the system identifier in `view`, as after a manual upgrade.
    pub(crate) fn read(key: &OperationKey, view: &ClusterView) -> Result<Self, String> {
        let text = key.text.trim_start_matches('\u{feff}').trim();
        let mut record: Self = match serde_json::from_str(text) {
            _ if text.is_empty() => Self::default(),
            Ok(stored @ Stored { format: FORMAT, .. }) => stored.into(),
            Ok(Stored { format, .. }) => return Err(format!("the store's `operation` key has format {format}; upgrade Quorate")),
            Err(error) => return Err(format!("the store's `operation` key is damaged ({error}); delete it with the store's own tool")),
        };
        if let Some(stored) = view.system_id() {
            record.cutover.take_if(|cutover| stored.as_str() != cutover.former_system_id && stored.as_str() != cutover.data.system_id);
        }
        Ok(record)
    }

    /// Makes `operation` the current one.
    pub(crate) fn begin(&mut self, operation: Operation) {
        let last_other = self.operation.take().filter(|last| !last.request.is_rehearsal()).or(self.before_rehearsal.take());
        self.before_rehearsal = last_other.filter(|_| operation.request.is_rehearsal());
        self.operation = Some(operation);
    }

    /// Applies `change` to the operation `id`, if that is the current one.
    pub(crate) fn change_operation(&mut self, id: u64, now: jiff::Timestamp, change: impl FnOnce(&mut Operation)) {
        let Some(operation) = self.operation.as_mut().filter(|operation| operation.id == id) else { return };
        let former_phase = operation.phase;
        change(operation);
        if operation.phase.has_ended() && !former_phase.has_ended() {
            operation.ended_ms = Some(now.as_millisecond());
            if operation.request.is_rehearsal() && operation.phase == Phase::Done {
                self.backups.rehearsal = Some(Rehearsal { ended_ms: now.as_millisecond(), error: None });
            }
        }
        // The upgrade hook switches the archive to the new version and back. pgBackRest then attributes earlier backups to another version.
        let may_have_switched_archive = operation.request.is_upgrade() && former_phase == Phase::Installing;
        if may_have_switched_archive && operation.phase == Phase::RolledBack && self.backups.last_success.is_some() {
            self.backups.mark_due(BackupReason::NewData, now);
        }
    }

    /// Records that a step of the operation `id` has failed, if that is a running rehearsal. An abort or a change of primary does not count
    /// as a result.
    pub(crate) fn note_failed_rehearsal(&mut self, id: u64, now: jiff::Timestamp, error: &str) {
        if self.active().is_some_and(|operation| operation.id == id && operation.request.is_rehearsal()) {
            self.backups.rehearsal = Some(Rehearsal { ended_ms: now.as_millisecond(), error: Some(error.to_owned()) });
        }
    }

    /// Returns the operation, unless it has ended.
    pub(crate) fn active(&self) -> Option<&Operation> {
        self.operation.as_ref().filter(|operation| !operation.phase.has_ended())
    }

    /// Whether a node that has applied the cutover `applied` must make no HA decision.
    pub(crate) fn suspends(&self, applied: u64) -> bool {
        self.is_exchanging_data() || self.cutover_after(applied).is_some()
    }

    /// Whether an operation is between the shutdown of the old primary and the start of the new one.
    pub(crate) fn is_exchanging_data(&self) -> bool {
        self.active().is_some_and(|operation| (Phase::Stopping..=Phase::Committed).contains(&operation.phase))
    }

    /// Returns the cutover, if it is later than `applied`. A store that was restored from a snapshot can show an earlier one.
    pub(crate) fn cutover_after(&self, applied: u64) -> Option<&Cutover> {
        self.cutover.as_ref().filter(|cutover| cutover.id > applied)
    }
}

/// A major upgrade, a restore or a restore rehearsal, with its progress.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[non_exhaustive]
pub struct Operation {
    /// The ID. It is higher than that of any earlier operation, and is usually the Unix time of the request.
    pub id: u64,
    /// The operator's request.
    pub request: Request,
    /// The current phase.
    pub phase: Phase,
    /// The member that produces the new data.
    pub coordinator: String,
    /// The findings of the checks, and notes on later events.
    pub assessment: Assessment,
    /// The reason for the rollback, if there was one.
    pub error: Option<String>,
    /// The primary's downtime, if its agent ran throughout.
    pub held_ms: Option<u64>,
    /// The Unix time at which the operation ended. Quorate 0.1.1 does not record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_ms: Option<i64>,
    /// Whether a client has seen the operation end. Until then the same request resumes it, unless it is a restore whose members have
    /// finished.
    pub acknowledged: bool,
    /// The progress of each member, including the coordinator.
    pub(crate) members: BTreeMap<String, Progress>,
    /// The control data of the old primary after its shutdown.
    pub(crate) shutdown: Option<Identity>,
    pub(crate) bundle: Option<Digest>,
    /// The primary's timeline, if unlogged tables should keep their rows. Every start in recovery ends with a promotion, which changes the
    /// timeline.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) unlogged_timeline: Option<u32>,
    #[serde(default, skip_serializing_if = "CatchUp::is_empty")]
    pub(crate) catch_up: CatchUp,
}

impl Operation {
    /// Returns the current or last operation in `key`.
    ///
    /// # Errors
    ///
    /// The message for a key that cannot be read.
    pub fn read(key: &OperationKey) -> Result<Option<Self>, String> {
        Ok(Record::read(key, &ClusterView::default())?.operation)
    }

    /// Returns the participating members, each with whether it has finished its own work and cleaned up.
    pub fn members(&self) -> impl Iterator<Item = (&str, bool)> {
        self.members.iter().map(|(name, progress)| (name.as_str(), *progress == Progress::Finished))
    }

    /// Returns the end time as a phrase such as `at 2026-12-18 14:04:05 UTC`.
    pub fn when_ended(&self) -> String {
        let (preposition, ms) =
            self.ended_ms.map_or(("after", i64::try_from(self.id).unwrap_or_default().saturating_mul(1000)), |ms| ("at", ms));
        format!("{preposition} {}", jiff::Timestamp::from_millisecond(ms).unwrap_or_default().strftime("%Y-%m-%d %H:%M:%S UTC"))
    }

    /// Whether unlogged tables have lost rows that the operation should have kept. `None` until the primary has published its timeline.
    pub fn has_emptied_unlogged_tables(&self, view: &ClusterView) -> Option<bool> {
        let Some(expected) = self.unlogged_timeline else { return Some(false) };
        let leader = view.leader_member()?;
        // Right after a promotion, the key can have the standby's positions and timeline.
        if leader.record.role() != Some(Role::Primary) || leader.record.replay_lsn.is_some() {
            return None;
        }
        Some(leader.record.timeline?.0 != expected)
    }

    pub(crate) fn standbys(&self) -> impl Iterator<Item = (&str, &Progress)> {
        self.members.iter().filter(|(name, _)| **name != self.coordinator).map(|(name, progress)| (name.as_str(), progress))
    }

    /// Whether the standby `name` is meant to keep its table files.
    pub(crate) fn links(&self, name: &str) -> bool {
        self.request.is_upgrade() && self.request.kept() != Some(name)
    }

    /// Adds a note for the operator, once.
    pub(crate) fn note(&mut self, note: &str) {
        let note = without_credentials(note);
        if !self.assessment.notes.contains(&note) {
            self.assessment.notes.push(note);
        }
    }

    pub(crate) fn roll_back(&mut self, reason: &str) {
        if self.phase < Phase::Committed {
            self.phase = Phase::RolledBack;
            self.error = Some(without_credentials(reason));
            self.assessment.page_format = None;
        }
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let activity = match (self.phase, &self.request) {
            (Phase::Preparing, Request::Upgrade { .. }) => "checking the members and rehearsing",
            (Phase::Preparing, Request::Restore { .. } | Request::Rehearse {}) => "restoring beside the current data",
            (Phase::Preparing, _) => "checking the members",
            (Phase::Ready, _) => "waiting for confirmation",
            (Phase::Confirmed, _) => "preparing the cutover",
            (Phase::Stopping, _) => "holding clients and stopping PostgreSQL",
            (Phase::Converting, _) => "running pg_upgrade",
            (Phase::Installing, _) => "installing the new data",
            (Phase::Committed, _) => "updating the store",
            (Phase::Starting, _) => "starting the primary",
            (Phase::Finishing, Request::Upgrade { .. }) => "starting the standbys and collecting statistics",
            (Phase::Finishing, _) => "cloning the standbys",
            (Phase::Done, _) => "done",
            (Phase::RolledBack, _) => "rolled back",
        };
        write!(f, "{}: {activity}", self.request)
    }
}

/// The phases of an operation, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Phase {
    /// Every member runs its checks, and the coordinator rehearses or restores. The cluster still serves clients.
    Preparing,
    /// The operation waits for its confirmation.
    Ready,
    /// The members flush their buffers, the WAL consumers catch up, and the coordinator checks the cluster again.
    Confirmed,
    /// Routers hold the clients, and the primary stops. Elections are suspended until [`Phase::Starting`].
    Stopping,
    /// The primary runs `pg_upgrade`, and the standbys stop.
    Converting,
    /// The members install the new data.
    Installing,
    /// The cluster has switched to the new data. The operation can no longer be aborted.
    Committed,
    /// The store describes the new data, and a primary starts on them.
    Starting,
    /// The standbys start or are cloned, and the clients resume.
    Finishing,
    /// The operation has succeeded.
    Done,
    /// The operation has failed or was aborted, and the cluster keeps its old data.
    RolledBack,
}

impl Phase {
    /// Whether no phase follows.
    pub fn has_ended(self) -> bool {
        self >= Self::Done
    }
}

/// A member's progress in an operation.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Progress {
    Pending,
    Prepared,
    Drained,
    /// The member has stopped. Holds the SHA-256 of the token that it presents to fetch the new files, so that only a client with write
    /// access to the store can fetch them.
    Stopped(String),
    Linked,
    /// The member did not stop at the primary's shutdown checkpoint, and must be cloned.
    Behind(String),
    /// One of the member's steps has failed, and it must be cloned.
    Failed(String),
    Finished,
}

impl Progress {
    pub(crate) fn failure(&self) -> Option<&str> {
        match self {
            Self::Behind(reason) | Self::Failed(reason) => Some(reason),
            _ => None,
        }
    }
}

/// The rounds in which the standbys flush their buffers before clients are held.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct CatchUp {
    pub(crate) round: u32,
    /// The primary's checkpoint for this round.
    pub(crate) checkpoint: u64,
    /// The last round that each participating standby has finished.
    pub(crate) finished: BTreeMap<String, u32>,
}

impl CatchUp {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub(crate) fn awaits(&self, name: &str) -> bool {
        self.finished.get(name).is_some_and(|finished| *finished < self.round)
    }
}

/// The identifying fields of a control file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Identity {
    pub(crate) system_id: String,
    /// The major version, such as 18.
    pub(crate) major: u32,
    pub(crate) timeline: u32,
    pub(crate) checkpoint: u64,
}

/// Identifies the files that the standbys fetch.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Digest {
    pub(crate) bytes: u64,
    pub(crate) sha256: String,
}

/// What a node has recorded about the upgrades and restores that it took part in.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CutoverMarker {
    /// The last cutover that the data directory reflects.
    pub applied: u64,
    /// Whether the data directory is half exchanged, or predates a cutover.
    pub forbids_start: bool,
}

/// A replacement of the cluster's data. It stays in the store, for members that return later.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Cutover {
    pub(crate) id: u64,
    pub(crate) former_system_id: String,
    pub(crate) former_major: u32,
    pub(crate) data: Identity,
    /// The outcome for each member. A member without an entry keeps its data, and stays stopped until it is reinitialized.
    pub(crate) fates: BTreeMap<String, Fate>,
    /// The last restores of this system, oldest first.
    pub(crate) restores: Vec<Restored>,
}

impl Cutover {
    /// Whether data of the system `system_id` is this cutover's. `None` after a restore, where only [the timeline](Self::is_continued_by)
    /// distinguishes the new data from the former.
    pub(crate) fn has_installed(&self, system_id: &str) -> Option<bool> {
        let is_new_system = system_id == self.data.system_id;
        let is_ambiguous = is_new_system && system_id == self.former_system_id;
        (!is_ambiguous).then_some(is_new_system)
    }

    /// Whether data of the restored system is on the restore's timeline or a later one. `switch_points` is the history of `timeline`.
    pub(crate) fn is_continued_by(&self, timeline: u32, switch_points: Option<&[u64]>) -> bool {
        // A promotion that never reached the archive may have used the same timeline ID.
        let has_diverged = switch_points.zip(self.restores.last()).is_some_and(|(points, last)| !points.contains(&last.switch_lsn));
        timeline >= self.data.timeline && !has_diverged
    }

    /// Returns the first restore after the Unix time `ms`. That restore left the timeline that the cluster was on at `ms`.
    pub(crate) fn restore_after(&self, ms: i64) -> Option<Restored> {
        self.restores.iter().copied().find(|restored| ms < restored.at_ms)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Restored {
    /// The Unix time of the commit.
    pub(crate) at_ms: i64,
    pub(crate) former_timeline: u32,
    /// The position at which the new timeline begins.
    pub(crate) switch_lsn: u64,
    /// The position of a record that follows all commits of the former timeline. Quorate 0.1.1 does not record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) former_end_lsn: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Fate {
    /// The member has the new data.
    Installed,
    /// The member is cloned, and removes its old data. If it has enough space, it does so only once the clone is complete.
    Discarded,
    /// The member renames its old data, and is cloned.
    SetAside,
    /// The member stays stopped on the old data, so that the cluster can return to it.
    Kept,
}
