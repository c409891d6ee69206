//! Output formats that the REST API and `quoratectl` share.

pub(crate) mod bounded;
pub(crate) mod cluster_json;
pub(crate) mod hosts;
pub(crate) mod ini;
pub(crate) mod python;
#[cfg(feature = "raft")]
pub(crate) mod raft_json;
pub(crate) mod router_json;
pub(crate) mod status_json;
pub(crate) mod stop_record;
pub(crate) mod validation_json;
