//! The procedures of the manual, run as written on separate hosts with systemd.
//!
//! Each test starts from the tutorial's cluster, and fails if its pages have an `sh` block that it does not run.

mod backups;
mod emergencies;
mod nodes;
mod operator;
mod page;
mod setup;

pub(crate) use page::Page;
