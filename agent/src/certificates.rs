//! Tracks the certificates that a program uses and their expiry. The log, the metrics and the cluster check share this code.

mod changes;
mod in_use;
mod presented;
mod server;

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use dcs_core::chain;
use ha_engine::settings::PostgresSettings;
use tokio::sync::watch;

pub(crate) use self::changes::{Changes, PERIOD};
pub(crate) use self::in_use::InUse;
pub(crate) use self::server::keep_server_current;
use crate::config::LocalConfig;

const HOUR: i64 = 60 * 60;
const DAY: i64 = 24 * HOUR;

/// The longest interval at which `log_expiry` reads the files.
const EXPIRY_POLL_INTERVAL: Duration = Duration::from_secs(60);
/// The timeout for reading all files.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// A file with more certificates than this is treated as a bundle, not as a chain.
const MAX_CHAIN_LENGTH: usize = 4;

/// The purpose of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Usage {
    /// The program's own certificate, optionally followed by its chain.
    Identity,
    /// Trusted CAs.
    Trust,
    /// A private key, which is watched and never read.
    Key,
}

/// A set of certificate and key files, with the purpose of each.
#[derive(Clone, Debug, Default)]
pub(crate) struct Files(BTreeMap<PathBuf, Usage>);

impl Files {
    /// Returns the files for connecting to the store and to agents. `quoratectl`, a router and a witness use no others.
    pub(crate) fn of_client(local: &LocalConfig) -> Self {
        let mut files = Self::default();
        if let Ok(ctl) = local.ctl() {
            files.add(ctl.certfile, ctl.cacert);
            files.add_key(ctl.keyfile);
        }
        let path = |key: &str| local.value(key)?.as_str().map(PathBuf::from);
        match local.store_sections().into_iter().find(|section| local.tree().contains_key(*section)) {
            Some("raft") => {
                files.add(path("raft.tls.cert"), path("raft.tls.ca"));
                files.add_key(path("raft.tls.key"));
            }
            Some(store) => {
                files.add(path(&format!("{store}.cert")), path(&format!("{store}.cacert")));
                files.add_key(path(&format!("{store}.key")));
            }
            None => {}
        }
        files
    }

    /// Returns the files of an agent: the client files, and those of its REST API, its database logins and its PostgreSQL server.
    pub(crate) fn of_agent(local: &LocalConfig, postgresql: &PostgresSettings) -> Self {
        let mut files = Self::of_client(local);
        if let Some(tls) = local.rest_api().ok().and_then(|(rest, _)| rest.tls) {
            files.add(Some(tls.certfile), tls.cafile);
            files.add_key(tls.keyfile);
        }
        let logins = &postgresql.authentication;
        for login in [&logins.superuser, &logins.replication, logins.rewind()] {
            // libpq's `sslrootcert=system` names no file.
            let path = |keyword: &str| login.options.get(keyword).filter(|path| *path != "system").map(PathBuf::from);
            files.add(path("sslcert"), path("sslrootcert"));
        }
        let parameter = |name: &str| postgresql.parameters.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value);
        if parameter("ssl").is_some_and(|ssl| ha_engine::settings::values::bool_word(&ssl.as_str().into()) == Some(true)) {
            let path = |name: &str| parameter(name).filter(|path| !path.is_empty()).map(|path| postgresql.data_dir.join(path));
            let default = Some(postgresql.data_dir.join("server.crt"));
            files.add(path("ssl_cert_file").or(default), path("ssl_ca_file"));
        }
        files
    }

    /// Adds `server`, the certificate file that PostgreSQL reports. It may be set in a configuration file that the agent does not manage.
    fn with_server(mut self, server: Option<PathBuf>) -> Self {
        self.add(server, None);
        self
    }

    fn add(&mut self, identity: Option<PathBuf>, trust: Option<PathBuf>) {
        for (path, usage) in [(trust, Usage::Trust), (identity, Usage::Identity)] {
            self.0.extend(path.filter(|path| !path.as_os_str().is_empty()).map(|path| (path, usage)));
        }
    }

    /// Adds a key file. A file that also holds a certificate stays listed as a certificate.
    fn add_key(&mut self, key: Option<PathBuf>) {
        if let Some(key) = key {
            self.0.entry(key).or_insert(Usage::Key);
        }
    }

    pub(crate) fn paths(self) -> Vec<PathBuf> {
        self.0.into_keys().collect()
    }

    /// Reads the certificate files. Returns an empty list if the read times out.
    pub(crate) async fn read(mut self) -> Vec<Certificate> {
        self.0.retain(|_, usage| *usage != Usage::Key);
        if self.0.is_empty() {
            return Vec::new();
        }
        let read = |(path, usage): (PathBuf, Usage)| Certificate { validity: validity(&path, usage), path, in_use: None };
        let reading = tokio::task::spawn_blocking(move || self.0.into_iter().map(read).collect());
        tokio::time::timeout(READ_TIMEOUT, reading).await.ok().and_then(Result::ok).unwrap_or_default()
    }
}

/// Reads the validity period of the file at `path`. Blocks.
fn validity(path: &Path, usage: Usage) -> Result<Range<i64>, String> {
    let all = dcs_core::tls::validities(path).map_err(|error| chain(&error))?;
    effective_validity(all, usage).ok_or_else(|| format!("`{}` has no readable certificate", path.display()))
}

/// Selects the validity period that stands for a whole file. A chain expires with its earliest certificate, and a short CA file with its
/// first one. A bundle may contain expired roots, so the latest expiry is used.
fn effective_validity(all: Vec<Range<i64>>, usage: Usage) -> Option<Range<i64>> {
    match usage {
        _ if all.len() > MAX_CHAIN_LENGTH => all.into_iter().max_by_key(|validity| validity.end),
        Usage::Identity => all.into_iter().min_by_key(|validity| validity.end),
        Usage::Trust => all.into_iter().next(),
        Usage::Key => None,
    }
}

/// A certificate file as it is on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Certificate {
    pub(crate) path: PathBuf,
    /// The validity period in seconds since the epoch, or the error from reading the file.
    pub(crate) validity: Result<Range<i64>, String>,
    /// The validity period of the file's previous certificate, if that certificate is still in use.
    pub(crate) in_use: Option<Range<i64>>,
}

/// A certificate that needs to be renewed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Expiry {
    pub(crate) has_expired: bool,
    /// A message that names the file and the expiry time.
    pub(crate) text: String,
}

impl Certificate {
    /// Returns the validity period that ends first: that of the certificate in use, or that of the file.
    pub(crate) fn earliest_validity(&self) -> Option<&Range<i64>> {
        self.validity.iter().chain(&self.in_use).min_by_key(|validity| validity.end)
    }

    /// Returns the expiry to report if the certificate has expired at `now`, or will soon.
    pub(crate) fn expiry(&self, now: i64) -> Option<Expiry> {
        let validity = self.earliest_validity()?;
        let left = validity.end.saturating_sub(now);
        // A short-lived certificate is normally renewed after two thirds of its life.
        let warning_period = (validity.end.saturating_sub(validity.start) / 4).min(30 * DAY);
        let has_expired = left <= 0;
        if !has_expired && left >= warning_period {
            return None;
        }
        let end = jiff::Timestamp::from_second(validity.end).ok()?;
        let verb = if has_expired { "expired" } else { "expires" };
        let place = if self.validity.as_ref() == Ok(validity) { "in" } else { "that was last loaded from" };
        Some(Expiry { has_expired, text: format!("the certificate {place} {} {verb} at {end}", self.path.display()) })
    }
}

/// Returns instructions for renewing the certificates of cluster `scope`. `quoratectl reload` cannot connect once they have expired.
pub(crate) fn renewal_instructions(scope: Option<&str>) -> String {
    format!(
        "run `quorate init {} --renew` and `quorate deploy`, or else replace the certificates on each host \
         and run `systemctl reload quorate` or send SIGHUP",
        scope.unwrap_or("NAME")
    )
}

/// Whether `error` reports an expired certificate, local or the peer's. Errors from other agents are available only as text.
pub(crate) fn is_expiry_error(error: &str) -> bool {
    ["certificate expired", "CertificateExpired", "certificate has expired", "certificate: Expired"]
        .iter()
        .any(|words| error.contains(words))
}

/// Logs the certificates that need to be renewed, until the sender of `reloads` is dropped.
pub(crate) async fn log_expiry<T>(scope: Option<String>, mut reloads: watch::Receiver<T>, files: impl Fn(&T) -> Files) {
    let remedy = renewal_instructions(scope.as_deref());
    let mut reminders = Reminders::default();
    loop {
        let current = files(&reloads.borrow_and_update());
        let certificates = current.read().await;
        let now = jiff::Timestamp::now().as_second();
        for Expiry { has_expired, text } in reminders.due(&certificates, now) {
            if has_expired {
                tracing::error!("{text}: {remedy}");
            } else {
                tracing::warn!("{text}: {remedy}");
            }
        }
        let ends = certificates.iter().filter_map(|certificate| Some(certificate.validity.as_ref().ok()?.end));
        let until_next_end = ends.filter(|end| *end > now).map(|end| Duration::from_secs(end.abs_diff(now))).min();
        let pause = until_next_end.unwrap_or(EXPIRY_POLL_INTERVAL).min(EXPIRY_POLL_INTERVAL);
        if matches!(tokio::time::timeout(pause, reloads.changed()).await, Ok(Err(_))) {
            return;
        }
    }
}

/// The time at which each message was last logged.
#[derive(Debug, Default)]
struct Reminders(BTreeMap<String, i64>);

impl Reminders {
    /// Returns the messages to log at `now`. A warning is repeated daily, and an error hourly.
    fn due(&mut self, certificates: &[Certificate], now: i64) -> Vec<Expiry> {
        let logged = std::mem::take(&mut self.0);
        let mut due = Vec::new();
        for expiry in certificates.iter().filter_map(|certificate| certificate.expiry(now)) {
            let interval = if expiry.has_expired { HOUR } else { DAY };
            let recent = logged.get(&expiry.text).copied().filter(|at| now - at < interval);
            self.0.insert(expiry.text.clone(), recent.unwrap_or(now));
            if recent.is_none() {
                due.push(expiry);
            }
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use ha_engine::settings::{Authentication, ServerAddress};
    use serde_json::json;

    use super::*;

    #[test]
    fn warnings_repeat_daily_and_errors_hourly() {
        let certificates = [Certificate { path: "c.pem".into(), validity: Ok(0..365 * DAY), in_use: None }];
        let mut reminders = Reminders::default();
        for (now, expected) in [
            (300 * DAY, None),
            (363 * DAY, Some(false)),
            (363 * DAY + 23 * HOUR, None),
            (364 * DAY + 23 * HOUR, Some(false)),
            (365 * DAY, Some(true)),
            (365 * DAY + 60, None),
            (365 * DAY + HOUR, Some(true)),
        ] {
            assert_eq!(reminders.due(&certificates, now).first().map(|expiry| expiry.has_expired), expected, "{now}");
        }
    }

    #[test]
    fn chain_expires_with_its_earliest_certificate() {
        assert_eq!(effective_validity(vec![0..9, 0..5], Usage::Identity), Some(0..5));
        assert_eq!(effective_validity(vec![0..9, 0..5], Usage::Trust), Some(0..9));
        assert_eq!(effective_validity(vec![0..1, 0..2, 0..9, 0..3, 0..4], Usage::Trust), Some(0..9));
    }

    #[test]
    fn agent_files_include_every_configured_certificate() {
        let rest = json!({"listen": "127.0.0.1:8008", "connect_address": "a:8008", "certfile": "/rest", "cafile": "/rest-ca"});
        let local = LocalConfig::empty()
            .with_setting(&["restapi"], rest)
            .with_setting(&["ctl"], json!({"certfile": "/ctl", "cacert": "/ctl-ca"}))
            .with_setting(&["raft", "tls"], json!({"cert": "/raft", "ca": "/raft-ca"}));
        let mut logins = Authentication::default();
        logins
            .replication
            .options
            .extend([("sslcert", "/login"), ("sslrootcert", "system")].map(|(key, value)| (key.to_owned(), value.to_owned())));
        let mut postgresql = PostgresSettings::new("demo", "/data", ServerAddress { hosts: vec!["a".to_owned()], port: 5432 }, logins);
        postgresql.parameters.extend([("ssl", "on"), ("ssl_ca_file", "ca.crt")].map(|(key, value)| (key.to_owned(), value.to_owned())));
        let expected = ["/ctl", "/ctl-ca", "/data/ca.crt", "/data/server.crt", "/login", "/raft", "/raft-ca", "/rest", "/rest-ca"];
        assert_eq!(Vec::from_iter(Files::of_agent(&local, &postgresql).0.into_keys()), expected.map(PathBuf::from));
    }
}
