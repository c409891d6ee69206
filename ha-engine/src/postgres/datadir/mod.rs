//! The data directory on disk: inspection, removal, the control file and the marker files.

pub(super) mod control;
pub(crate) mod control_data;
pub(crate) mod data_dir;
pub(crate) mod durable;
pub(crate) mod layout;
pub(crate) mod markers;
pub(crate) mod pinned_wal;
pub(crate) mod rewind_undo;
mod version;
pub(crate) mod volumes;
pub(crate) mod wal;
