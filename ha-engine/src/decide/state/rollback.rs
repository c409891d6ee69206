//! Evidence that the store was rolled back.

use std::collections::{BTreeMap, BTreeSet};

use dcs_core::Moment;
use dcs_core::model::{ClusterView, Member, MemberName, Revision, Timeline};
use serde_json::{Value, json};

use super::history_line::{reservation, successor};
use super::stray::{FollowerRecord, ManualPromotion, Stray};
use super::wal;
use crate::settings::GlobalConfig;
use crate::types::server::DivergenceFacts;
use crate::types::wal::ArchiveProgress;

/// A node's record of the store's past state. It is kept in the data directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Witness {
    /// The timeline that `/history` showed when this node last led or streamed on it. `None` for timeline 1.
    pub(crate) timeline: Option<Timeline>,
    /// Whether the store client has reported a rollback, and no leader has been confirmed since.
    pub(crate) rolled_back: bool,
}

/// The content of the store marker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Marker {
    pub(crate) witness: Witness,
    /// The API URL of the agent that wrote the marker. A copy of the data on another node has other members.
    pub(crate) writer: String,
    /// The other members' API URLs. Older markers have none.
    pub(crate) members: BTreeMap<String, String>,
    /// The stray timeline state. Like `members`, it applies only to the writer.
    pub(crate) stray: Stray,
    /// The details of the manual promotion in `stray`.
    pub(crate) manual: ManualPromotion,
    /// The record that the server was a standby. It applies only to the writer, and is removed before a promotion.
    pub(crate) follower: Option<FollowerRecord>,
    /// See [`Rollback::keeps_wal`]. It applies only to the writer too.
    pub(crate) keeps_wal: bool,
    pub(crate) led_as: Option<MemberName>,
    pub(crate) archive: Option<ArchiveProgress>,
    /// The permanent logical slots that have existed.
    pub(crate) logical_slots: BTreeSet<String>,
    /// Whether an earlier release has recorded that it left no failsafe promise. The flag is never written, so that the next write removes
    /// it. Otherwise that release would trust it after a downgrade.
    pub(crate) has_legacy_promise_flag: bool,
}

impl Marker {
    pub(crate) fn to_text(&self) -> String {
        let Witness { timeline, rolled_back } = self.witness;
        let timeline = timeline.map_or(1, |timeline| timeline.0);
        let mut value = json!({"timeline": timeline, "rolled_back": rolled_back, "writer": self.writer, "members": self.members});
        let flags = [("stray", self.stray.lacks_commits), ("promoted", self.stray.is_manual), ("keeps_wal", self.keeps_wal)];
        flags.into_iter().filter(|(_, is_set)| *is_set).for_each(|(name, _)| value[name] = true.into());
        self.stray.unelected_timeline.iter().for_each(|timeline| value["unelected_timeline"] = timeline.0.into());
        if self.manual != ManualPromotion::default() {
            value["promoted_to"] =
                json!({"timeline": self.manual.timeline.map(|timeline| timeline.0), "from_fork": self.manual.has_left_fork});
        }
        if let Some(follower) = self.follower {
            value["follower"] = json!({"timeline": follower.timeline.map(|timeline| timeline.0), "fork": follower.is_fork});
        }
        self.led_as.iter().for_each(|name| value["led_as"] = name.as_str().into());
        self.archive.iter().for_each(|progress| value["archive"] = wal::stored(progress));
        if !self.logical_slots.is_empty() {
            value["logical_slots"] = json!(self.logical_slots);
        }
        format!("{value}\n")
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let value: Value = serde_json::from_str(text.trim_start_matches('\u{feff}')).ok()?;
        let timeline = u32::try_from(value.get("timeline")?.as_u64()?).ok()?;
        let witness = Witness { timeline: after_first(Timeline(timeline)), rolled_back: value.get("rolled_back")?.as_bool()? };
        let members =
            value["members"].as_object().into_iter().flatten().filter_map(|(name, url)| Some((name.clone(), url.as_str()?.to_owned())));
        let timeline_in = |field: &Value| field.as_u64().and_then(|id| u32::try_from(id).ok()).map(Timeline);
        let unelected_timeline = timeline_in(&value["unelected_timeline"]);
        let promoted_to = &value["promoted_to"];
        let manual = ManualPromotion { timeline: timeline_in(&promoted_to["timeline"]), has_left_fork: promoted_to["from_fork"] == true };
        let record = &value["follower"];
        let follower =
            record.is_object().then(|| FollowerRecord { timeline: timeline_in(&record["timeline"]), is_fork: record["fork"] == true });
        let stray = Stray { lacks_commits: value["stray"] == true, unelected_timeline, is_manual: value["promoted"] == true };
        let led_as = value["led_as"].as_str().map(Into::into);
        let (writer, archive) = (value["writer"].as_str().unwrap_or_default().to_owned(), wal::read_progress(&value["archive"]));
        let slots = value["logical_slots"].as_array().into_iter().flatten().filter_map(|name| Some(name.as_str()?.to_owned()));
        Some(Self {
            witness,
            led_as,
            writer,
            members: members.collect(),
            stray,
            manual,
            follower,
            keeps_wal: value["keeps_wal"] == true,
            archive,
            logical_slots: slots.collect(),
            has_legacy_promise_flag: value["unpromised"] == true,
        })
    }
}

impl Witness {
    /// Whether the leader in `facts` may have been elected through a rolled-back store, so that no WAL may be discarded for it.
    ///
    /// A promotion always chooses a timeline above those in `/history`. A leader below a timeline that this node has seen there, or on
    /// a different timeline with the same ID, was therefore elected through a store that had lost that timeline.
    pub(crate) fn distrusts(self, facts: &DivergenceFacts) -> bool {
        let collides = |seen| facts.namesake.is_some() && facts.local_timeline <= seen;
        self.rolled_back || self.timeline.is_some_and(|seen| facts.leader_timeline < seen || collides(seen))
    }
}

pub(crate) fn after_first(timeline: Timeline) -> Option<Timeline> {
    (timeline.0 > 1).then_some(timeline)
}

/// The rollback state of this agent process.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rollback {
    pub(crate) witness: Witness,
    /// Whether a rollback was detected and the driver has not yet tried to reclaim the lock.
    pub(crate) just_detected: bool,
    /// Whether the primary still has to replace the restored `/sync`.
    pub(crate) sync_is_stale: bool,
    /// Whether this node keeps diverged WAL for the operator. It must not stream until a comparison allows that.
    pub(crate) keeps_wal: bool,
    /// The time at which this process detected the rollback. `None` if there is no rollback, or it is resolved.
    pub(crate) detected_at: Option<Moment>,
    /// The revision of `/sync` at `detected_at`.
    pub(crate) restored_sync: Option<Revision>,
    /// The revision of `/failover` at `detected_at`. A wiped store has no request from before the rollback.
    pub(crate) restored_request: Option<Revision>,
    /// The leader and the members from before the rollback, if this process saw them.
    pub(crate) former_leader: Option<MemberName>,
    former_members: Vec<Member>,
    /// The time until which the former leader may accept writes without a lock in the store.
    pub(crate) lease_until: Option<Moment>,
}

impl Rollback {
    /// Whether a rollback was detected and is not resolved.
    pub(crate) fn is_open(&self) -> bool {
        self.detected_at.is_some()
    }

    /// Updates the state from a loaded view. `before` is the last view that had a leader, and `reported` is whether the store client
    /// has detected a rollback. Returns the evidence of a new rollback.
    pub(crate) fn observe(
        &mut self,
        view: &ClusterView,
        before: Option<&ClusterView>,
        reported: bool,
        cfg: &GlobalConfig,
        now: Moment,
    ) -> Option<String> {
        // The timelines of a standby cluster are another cluster's, and none of its nodes accepts writes.
        if cfg.standby_cluster.is_some() {
            *self = Self::default();
            return None;
        }
        let lost = self.lost_timeline(view);
        if cfg.pause && lost.is_some() && !reported && !self.is_open() {
            // In maintenance mode the operator may move the cluster to another store, or go back to an older timeline.
            self.witness.timeline = stored_timeline(view);
            return None;
        }
        let evidence = match lost {
            _ if reported => Some("its client has seen it lose confirmed writes".to_owned()),
            _ if self.is_open() => None,
            Some(timeline) => Some(format!("/history no longer shows timeline {timeline}")),
            None => self.witness.rolled_back.then(|| "the previous agent of this node detected it".to_owned()),
        };
        if evidence.is_some() {
            if !self.is_open() {
                self.former_leader = before.and_then(ClusterView::leader_name).cloned();
                self.former_members = before.map(|view| view.members.clone()).unwrap_or_default();
            }
            self.witness.rolled_back |= reported;
            self.lease_until = self.former_leader.as_ref().map(|_| now + cfg.ttl);
            (self.just_detected, self.sync_is_stale, self.detected_at) = (true, true, Some(now));
            self.restored_sync.clone_from(&view.sync.revision);
            self.restored_request = view.failover.as_ref().filter(|_| view.initialize.is_some()).map(|key| key.revision.clone());
        }
        // The lock outlives the lease of its holder.
        if view.leader_name().is_some() && view.leader_name() == self.former_leader.as_ref() {
            self.lease_until = None;
        }
        evidence
    }

    /// Returns the members from before the rollback.
    pub(crate) fn former_members(&self) -> &[Member] {
        &self.former_members
    }

    /// Returns the timeline that this node has recorded, if `view` has lost it.
    pub(crate) fn lost_timeline(&self, view: &ClusterView) -> Option<Timeline> {
        let seen = self.witness.timeline?;
        let is_damaged = view.history.is_some() && cluster_timeline(view).is_none();
        // A leader that has skipped timeline IDs writes a history that ends below them.
        let stated = view.history.as_ref().and_then(|history| history.lines.last()).map(successor);
        // A reservation replaces a damaged history.
        let is_reserved = stated.is_none() && reservation(view.history.as_ref()).is_some_and(|(reserved, _)| reserved > seen);
        let is_superseded = is_reserved || stated > Some(seen) || view.members.iter().any(|member| member.record.timeline > Some(seen));
        (stored_timeline(view) < Some(seen) && !is_damaged && !is_superseded).then_some(seen)
    }

    pub(crate) fn resolve(&mut self, timeline: Option<Timeline>) {
        *self = Self { witness: Witness { timeline, rolled_back: false }, keeps_wal: self.keeps_wal, ..Self::default() };
    }
}

/// Returns the timeline that the cluster should be on according to `/history`.
pub(crate) fn cluster_timeline(view: &ClusterView) -> Option<Timeline> {
    view.history.as_ref().and_then(|history| history.cluster_timeline())
}

/// Returns the timeline of the last leader in `/history`. It exceeds [`cluster_timeline`] if that leader has skipped IDs.
pub(crate) fn stated_timeline(view: &ClusterView) -> Option<Timeline> {
    let stated = view.history.as_ref().and_then(|history| history.lines.last()).map(successor);
    cluster_timeline(view).max(stated)
}

/// Returns the timeline that `/history` shows, or `None` for timeline 1.
pub(crate) fn stored_timeline(view: &ClusterView) -> Option<Timeline> {
    cluster_timeline(view).and_then(after_first)
}
