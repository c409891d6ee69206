//! Assembles the server parameters from the settings and validates them against the server's version.
//!
//! ```text
//!   settings ──assemble──► Parameters ──validate──► postgresql.conf
//!                              └──raise_to_control_data──► command_line ──► postmaster
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use dcs_core::model::PendingRestart;

use super::gucs::{self, Checked};
use super::report::Line;
use crate::settings::{EffectiveSettings, PostgresSettings, SyncMode, cluster_wide, value};
use crate::types::observation::PendingRestarts;
use crate::types::preflight::Rejection;
use crate::types::server::ControlData;
use crate::types::sync_names::{PLACEHOLDER, StandbyNames};

/// Parameters by name. Names are compared case-insensitively, and keep their original spelling.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Parameters(BTreeMap<String, (String, String)>);

impl Parameters {
    /// Returns the value of `name`.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(&name.to_ascii_lowercase()).map(|(_, value)| value.as_str())
    }

    /// Whether `name` has a value.
    pub(crate) fn contains(&self, name: &str) -> bool {
        self.0.contains_key(&name.to_ascii_lowercase())
    }

    /// Sets `name`, replacing any entry that differs only in case.
    pub(crate) fn insert(&mut self, name: impl Into<String>, value: impl Into<String>) {
        let name = name.into();
        self.0.insert(name.to_ascii_lowercase(), (name, value.into()));
    }

    /// Sets or removes `name`.
    pub(crate) fn set(&mut self, name: &str, value: Option<&str>) {
        match value {
            Some(value) => self.insert(name, value),
            None => drop(self.remove(name)),
        }
    }

    /// Replaces each rejected value with the last working one. Without one, [`validate`] drops and logs the values that it can detect.
    pub(crate) fn substitute(&mut self, substitutes: &[Substitute]) {
        for Substitute { rejection, rejected, kept } in substitutes {
            if self.get(&rejection.setting) == rejected.as_deref() && (rejection.is_fatal || kept.is_some()) {
                self.set(&rejection.setting, kept.as_deref());
            }
        }
    }

    /// Removes `name`, and returns its value.
    pub(crate) fn remove(&mut self, name: &str) -> Option<String> {
        self.0.remove(&name.to_ascii_lowercase()).map(|(_, value)| value)
    }

    /// Returns the names and values, sorted by the names' original spelling.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        let mut all: Vec<_> = self.0.values().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        all.sort_unstable();
        all.into_iter()
    }
}

impl<N: Into<String>, V: Into<String>> FromIterator<(N, V)> for Parameters {
    fn from_iter<I: IntoIterator<Item = (N, V)>>(pairs: I) -> Self {
        let mut parameters = Self::default();
        pairs.into_iter().for_each(|(name, value)| parameters.insert(name, value));
        parameters
    }
}

/// The source of `synchronous_standby_names`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SyncNames {
    /// Synchronous mode is off, so the operator's value applies.
    Configured,
    /// The agent manages the parameter, and last chose this value.
    Decided(String),
    /// The agent manages the parameter, but has not chosen a value yet.
    Undecided {
        /// Whether commits block until the agent has chosen a value, as they do on a primary in strict mode.
        wait_for_all: bool,
    },
}

impl SyncNames {
    /// The parameter's name.
    pub(crate) const PARAMETER: &'static str = "synchronous_standby_names";

    /// Returns the variant that applies to a standby.
    pub(crate) fn of_standby(settings: &EffectiveSettings) -> Self {
        match settings.global.synchronous_mode {
            SyncMode::Off => Self::Configured,
            SyncMode::On | SyncMode::Quorum => Self::Undecided { wait_for_all: false },
        }
    }

    /// Sets the parameter in `parameters`, or removes it.
    pub(crate) fn apply(&self, parameters: &mut Parameters, settings: &PostgresSettings) {
        let configured: Parameters = settings.parameters.iter().collect();
        let value = match self {
            Self::Configured => configured.get(Self::PARAMETER),
            // Write an empty value too: the base configuration, which is read first, may name standbys.
            Self::Decided(names) => Some(names.as_str()),
            Self::Undecided { wait_for_all } => wait_for_all.then_some(PLACEHOLDER),
        };
        parameters.set(Self::PARAMETER, value);
    }
}

/// A value that the server rejects, and the installed value that is kept instead. `None` means unset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Substitute {
    pub(crate) rejection: Rejection,
    pub(crate) rejected: Option<String>,
    pub(crate) kept: Option<String>,
}

/// The configured parameters, adapted to one major version.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Assembled {
    /// The server parameters.
    pub(crate) parameters: Parameters,
    /// The recovery settings of replicas, with names in lower case.
    pub(crate) recovery_conf: BTreeMap<String, String>,
}

/// The size of the lock table. PostgreSQL 19 needs twice the value for as many locks.
pub(crate) const MAX_LOCKS: &str = "max_locks_per_transaction";

/// Assembles the server parameters for the version `major`, e.g. 150000, which is `None` if it is not known yet.
pub(crate) fn assemble(settings: &EffectiveSettings, major: Option<u32>, sync: &SyncNames) -> Assembled {
    let mut assembled = assemble_section(&settings.postgresql, major, sync);
    if major >= Some(190_000) && has_default_lock_table(settings) {
        assembled.parameters.insert(MAX_LOCKS, "128");
    }
    assembled
}

/// Whether [`MAX_LOCKS`] is the agent's default for the versions before 19.
pub(crate) fn has_default_lock_table(settings: &EffectiveSettings) -> bool {
    let dynamic = settings.global.document.get("postgresql").and_then(|section| section["parameters"].as_object());
    let is_configured = dynamic.is_some_and(|parameters| parameters.keys().any(|name| name.eq_ignore_ascii_case(MAX_LOCKS)));
    let default = cluster_wide::find(MAX_LOCKS).and_then(|parameter| parameter.default);
    !is_configured && settings.postgresql.parameters.get(MAX_LOCKS).map(String::as_str) == default
}

fn assemble_section(settings: &PostgresSettings, major: Option<u32>, sync: &SyncNames) -> Assembled {
    let mut parameters: Parameters = settings.parameters.iter().collect();
    sync.apply(&mut parameters, settings);
    if parameters.get("wal_level").is_some_and(|level| level.eq_ignore_ascii_case("hot_standby")) {
        parameters.insert("wal_level", "replica");
    }
    if let Some(major) = major {
        convert_wal_keep(&mut parameters, major);
    }
    if major >= Some(190_000) && !parameters.contains("hosts_file") {
        // The server's default is in the data directory, which need not be `config_dir`.
        parameters.insert("hosts_file", "pg_hosts.conf");
    }
    for name in ["hba_file", "ident_file", "hosts_file"] {
        if let Some(path) = parameters.get(name).map(|path| settings.config_dir.join(path)) {
            parameters.insert(name, path.to_string_lossy());
        }
    }
    let recovery_conf = take_recovery_conf(&mut parameters, settings);
    Assembled { parameters, recovery_conf }
}

/// Sets `synchronized_standby_slots` to the slots of the synchronous standbys, so that no subscriber gets ahead of a node that may be
/// promoted.
pub(crate) fn set_synchronized_standby_slots(parameters: &mut Parameters) {
    const SLOTS: &str = "synchronized_standby_slots";
    let names = StandbyNames::parse(parameters.get(SyncNames::PARAMETER).unwrap_or_default()).unwrap_or_default().names;
    let mut slots: Vec<String> = names.iter().map(|name| dcs_core::keys::slot_name_from_member(name.as_str())).collect();
    slots.sort();
    match slots.as_slice() {
        [] => drop(parameters.remove(SLOTS)),
        slots => parameters.insert(SLOTS, slots.join(",")),
    }
}

/// PostgreSQL 13 measures kept WAL in bytes, 12 in segments. The conversion assumes 16 MB segments; with another size, configure the
/// version's own parameter.
fn convert_wal_keep(parameters: &mut Parameters, major: u32) {
    if major >= 130_000 {
        let segments = parameters.remove("wal_keep_segments");
        if !parameters.contains("wal_keep_size") {
            let segments = segments.and_then(|text| value::parse_int(&text, None)).unwrap_or(8);
            parameters.insert("wal_keep_size", format!("{}MB", segments.saturating_mul(16)));
        }
    } else {
        let size = parameters.remove("wal_keep_size").unwrap_or_else(|| "128MB".to_owned());
        if !parameters.contains("wal_keep_segments") {
            let megabytes = value::parse_int(&size, Some("MB")).unwrap_or(0);
            parameters.insert("wal_keep_segments", (megabytes.saturating_add(8) / 16).to_string());
        }
    }
}

/// Returns the recovery settings. Recovery parameters in `parameters` are moved out of it, and replace the whole `recovery_conf`.
fn take_recovery_conf(parameters: &mut Parameters, settings: &PostgresSettings) -> BTreeMap<String, String> {
    let moved: BTreeMap<String, String> =
        gucs::recovery_names().filter_map(|name| parameters.remove(name).map(|value| (name.to_owned(), value))).collect();
    let mut recovery_conf = if moved.is_empty() {
        settings.recovery_conf.iter().map(|(name, value)| (name.to_ascii_lowercase(), value.clone())).collect()
    } else {
        moved
    };
    if let Some(file) = recovery_conf.remove("trigger_file").filter(|file| !file.is_empty()) {
        recovery_conf.entry("promote_trigger_file".to_owned()).or_insert(file);
    }
    recovery_conf
}

/// The valid parameters, and log lines about the others.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Validated {
    /// The names and values, sorted by name.
    pub(crate) kept: Vec<(String, String)>,
    /// Log lines about the values that were changed or omitted.
    pub(crate) lines: Vec<Line>,
}

impl Validated {
    /// Adds `name` according to `checked`.
    pub(crate) fn push(&mut self, name: &str, value: &str, checked: Checked) {
        match checked {
            Checked::Kept => self.kept.push((name.to_owned(), value.to_owned())),
            Checked::Clamped { value, line } => {
                self.kept.push((name.to_owned(), value));
                self.lines.push(line);
            }
            Checked::Dropped(line) => self.lines.push(line),
        }
    }
}

/// Validates server parameters for `version`. `described` has the lower-case names that the table lacks and the server accepts.
pub(crate) fn validate(version: u32, parameters: &Parameters, described: &BTreeSet<String>) -> Validated {
    let mut validated = Validated::default();
    for (name, value) in parameters.iter().filter(|(name, _)| !gucs::is_recovery(name)) {
        let checked = match gucs::server(version, name) {
            Some(guc) => guc.check(name, value),
            None if name.contains('.') && is_identifier(name) => Checked::Kept,
            None if described.contains(&name.to_ascii_lowercase()) => Checked::Kept,
            None => unexpected(name, value),
        };
        validated.push(name, value, checked);
    }
    validated
}

/// Returns the result for an unknown parameter, which is dropped with a warning.
pub(crate) fn unexpected(name: &str, value: &str) -> Checked {
    Checked::Dropped(Line::value(format!("Removing unexpected parameter={name} value={value} from the config")))
}

/// Whether `name` is valid in a configuration file. Any other name would be a syntax error that prevents the server from starting.
pub(crate) fn is_identifier(name: &str) -> bool {
    name.split('.').all(|part| {
        part.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_' || !c.is_ascii())
            && part.chars().all(|c| c.is_ascii_alphanumeric() || c == '_' || c == '$' || !c.is_ascii())
    })
}

/// The parameters that are passed on the command line, in this order, so that `ALTER SYSTEM` cannot override them.
const ON_COMMAND_LINE: [&str; 13] = [
    "listen_addresses",
    "port",
    "cluster_name",
    "wal_level",
    "hot_standby",
    "max_connections",
    "max_wal_senders",
    "max_prepared_transactions",
    "max_locks_per_transaction",
    "track_commit_timestamp",
    "max_replication_slots",
    "max_worker_processes",
    "wal_log_hints",
];

/// Returns the postmaster's arguments after `-D` and `--config-file`.
pub(crate) fn command_line(parameters: &Parameters) -> Vec<String> {
    ON_COMMAND_LINE.iter().filter_map(|name| parameters.get(name).map(|value| format!("--{name}={value}"))).collect()
}

/// Resolves the relative paths in `libraries` against `data_dir`, as the node's own server does, for a server that runs elsewhere.
pub(crate) fn with_absolute_paths(libraries: &str, data_dir: &Path) -> String {
    let absolute = |entry: &str| {
        let path = entry.trim().trim_matches('"');
        let is_relative = path.contains('/') && !path.starts_with(['/', '$']);
        if is_relative { format!("\"{}\"", data_dir.join(path).display()) } else { entry.to_owned() }
    };
    libraries.split(',').map(absolute).collect::<Vec<_>>().join(",")
}

/// A standby's start parameters, raised to the values in the control file.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Raised {
    /// The parameters that the server starts with.
    pub(crate) parameters: Parameters,
    /// The raised parameters, whose configured values need a later restart.
    pub(crate) pending: PendingRestarts,
    /// Log lines about the parameters that were raised or are missing from the control data.
    pub(crate) lines: Vec<Line>,
}

/// Raises `parameters` to the values in the control file, because a standby cannot start with lower values than its primary had. Those
/// values take precedence until the primary has restarted with lower ones.
pub(crate) fn raise_to_control_data(parameters: &Parameters, control: &ControlData) -> Raised {
    let mut raised = Raised { parameters: parameters.clone(), pending: PendingRestarts::new(), lines: Vec::new() };
    for (name, label) in cluster_wide::AT_LEAST_THE_PRIMARYS {
        let Some(recorded) = control.value(label) else {
            raised.lines.push(Line::warning(format!("{label} is missing from pg_controldata output")));
            continue;
        };
        let configured = parameters.get(name).and_then(|text| value::parse_int(text, None));
        let (Some(recorded), Some(configured)) = (value::parse_int(recorded, None), configured) else { continue };
        if recorded > configured {
            raised.parameters.insert(name, recorded.to_string());
            raised.lines.push(Line::info(format!(
                "{name} value in pg_controldata: {recorded}, in the global configuration: {configured}. \
                 pg_controldata value will be used. Setting 'Pending restart' flag"
            )));
            let pending = PendingRestart { old_value: recorded.to_string(), new_value: configured.to_string() };
            raised.pending.insert(name.to_owned(), pending);
        }
    }
    raised
}

/// Parses the version from the output of `postgres --version`, e.g. 150018.
pub(crate) fn parse_version_output(text: &str) -> Option<u32> {
    let word = text.split_whitespace().nth(2)?;
    let mut numbers = word.split(|c: char| !c.is_ascii_digit()).map(str::parse);
    let major: u32 = numbers.next()?.ok().filter(|major| (10..1000).contains(major))?;
    // 15beta1 has no minor release yet.
    let minor = match word[major.to_string().len()..].starts_with('.') {
        true => numbers.next().and_then(Result::ok).unwrap_or(0),
        false => 0,
    };
    Some(major * 10_000 + minor.min(9999))
}

/// Parses the parameter names from the output of `postgres --describe-config`, in lower case.
pub(crate) fn parse_describe_config(text: &str) -> BTreeSet<String> {
    text.lines().filter_map(|line| line.split('\t').next()).map(str::to_ascii_lowercase).filter(|name| !name.is_empty()).collect()
}

/// Returns the version that parameters are checked against, or `None` if none is known. In order of preference: the running server's
/// version, the binary's version if it matches the data directory's major version, that major version, and the binary's version.
pub(crate) fn effective_version(running: Option<u32>, program: Option<u32>, data_directory: Option<u32>) -> Option<u32> {
    running.or(match (program, data_directory) {
        (Some(program), Some(major)) if program / 10_000 == major / 10_000 => Some(program),
        (program, major) => major.or(program),
    })
}

#[cfg(test)]
mod tests;
