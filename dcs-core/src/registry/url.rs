//! Parses store URLs.

use std::net::Ipv4Addr;

use percent_encoding::percent_decode_str;
use serde_json::{Map, Value};

use super::{OpenError, StoreConfig};
use crate::host_port::{self, Bracketed};

/// `SCHEME://[HOST[:PORT][,...]][/PATH][?OPTION=VALUE[&...]]`.
///
/// The scheme names the section. For the built-in stores the path is the namespace. Parameters are percent-decoded and become options.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoreUrl {
    /// The scheme, in lower case.
    pub scheme: String,
    /// At least one host. An empty host is `localhost`; IPv6 addresses have no brackets.
    pub hosts: Vec<(String, Option<u16>)>,
    /// The path with its leading slash, or empty.
    pub path: String,
    pub(super) parameters: Map<String, Value>,
}

impl StoreUrl {
    /// Parses `url`. Errors never contain a password.
    ///
    /// # Errors
    ///
    /// The scheme is missing, a port is not a number, a parameter is malformed, or credentials precede the host.
    pub fn parse(url: &str) -> Result<Self, OpenError> {
        let (address, query) = url.trim().split_once('?').unwrap_or((url.trim(), ""));
        let is_scheme = |scheme: &str| !scheme.is_empty() && scheme.chars().all(|c| c.is_ascii_alphanumeric() || "+-._".contains(c));
        let Some((scheme, rest)) = address.split_once("://").filter(|(scheme, _)| is_scheme(scheme)) else {
            return Err(OpenError::new("the store's URL needs a scheme, as in `etcd3://host:2379/namespace`"));
        };
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        // A `/` in `user:password@` ends the authority early.
        if authority.contains('@') || (rest.rsplit_once('@').is_some_and(|(before, _)| before.contains(':')) && !is_server(authority)) {
            return Err(OpenError::new("the store's URL takes credentials as parameters, as in `etcd3://host?username=u&password=p`"));
        }
        if authority.contains(['&', '=']) || path.contains('&') {
            return Err(OpenError::new("the parameters of the store's URL begin with `?`, as in `etcd3://host?username=u&password=p`"));
        }
        Ok(Self {
            scheme: scheme.to_ascii_lowercase(),
            hosts: authority.split(',').map(|host| host_and_port(host.trim(), url)).collect::<Result<_, _>>()?,
            path: path.to_owned(),
            parameters: query.split('&').filter(|pair| !pair.is_empty()).map(parameter).collect::<Result<_, _>>()?,
        })
    }

    /// Every host as `host:port`.
    pub fn addresses(&self, default_port: u16) -> Vec<String> {
        let address = |(host, port): &(String, Option<u16>)| format!("{}:{}", Bracketed(host), port.unwrap_or(default_port));
        self.hosts.iter().map(address).collect()
    }

    /// A configuration with `options`, whose namespace is the path.
    pub fn config(&self, options: impl IntoIterator<Item = (&'static str, Value)>) -> StoreConfig {
        let options = options.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
        StoreConfig { namespace: Some(self.path.clone()).filter(|path| path.len() > 1), ..StoreConfig::new(&self.scheme, options) }
    }
}

impl std::fmt::Debug for StoreUrl {
    /// Without the parameters, which may be credentials.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StoreUrl")
            .field("scheme", &self.scheme)
            .field("hosts", &self.hosts)
            .field("path", &self.path)
            .finish_non_exhaustive()
    }
}

/// Whether `authority` cannot be a user name and the beginning of a password: it has an IP address or the usual port of a store.
fn is_server(authority: &str) -> bool {
    let (host, port) = authority.split(',').next().unwrap_or_default().split_once(':').unwrap_or_default();
    host == "localhost"
        || host.starts_with('[')
        || host.parse::<Ipv4Addr>().is_ok()
        || ["2181", "2222", "2379", "8181", "8500"].contains(&port)
}

fn host_and_port(address: &str, url: &str) -> Result<(String, Option<u16>), OpenError> {
    let (host, port) =
        host_port::split(address).map_err(|problem| OpenError::new(format!("invalid host in the store's URL: {problem}")))?;
    let port = port.unwrap_or_default();
    let host = if host.is_empty() { "localhost" } else { host }.to_owned();
    if port.is_empty() {
        return Ok((host, None));
    }
    // What looks like a port may be the beginning of a password with a `?` in it.
    let place = if url.contains(['@', '=']) { "of the store's URL".to_owned() } else { format!("`{port}` in `{url}`") };
    let number = port.parse().map_err(|_| OpenError::new(format!("The port {place} is not a port")))?;
    Ok((host, Some(number)))
}

fn parameter(pair: &str) -> Result<(String, Value), OpenError> {
    let decode = |text| percent_decode_str(text).decode_utf8().ok().map(String::from);
    let decoded = pair.split_once('=').and_then(|(name, value)| Some((decode(name)?, Value::String(decode(value)?))));
    decoded
        .ok_or_else(|| OpenError::new("each parameter of the store's URL must be `option=value` in UTF-8; write `&` in a value as `%26`"))
}
