//! The options of the `raft:` section.
//!
//! | option | meaning |
//! | --- | --- |
//! | `self_addr` | `host:port` under which the others reach this node; without it the agent is a client that neither votes nor stores |
//! | `bind_addr` | `host:port` to listen on instead |
//! | `partner_addrs` | a list, or a comma-separated string, of the other nodes' `self_addr` |
//! | `data_dir` | the directory for the node's persistent state; the current directory by default |
//! | `password` | the shared secret of all nodes and clients; also enables encryption |
//! | `tls` | `cert`, `key`, `ca`: certificates for all connections, in both directions |
//! | `heartbeat_ms` | the leader's heartbeat interval; by default a fifth of the election timeout, from 100 to 200 |
//! | `election_ms` | the minimum election timeout; 1000 by default |
//! | `snapshot_entries` | the number of log entries between snapshots; 10000 by default |
//!
//! The first five are Patroni's. So are `append_entries_period` and `min_timeout`, in seconds, which apply if the two options in
//! milliseconds are absent. Patroni's other timeouts are validated and have no effect. Numbers are also parsed from strings, for
//! environment variables.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use dcs_core::options::{OptionError, Options};
use serde_json::{Map, Value};

use crate::transport::{Address, SecuritySettings, TlsFiles, TransportError};

/// The name of the configuration section.
const SECTION: &str = "raft";

/// The bounds of the default heartbeat interval. Heartbeats are nearly all the work of an idle node.
const DEFAULT_HEARTBEAT_RANGE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_millis(200));

/// The default minimum election timeout.
const DEFAULT_ELECTION_TIMEOUT: Duration = Duration::from_millis(1_000);

/// The default number of log entries between snapshots.
const SNAPSHOT_ENTRIES: u64 = 10_000;

/// The parsed `raft:` section: addresses, storage, security and timing.
#[derive(Clone)]
pub struct Config {
    /// The address at which the other nodes reach this one. `None` for a client without a node.
    pub self_addr: Option<Address>,
    /// The address to listen on, if it differs from `self_addr`.
    pub bind_addr: Option<Address>,
    /// The addresses of the other nodes, from `partner_addrs`.
    pub partners: Vec<Address>,
    /// The directory for the node's persistent state.
    pub data_dir: PathBuf,
    /// The password and certificates that protect connections.
    pub security: SecuritySettings,
    /// The interval between the leader's heartbeats.
    pub heartbeat: Duration,
    /// The minimum time without a heartbeat before a follower starts an election. The maximum is twice as long.
    pub election: Duration,
    /// The number of log entries after which the log is compacted into a snapshot.
    pub snapshot_entries: u64,
}

impl Config {
    /// Reads the section. Ignores unknown options and does no I/O.
    ///
    /// # Errors
    ///
    /// An option is malformed, or no node is configured.
    ///
    /// # Example
    ///
    /// ```
    /// let section = serde_json::json!({"self_addr": "10.0.0.1:2222", "partner_addrs": ["10.0.0.2:2222", "10.0.0.3:2222"], "password": "secret"});
    /// let config = dcs_raft::Config::from_section(section.as_object().unwrap())?;
    /// assert_eq!(config.partners.len(), 2);
    /// assert!(!format!("{config:?}").contains("secret"));
    /// # Ok::<(), dcs_core::options::OptionError>(())
    /// ```
    pub fn from_section(section: &Map<String, Value>) -> Result<Self, OptionError> {
        let section = Section(Options::new(SECTION, section));
        let self_addr = section.address("self_addr")?;
        let bind_addr = section.address("bind_addr")?;
        let partners: Vec<Address> =
            section.addresses("partner_addrs")?.into_iter().filter(|partner| Some(partner) != self_addr.as_ref()).collect();
        if self_addr.is_none() && partners.is_empty() {
            let problem = "no node is configured; set `self_addr` to this node's address and `partner_addrs` to a list of the other nodes' \
                 addresses";
            return Err(section.0.error("", problem));
        }
        let (period, min_timeout) = section.patroni_timeouts()?;
        let heartbeat = section.milliseconds("heartbeat_ms", 10)?.or(period);
        let election = section.milliseconds("election_ms", 50)?.or(min_timeout).unwrap_or(DEFAULT_ELECTION_TIMEOUT);
        let heartbeat = heartbeat.unwrap_or_else(|| (election / 5).clamp(DEFAULT_HEARTBEAT_RANGE.0, DEFAULT_HEARTBEAT_RANGE.1));
        if election < heartbeat * 3 {
            let problem = format!("it must be at least three times `heartbeat_ms`, which is {}", heartbeat.as_millis());
            return Err(section.0.error("election_ms", problem));
        }
        Ok(Self {
            self_addr,
            bind_addr,
            partners,
            data_dir: section.0.text("data_dir")?.map_or_else(|| PathBuf::from("."), PathBuf::from),
            security: SecuritySettings { password: section.0.text("password")?, tls: section.tls()? },
            heartbeat,
            election,
            snapshot_entries: section.0.number("snapshot_entries", 100)?.unwrap_or(SNAPSHOT_ENTRIES),
        })
    }
}

impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Config")
            .field("self_addr", &self.self_addr)
            .field("bind_addr", &self.bind_addr)
            .field("partners", &self.partners)
            .field("data_dir", &self.data_dir)
            .field("security", &self.security)
            .finish_non_exhaustive()
    }
}

/// Parsers for the option types that are specific to this section.
struct Section<'a>(Options<'a>);

impl Section<'_> {
    fn milliseconds(&self, key: &'static str, least: u64) -> Result<Option<Duration>, OptionError> {
        Ok(self.0.number(key, least)?.map(Duration::from_millis))
    }

    /// `append_entries_period` and `min_timeout`, after checking all six timeouts by Patroni's rules.
    fn patroni_timeouts(&self) -> Result<(Option<Duration>, Option<Duration>), OptionError> {
        let (period, min) = (self.seconds("append_entries_period", 0.01)?, self.seconds("min_timeout", 0.05)?);
        let max = self.seconds("max_timeout", 0.05)?.unwrap_or(1.4);
        let connection = self.seconds("connection_timeout", 0.05)?.unwrap_or(3.5);
        let fallback = self.seconds("leader_fallback_timeout", 0.01)?.unwrap_or(30.0);
        self.seconds("connection_retry_time", 0.0)?;
        let (period_used, min_used) = (period.unwrap_or(0.1), min.unwrap_or(0.4));
        for (key, holds, rule) in [
            ("min_timeout", min_used > period_used * 3.0, format!("more than three times `append_entries_period` ({period_used})")),
            ("max_timeout", max > min_used, format!("more than `min_timeout` ({min_used})")),
            ("connection_timeout", connection >= max, format!("at least `max_timeout` ({max})")),
            ("leader_fallback_timeout", fallback > period_used, format!("more than `append_entries_period` ({period_used})")),
        ] {
            if !holds {
                return Err(self.0.error(key, format!("it must be {rule}")));
            }
        }
        Ok((period.map(Duration::from_secs_f64), min.map(Duration::from_secs_f64)))
    }

    fn seconds(&self, key: &'static str, least: f64) -> Result<Option<f64>, OptionError> {
        let Some(value) = self.0.value(key) else { return Ok(None) };
        let seconds = value.as_f64().or_else(|| value.as_str()?.trim().parse().ok()).filter(|seconds| (least..=3600.0).contains(seconds));
        seconds.map(Some).ok_or_else(|| self.0.error(key, format!("it must be a number of seconds between {least} and 3600")))
    }

    fn parse(&self, key: &'static str, text: &str) -> Result<Address, OptionError> {
        text.trim().parse().map_err(|error: TransportError| self.0.error(key, error.to_string()))
    }

    fn address(&self, key: &'static str) -> Result<Option<Address>, OptionError> {
        self.0.text(key)?.map(|text| self.parse(key, &text)).transpose()
    }

    fn addresses(&self, key: &'static str) -> Result<Vec<Address>, OptionError> {
        let mut addresses = Vec::new();
        for text in self.0.texts(key, "host:port")? {
            let address = self.parse(key, text)?;
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        Ok(addresses)
    }

    fn tls(&self) -> Result<Option<TlsFiles>, OptionError> {
        let Some(value) = self.0.value("tls") else { return Ok(None) };
        let Value::Object(files) = value else { return Err(self.0.error("tls", "it must be a mapping of `cert`, `key` and `ca`")) };
        let files = Options::new("raft.tls", files);
        let file = |key, what: &str| match files.text(key)? {
            Some(path) => Ok(PathBuf::from(path)),
            None => Err(files.error(key, format!("{what} is missing"))),
        };
        Ok(Some(TlsFiles {
            cert: file("cert", "the certificate file")?,
            key: files.text("key")?.map(PathBuf::from),
            ca: file("ca", "the file of the CA that signed all node certificates")?,
        }))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(section: Value) -> Result<Config, OptionError> {
        Config::from_section(section.as_object().unwrap())
    }

    #[test]
    fn partner_addrs_parse_without_self_or_duplicates() {
        for partners in [json!(["a:1", "b:2", "c:3"]), json!("a:1, b:2,c:3"), json!(["b:2", "c:3", "b:2"])] {
            let config = read(json!({"self_addr": "a:1", "partner_addrs": partners})).unwrap();
            let texts: Vec<String> = config.partners.iter().map(Address::to_string).collect();
            assert_eq!(texts, ["b:2", "c:3"]);
        }
    }

    #[test]
    fn patroni_timeouts_apply_unless_overridden() {
        let mut section = json!({"self_addr": "a:1", "append_entries_period": "0.25", "min_timeout": 2, "max_timeout": 3});
        let timing =
            |section: &Value| read(section.clone()).map(|config| (config.heartbeat.as_millis(), config.election.as_millis())).unwrap();
        assert_eq!(timing(&section), (250, 2000));
        section["election_ms"] = json!(900);
        assert_eq!(timing(&section), (250, 900));
    }

    #[test]
    fn default_heartbeat_scales_with_election_timeout() {
        for (election, heartbeat) in [(300, 100), (500, 100), (750, 150), (1_000, 200), (10_000, 200)] {
            let config = read(json!({"self_addr": "a:1", "election_ms": election})).unwrap();
            assert_eq!(config.heartbeat.as_millis(), heartbeat, "election_ms: {election}");
        }
    }

    #[test]
    fn client_config_requires_partner_addrs() {
        assert!(read(json!({"partner_addrs": "a:1"})).unwrap().self_addr.is_none());
        let error = read(json!({"data_dir": "/tmp"})).unwrap_err().to_string();
        assert!(error.starts_with("`raft`: no node is configured"), "{error}");
    }

    #[test]
    fn invalid_option_error_names_the_option() {
        let cases = [
            (json!({"self_addr": "a"}), "raft.self_addr"),
            (json!({"self_addr": "a:1", "bind_addr": "0.0.0.0:x"}), "raft.bind_addr"),
            (json!({"self_addr": "a:1", "partner_addrs": [1]}), "raft.partner_addrs"),
            (json!({"self_addr": "a:1", "partner_addrs": {"b": 1}}), "raft.partner_addrs"),
            (json!({"self_addr": "a:1", "heartbeat_ms": "soon"}), "raft.heartbeat_ms"),
            (json!({"self_addr": "a:1", "heartbeat_ms": 500}), "raft.election_ms"),
            (json!({"self_addr": "a:1", "append_entries_period": 0.2}), "raft.min_timeout"),
            (json!({"self_addr": "a:1", "min_timeout": 2}), "raft.max_timeout"),
            (json!({"self_addr": "a:1", "max_timeout": 4}), "raft.connection_timeout"),
            (json!({"self_addr": "a:1", "leader_fallback_timeout": 0.1}), "raft.leader_fallback_timeout"),
            (json!({"self_addr": "a:1", "connection_retry_time": "NaN"}), "raft.connection_retry_time"),
            (json!({"self_addr": "a:1", "snapshot_entries": 1}), "raft.snapshot_entries"),
            (json!({"self_addr": "a:1", "password": ["x"]}), "raft.password"),
            (json!({"self_addr": "a:1", "tls": {"cert": "x"}}), "raft.tls.ca"),
        ];
        for (section, key) in cases {
            let error = read(section).unwrap_err().to_string();
            assert!(error.starts_with(&format!("`{key}`:")), "{error}");
        }
    }
}
