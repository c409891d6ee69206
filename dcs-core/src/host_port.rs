//! The `host:port` syntax that every address in a configuration shares. Callers add their own default ports and rules for host names.

use std::fmt;
use std::net::Ipv6Addr;

/// Splits `host`, `host:port`, `[::1]` or `[::1]:port` into the host, without brackets, and the unparsed port.
///
/// Without brackets the port follows the last colon, as in a URL.
///
/// # Errors
///
/// The closing bracket is missing, or is followed by something other than a port.
pub fn split(text: &str) -> Result<(&str, Option<&str>), &'static str> {
    let Some(rest) = text.strip_prefix('[') else {
        return Ok(text.rsplit_once(':').map_or((text, None), |(host, port)| (host, Some(port))));
    };
    match rest.split_once(']').ok_or("the closing `]` is missing")? {
        (host, "") => Ok((host, None)),
        (host, tail) => Ok((host, Some(tail.strip_prefix(':').ok_or("only `:` and a port can follow `]`")?))),
    }
}

/// Like [`split`], but an IPv6 address without brackets is a host without a port.
///
/// # Errors
///
/// Those of [`split`].
pub fn split_or_ipv6(text: &str) -> Result<(&str, Option<&str>), &'static str> {
    if text.parse::<Ipv6Addr>().is_ok() { Ok((text, None)) } else { split(text) }
}

/// Parses a port to connect to.
///
/// # Errors
///
/// `text` is not a number from 1 to 65535.
pub fn port(text: &str) -> Result<u16, String> {
    text.parse().ok().filter(|port| *port > 0).ok_or_else(|| format!("`{text}` is not a port (1 to 65535)"))
}

/// Displays a host as it appears before a port: an IPv6 address gets brackets unless it has them.
#[derive(Clone, Copy, Debug)]
pub struct Bracketed<'a>(pub &'a str);

impl fmt::Display for Bracketed<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(host) = self;
        if host.contains(':') && !host.starts_with('[') { write!(f, "[{host}]") } else { f.write_str(host) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_address_form_splits_into_host_and_port() {
        for (text, host, port) in [
            ("db", "db", None),
            ("db:1", "db", Some("1")),
            ("db:", "db", Some("")),
            (":1", "", Some("1")),
            ("[::1]", "::1", None),
            ("[::1]:2", "::1", Some("2")),
        ] {
            assert_eq!((split(text), split_or_ipv6(text)), (Ok((host, port)), Ok((host, port))), "{text}");
        }
        assert_eq!((split("::1:2"), split_or_ipv6("::1:2")), (Ok(("::1", Some("2"))), Ok(("::1:2", None))));
        assert!(split("[::1").is_err() && split("[::1]2").is_err());
        assert_eq!(["db", "::1", "[::1]"].map(|host| Bracketed(host).to_string()), ["db", "[::1]", "[::1]"]);
    }
}
