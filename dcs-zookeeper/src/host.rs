//! Addresses of ZooKeeper servers.

use std::fmt;

use dcs_core::host_port::{self, Bracketed};

/// ZooKeeper's default client port.
pub(crate) const DEFAULT_PORT: u16 = 2181;

/// A server's host name or IP address, and its port.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct Host {
    /// The host name or IP address, without IPv6 brackets.
    pub(crate) name: String,
    pub(crate) port: u16,
}

impl Host {
    /// Parses `host`, `host:port`, `[::1]`, `[::1]:port` or a bare IPv6 address.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let (name, port) = host_port::split_or_ipv6(text.trim())?;
        if port.is_some() && name.contains(':') && !text.trim().starts_with('[') {
            return Err("an IPv6 address with a port needs brackets".to_owned());
        }
        let port = port.map_or(Ok(DEFAULT_PORT), parse_port)?;
        Self::new(name, port)
    }

    /// Validates `name`, which must not include a port, and combines it with `port`.
    pub(crate) fn new(name: &str, port: u16) -> Result<Self, String> {
        if name.is_empty() {
            return Err("the name of the host is missing".to_owned());
        }
        if let Some(wrong) = name.chars().find(|c| c.is_whitespace() || matches!(c, '/' | ',' | '@' | '[' | ']')) {
            return Err(format!("`{wrong}` cannot be part of a host's name"));
        }
        Ok(Self { name: name.to_owned(), port })
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", Bracketed(&self.name), self.port)
    }
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

/// Parses a port number from 1 to 65535.
pub(crate) fn parse_port(text: &str) -> Result<u16, String> {
    host_port::port(text.trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_parse_with_optional_port_and_brackets() {
        let cases = [
            ("zk1", "zk1:2181"),
            ("zk1:2182", "zk1:2182"),
            ("10.0.0.1", "10.0.0.1:2181"),
            ("[::1]", "[::1]:2181"),
            ("[fd00::7]:99", "[fd00::7]:99"),
            ("fd00::7", "[fd00::7]:2181"),
        ];
        for (text, expected) in cases {
            assert_eq!(Host::parse(text).unwrap().to_string(), expected);
        }
    }

    #[test]
    fn invalid_hosts_are_rejected_with_a_reason() {
        let cases = [
            ("", "the name of the host is missing"),
            (":2181", "the name of the host is missing"),
            ("zk1:x", "`x` is not a port (1 to 65535)"),
            ("zk1:0", "`0` is not a port (1 to 65535)"),
            ("[::1", "the closing `]` is missing"),
            ("[::1]x", "only `:` and a port can follow `]`"),
            ("fd00::7::1:2", "an IPv6 address with a port needs brackets"),
            ("zk 1", "` ` cannot be part of a host's name"),
        ];
        for (text, expected) in cases {
            assert_eq!(Host::parse(text).unwrap_err(), expected, "{text}");
        }
    }
}
