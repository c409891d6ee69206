//! The network address of a node.

use std::fmt;
use std::net::{Ipv6Addr, SocketAddr};
use std::str::FromStr;

use dcs_core::host_port::{self, Bracketed};
use dcs_core::{Deadline, names};

use super::error::TransportError;

/// `host:port`, where the host is a name or an IP address; an IPv6 address is in brackets.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Address {
    host: String,
    port: u16,
}

impl Address {
    /// The name or IP address, without brackets.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The TCP port.
    pub const fn port(&self) -> u16 {
        self.port
    }

    /// Resolves the host to at least one socket address.
    pub(super) async fn resolve(&self, deadline: Deadline) -> Result<Vec<SocketAddr>, TransportError> {
        let found = deadline.bound("resolve a name", names::resolve(&self.host, self.port)).await;
        let found = found.unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into()));
        found.map_err(|source| TransportError::Resolve { host: self.host.clone(), source })
    }
}

impl FromStr for Address {
    type Err = TransportError;

    fn from_str(text: &str) -> Result<Self, TransportError> {
        let wrong = |problem| TransportError::Address { address: text.to_owned(), problem };
        let (host, port) = host_port::split(text).map_err(wrong)?;
        let port = port.ok_or_else(|| wrong("the port is missing"))?;
        if text.starts_with('[') && host.parse::<Ipv6Addr>().is_err() {
            return Err(wrong("the text in brackets is not an IPv6 address"));
        }
        if host.is_empty() {
            return Err(wrong("the host is missing"));
        }
        if host.contains(':') && !text.starts_with('[') {
            return Err(wrong("an IPv6 address must be in brackets, as in `[::1]:2222`"));
        }
        let port = port.parse().map_err(|_| wrong("the port must be a number up to 65535"))?;
        Ok(Self { host: host.to_owned(), port })
    }
}

impl From<SocketAddr> for Address {
    fn from(address: SocketAddr) -> Self {
        Self { host: address.ip().to_string(), port: address.port() }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", Bracketed(&self.host), self.port)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_round_trips_through_parse_and_display() {
        for (text, host, port) in [("db1:2222", "db1", 2222), ("10.0.0.1:1", "10.0.0.1", 1), ("[fe80::1]:65535", "fe80::1", 65535)] {
            let address: Address = text.parse().unwrap();
            assert_eq!((address.host(), address.port(), address.to_string().as_str()), (host, port, text));
        }
    }

    #[test]
    fn invalid_address_error_states_the_problem() {
        for (text, problem) in [
            ("db1", "the port is missing"),
            (":2222", "the host is missing"),
            ("db1:", "must be a number"),
            ("db1:65536", "must be a number"),
            ("::1:2222", "must be in brackets"),
            ("[::1]", "the port is missing"),
            ("[db1]:2222", "not an IPv6 address"),
        ] {
            let error = text.parse::<Address>().unwrap_err().to_string();
            assert!(error.contains(problem) && error.contains(text), "{error}");
        }
    }
}
