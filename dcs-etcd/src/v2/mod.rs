//! The etcd v2 API, configured by the `etcd:` section.
//!
//! etcd 3.4 and 3.5 serve it only with `--enable-v2`; 3.6 removed it. Its keys are invisible to v3, so all members of a cluster must use
//! the same section. It is supported so that existing clusters can run and migrate.
//!
//! The [crate documentation](crate) describes the leader lock, the member keys and the watch. The other operations map as follows:
//!
//! | contract | request on `/v2/keys/<key>` |
//! | --- | --- |
//! | revision of a key | its modifiedIndex |
//! | [`Entry::handle`](dcs_core::Entry::handle) | the createdIndex of a key that has a ttl; it changes when the key is recreated |
//! | cursor | the store's index (`X-Etcd-Index`) |
//! | read a prefix | GET, recursive; with `quorum=true` for a linearizable read, or if the server turns out to be behind |
//! | conditional write | PUT or DELETE with `prevIndex`, or PUT with `prevExist=false` |
//!
//! A key's expiry is a wall-clock time, computed by the server that took the request and enforced by etcd's leader. Their clocks must agree
//! to well within `ttl - loop_wait - 2 * retry_timeout`: a leader whose clock is ahead by *d* expires every lock *d* too early.

mod connection;
mod error;
mod response;
mod store;
mod watch;

use dcs_core::options::OptionError;
use serde_json::{Map, Value};

pub use self::store::EtcdV2;

/// The store's name in the configuration, in errors and in logs.
const STORE: &str = "etcd";

/// The server addresses and credentials from the `etcd:` section, which has the same options as the `etcd3:` section.
#[derive(Clone, Debug)]
pub struct Config(crate::Config);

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
    /// let config = dcs_etcd::v2::Config::from_section(section.as_object().unwrap())?;
    /// assert!(!format!("{config:?}").contains("secret"));
    /// # Ok::<(), dcs_core::options::OptionError>(())
    /// ```
    pub fn from_section(section: &Map<String, Value>) -> Result<Self, OptionError> {
        crate::Config::from_section_named(STORE, section).map(Self)
    }

    /// Whether `other` has a server in common with this one. See [`crate::Config::shares_servers_with`].
    #[must_use]
    pub fn shares_servers_with(&self, other: &Self) -> bool {
        self.0.shares_servers_with(&other.0)
    }
}
