//! The certificates that a program uses, and when they expire. The log, the metrics and the cluster check share this code.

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

/// The longest time between two reads of the files for the log.
const LOG_POLL: Duration = Duration::from_secs(60);
/// The timeout for reading all files.
const READ_LIMIT: Duration = Duration::from_secs(1);
/// A file with more certificates is a bundle, not a chain.
const LONGEST_CHAIN: usize = 4;

/// What a file is used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Usage {
    /// The program's own certificate, and perhaps its chain.
    Identity,
    /// Trusted CAs.
    Trust,
    /// A private key, which is watched and never read.
    Key,
}

/// Certificate files.
#[derive(Clone, Debug, Default)]
pub(crate) struct Files(BTreeMap<PathBuf, Usage>);

impl Files {
    /// Those for the store and for calling agents: all that `quoratectl`, a router and a witness use.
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

    /// Those of an agent: also its REST API, its logins and its PostgreSQL server.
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

    /// These files and `server`, the certificate that PostgreSQL reports. Files that the agent does not manage may name it.
    fn with_server(mut self, server: Option<PathBuf>) -> Self {
        self.add(server, None);
        self
    }

    fn add(&mut self, identity: Option<PathBuf>, trust: Option<PathBuf>) {
        for (path, usage) in [(trust, Usage::Trust), (identity, Usage::Identity)] {
            self.0.extend(path.filter(|path| !path.as_os_str().is_empty()).map(|path| (path, usage)));
        }
    }

    /// The key may be in the certificate's file.
    fn add_key(&mut self, key: Option<PathBuf>) {
        if let Some(key) = key {
            self.0.entry(key).or_insert(Usage::Key);
        }
    }

    pub(crate) fn paths(self) -> Vec<PathBuf> {
        self.0.into_keys().collect()
    }

    /// Reads the files. Returns nothing if the disk does not respond.
    pub(crate) async fn read(mut self) -> Vec<Certificate> {
        self.0.retain(|_, usage| *usage != Usage::Key);
        if self.0.is_empty() {
            return Vec::new();
        }
        let read = |(path, usage): (PathBuf, Usage)| Certificate { validity: validity(&path, usage), path, in_use: None };
        let reading = tokio::task::spawn_blocking(move || self.0.into_iter().map(read).collect());
        tokio::time::timeout(READ_LIMIT, reading).await.ok().and_then(Result::ok).unwrap_or_default()
    }
}

/// Blocks.
fn validity(path: &Path, usage: Usage) -> Result<Range<i64>, String> {
    let all = dcs_core::tls::validities(path).map_err(|error| chain(&error))?;
    decisive(all, usage).ok_or_else(|| format!("`{}` has no readable certificate", path.display()))
}

/// A chain ends with its first certificate to expire. A bundle may keep expired roots, so its last one counts.
fn decisive(all: Vec<Range<i64>>, usage: Usage) -> Option<Range<i64>> {
    match usage {
        _ if all.len() > LONGEST_CHAIN => all.into_iter().max_by_key(|validity| validity.end),
        Usage::Identity => all.into_iter().min_by_key(|validity| validity.end),
        Usage::Trust => all.into_iter().next(),
        Usage::Key => None,
    }
}

/// A certificate file as it is on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Certificate {
    pub(crate) path: PathBuf,
    /// In seconds since the epoch.
    pub(crate) validity: Result<Range<i64>, String>,
    /// The validity of the certificate that the file held before, if that one is still in use.
    pub(crate) in_use: Option<Range<i64>>,
}

/// A certificate that needs to be renewed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Expiry {
    pub(crate) has_expired: bool,
    /// Names the file and the time.
    pub(crate) text: String,
}

impl Certificate {
    /// The validity that ends first: that of the certificate in use, or that of the file.
    pub(crate) fn first_to_end(&self) -> Option<&Range<i64>> {
        self.validity.iter().chain(&self.in_use).min_by_key(|validity| validity.end)
    }

    /// `None` unless the certificate has expired at `now`, or will soon.
    pub(crate) fn expiry(&self, now: i64) -> Option<Expiry> {
        let validity = self.first_to_end()?;
        let left = validity.end.saturating_sub(now);
        // A short-lived certificate is normally renewed after two thirds of its life.
        let notice = (validity.end.saturating_sub(validity.start) / 4).min(30 * DAY);
        let has_expired = left <= 0;
        if !has_expired && left >= notice {
            return None;
        }
        let end = jiff::Timestamp::from_second(validity.end).ok()?;
        let verb = if has_expired { "expired" } else { "expires" };
        let place = if self.validity.as_ref() == Ok(validity) { "in" } else { "that was last loaded from" };
        Some(Expiry { has_expired, text: format!("the certificate {place} {} {verb} at {end}", self.path.display()) })
    }
}

/// How to renew the certificates of the cluster `scope`. `quoratectl reload` cannot connect once they have expired.
pub(crate) fn renewal(scope: Option<&str>) -> String {
    format!(
        "run `quorate init {} --renew` and `quorate deploy`, or else replace the certificates on each host \
         and run `systemctl reload quorate` or send SIGHUP",
        scope.unwrap_or("NAME")
    )
}

/// Whether the text of an error reports an expired certificate, ours or the peer's. Errors of other agents arrive only as text.
pub(crate) fn is_about_expiry(error: &str) -> bool {
    ["certificate expired", "CertificateExpired", "certificate has expired", "certificate: Expired"]
        .iter()
        .any(|words| error.contains(words))
}

/// Logs the certificates that need to be renewed, until the sender of `reloads` is dropped.
pub(crate) async fn log_expiry<T>(scope: Option<String>, mut reloads: watch::Receiver<T>, files: impl Fn(&T) -> Files) {
    let remedy = renewal(scope.as_deref());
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
        let pause = until_next_end.unwrap_or(LOG_POLL).min(LOG_POLL);
        if matches!(tokio::time::timeout(pause, reloads.changed()).await, Ok(Err(_))) {
            return;
        }
    }
}

/// When each message was last logged.
#[derive(Debug, Default)]
struct Reminders(BTreeMap<String, i64>);

impl Reminders {
    /// The messages to log at `now`. A warning is repeated daily, and an error hourly.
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
    fn a_chain_ends_with_its_earliest_certificate() {
        assert_eq!(decisive(vec![0..9, 0..5], Usage::Identity), Some(0..5));
        assert_eq!(decisive(vec![0..9, 0..5], Usage::Trust), Some(0..9));
        assert_eq!(decisive(vec![0..1, 0..2, 0..9, 0..3, 0..4], Usage::Trust), Some(0..9));
    }

    #[test]
    fn every_configured_certificate_of_an_agent_is_found() {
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
