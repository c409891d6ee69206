//! A server's addresses and credentials, resolved as libpq resolves them.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use tokio_postgres::config::ChannelBinding;

use super::conninfo::password_of;
use super::tls::{self, Attempt, TlsError};
use crate::postgres::blocking;
use crate::settings::{Credentials, Secret};

/// Timeout for one connection attempt.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Directories in which libpq's builds look for the socket of a local server.
const SOCKET_DIRECTORIES: [&str; 3] = ["/var/run/postgresql", "/run/postgresql", "/tmp"];

/// A server's addresses and login parameters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Target {
    /// Hosts, addresses or socket directories. Empty means the default socket.
    pub(crate) hosts: Vec<String>,
    /// The port.
    pub(crate) port: u16,
    /// The user; the operating-system user if absent.
    pub(crate) user: Option<String>,
    /// The password.
    pub(crate) password: Option<Secret>,
    /// The database.
    pub(crate) dbname: String,
    /// libpq's TLS keywords.
    pub(crate) tls: BTreeMap<String, String>,
    /// Whether the server must not be in recovery.
    pub(crate) writable: bool,
}

impl Target {
    /// Creates a target for the comma-separated `hosts`, or the default socket if that is empty, with the user of `credentials`.
    pub(crate) fn new(hosts: &str, port: u16, credentials: &Credentials, dbname: &str) -> Self {
        Self {
            hosts: hosts.split(',').map(str::trim).filter(|host| !host.is_empty()).map(str::to_owned).collect(),
            port,
            user: credentials.username.clone(),
            password: credentials.password.clone(),
            dbname: dbname.to_owned(),
            tls: tls::with_environment(&credentials.options),
            writable: false,
        }
    }

    /// Restricts the target to servers that are not in recovery.
    pub(crate) fn writable(mut self) -> Self {
        self.writable = true;
        self
    }

    /// Returns the configured user, falling back to `PGUSER` and then to the operating-system user.
    pub(crate) fn user_name(&self) -> String {
        self.user.clone().filter(|user| !user.is_empty()).or_else(|| std::env::var("PGUSER").ok()).unwrap_or_else(|| {
            nix::unistd::User::from_uid(nix::unistd::geteuid()).ok().flatten().map_or_else(|| "postgres".to_owned(), |user| user.name)
        })
    }

    /// Returns the addresses to try, or the default socket directory if no host is configured.
    pub(crate) fn addresses(&self) -> Vec<HostAddress> {
        if self.hosts.is_empty() {
            let socket = |directory: &&str| PathBuf::from(directory).join(format!(".s.PGSQL.{}", self.port)).exists();
            let directory = std::env::var("PGHOST").ok().filter(|host| host.starts_with('/')).unwrap_or_else(|| {
                (*SOCKET_DIRECTORIES.iter().find(|directory| socket(directory)).unwrap_or(&SOCKET_DIRECTORIES[0])).to_owned()
            });
            return vec![HostAddress::Socket(PathBuf::from(directory))];
        }
        self.hosts
            .iter()
            .map(|host| if host.starts_with('/') { HostAddress::Socket(PathBuf::from(host)) } else { HostAddress::Host(host.clone()) })
            .collect()
    }

    /// Returns the connection attempts in order, using the current key and password files.
    ///
    /// # Errors
    ///
    /// TLS cannot be set up as configured.
    pub(crate) async fn candidates(&self) -> Result<Vec<ConnectCandidate>, TlsError> {
        let target = self.clone();
        blocking(move || {
            let mut candidates = Vec::new();
            for place in target.addresses() {
                let (attempts, password) = match &place {
                    HostAddress::Host(host) => (tls::attempts(&target.tls)?, target.password_at(host)),
                    HostAddress::Socket(directory) => {
                        (vec![Attempt::Plain], target.password_at(&directory.to_string_lossy()).or_else(|| target.password_at("localhost")))
                    }
                };
                candidates.extend(attempts.into_iter().map(|attempt| ConnectCandidate {
                    address: place.clone(),
                    attempt,
                    password: password.clone(),
                }));
            }
            Ok(candidates)
        })
        .await
    }

    /// Finds the password as libpq does: configuration, environment, then password file. Blocks.
    fn password_at(&self, host: &str) -> Option<Secret> {
        let non_empty_var = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        let from_passfile = || {
            let file =
                non_empty_var("PGPASSFILE").map(PathBuf::from).or_else(|| Some(PathBuf::from(non_empty_var("HOME")?).join(".pgpass")))?;
            password_of(&std::fs::read_to_string(file).ok()?, [host, &self.port.to_string(), &self.dbname, &self.user_name()])
        };
        let configured = self.password.clone().filter(|password| !password.expose().is_empty());
        configured.or_else(|| non_empty_var("PGPASSWORD").or_else(from_passfile).map(Secret::new))
    }

    /// Returns the value of libpq's `channel_binding`.
    pub(crate) fn channel_binding(&self) -> ChannelBinding {
        match self.tls.get("channel_binding").map(String::as_str) {
            Some("require") => ChannelBinding::Require,
            Some("disable") => ChannelBinding::Disable,
            _ => ChannelBinding::Prefer,
        }
    }
}

/// The parameters of one connection attempt.
#[derive(Debug)]
pub(crate) struct ConnectCandidate {
    pub(crate) address: HostAddress,
    pub(crate) attempt: Attempt,
    pub(crate) password: Option<Secret>,
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hosts = if self.hosts.is_empty() { "local socket".to_owned() } else { self.hosts.join(",") };
        write!(f, "{hosts}:{}/{}", self.port, self.dbname)
    }
}

/// One address of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum HostAddress {
    /// A TCP host.
    Host(String),
    /// The directory of a socket.
    Socket(PathBuf),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn absolute_paths_are_sockets_and_others_are_hosts() {
        let target = Target::new("10.0.0.1, /tmp", 5432, &Credentials::default(), "postgres");
        assert_eq!(target.addresses(), [HostAddress::Host("10.0.0.1".to_owned()), HostAddress::Socket("/tmp".into())]);
    }
}
