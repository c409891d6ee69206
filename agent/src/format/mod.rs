//! The bodies that the REST API and its clients share, and other output formats.

pub(crate) mod bounded;
pub(crate) mod cluster;
pub(crate) mod error_kind;
pub(crate) mod hosts;
pub(crate) mod ini;
pub(crate) mod journal;
pub(crate) mod lenient;
pub(crate) mod python;
pub(crate) mod raft;
pub(crate) mod router;
pub(crate) mod status;
pub(crate) mod stop_record;
pub(crate) mod validation;
