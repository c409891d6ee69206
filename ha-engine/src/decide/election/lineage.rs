//! Classifies a node's WAL against the history of the last elected leader.

use std::collections::BTreeMap;

use dcs_core::model::{ClusterView, HistoryLine, Lsn, MemberName, Timeline};

use super::history::published;
use crate::decide::state::standing::Fork;

/// How a node's WAL relates to the history of the last elected leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum History {
    /// The node is on the leader's timeline or on an ancestor. An ancestor's WAL counts up to the switch point.
    Shared { upto: Lsn },
    /// The node is on a fork. Its WAL counts only up to the branch point, regardless of its timeline ID.
    Forked(Fork),
    /// The node's WAL may come from a leader that the store does not show, so it ranks first.
    Unknown,
}

/// The known part of the leader's history. The default is empty, as after a store rollback.
#[derive(Clone, Debug, Default)]
pub(crate) struct Lineage {
    current: Option<Timeline>,
    /// The switch point at which each ancestor timeline ended.
    switches: BTreeMap<u32, Lsn>,
    /// The members that were seen on a higher timeline than a running leader.
    forked: BTreeMap<MemberName, Timeline>,
    /// The lock holder's own timeline, if the lock holder runs the classification. No leader has a higher one.
    pub(crate) ceiling: Option<Timeline>,
}

impl Lineage {
    pub(crate) fn of(view: &ClusterView, forked: BTreeMap<MemberName, Timeline>) -> Self {
        let switches = view.history.iter().flat_map(|history| &history.lines).map(|line| (line.timeline, line.lsn)).collect();
        Self { current: Some(published(view)), switches, forked, ceiling: None }
    }

    /// Classifies the WAL of a node. `fork` is the fork that the node itself reports.
    pub(crate) fn classify(&self, name: &MemberName, timeline: Option<Timeline>, position: Lsn, fork: Option<Fork>) -> History {
        let Some(current) = self.current else {
            // Any other evidence of a fork comes from the store.
            return match fork {
                Some(fork) if fork.is_manual => History::Forked(self.resolve_origin(fork)),
                _ => History::Unknown,
            };
        };
        match (fork, timeline) {
            (Some(fork), _) => History::Forked(self.resolve_origin(fork)),
            (None, None) => History::Unknown,
            (None, Some(timeline)) if timeline == current => History::Shared { upto: position },
            (None, Some(timeline)) if timeline > current && !self.is_bypassed(name, timeline) => History::Unknown,
            (None, Some(timeline)) => match self.switches.get(&timeline.0) {
                Some(switch) => History::Shared { upto: position.min(*switch) },
                None => History::Forked(Fork::default()),
            },
        }
    }

    /// If `fork` left a timeline that the store does not show, its origin becomes its branch point. Otherwise its origin is removed.
    fn resolve_origin(&self, fork: Fork) -> Fork {
        match fork.origin {
            Some((timeline, position)) if Some(timeline) > self.current => Fork { at: Some(position), ..fork },
            _ => Fork { origin: None, ..fork },
        }
    }

    /// Whether a leader has run on a lower timeline while this member was on `timeline`.
    fn is_bypassed(&self, name: &MemberName, timeline: Timeline) -> bool {
        self.forked.get(name) == Some(&timeline) || self.ceiling.is_some_and(|ceiling| timeline > ceiling)
    }

    /// Whether a timeline's history `file` ends an ancestor at another position than the leader's history does.
    pub(crate) fn contradicts(&self, file: &[HistoryLine]) -> bool {
        file.iter().any(|line| self.switches.get(&line.timeline).is_some_and(|switch| *switch != line.lsn))
    }

    /// Returns the position at which the timeline with this history `file` left the last published timeline.
    pub(crate) fn end_of_published_timeline(&self, file: &[HistoryLine]) -> Option<Lsn> {
        file.iter().find(|line| self.current == Some(Timeline(line.timeline))).map(|line| line.lsn)
    }

    /// Returns the position at which the timeline with this history `file` leaves the leader's history, if it is known.
    pub(crate) fn branch_point(&self, file: &[HistoryLine]) -> Option<Lsn> {
        let mut common = None;
        for line in file {
            // The intermediate timeline may belong to a leader that acknowledged commits and failed before publishing that timeline.
            let passes_unpublished_timeline = self.current == Some(Timeline(line.timeline)) && file.last() != Some(line);
            if passes_unpublished_timeline {
                return None;
            }
            match self.switches.get(&line.timeline) {
                Some(switch) if *switch == line.lsn => common = Some(line.lsn),
                Some(switch) => return Some(line.lsn.min(*switch)),
                None if self.current == Some(Timeline(line.timeline)) => return Some(line.lsn),
                None if common.is_some() => break,
                // `max_timelines_history` has removed this ancestor.
                None => {}
            }
        }
        common.or(file.last().map(|line| line.lsn))
    }
}
