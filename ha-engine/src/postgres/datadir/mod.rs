//! The data directory on disk: inspection, removal and the control file.

pub(super) mod control;
pub(super) mod control_data;
pub(super) mod data_dir;
pub(super) mod layout;
pub(super) mod rewind_mark;
mod version;
pub(super) mod volumes;
