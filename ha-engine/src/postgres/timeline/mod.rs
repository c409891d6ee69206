//! Timeline histories: detecting divergence and running `pg_rewind`.

pub(super) mod collision;
pub(super) mod divergence;
pub(crate) mod history;
mod interrupted;
pub(super) mod keep_wal;
pub(crate) mod lineage;
pub(super) mod rewind;
pub(super) mod skipped_timelines;
mod source;
mod target;
pub(crate) mod waldump;
