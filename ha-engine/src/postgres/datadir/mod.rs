//! The data directory on disk: inspection, removal, the control file and the marker files.

pub(super) mod control;
pub(super) mod control_data;
pub(super) mod data_dir;
pub(super) mod durable;
pub(super) mod layout;
pub(super) mod markers;
mod version;
pub(super) mod volumes;
pub(super) mod wal;
