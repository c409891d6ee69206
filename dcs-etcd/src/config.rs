//! The options of the `etcd3:` and `etcd:` sections. Both accept the same options.
//!
//! | option | meaning |
//! | --- | --- |
//! | `host` | `host[:port]`; the default port is `port`, or 2379 |
//! | `hosts` | a list or comma-separated string of `host[:port]` |
//! | `port` | the port for hosts that specify none |
//! | `protocol` | `http` (default) or `https` |
//! | `url` | `http(s)://[user:password@]host[:port]` |
//! | `proxy` | like `url`; implies `use_proxies` |
//! | `use_proxies` | use only the configured servers, without discovering other members |
//! | `username`, `password` | credentials for etcd's authentication |
//! | `cacert` | the CA file; by default the system trust store |
//! | `cert`, `key` | the client certificate; the key may be in the same file |
//! | `srv`, `srv_suffix` | the domain whose DNS SRV records list the servers, and a suffix for the record names |
//! | `discovery_srv`, `srv_domain` | older names of `srv` |
//!
//! The first of `proxy`, `srv`, `hosts`, `url`, `host` takes precedence; if DNS returns no server, the others are used. Numbers and
//! booleans are also parsed from strings, for environment variables.

use std::fmt;
use std::path::PathBuf;

use dcs_core::options::{OptionError, Options};
use dcs_core::tls::{ClientTls, Verify};
use serde_json::{Map, Value};

use crate::endpoint::{DEFAULT_PORT, Endpoint, Scheme, parse_port};

/// The addresses of the etcd servers and the credentials for them.
#[derive(Clone)]
pub struct Config {
    /// The configured endpoints. Empty only if `srv` is set.
    pub(crate) endpoints: Vec<Endpoint>,
    pub(crate) srv: Option<Srv>,
    /// Whether to discover other servers from etcd's member list.
    pub(crate) discover: bool,
    pub(crate) access: Access,
}

/// Credentials and TLS settings. This part of a [`Config`] can be reloaded while the store is in use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Access {
    pub(crate) credentials: Option<Credentials>,
    pub(crate) tls: ClientTls,
}

/// The settings for server discovery through DNS SRV records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Srv {
    pub(crate) domain: String,
    pub(crate) suffix: Option<String>,
    /// The configured protocol. With HTTPS, records of unencrypted services are not used.
    pub(crate) scheme: Scheme,
    /// A name server to use instead of the system's resolver configuration.
    #[cfg(test)]
    pub(crate) name_server: Option<std::net::SocketAddr>,
}

/// The user name and password for etcd's built-in authentication.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Credentials {
    pub(crate) username: String,
    pub(crate) password: String,
}

impl Config {
    /// Parses the section. Ignores unknown options and does no I/O.
    ///
    /// # Errors
    ///
    /// Returns an error if an option has an invalid value or no server is configured.
    ///
    /// # Example
    ///
    /// ```
    /// let section = serde_json::json!({"hosts": "10.0.0.1:2379,10.0.0.2:2379", "username": "quorate", "password": "secret"});
    /// let config = dcs_etcd::Config::from_section(section.as_object().unwrap())?;
    /// assert!(!format!("{config:?}").contains("secret"));
    /// # Ok::<(), dcs_core::options::OptionError>(())
    /// ```
    pub fn from_section(section: &Map<String, Value>) -> Result<Self, OptionError> {
        Self::from_section_named("etcd3", section)
    }

    /// Parses a section with the same options, using `name` in error messages.
    pub(crate) fn from_section_named(name: &'static str, section: &Map<String, Value>) -> Result<Self, OptionError> {
        let section = Section(Options::new(name, section));
        let proxy = section.0.text("proxy")?;
        let proxies = proxy.is_some() || section.0.truth("use_proxies")?.unwrap_or(false);

        let mut credentials = section.credentials()?;
        let url = match &proxy {
            Some(proxy) => Some(("proxy", proxy.clone())),
            None => section.0.text("url")?.map(|url| ("url", url)),
        };
        let mut from_url = None;
        if let Some((key, url)) = url {
            let (endpoint, user) = Endpoint::parse_url(&url).map_err(|problem| section.0.error(key, problem))?;
            if let Some(user) = user {
                let password = user.password.unwrap_or_default();
                credentials = Some(Credentials { username: user.username, password });
            }
            from_url = Some(endpoint);
        }
        let srv = if proxy.is_some() { None } else { section.srv(from_url.as_ref().map(|endpoint| endpoint.scheme))? };
        let endpoints = match from_url {
            Some(endpoint) if proxy.is_some() || section.0.value("hosts").is_none() => vec![endpoint],
            // The scheme of `url` applies to hosts that do not specify one.
            from_url => section.hosts(from_url.map(|endpoint| endpoint.scheme), srv.is_none())?,
        };

        Ok(Self { endpoints, srv, discover: !proxies, access: Access { credentials, tls: section.tls()? } })
    }

    /// Whether `other` has a server in common with this one, over the same protocol. If not, its credentials are unlikely to be valid here.
    #[must_use]
    pub fn shares_servers_with(&self, other: &Self) -> bool {
        self.srv.is_some() && self.srv == other.srv || self.endpoints.iter().any(|endpoint| other.endpoints.contains(endpoint))
    }
}

impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { endpoints, srv, discover, access: Access { credentials, tls } } = self;
        f.debug_struct("Config")
            .field("endpoints", endpoints)
            .field("srv", srv)
            .field("discover", discover)
            .field("credentials", credentials)
            .field("tls", tls)
            .finish()
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").field("username", &self.username).finish_non_exhaustive()
    }
}

/// Parsers for the options specific to etcd.
struct Section<'a>(Options<'a>);

impl Section<'_> {
    fn port(&self) -> Result<u16, OptionError> {
        let Some(text) = self.0.text("port")? else { return Ok(DEFAULT_PORT) };
        parse_port(&text).map_err(|problem| self.0.error("port", problem))
    }

    fn scheme(&self) -> Result<Scheme, OptionError> {
        let Some(text) = self.0.text("protocol")? else { return Ok(Scheme::Http) };
        Scheme::parse(text.trim()).ok_or_else(|| self.0.error("protocol", format!("`{text}` is neither `http` nor `https`")))
    }

    fn hosts(&self, scheme: Option<Scheme>, needed: bool) -> Result<Vec<Endpoint>, OptionError> {
        let scheme = scheme.map_or_else(|| self.scheme(), Ok)?;
        let port = self.port()?;
        let (key, texts) = match (self.0.value("hosts"), self.0.value("host")) {
            (Some(_), _) => ("hosts", self.0.texts("hosts", "host:port")?),
            (None, Some(Value::String(text))) => ("host", vec![text.trim()]),
            (None, Some(_)) => return Err(self.0.error("host", "it must be a string of the form `host:port`")),
            (None, None) => ("", Vec::new()),
        };
        if texts.is_empty() && needed {
            let problem = "no server is configured; set `hosts` to a list of `host:port`";
            return Err(self.0.error(key, problem));
        }
        let mut endpoints = Vec::with_capacity(texts.len());
        for text in texts {
            let endpoint = Endpoint::parse(text, scheme, port).map_err(|problem| self.0.error(key, format!("`{text}`: {problem}")))?;
            if !endpoints.contains(&endpoint) {
                endpoints.push(endpoint);
            }
        }
        Ok(endpoints)
    }

    fn srv(&self, scheme: Option<Scheme>) -> Result<Option<Srv>, OptionError> {
        for key in ["srv", "discovery_srv", "srv_domain"] {
            let Some(domain) = self.0.text(key)? else { continue };
            if cfg!(not(feature = "srv")) {
                return Err(self.0.error(key, "this program was built without DNS SRV support; list the servers in `hosts`"));
            }
            let domain = domain.trim().trim_end_matches('.').to_owned();
            let suffix = self.0.text("srv_suffix")?.map(|suffix| suffix.trim().to_owned());
            for (key, part) in [(key, Some(&domain)), ("srv_suffix", suffix.as_ref())] {
                if part.is_some_and(|part| !is_dns_name(part)) {
                    return Err(self.0.error(key, "it is not valid in a DNS name"));
                }
            }
            return Ok(Some(Srv {
                domain,
                suffix,
                scheme: scheme.map_or_else(|| self.scheme(), Ok)?,
                #[cfg(test)]
                name_server: None,
            }));
        }
        Ok(None)
    }

    fn credentials(&self) -> Result<Option<Credentials>, OptionError> {
        match (self.0.text("username")?, self.0.text("password")?) {
            (Some(username), Some(password)) => Ok(Some(Credentials { username, password })),
            (Some(_), None) => Err(self.0.error("password", "it is required when `username` is set")),
            (None, Some(_)) => Err(self.0.error("username", "it is required when `password` is set")),
            (None, None) => Ok(None),
        }
    }

    fn tls(&self) -> Result<ClientTls, OptionError> {
        let path = |key| self.0.text(key).map(|text| text.map(PathBuf::from));
        let (ca, cert, key) = (path("cacert")?, path("cert")?, path("key")?);
        if key.is_some() && cert.is_none() {
            return Err(self.0.error("cert", "it is required when `key` is set"));
        }
        Ok(ClientTls { ca, cert, key, verify: Verify::Full, ..ClientTls::default() })
    }
}

fn is_dns_name(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c)) && !text.contains("..")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(section: Value) -> Result<Config, OptionError> {
        Config::from_section(section.as_object().unwrap())
    }

    fn endpoints(section: Value) -> Vec<String> {
        read(section).unwrap().endpoints.iter().map(Endpoint::url).collect()
    }

    #[test]
    fn hosts_accepts_list_or_comma_separated_string() {
        let both = ["http://a:2379", "http://b:4001"];
        assert_eq!(endpoints(serde_json::json!({"hosts": ["a", "b:4001", "a:2379"]})), both);
        assert_eq!(endpoints(serde_json::json!({"hosts": "a:2379, b:4001,"})), both);
        assert_eq!(endpoints(serde_json::json!({"hosts": "a,b:4001", "port": "2379"})), both);
        assert_eq!(endpoints(serde_json::json!({"host": "[::1]:4001", "protocol": "https"})), ["https://[::1]:4001"]);
        assert_eq!(endpoints(serde_json::json!({"host": "a", "port": 7})), ["http://a:7"]);
    }

    #[test]
    fn precedence_is_proxy_hosts_url_then_host() {
        let mut section = serde_json::json!({
            "proxy": "https://p:1", "url": "http://u:2", "hosts": "h:3", "host": "x:4",
        });
        for (key, expected) in [("proxy", "https://p:1"), ("hosts", "http://h:3"), ("url", "http://u:2"), ("host", "http://x:4")] {
            assert_eq!(endpoints(section.clone()), [expected]);
            section.as_object_mut().unwrap().remove(key);
        }
    }

    #[cfg(feature = "srv")]
    #[test]
    fn srv_and_its_aliases_work_without_hosts() {
        for key in ["srv", "discovery_srv", "srv_domain"] {
            let config = read(serde_json::json!({(key): "example.com.", "srv_suffix": "db"})).unwrap();
            let srv = config.srv.unwrap();
            assert_eq!((srv.domain.as_str(), srv.suffix.as_deref()), ("example.com", Some("db")));
            assert!(config.endpoints.is_empty());
        }
        let both = read(serde_json::json!({"srv": "example.com", "hosts": "a"})).unwrap();
        assert!(both.srv.is_some() && both.endpoints.len() == 1);
        assert_eq!(read(serde_json::json!({"srv": "example.com", "proxy": "http://p"})).unwrap().srv, None);
    }

    #[test]
    fn url_supplies_scheme_and_credentials_for_hosts() {
        let config = read(serde_json::json!({"url": "https://u:p@x", "hosts": "a,b"})).unwrap();
        assert_eq!(config.endpoints.iter().map(Endpoint::url).collect::<Vec<_>>(), ["https://a:2379", "https://b:2379"]);
        assert!(config.access.credentials.is_some());
    }

    #[test]
    fn proxy_options_disable_member_discovery() {
        assert!(!read(serde_json::json!({"proxy": "http://p"})).unwrap().discover);
        assert!(!read(serde_json::json!({"host": "a", "use_proxies": "on"})).unwrap().discover);
        assert!(read(serde_json::json!({"host": "a", "use_proxies": false})).unwrap().discover);
    }

    #[test]
    fn credentials_are_parsed_and_password_is_redacted() {
        let config = read(serde_json::json!({"url": "http://u:secret@a", "username": "x", "password": "y"})).unwrap();
        assert_eq!(config.access.credentials.as_ref().unwrap().username, "u");
        let text = format!("{config:?}");
        assert!(text.contains("\"u\"") && !text.contains("secret"), "{text}");
        let config = read(serde_json::json!({"host": "a", "username": "x", "password": 123})).unwrap();
        assert_eq!(config.access.credentials.unwrap().password, "123");
    }

    #[test]
    fn servers_are_verified_with_or_without_cacert() {
        let config = read(serde_json::json!({"host": "a", "protocol": "https", "cacert": "/ca.crt"})).unwrap();
        assert_eq!(config.access.tls.verify, Verify::Full);
        let config = read(serde_json::json!({"host": "a", "protocol": "https", "cert": "/c.pem"})).unwrap();
        assert_eq!(config.access.tls.verify, Verify::Full);
    }

    #[test]
    fn validation_errors_name_the_option() {
        let cases = [
            (serde_json::json!({}), "`etcd3`: no server is configured; set `hosts` to a list of `host:port`"),
            (serde_json::json!({"hosts": []}), "`etcd3.hosts`: no server is configured; set `hosts` to a list of `host:port`"),
            (serde_json::json!({"hosts": 5}), "`etcd3.hosts`: it must be a list or a comma-separated string of `host:port`"),
            (serde_json::json!({"hosts": [5]}), "`etcd3.hosts`: every element must be a string of the form `host:port`"),
            (serde_json::json!({"host": "a:x"}), "`etcd3.host`: `a:x`: `x` is not a port (1 to 65535)"),
            (serde_json::json!({"host": "a", "protocol": "ftp"}), "`etcd3.protocol`: `ftp` is neither `http` nor `https`"),
            (serde_json::json!({"host": "a", "port": 70000}), "`etcd3.port`: `70000` is not a port (1 to 65535)"),
            (serde_json::json!({"url": "a:2379"}), "`etcd3.url`: it must begin with `http://` or `https://`"),
            (serde_json::json!({"host": "a", "use_proxies": "maybe"}), "`etcd3.use_proxies`: `maybe` is not a boolean; use true or false"),
            (serde_json::json!({"host": "a", "username": "u"}), "`etcd3.password`: it is required when `username` is set"),
            (serde_json::json!({"host": "a", "key": "/k"}), "`etcd3.cert`: it is required when `key` is set"),
            (serde_json::json!({"srv_suffix": "a"}), "`etcd3`: no server is configured; set `hosts` to a list of `host:port`"),
            #[cfg(feature = "srv")]
            (serde_json::json!({"srv": "a b"}), "`etcd3.srv`: it is not valid in a DNS name"),
            #[cfg(feature = "srv")]
            (serde_json::json!({"srv": "a", "srv_suffix": "x/y"}), "`etcd3.srv_suffix`: it is not valid in a DNS name"),
            #[cfg(not(feature = "srv"))]
            (
                serde_json::json!({"host": "a", "srv": "example.com"}),
                "`etcd3.srv`: this program was built without DNS SRV support; list the servers in `hosts`",
            ),
        ];
        for (section, expected) in cases {
            assert_eq!(read(section).unwrap_err().to_string(), expected);
        }
    }
}
