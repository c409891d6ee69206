//! The timelines that the lines of `/history` announce.

use dcs_core::model::{History, HistoryLine, Timeline};

/// A line names the timeline that ended, and readers take the next number for the new one. After skipped numbers the reason ends with this
/// text and the real number.
pub(crate) const CONTINUES: &str = "; continues on timeline ";

/// The timeline that began where `line` ends.
pub(crate) fn successor(line: &HistoryLine) -> Timeline {
    let stated = line.reason.rsplit_once(CONTINUES).and_then(|(_, number)| number.parse().ok());
    Timeline(stated.unwrap_or(line.timeline.saturating_add(1)))
}

/// A reservation is a first line for timeline 0, with a reason such as `timeline 5 is reserved by node1`.
pub(crate) const RESERVED: &str = " is reserved by ";

/// The timeline that `/history` says a node is about to begin, and that node.
pub(crate) fn reservation(history: Option<&History>) -> Option<(Timeline, &str)> {
    let first = history?.raw.get(0).filter(|entry| entry[0] == 0)?;
    let (timeline, node) = first[2].as_str()?.strip_prefix("timeline ")?.split_once(RESERVED)?;
    Some((Timeline(timeline.parse().ok()?), node))
}
