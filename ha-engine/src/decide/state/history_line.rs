//! The timeline that follows a line of `/history`.

use dcs_core::model::{HistoryLine, Timeline};

/// A line names the timeline that ended, and readers take the next number for the new one. After skipped numbers the reason ends with this
/// text and the real number.
pub(crate) const CONTINUES: &str = "; continues on timeline ";

/// The timeline that began where `line` ends.
pub(crate) fn successor(line: &HistoryLine) -> Timeline {
    let stated = line.reason.rsplit_once(CONTINUES).and_then(|(_, number)| number.parse().ok());
    Timeline(stated.unwrap_or(line.timeline.saturating_add(1)))
}
