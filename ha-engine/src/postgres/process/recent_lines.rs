//! The last lines of a program's output, which can be read while the program runs.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

const MAX_LINES: usize = 60;
/// The maximum length of a stored line, in characters.
const MAX_LINE_LENGTH: usize = 2000;

/// The last lines of both output streams.
#[derive(Debug, Default)]
pub(crate) struct RecentLines(Mutex<VecDeque<String>>);

impl RecentLines {
    pub(super) fn push(&self, line: &str) {
        let mut lines = self.lock();
        if lines.len() == MAX_LINES {
            lines.pop_front();
        }
        lines.push_back(line.chars().take(MAX_LINE_LENGTH).collect());
    }

    pub(crate) fn all(&self) -> Vec<String> {
        self.lock().iter().cloned().collect()
    }

    pub(crate) fn last(&self) -> Option<String> {
        self.lock().back().cloned()
    }

    pub(crate) fn clear(&self) {
        self.lock().clear();
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
