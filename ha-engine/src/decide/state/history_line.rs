//! Reads the new timeline and the timeline reservation from the lines of `/history`.

use dcs_core::model::{History, HistoryLine, Timeline};

/// A line names the timeline that ended, and readers assume that the new one has the next ID. If IDs were skipped, the line's reason ends
/// with this text and the actual ID.
pub(crate) const CONTINUES: &str = "; continues on timeline ";

/// Returns the timeline that began where `line` ends.
pub(crate) fn successor(line: &HistoryLine) -> Timeline {
    let stated = line.reason.rsplit_once(CONTINUES).and_then(|(_, number)| number.parse().ok());
    Timeline(stated.unwrap_or(line.timeline.saturating_add(1)))
}

/// Marks a reservation, which is a first line for timeline 0 with a reason such as `timeline 5 is reserved by node1`.
pub(crate) const RESERVED: &str = " is reserved by ";

/// Returns the timeline that is reserved in `/history`, and the node that is about to begin it.
pub(crate) fn reservation(history: Option<&History>) -> Option<(Timeline, &str)> {
    let first = history?.raw.get(0).filter(|entry| entry[0] == 0)?;
    let (timeline, node) = first[2].as_str()?.strip_prefix("timeline ")?.split_once(RESERVED)?;
    Some((Timeline(timeline.parse().ok()?), node))
}
