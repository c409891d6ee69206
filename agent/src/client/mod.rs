//! HTTP clients for the REST APIs of other members.

pub(crate) mod http;
pub(crate) mod peers;
