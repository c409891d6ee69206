//! The timelines that lead to a server's current one.

use dcs_core::Deadline;
use dcs_core::model::{HistoryLine, Lsn, Timeline};

use super::history;
use crate::postgres::LocalPostgres;
use crate::postgres::client::walsender::{Identity, Walsender, WalsenderError};
use crate::postgres::datadir::wal::Segments;
use crate::types::observation::Upstream;

/// Each timeline with the position at which it begins, oldest first. Never empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Lineage(Vec<(u32, Lsn)>);

impl Lineage {
    /// Builds the lineage of `current` from the lines of its history file.
    pub(crate) fn new(current: Timeline, history: &[HistoryLine]) -> Self {
        let begins = std::iter::once(Lsn::ZERO).chain(history.iter().map(|line| line.lsn));
        Self(history.iter().map(|line| line.timeline).chain([current.0]).zip(begins).collect())
    }

    pub(crate) fn timelines(&self) -> &[(u32, Lsn)] {
        &self.0
    }

    pub(crate) fn begin(&self, timeline: u32) -> Option<Lsn> {
        self.0.iter().find(|(id, _)| *id == timeline).map(|(_, begin)| *begin)
    }

    /// Returns the timeline that holds the WAL starting at `lsn`.
    pub(crate) fn at(&self, lsn: Lsn) -> u32 {
        self.0.iter().rfind(|(_, begin)| *begin <= lsn).map_or(1, |(id, _)| *id)
    }

    /// Whether the WAL of `timeline` up to `lsn` is part of this history.
    pub(crate) fn contains(&self, timeline: u32, lsn: Lsn) -> bool {
        let mut rest = self.0.iter().skip_while(|(id, _)| *id != timeline);
        rest.next().is_some() && rest.next().is_none_or(|(_, end)| lsn <= *end)
    }

    /// Returns the name of the file from which recovery reads segment `number`. A new timeline copies the segment in which it begins.
    pub(crate) fn file(&self, segments: Segments, number: u64) -> String {
        segments.name(self.at(Lsn(segments.start(number).0.saturating_add(segments.size() - 1))), number)
    }
}

impl LocalPostgres {
    /// Returns the local lineage of `timeline`, if its history file can be read.
    pub(crate) async fn lineage(&self, timeline: Timeline) -> Option<Lineage> {
        let lines = if timeline > Timeline(1) { self.read_history_file(timeline).await?.0 } else { Vec::new() };
        Some(Lineage::new(timeline, &lines))
    }

    /// Opens a replication connection to `upstream`, and reads its identity and its lineage.
    pub(crate) async fn lineage_of(
        &self,
        upstream: &Upstream,
        deadline: Deadline,
    ) -> Result<(Walsender, Identity, Lineage), WalsenderError> {
        let target = self.upstream_target(upstream, &self.settings().postgresql.authentication.replication);
        let mut walsender = Walsender::open(&target, deadline).await?;
        let identity = walsender.identify(deadline).await?;
        let text = if identity.timeline > Timeline(1) { walsender.history(identity.timeline, deadline).await? } else { None };
        let lineage = Lineage::new(identity.timeline, &history::parse(&text.unwrap_or_default()));
        Ok((walsender, identity, lineage))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lineage_maps_positions_and_segments_to_timelines() {
        let lineage = Lineage::new(Timeline(5), &history::parse("1\t0/3000100\tx\n2\t0/6000000\tx\n"));
        for (timeline, lsn, contained) in [(1, 0x300_0100, true), (1, 0x300_0101, false), (3, 0x600_0000, false), (5, u64::MAX, true)] {
            assert_eq!(lineage.contains(timeline, Lsn(lsn)), contained, "{timeline} {lsn:x}");
        }
        let timelines = [2, 3, 5, 6, u64::MAX].map(|number| lineage.file(Segments::DEFAULT, number)[..8].to_owned());
        assert_eq!(timelines, ["00000001", "00000002", "00000002", "00000005", "00000005"]);
    }
}
