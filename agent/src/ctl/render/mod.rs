//! Tables, trees and diffs that `quoratectl` prints.

pub(super) mod diff;
pub(super) mod member_table;
pub(super) mod output;
pub(super) mod table;
pub(super) mod topology;
