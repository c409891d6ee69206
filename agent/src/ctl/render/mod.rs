//! Tables, trees and diffs that `quoratectl` prints.

pub mod diff;
pub mod member_table;
pub mod output;
pub mod summary;
pub mod table;
pub mod topology;
