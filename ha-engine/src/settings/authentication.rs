//! Database users and their credentials.

use std::collections::BTreeMap;
use std::fmt;

/// A secret string. It has no `Display`, and `Debug` hides it.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Secret(String);

impl Secret {
    /// Wraps `text`.
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    /// Returns the secret in plain text. Review every call for leaks.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

/// The credentials of one user.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Credentials {
    /// The role name; libpq's default if absent.
    pub username: Option<String>,
    /// The password; none for peer or certificate authentication.
    pub password: Option<Secret>,
    /// libpq keywords for TLS and GSS: `sslmode`, `sslcert`, `sslkey`, `sslpassword`, `sslrootcert`, `sslcrl`,
    /// `sslcrldir`, `gssencmode`, `channel_binding`, `sslnegotiation`.
    pub options: BTreeMap<String, String>,
}

impl Credentials {
    /// Creates credentials from a role name and a password.
    pub fn new(username: impl Into<String>, password: impl Into<String>) -> Self {
        Self { username: Some(username.into()), password: Some(Secret::new(password)), options: BTreeMap::new() }
    }
}

/// The agent's database users.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Authentication {
    /// The user for local administration.
    pub superuser: Credentials,
    /// The user for streaming replication and base backups.
    pub replication: Credentials,
    /// The user for `pg_rewind` and checks on the leader; the superuser if absent.
    pub rewind: Option<Credentials>,
}

impl Authentication {
    /// Returns the user for `pg_rewind` and checks on the leader.
    pub fn rewind(&self) -> &Credentials {
        self.rewind.as_ref().unwrap_or(&self.superuser)
    }
}
