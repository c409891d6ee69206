//! Parses configured addresses: `host:port`, lists of hosts, and IPv6.

use ha_engine::settings::value;

/// An address has a missing or invalid port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NotAnAddress {
    /// There is no port and no default.
    #[error("it has no port")]
    NoPort,
    /// The port is not a number from 0 to 65535.
    #[error("its port is not a number from 0 to 65535")]
    BadPort,
}

/// Splits `text` into host and port at the last colon. If the host part still contains a colon, it is a list with IPv6 addresses, and their
/// brackets are removed.
///
/// # Errors
///
/// The port is invalid, or is missing and there is no default.
pub(crate) fn split_host_port(text: &str, default: Option<u16>) -> Result<(String, u16), NotAnAddress> {
    let has_port = text.rsplit_once(':').is_some_and(|(_, port)| !port.trim_end().ends_with(']'));
    if !has_port && default.is_none() {
        return Err(NotAnAddress::NoPort);
    }
    value::split_host_port(text, default.unwrap_or_default()).map_err(|_| NotAnAddress::BadPort)
}

/// Returns `scheme://host:port/path`, with brackets around an IPv6 address. The port in `authority` is optional.
pub(crate) fn url(scheme: &str, authority: &str, path: &str) -> String {
    let (host, port) = match split_host_port(authority, None) {
        Ok((host, port)) => (host, format!(":{port}")),
        Err(_) => (authority.to_owned(), String::new()),
    };
    format!("{scheme}://{}{port}/{path}", dcs_core::host_port::Bracketed(&host))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_colon_separates_host_from_port() {
        for (text, host, port) in [
            ("127.0.0.1", "127.0.0.1", 5432),
            ("127.0.0.1:5400", "127.0.0.1", 5400),
            ("127.0.0.1,192.168.0.101:5400", "127.0.0.1,192.168.0.101", 5400),
            ("*:5433", "*", 5433),
            ("*", "*", 5432),
            (":5433", "", 5433),
            ("[::1]:5433", "::1", 5433),
            ("db,[fe80::1], ::2:5400", "db,fe80::1,::2", 5400),
        ] {
            assert_eq!(split_host_port(text, Some(5432)), Ok((host.to_owned(), port)), "{text}");
        }
        assert_eq!(split_host_port("a", None), Err(NotAnAddress::NoPort));
        assert_eq!(split_host_port("[::1]", Some(1)), Ok(("::1".to_owned(), 1)));
        assert_eq!(split_host_port("[::1]", None), Err(NotAnAddress::NoPort));
        for text in ["a:b", "a:", "a:70000"] {
            assert_eq!(split_host_port(text, Some(1)), Err(NotAnAddress::BadPort), "{text}");
        }
    }

    #[test]
    fn urls_enclose_ipv6_in_brackets() {
        assert_eq!(url("http", "10.0.0.1:8008", "patroni"), "http://10.0.0.1:8008/patroni");
        assert_eq!(url("https", "[::1]:8008", "patroni"), "https://[::1]:8008/patroni");
        assert_eq!(url("postgres", "db", "postgres"), "postgres://db/postgres");
    }
}
