//! HTTP clients for the REST APIs of other members.

pub mod http;
pub mod peers;
