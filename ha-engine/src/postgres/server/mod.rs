//! Operations on the local server: start, stop and reconfigure.

pub(super) mod apply_settings;
pub(super) mod halt;
pub(crate) mod last_commit;
pub(super) mod orphans;
mod progress;
pub(super) mod single_user;
pub(super) mod start;
pub(super) mod stop;
mod wal_senders;
pub(crate) mod write_config;
