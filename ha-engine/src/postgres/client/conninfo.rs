//! Parses and builds libpq connection strings, and writes the password file that keeps passwords out of them.

use std::collections::BTreeMap;
use std::fmt;

pub(crate) use self::passfile::{password_of, write_passfile};
use crate::settings::{Credentials, PostgresSettings};
use crate::types::observation::Upstream;

mod parse;
mod passfile;

/// Keywords and values of a connection.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct ConnInfo(BTreeMap<String, String>);

/// The keywords in the order in which they are written. If `passfile` is set, it replaces `password`.
const ORDER: [&str; 20] = [
    "dbname",
    "user",
    "passfile",
    "password",
    "host",
    "port",
    "sslmode",
    "sslcompression",
    "sslcert",
    "sslkey",
    "sslpassword",
    "sslrootcert",
    "sslcrl",
    "sslcrldir",
    "application_name",
    "krbsrvname",
    "gssencmode",
    "channel_binding",
    "target_session_attrs",
    "sslnegotiation",
];

/// Returns the first major version whose libpq supports `keyword`.
pub(crate) fn first_version_with(keyword: &str) -> u32 {
    match keyword {
        "gssencmode" => 120_000,
        "channel_binding" | "sslpassword" => 130_000,
        "sslcrldir" => 140_000,
        "sslnegotiation" => 170_000,
        _ => 0,
    }
}

/// libpq's defaults for the keywords whose defaults matter in comparisons.
const DEFAULTS: [(&str, &str); 4] =
    [("sslmode", "prefer"), ("gssencmode", "prefer"), ("channel_binding", "prefer"), ("sslnegotiation", "postgres")];

impl ConnInfo {
    /// Parses `keyword=value …` or a `postgres://` URL. Returns `None` if it is invalid.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        parse::parse(text)
    }

    /// Builds a connection to `upstream` with `credentials`. Uses `database` if the upstream specifies none.
    pub(crate) fn for_upstream(upstream: &Upstream, credentials: &Credentials, database: &str) -> Self {
        let mut conninfo = Self::default().with("host", &upstream.host);
        if let Some(port) = upstream.port {
            conninfo.set("port", port.to_string());
        }
        conninfo.set("dbname", upstream.dbname.as_deref().filter(|name| !name.is_empty()).unwrap_or(database));
        conninfo.add_credentials(credentials);
        conninfo
    }

    /// Builds the `primary_conninfo`, including the password, for the member `name` that streams from `upstream`.
    pub(crate) fn primary(settings: &PostgresSettings, upstream: &Upstream, name: &str, major: u32) -> Self {
        let replication = &settings.authentication.replication;
        let mut conninfo = Self::for_upstream(upstream, replication, &settings.database);
        conninfo.set("application_name", name);
        for (keyword, default) in DEFAULTS {
            if conninfo.get(keyword).is_none() {
                conninfo.set(keyword, default);
            }
        }
        if let Some(service) = &settings.krbsrvname {
            conninfo.set("krbsrvname", service);
        }
        // With several remote hosts, connect to the primary, whether or not a slot is used.
        if upstream.remote && upstream.host.contains(',') {
            // `read-write` also rejects a primary with `default_transaction_read_only`, but older versions have no alternative.
            conninfo.set("target_session_attrs", if major >= 140_000 { "primary" } else { "read-write" });
        }
        conninfo.0.retain(|keyword, _| first_version_with(keyword) <= major);
        conninfo
    }

    /// Adds a user with password and TLS settings.
    pub(crate) fn add_credentials(&mut self, credentials: &Credentials) {
        if let Some(user) = &credentials.username {
            self.set("user", user);
        }
        if let Some(password) = &credentials.password {
            self.set("password", password.expose());
        }
        for (keyword, value) in &credentials.options {
            self.set(keyword, value);
        }
    }

    /// Returns the value of `keyword`.
    pub(crate) fn get(&self, keyword: &str) -> Option<&str> {
        self.0.get(keyword).map(String::as_str)
    }

    /// Sets `keyword`.
    pub(crate) fn set(&mut self, keyword: &str, value: impl Into<String>) {
        self.0.insert(keyword.to_owned(), value.into());
    }

    /// Returns `self` with `keyword` set.
    pub(crate) fn with(mut self, keyword: &str, value: impl Into<String>) -> Self {
        self.set(keyword, value);
        self
    }

    /// Returns `self` without `keyword`.
    pub(crate) fn without(mut self, keyword: &str) -> Self {
        self.0.remove(keyword);
        self
    }

    /// Whether nothing is set.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the keywords and values, sorted by keyword.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(keyword, value)| (keyword.as_str(), value.as_str()))
    }

    /// Formats the connection string, omitting the keywords that the libpq of `major` does not support.
    pub(crate) fn format(&self, major: u32) -> String {
        let has_passfile = self.get("passfile").is_some_and(|path| !path.is_empty());
        let pairs = ORDER
            .iter()
            .filter(|keyword| first_version_with(keyword) <= major)
            .filter(|keyword| **keyword != if has_passfile { "password" } else { "passfile" })
            .filter_map(|keyword| self.get(keyword).map(|value| format!("{keyword}={}", escape(value))));
        pairs.collect::<Vec<_>>().join(" ")
    }

    /// Whether `self` has the value of every keyword in `wanted`. Extra keywords are ignored, and absent ones have libpq's default.
    pub(crate) fn satisfies(&self, wanted: &Self) -> bool {
        wanted.iter().all(|(keyword, value)| {
            let default = || DEFAULTS.iter().find(|(name, _)| *name == keyword).map(|(_, default)| *default);
            self.get(keyword).or_else(default) == Some(value)
        })
    }

    /// Returns the password file lines for this connection, or `None` without a password.
    pub(crate) fn passfile_lines(&self) -> Option<String> {
        passfile::lines(self)
    }
}

/// Masks passwords.
impl fmt::Debug for ConnInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let secret = |keyword: &str| matches!(keyword, "password" | "sslpassword");
        f.debug_map().entries(self.iter().map(|(k, v)| (k, if secret(k) { "***" } else { v }))).finish()
    }
}

/// Adds TCP keepalives to `connstring`, so that a program gives up once the server's host has not responded for `limit`. A busy server
/// still acknowledges packets.
pub(crate) fn with_keepalives(connstring: &str, limit: std::time::Duration) -> String {
    format!("{connstring} keepalives_idle=5 keepalives_interval=5 tcp_user_timeout={}", limit.as_millis())
}

/// Escapes a value for a connection string.
pub(crate) fn escape(value: &str) -> String {
    if value.is_empty() {
        // Without quotes, libpq would read the next keyword as the value.
        return "''".to_owned();
    }
    let mut escaped = String::with_capacity(value.len());
    for character in value.chars() {
        if matches!(character, '\'' | '\\') || character.is_ascii_whitespace() || character == '\x0b' {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}

#[cfg(test)]
mod tests;
