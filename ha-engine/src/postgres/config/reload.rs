//! Plans a reload: which parameters changed, which need a restart, and which files must be rewritten.
//!
//! ```text
//!   names_to_query ──► pg_settings ──► plan ──► write, reload ──► pg_settings.pending_restart ──► after_reload
//! ```

use std::collections::{BTreeMap, BTreeSet};

use dcs_core::model::PendingRestart;

use super::files::Paths;
use super::gucs;
use super::parameters::Parameters;
use super::report::Line;
use crate::settings::value::{bool_word, configured_equal, human, parse_int, parse_real, settings_equal};
use crate::types::observation::PendingRestarts;

/// One row of `pg_settings`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SettingRow {
    /// `name`
    pub(crate) name: String,
    /// `setting`: the value in base units.
    pub(crate) setting: String,
    /// `unit`
    pub(crate) unit: Option<String>,
    /// `vartype`
    pub(crate) vartype: String,
    /// `context`
    pub(crate) context: String,
    /// `sourcefile`
    pub(crate) sourcefile: Option<String>,
}

/// Parameters that the agent's sessions override, so `pg_settings` does not show the server's value.
const SESSION_OVERRIDES: [&str; 3] = ["search_path", "statement_timeout", "pg_stat_statements.track"];

/// The parameters on which the default of `wal_buffers` depends.
const WAL_BUFFERS_DEPEND_ON: [&str; 3] = ["shared_buffers", "wal_segment_size", "wal_block_size"];

/// Whether changes of `name` are handled elsewhere: recovery has its own comparison, and the command line sets `hot_standby`.
pub(crate) fn is_skipped(name: &str) -> bool {
    gucs::is_recovery(name) || name.eq_ignore_ascii_case("hot_standby")
}

/// Returns the names, in lower case, that the query for rows with `pending_restart` excludes.
pub(crate) fn skipped_names() -> Vec<String> {
    gucs::recovery_names().chain(["hot_standby"]).map(str::to_owned).collect()
}

/// Returns the names, in lower case, whose `pg_settings` rows [`plan`] needs. The list is empty if there is nothing to compare.
pub(crate) fn names_to_query(old: &Parameters, new: &Parameters) -> Vec<String> {
    let mut names: BTreeSet<String> = candidates(old, new).into_keys().collect();
    if names.contains("wal_buffers") {
        names.extend(WAL_BUFFERS_DEPEND_ON.map(str::to_owned));
    }
    names.into_iter().collect()
}

/// Returns the new and the removed parameters by lowercase name, each with its original spelling and its new value.
fn candidates(old: &Parameters, new: &Parameters) -> BTreeMap<String, (String, Option<String>)> {
    let kept = new.iter().map(|(name, value)| (name, Some(value.to_owned())));
    let removed = old.iter().filter(|(name, _)| !new.contains(name)).map(|(name, _)| (name, None));
    kept.chain(removed)
        .filter(|(name, _)| !is_skipped(name))
        .map(|(name, value)| (name.to_ascii_lowercase(), (name.to_owned(), value)))
        .collect()
}

/// The old and new settings of a running server.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Change<'a> {
    /// The parameters that were in effect.
    pub(crate) old: &'a Parameters,
    /// The wanted parameters.
    pub(crate) new: &'a Parameters,
    /// The rows of [`names_to_query`].
    pub(crate) rows: &'a [SettingRow],
    /// The new `use_unix_socket`.
    pub(crate) use_unix_socket: bool,
    /// The old and new lines of `pg_hba.conf`.
    pub(crate) hba: (Option<&'a [String]>, Option<&'a [String]>),
    /// The old and new lines of `pg_ident.conf`.
    pub(crate) ident: (Option<&'a [String]>, Option<&'a [String]>),
    /// The paths of the configuration files.
    pub(crate) paths: &'a Paths,
}

/// The steps that a change of settings requires.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ReloadPlan {
    /// The new parameters: the wanted ones, except those that the server does not recognize.
    pub(crate) parameters: Parameters,
    /// Whether `postgresql.conf` must be written.
    pub(crate) conf_changed: bool,
    /// Whether `pg_hba.conf` must be written.
    pub(crate) hba_changed: bool,
    /// Whether `pg_ident.conf` must be written.
    pub(crate) ident_changed: bool,
    /// Whether `pg_hosts.conf` must be written.
    pub(crate) hosts_changed: bool,
    /// Whether an address change needs a restart. Until then, the agent must keep using the previous address.
    pub(crate) address_pending: bool,
    /// The changes that need a restart.
    pub(crate) pending: PendingRestarts,
    /// The lines to log.
    pub(crate) lines: Vec<Line>,
}

/// Compares the wanted parameters with the running server's values.
pub(crate) fn plan(change: &Change<'_>) -> ReloadPlan {
    let mut plan = ReloadPlan { parameters: change.new.clone(), ..ReloadPlan::default() };
    let mut candidates = candidates(change.old, change.new);
    if candidates.get("wal_buffers").is_some_and(|(_, new)| same_wal_buffers(change.rows, new.as_deref())) {
        candidates.remove("wal_buffers");
    }
    for row in change.rows.iter().filter(|row| row.context != "internal") {
        if let Some((_, new)) = candidates.remove(&row.name.to_ascii_lowercase()) {
            plan.compare(change, row, new.as_deref());
        }
    }
    for (name, new) in candidates.into_values() {
        plan.unknown_to_server(change.old, &name, new.as_deref());
    }
    let has_new_lines =
        |lines: (Option<&[String]>, Option<&[String]>)| lines.1.is_some_and(|new| !new.is_empty() && lines.0.unwrap_or_default() != new);
    plan.hba_changed = has_new_lines(change.hba) && !change.paths.hba_redirected(change.new.get("hba_file"));
    plan.ident_changed = has_new_lines(change.ident) && !change.paths.ident_redirected(change.new.get("ident_file"));
    plan
}

impl ReloadPlan {
    fn compare(&mut self, change: &Change<'_>, row: &SettingRow, new: Option<&str>) {
        let SettingRow { name, setting, vartype, .. } = row;
        let (unit, old) = (row.unit.as_deref(), change.old.get(name));
        if SESSION_OVERRIDES.contains(&name.to_ascii_lowercase().as_str()) {
            let same = match (old, new) {
                (Some(old), Some(new)) => configured_equal(vartype, unit, old, new),
                (old, new) => old == new,
            };
            if !same {
                self.changed(name, old.unwrap_or("None"), new, "");
            }
            return;
        }
        if new.is_some_and(|new| settings_equal(vartype, unit, setting, new)) {
            // The server already has the wanted value, but the file may still hold an earlier one.
            if let Some(old) = old.filter(|old| !settings_equal(vartype, unit, setting, old)) {
                self.changed(name, old, new, "");
            }
            return;
        }
        let running = human(setting, vartype, unit);
        if row.context != "postmaster" {
            self.changed(name, &running, new, "");
            return;
        }
        self.changed(name, &running, new, " (restart might be required)");
        self.address_pending |=
            matches!(name.as_str(), "listen_addresses" | "port") || (change.use_unix_socket && name == "unix_socket_directories");
        let new_value = new.map(|new| as_server_shows(new, vartype, unit)).unwrap_or_default();
        self.pending.insert(name.clone(), PendingRestart { old_value: running, new_value });
    }

    /// Handles a parameter that `pg_settings` lacks. It is removed, unless it belongs to an extension, which may not be loaded yet.
    fn unknown_to_server(&mut self, old: &Parameters, name: &str, new: Option<&str>) {
        if name.contains('.') {
            let old = old.get(name);
            if new.is_none() || old != new {
                self.changed(name, old.unwrap_or("None"), new, "");
            }
        } else if new.is_some() {
            self.lines.push(Line::warning(format!("Removing invalid parameter `{name}` from postgresql.parameters")));
            self.parameters.remove(name);
        }
    }

    fn changed(&mut self, name: &str, old: &str, new: Option<&str>, remark: &str) {
        let new = new.unwrap_or("None");
        self.conf_changed = true;
        self.lines.push(Line::info(format!("Changed {name} from '{old}' to '{new}'{remark}")));
    }
}

/// Formats a configured value as the server will show it, so that a planned change can be recognized after the reload.
fn as_server_shows(configured: &str, vartype: &str, unit: Option<&str>) -> String {
    let shown = match vartype {
        "bool" => bool_word(configured).map(|on| if on { "on" } else { "off" }.to_owned()),
        "integer" => parse_int(configured, unit).map(|number| human(&number.to_string(), vartype, unit)),
        "real" => parse_real(configured, unit).map(|number| human(&number.to_string(), vartype, unit)),
        _ => None,
    };
    shown.unwrap_or_else(|| configured.to_owned())
}

/// Whether the effective value of `wal_buffers` is unchanged. Both -1 and an unset value mean 1/32 of the shared buffers, but at least
/// 8 blocks and at most one WAL segment.
fn same_wal_buffers(rows: &[SettingRow], new: Option<&str>) -> bool {
    let find = |name: &str| rows.iter().find(|row| row.name == name);
    let number = |name: &str| find(name).and_then(|row| parse_int(&row.setting, None));
    let Some(row) = find("wal_buffers") else { return false };
    let block = number("wal_block_size").filter(|size| *size > 0).unwrap_or(8192);
    // Before version 11 the segment's size was counted in blocks.
    let segment_unit = find("wal_segment_size").and_then(|row| row.unit.as_deref());
    let unit = segment_unit.filter(|unit| unit.starts_with(|c: char| c.is_ascii_digit()));
    let unit = unit.and_then(|unit| parse_int(unit, Some("B")));
    let segment = number("wal_segment_size").unwrap_or(16_777_216).saturating_mul(unit.unwrap_or(1)) / block;
    let default = (number("shared_buffers").unwrap_or(16_384) / 32).max(8).min(segment);
    let effective = |text: &str| match parse_int(text, row.unit.as_deref()) {
        Some(-1) => Some(default),
        number => number,
    };
    let new = effective(new.unwrap_or("-1"));
    new.is_some() && new == effective(&row.setting)
}

/// A row of `pg_settings` with `pending_restart`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PendingRow {
    /// `name`
    pub(crate) name: String,
    /// `current_setting(name)`
    pub(crate) current: String,
    /// `unit`
    pub(crate) unit: Option<String>,
    /// `vartype`
    pub(crate) vartype: String,
    /// The value that the server would start with, from `postgres -C`. `None` if that failed.
    pub(crate) new_value: Option<String>,
}

/// Returns the parameters that are pending a restart, and a log line about unplanned ones, which were changed outside the agent.
pub(crate) fn after_reload(found: &[PendingRow], planned: &PendingRestarts) -> (PendingRestarts, Option<Line>) {
    let pending: PendingRestarts = found
        .iter()
        .map(|row| {
            let show = |text: &str| human(text, &row.vartype, row.unit.as_deref());
            let new_value = row.new_value.as_deref().map_or_else(|| "?".to_owned(), show);
            (row.name.clone(), PendingRestart { old_value: show(&row.current), new_value })
        })
        .collect();
    let bypassing: Vec<&str> =
        pending.iter().filter(|(name, change)| planned.get(*name) != Some(*change)).map(|(name, _)| name.as_str()).collect();
    let line = (!bypassing.is_empty()).then(|| {
        Line::info(format!(
            "PostgreSQL configuration parameters requiring restart ({}) seem to be changed bypassing Patroni config. \
             Setting 'Pending restart' flag",
            bypassing.join(", ")
        ))
    });
    (pending, line)
}

#[cfg(test)]
mod tests;
