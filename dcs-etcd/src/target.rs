//! A server to connect to.

use std::fmt;
use std::net::SocketAddr;

use crate::endpoint::Endpoint;

/// A server at one address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) endpoint: Endpoint,
    pub(crate) address: SocketAddr,
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { endpoint, address } = self;
        if endpoint.address().is_some() { write!(f, "{endpoint}") } else { write!(f, "{endpoint} ({})", address.ip()) }
    }
}
