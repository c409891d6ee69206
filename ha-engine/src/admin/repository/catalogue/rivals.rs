//! Chooses the timeline of a recovery.
//!
//! PostgreSQL follows the highest timeline, so it would follow a restored copy that has archived into the same stanza. One cluster never
//! commits on two timelines at once. So if a lower timeline has commits from after a higher one began, the repository holds two clusters,
//! and an operator must choose between them.

use std::collections::BTreeMap;

use super::branch::Branch;
use super::{BackupSet, Catalogue, System, annotation, utc};

/// The number of segments at the end of a timeline that are searched for a commit.
const MAX_SEARCHED_SEGMENTS: usize = 16;

/// A timeline that has received WAL after the highest timeline branched off. This also happens when a former primary rejoins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::admin) struct Suspect {
    pub(in crate::admin) timeline: u32,
    /// The names of the timeline's last segments, newest first.
    pub(in crate::admin) segments: Vec<String>,
}

impl Suspect {
    /// Returns the Unix time to assume for the last commit, if the searched segments contain none. A bulk load can push that commit out of
    /// the searched range.
    pub(in crate::admin) fn assumed_commit(&self) -> Option<i64> {
        (self.segments.len() == MAX_SEARCHED_SEGMENTS).then_some(i64::MAX)
    }
}

/// The Unix time of each suspect's last commit, by timeline.
pub(in crate::admin) type LastCommits = BTreeMap<u32, i64>;

/// The timelines of several clusters, each with the Unix time of its last archived segment.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("several clusters have archived into the repository: {}", self.describe())]
pub(in crate::admin) struct Ambiguous(Vec<(u32, i64)>);

impl Ambiguous {
    fn describe(&self) -> String {
        Vec::from_iter(self.0.iter().map(|(timeline, last)| format!("timeline {timeline} until {}", utc(*last)))).join(", ")
    }
}

impl Catalogue {
    /// Returns the timelines for which [`Catalogue::latest_timeline`] needs the time of the last commit.
    pub(in crate::admin) fn suspects(&self, system: &System) -> Vec<Suspect> {
        let highest = self.highest(system);
        let mut suspects = Vec::new();
        for timeline in system.timelines() {
            let Some(left_at) = highest.left_at(timeline) else { continue };
            let late = highest.foreign_segments(timeline).rev().filter(|(_, archived_at)| *archived_at > left_at);
            let segments = Vec::from_iter(late.take(MAX_SEARCHED_SEGMENTS).map(|(number, _)| system.segments.name(timeline, number)));
            if !segments.is_empty() {
                suspects.push(Suspect { timeline, segments });
            }
        }
        suspects
    }

    /// Returns the timeline on which the cluster last ran.
    pub(in crate::admin) fn latest_timeline(&self, system: &System, last_commits: &LastCommits) -> Result<u32, Ambiguous> {
        let highest = self.highest(system);
        let is_conflicting = |timeline: &u32| {
            let Some(left_at) = highest.left_at(*timeline) else { return false };
            let is_later_backup =
                |backup: &BackupSet| backup.timeline == *timeline && !highest.contains(backup) && backup.started_at > left_at;
            last_commits.get(timeline).is_some_and(|commit| *commit > left_at) || self.backups_of(system).any(is_later_backup)
        };
        let mut conflicting = Vec::from_iter(system.timelines().into_iter().filter(is_conflicting));
        if conflicting.is_empty() {
            return Ok(highest.timeline);
        }
        conflicting.push(highest.timeline);
        if let Some(confirmed) = conflicting.iter().rfind(|timeline| Branch::of(self, system, **timeline).is_confirmed(&conflicting)) {
            return Ok(*confirmed);
        }
        let last_archived = |timeline: u32| system.wal.range((timeline, 0)..=(timeline, u64::MAX)).map(|(_, file)| file.archived_at).max();
        let began = |timeline: u32| system.histories.get(&timeline).map(|history| history.archived_at);
        Err(Ambiguous(conflicting.into_iter().map(|it| (it, last_archived(it).or(began(it)).unwrap_or_default())).collect()))
    }

    /// Returns the catalogue as it was before the system with this `id` had a timeline above `limit`.
    pub(in crate::admin) fn up_to(&self, id: u64, limit: u32) -> Self {
        let mut earlier = self.clone();
        earlier.backups.retain(|backup| backup.timeline <= limit || self.system_of(backup).is_none_or(|system| system.id != id));
        for system in earlier.systems.iter_mut().filter(|system| system.id == id) {
            system.wal.retain(|(timeline, _), _| *timeline <= limit);
            system.histories.retain(|timeline, _| *timeline <= limit);
        }
        earlier
    }

    fn highest<'a>(&'a self, system: &'a System) -> Branch<'a> {
        Branch::of(self, system, system.timelines().pop().unwrap_or(1))
    }
}

impl Branch<'_> {
    /// Returns the Unix time at which this history first had a higher timeline than `timeline`.
    fn left_at(&self, timeline: u32) -> Option<i64> {
        let successor = self.timelines().find(|own| *own > timeline)?;
        Some(self.system.histories.get(&successor)?.archived_at)
    }

    /// Returns the segments of `timeline` with WAL outside this history, each with the Unix time at which it was archived.
    fn foreign_segments(&self, timeline: u32) -> impl DoubleEndedIterator<Item = (u64, i64)> {
        let first = match self.end_of(timeline) {
            _ if !self.follows(timeline) => 0,
            Some(end) => self.system.segments.number(end),
            None => u64::MAX,
        };
        self.system.wal.range((timeline, first)..=(timeline, u64::MAX)).map(|((_, number), file)| (*number, file.archived_at))
    }

    /// Whether a backup marks this history as the cluster's own, and none of the other `conflicting` timelines has archived since.
    fn is_confirmed(&self, conflicting: &[u32]) -> bool {
        let is_confirmation = |backup: &&BackupSet| backup.has(annotation::CURRENT) && backup.timeline == self.timeline;
        let Some(confirmation) = self.backups().rfind(is_confirmation) else { return false };
        let mut others = conflicting.iter().flat_map(|timeline| self.foreign_segments(*timeline));
        others.all(|(_, archived_at)| archived_at <= confirmation.started_at)
    }
}
