//! A resolved server address.

use std::fmt;
use std::net::SocketAddr;

use crate::endpoint::Endpoint;

/// An endpoint together with one of its resolved addresses.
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
