//! Compares a standby's wanted and current recovery settings, and determines whether it needs a reload or a restart.
//!
//! ```text
//!   FollowPlan ──for_plan──► Recovery ──render──► postgresql.conf, signal file
//!                               │
//!   pg_settings ─► Current ─────┴──diff──► nothing | reload | restart
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::SystemTime;

use super::files::Paths;
use super::gucs::{self, Checked};
use super::parameters::{self, Parameters, Substitute, Validated};
use super::reload::SettingRow;
use crate::postgres::client::conninfo::ConnInfo;
use crate::settings::{PostgresSettings, value};
use crate::types::server::{FollowPlan, RecoveryDiff};

/// The wanted recovery settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Recovery {
    /// Whether the server remains a standby. Otherwise recovery ends on its own.
    pub(crate) standby: bool,
    /// The connection to the upstream server, including the password.
    pub(crate) primary_conninfo: Option<ConnInfo>,
    /// All other settings, by name in lower case.
    pub(crate) settings: BTreeMap<String, String>,
}

pub(crate) const TARGET_TIMELINE: &str = "recovery_target_timeline";
pub(crate) const LATEST: &str = "latest";
const SESSION_ATTRS: &str = "target_session_attrs";

/// The recovery targets. They are set to empty values, so that a leftover in an included file does not pause or promote a standby.
const TARGETS: [&str; 5] =
    ["recovery_target", "recovery_target_name", "recovery_target_time", "recovery_target_xid", "recovery_target_lsn"];

impl Recovery {
    /// Returns the settings for the member `name` that follows `plan`. `recovery_conf` holds the operator's settings
    /// (`Assembled::recovery_conf`).
    pub(crate) fn for_plan(
        plan: &FollowPlan,
        settings: &PostgresSettings,
        recovery_conf: &BTreeMap<String, String>,
        name: &str,
        major: u32,
    ) -> Self {
        let is_agent_managed =
            |name: &str| name.starts_with("recovery_target") || matches!(name, "primary_conninfo" | "primary_slot_name" | "standby_mode");
        let mut wanted: BTreeMap<String, String> = recovery_conf
            .iter()
            .map(|(name, value)| (name.to_ascii_lowercase(), value.clone()))
            .filter(|(name, _)| !is_agent_managed(name))
            .collect();
        wanted.insert(TARGET_TIMELINE.to_owned(), LATEST.to_owned());
        wanted.extend(TARGETS.map(|name| (name.to_owned(), String::new())));
        let primary_conninfo = plan.upstream.as_ref().map(|upstream| ConnInfo::primary(settings, upstream, name, major));
        if let Some(slot) = plan.slot.as_ref().filter(|_| primary_conninfo.is_some()) {
            wanted.insert("primary_slot_name".to_owned(), slot.clone());
        }
        wanted.extend(plan.overrides.iter().map(|(name, value)| (name.to_ascii_lowercase(), value.clone())));
        Self { standby: true, primary_conninfo, settings: wanted }
    }

    /// Lets the standby stream from any listed host, and not only from a primary.
    pub(crate) fn accept_standbys(&mut self) {
        self.primary_conninfo = self.primary_conninfo.take().map(|conninfo| conninfo.without(SESSION_ATTRS));
    }

    /// Returns the settings that a custom bootstrap configures for its first start.
    pub(crate) fn from_recovery_conf(recovery_conf: &BTreeMap<String, String>) -> Self {
        let mut settings: BTreeMap<String, String> =
            recovery_conf.iter().map(|(name, value)| (name.to_ascii_lowercase(), value.clone())).collect();
        let standby = settings.remove("standby_mode").and_then(|word| value::bool_word(&word)) == Some(true);
        let primary_conninfo = settings.remove("primary_conninfo").and_then(|text| ConnInfo::parse(&text));
        Self { standby, primary_conninfo, settings }
    }

    /// Returns the settings of an adopted standby, so that the next rewrite of its configuration keeps them. `rows` holds the recovery
    /// parameters that are set in the agent's file, on the command line or in the environment.
    pub(crate) fn adopted<'a>(rows: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        let conf = rows.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        let recovery = Self::from_recovery_conf(&conf);
        Self { standby: true, primary_conninfo: recovery.primary_conninfo.filter(|info| !info.is_empty()), ..recovery }
    }

    /// Returns the settings with rejected commands replaced by the last working ones.
    pub(crate) fn substituted(self, substitutes: &[Substitute]) -> Self {
        let own: Vec<Substitute> = substitutes.iter().filter(|it| gucs::is_recovery(&it.rejection.setting)).cloned().collect();
        let mut settings: Parameters = self.settings.iter().collect();
        settings.substitute(&own);
        Self { settings: settings.iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect(), ..self }
    }

    /// Whether recovery ends in a promotion. Such a recovery runs without `hot_standby`, because a hot standby could not replay past a
    /// point at which the former primary raised a parameter.
    pub(crate) fn ends_in_promotion(&self) -> bool {
        let pause = self.settings.get("pause_at_recovery_target").and_then(|word| value::bool_word(word));
        match self.settings.get("recovery_target_action") {
            Some(action) => action.eq_ignore_ascii_case("promote"),
            None => pause == Some(false),
        }
    }

    /// Returns the `postgresql.conf` settings for `version`, sorted by name. If there is a password file, its path replaces the password.
    pub(crate) fn render(&self, version: u32, described: &BTreeSet<String>, passfile: Option<&Path>) -> Validated {
        let mut settings = self.settings.clone();
        if let Some(conninfo) = &self.primary_conninfo {
            settings.insert("primary_conninfo".to_owned(), with_passfile(conninfo, passfile).format(version));
        }
        settings.remove("standby_mode");
        if let Some(pause) = settings.remove("pause_at_recovery_target").and_then(|word| value::bool_word(&word)) {
            let action = if pause { "pause" } else { "promote" };
            settings.entry("recovery_target_action".to_owned()).or_insert_with(|| action.to_owned());
        }
        let mut validated = Validated::default();
        for (name, value) in &settings {
            let checked = match gucs::recovery(version, name) {
                Some(guc) => guc.check(name, value),
                None if described.contains(name) => Checked::Kept,
                None => parameters::unexpected(name, value),
            };
            validated.push(name, value, checked);
        }
        validated
    }
}

fn with_passfile(conninfo: &ConnInfo, passfile: Option<&Path>) -> ConnInfo {
    match passfile.filter(|_| conninfo.get("password").is_some()) {
        Some(path) => conninfo.clone().with("passfile", path.to_string_lossy()),
        None => conninfo.clone(),
    }
}

/// Returns the names of the recovery parameters that are compared, for the query of the current values.
pub(crate) fn compared_names() -> Vec<String> {
    let not_compared = ["pause_at_recovery_target", "recovery_target_inclusive", "recovery_target_action", "standby_mode", "trigger_file"];
    let mut names: Vec<String> = gucs::recovery_names().filter(|name| !not_compared.contains(name)).map(str::to_owned).collect();
    names.sort_unstable();
    names
}

/// One recovery parameter of the server.
#[derive(Clone, Debug, PartialEq, Eq)]
struct CurrentSetting {
    value: String,
    /// Whether a change needs a restart.
    restart: bool,
    /// Whether the value comes from `postgresql.conf` or `postgresql.auto.conf`, as opposed to an included file.
    is_from_own_file: bool,
}

/// The server's current recovery settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Current {
    settings: BTreeMap<String, CurrentSetting>,
    primary_conninfo: ConnInfo,
}

/// The server's `primary_conninfo` is not a connection string.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Unparsable;

impl Current {
    /// Builds the settings from the `pg_settings` rows of the compared parameters.
    ///
    /// # Errors
    ///
    /// `primary_conninfo` cannot be parsed.
    pub(crate) fn from_rows(rows: &[SettingRow], paths: &Paths) -> Result<Self, Unparsable> {
        let files = [&paths.postgresql_conf, &paths.auto_conf];
        let is_from_own_file =
            |row: &SettingRow| row.sourcefile.as_ref().is_some_and(|source| files.iter().any(|file| Path::new(source) == *file));
        let mut settings: BTreeMap<String, CurrentSetting> = rows
            .iter()
            .map(|row| {
                let setting = CurrentSetting {
                    value: row.setting.clone(),
                    restart: row.context == "postmaster",
                    is_from_own_file: is_from_own_file(row),
                };
                (row.name.to_ascii_lowercase(), setting)
            })
            .collect();
        // The text may contain a password, so keep only the parsed form, whose `Debug` output masks it.
        let text = settings.get_mut("primary_conninfo").map(|setting| std::mem::take(&mut setting.value));
        let primary_conninfo = ConnInfo::parse(&text.unwrap_or_default()).ok_or(Unparsable)?;
        Ok(Self { settings, primary_conninfo })
    }

    /// Returns the values that a server of version `major` will report after it has read `recovery`.
    pub(crate) fn as_written(recovery: &Recovery, major: u32, passfile: Option<&Path>) -> Self {
        let settings = compared_names().into_iter().map(|name| {
            let written = recovery.settings.get(&name).and_then(|value| effective(major, &name, value));
            let value = match written {
                Some(value) => value,
                None if name == "recovery_min_apply_delay" => "0".to_owned(),
                None => String::new(),
            };
            let restart = gucs::recovery(major, &name).is_some_and(|guc| guc.postmaster);
            (name, CurrentSetting { value, restart, is_from_own_file: true })
        });
        let conninfo = recovery.primary_conninfo.as_ref();
        Self { settings: settings.collect(), primary_conninfo: conninfo.map(|info| with_passfile(info, passfile)).unwrap_or_default() }
    }

    pub(crate) fn accepts_standbys(&self) -> bool {
        self.primary_conninfo.get(SESSION_ATTRS).is_none_or(|attrs| attrs == "any")
    }

    pub(crate) fn target_timeline(&self) -> Option<&str> {
        self.settings.get(TARGET_TIMELINE).map(|setting| setting.value.as_str())
    }

    /// Returns the password file that the server currently uses. A change of its content counts as a change of the configuration.
    pub(crate) fn passfile(&self) -> Option<&str> {
        self.primary_conninfo.get("passfile").filter(|path| !path.is_empty())
    }
}

/// The status of the WAL receiver.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Receiver {
    /// The replication slot in use.
    pub(crate) slot: Option<String>,
    /// The connection string in use, with the password masked.
    pub(crate) conninfo: Option<String>,
}

/// The inputs of the comparison.
pub(crate) struct Comparison<'a, F> {
    /// The wanted settings.
    pub(crate) wanted: &'a Recovery,
    /// The server's settings as last read. `None` if they were never read, because the server has been starting since the agent started.
    pub(crate) current: Option<&'a Current>,
    /// The WAL receiver, if there is one and the server is not starting.
    pub(crate) receiver: Option<&'a Receiver>,
    /// The server's major version.
    pub(crate) major: u32,
    /// Whether the server was adopted and the agent does not manage its configuration yet.
    pub(crate) is_newly_adopted: bool,
    /// Reads a password file.
    pub(crate) read_passfile: F,
}

/// Returns the action needed to apply the wanted settings. The caller checks for `standby.signal`: without it a restart is always needed.
pub(crate) fn diff<F: Fn(&str) -> Option<String>>(comparison: &Comparison<'_, F>) -> RecoveryDiff {
    let mut needed = if comparison.is_newly_adopted { RecoveryDiff::Reload } else { RecoveryDiff::None };
    let Some(current) = comparison.current else { return needed };
    let wanted = &comparison.wanted.settings;
    for (name, setting) in &current.settings {
        let equal = match name.as_str() {
            "primary_conninfo" => same_upstream(comparison, current),
            "primary_slot_name" if comparison.wanted.primary_conninfo.is_none() => true,
            "primary_slot_name" => running_slot(comparison, setting) == wanted.get(name).map_or("", String::as_str),
            _ if is_set_only_by_include(name, setting, wanted) => true,
            _ => same_setting(name, setting, wanted.get(name), comparison.major),
        };
        if !equal && setting.restart {
            return RecoveryDiff::Restart;
        }
        if !equal {
            needed = RecoveryDiff::Reload;
        }
    }
    needed
}

/// Whether only an included file sets the value. That does not count as a difference.
fn is_set_only_by_include(name: &str, setting: &CurrentSetting, wanted: &BTreeMap<String, String>) -> bool {
    let may_be_included = matches!(
        name,
        "archive_cleanup_command" | "promote_trigger_file" | "recovery_end_command" | "recovery_min_apply_delay" | "restore_command"
    );
    may_be_included && !setting.is_from_own_file && !wanted.contains_key(name)
}

fn same_setting(name: &str, setting: &CurrentSetting, wanted: Option<&String>, major: u32) -> bool {
    let wanted = wanted.and_then(|value| effective(major, name, value));
    match name {
        "recovery_min_apply_delay" => value::configured_equal("integer", Some("ms"), &setting.value, wanted.as_deref().unwrap_or("0")),
        _ => setting.value == wanted.unwrap_or_default(),
    }
}

/// Returns the value that is actually written. A dropped or clamped value must not count as a permanent difference.
fn effective(major: u32, name: &str, value: &str) -> Option<String> {
    match gucs::recovery(major, name).map(|guc| guc.check(name, value)) {
        Some(Checked::Dropped(_)) => None,
        Some(Checked::Clamped { value, .. }) => Some(value),
        Some(Checked::Kept) | None => Some(value.to_owned()),
    }
}

/// Returns the slot in use: that of the WAL receiver if there is one, otherwise the configured one.
fn running_slot<'a, F>(comparison: &Comparison<'a, F>, setting: &'a CurrentSetting) -> &'a str {
    match comparison.receiver {
        Some(Receiver { slot: Some(slot), .. }) if !slot.is_empty() => slot,
        Some(Receiver { conninfo: Some(conninfo), .. }) if !conninfo.is_empty() => "",
        _ => &setting.value,
    }
}

fn same_upstream<F: Fn(&str) -> Option<String>>(comparison: &Comparison<'_, F>, current: &Current) -> bool {
    let configured = &current.primary_conninfo;
    let Some(wanted) = comparison.wanted.primary_conninfo.as_ref().filter(|info| !info.is_empty()) else {
        return configured.is_empty();
    };
    if configured.is_empty() {
        return false;
    }
    if wanted.get(SESSION_ATTRS).is_none() && !current.accepts_standbys() {
        return false;
    }
    // Up to version 16, the database name of a replication connection is irrelevant.
    let mut wanted = wanted.clone();
    if comparison.major < 170_000 {
        wanted = wanted.without("dbname");
    }
    let receiver = comparison.receiver.and_then(|receiver| receiver.conninfo.as_deref()).and_then(ConnInfo::parse);
    let mut running = match receiver.filter(|info| !info.is_empty()) {
        Some(receiver) => as_configured(receiver, configured),
        None => configured.clone(),
    };
    if let (Some(passfile), None, Some(password)) = (running.get("passfile"), running.get("password"), wanted.get("password")) {
        if !passfile_matches((comparison.read_passfile)(passfile), &wanted) {
            return false;
        }
        running = running.clone().with("password", password);
    }
    running.satisfies(&wanted)
}

/// Restores the configured database and password, because a WAL receiver masks its password and reports `replication` as its database.
fn as_configured(receiver: ConnInfo, configured: &ConnInfo) -> ConnInfo {
    let mut running = receiver.without("dbname").without("password");
    for keyword in ["dbname", "password"] {
        if let Some(value) = configured.get(keyword) {
            running.set(keyword, value);
        }
    }
    running
}

fn passfile_matches(content: Option<String>, wanted: &ConnInfo) -> bool {
    let Some(content) = content else { return false };
    let wanted = wanted.passfile_lines().unwrap_or_default();
    content.lines().collect::<BTreeSet<_>>() == wanted.lines().collect::<BTreeSet<_>>()
}

#[cfg(test)]
mod tests;

/// The server's current recovery settings, and the conditions under which they were read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CurrentRecovery {
    pub(crate) current: Current,
    pub(crate) conditions: ReadConditions,
}

/// The conditions under which the current values were read. The values stay valid while these are unchanged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ReadConditions {
    pub(crate) postgresql_conf: Option<SystemTime>,
    pub(crate) auto_conf: Option<SystemTime>,
    pub(crate) passfile: Option<SystemTime>,
    pub(crate) postmaster: Option<i64>,
}
