//! Observing the server: the monitoring query, status reports and health probes.

pub(crate) mod diagnosis;
pub mod inspect;
pub(super) mod observe;
pub(super) mod own_timeline;
pub(super) mod probes;
pub(super) mod query;
pub(super) mod status;
