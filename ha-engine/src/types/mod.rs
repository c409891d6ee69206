//! Plain data that the ports and the decision rules share. Nothing here depends on either.

pub(crate) mod backlog;
pub(crate) mod backup;
pub(crate) mod credentials;
pub(crate) mod diagnosis;
pub mod exclusion;
pub mod observation;
pub(crate) mod operation;
pub(crate) mod page_format;
pub(crate) mod preflight;
pub(crate) mod promise_record;
pub(crate) mod reinitialize;
pub(crate) mod restart;
pub(crate) mod server;
pub(crate) mod severity;
pub(crate) mod size;
pub(crate) mod slots;
pub mod sync_names;
pub(crate) mod sync_sample;
pub(crate) mod wal;
pub(crate) mod zoned_time;
