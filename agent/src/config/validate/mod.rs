//! `--validate-config`: reports all findings at once.
//!
//! The checks and their order match Patroni's, because deployment scripts depend on them; see [`keys`]. Each line begins with the location
//! of the key. Unknown keys are not findings; the agent warns about them.

mod checks;

use std::path::Path;
use std::process::Command;

use ha_engine::settings::values;
use nix::unistd::{AccessFlags, access};
use serde_json::{Map, Value};

use super::error::ConfigError;
use super::keys::{self, Key, Presence, Rule, Type};
use super::local::LocalConfig;
use super::tree::join;
use super::{STORES, files, node, secrets, security, yaml};

/// Options of `--validate-config`.
#[derive(Clone, Copy, Debug, Default)]
pub struct ValidateOptions {
    /// Whether to accept listen ports that are in use, because the agent itself may be running.
    pub ignore_listen_port: bool,
}

/// Returns every finding, one line each. An empty result means that an agent would start with this configuration.
pub fn validate(local: &LocalConfig, options: ValidateOptions) -> Vec<String> {
    [validate_settings(local, options), unreadable_files(local), security::placeholders(local.tree(), local.places())].concat()
}

/// Returns the findings for certificates and keys that this user cannot read.
fn unreadable_files(local: &LocalConfig) -> Vec<String> {
    let ssl = ["postgresql.parameters.ssl", "bootstrap.dcs.postgresql.parameters.ssl"].into_iter().find_map(|key| local.value(key));
    let finding = |key: String| {
        let value = local.value(&key)?;
        let path = files::path_in(&key, value)?;
        // PostgreSQL resolves relative paths against the data directory, which may not exist yet.
        let is_skipped = key.contains(".parameters.") && (path.is_relative() || ssl.and_then(values::bool_word) == Some(false));
        if is_skipped || key.strip_prefix("bootstrap.dcs.").is_some_and(|overriding| local.value(overriding).is_some()) {
            return None;
        }
        let error = access(path, AccessFlags::R_OK).err()?;
        let reason = format!("cannot be read: {}; correct the path or the file's permissions", error.desc());
        format_finding(local, Outcome::invalid(Some(value), reason, Severity::Value).under_key(&key))
    };
    files::tls_settings().filter_map(finding).collect()
}

fn validate_settings(local: &LocalConfig, options: ValidateOptions) -> Vec<String> {
    let has = |key: &str| local.tree().contains_key(key);
    let has_router = local.tree().get("quorate").is_some_and(|section| section.get("router").is_some());
    if has_router && !["postgresql", "bootstrap"].into_iter().any(has) {
        return validate_router(local);
    }
    if has("raft") && !["name", "restapi", "postgresql", "bootstrap"].into_iter().any(has) {
        return validate_witness(local);
    }
    let mut findings = node_findings(local, Subject::ThisHost(options));
    findings.extend(router_warnings(local));
    findings
}

/// Returns the findings of [`validate`] for a node that is configured in code, except those that depend on the state of a host.
pub(super) fn validate_built_node(local: &LocalConfig) -> Vec<String> {
    [node_findings(local, Subject::SettingsOnly), security::placeholders(local.tree(), local.places())].concat()
}

fn node_findings(local: &LocalConfig, subject: Subject) -> Vec<String> {
    let postgresql = local.tree().get("postgresql").and_then(Value::as_object);
    let text = |key: &str| postgresql.and_then(|section| section.get(key)?.as_str()).unwrap_or_default().to_owned();
    let bin_name = postgresql.and_then(|section| section.get("bin_name")?.as_object().cloned()).unwrap_or_default();
    let consul = local.tree().get("consul").cloned().unwrap_or_default();
    let partners = local.value("raft.partner_addrs").and_then(Value::as_array);
    let is_one_machine = partners.is_some_and(|partners| !partners.is_empty() && partners.iter().all(checks::is_loopback));
    let in_use = match subject {
        Subject::ThisHost(_) => ha_engine::postgres::bin_dir_in_use(text("data_dir").as_ref(), text("bin_dir").as_ref()),
        Subject::SettingsOnly => Ok(text("bin_dir").into()),
    };
    let bin_dir = in_use.as_ref().map_or_else(|_| text("bin_dir"), |directory| directory.to_string_lossy().into_owned());
    let context = Context { subject, bin_dir, bin_name, consul, is_one_machine };
    let tree = Value::Object(local.tree().clone());
    let low_ttl = tree.pointer("/bootstrap/dcs/quorate/low_ttl").and_then(values::bool_word).unwrap_or(false);
    // The rules cover only Patroni's stores. Any other store is checked by its factory, in `node::problems` below.
    let has_other_store = local.store_sections().iter().any(|section| !STORES.contains(section) && local.tree().contains_key(*section));
    // A host program may pass its own store to the agent.
    let needs_no_section = has_other_store || !context.inspects_host();
    let is_replaced = |outcome: &Outcome| needs_no_section && outcome.value.is_none() && STORES.contains(&outcome.path.as_str());
    let outcomes = keys::root(low_ttl).check(&tree, &context).into_iter().filter(|outcome| !outcome.is_valid() && !is_replaced(outcome));
    let (paths, mut findings): (Vec<String>, Vec<String>) =
        outcomes.filter_map(|outcome| Some((outcome.path.clone(), format_finding(local, outcome)?))).unzip();
    // Check the configuration as a whole, without repeating findings.
    let problems = if context.inspects_host() { node::startup_errors(local) } else { Vec::new() };
    for problem in problems {
        let key = match &problem {
            ConfigError::Key(error) => error.key.as_str(),
            _ => "",
        };
        let text = problem.to_string();
        if !paths.iter().any(|path| is_within(path, key) || is_within(key, path)) && !findings.contains(&text) {
            findings.push(text);
        }
    }
    findings.extend(in_use.err().map(|error| error.to_string()));
    findings
}

/// Returns the findings for a `quorate raft-controller` file, which needs only the `raft` section. Its partners need not be running yet.
fn validate_witness(local: &LocalConfig) -> Vec<String> {
    let store = local.raft().and_then(|store| Ok(super::stores::check(&store)?));
    let address = local.root().section("raft").and_then(|raft| raft.map(|raft| raft.required_text("self_addr")).transpose());
    let problems = [store.err().or(address.err().map(ConfigError::from)), local.log().err()];
    problems.into_iter().flatten().map(|problem| problem.to_string()).collect()
}

/// Returns the findings for a `quorate router` file.
fn validate_router(local: &LocalConfig) -> Vec<String> {
    let store = local.store_for_control_tool().and_then(|store| Ok(super::stores::check(&store)?));
    let problems = [local.router().err(), store.err(), local.ctl().err(), local.log().err()];
    problems.into_iter().flatten().map(|problem| problem.to_string()).chain(router_warnings(local)).collect()
}

fn router_warnings(local: &LocalConfig) -> Vec<String> {
    local.router().ok().flatten().map(|router| router.warnings()).unwrap_or_default()
}

/// Whether `path` is `outer` or lies below it.
fn is_within(path: &str, outer: &str) -> bool {
    outer.is_empty() || path.strip_prefix(outer).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// Returns the local configuration as YAML with sorted keys. It contains credentials, as the files do.
pub(crate) fn printed(local: &LocalConfig) -> String {
    yaml::block(&Value::Object(local.tree().clone()))
}

/// Returns the major version that `program --version` prints, such as 15 for `postgres (PostgreSQL) 15.13 (Debian …)`.
pub(super) fn major_version_of(program: &Path) -> Result<u32, String> {
    let output = Command::new(program).arg("--version").output();
    let output = output.map_err(|error| format!("cannot run `{}`: {error}", program.display()))?;
    let text = String::from_utf8_lossy(&output.stdout);
    let version = text.split_whitespace().find(|word| word.starts_with(|c: char| c.is_ascii_digit())).unwrap_or_default();
    let digits = version.find(|c: char| !c.is_ascii_digit()).unwrap_or(version.len());
    version[..digits].parse().map_err(|_| format!("`{} --version` printed no version", program.display()))
}

/// Formats a finding as `PLACE: KEY VALUE REASON`, with secrets redacted.
fn format_finding(local: &LocalConfig, outcome: Outcome) -> Option<String> {
    let Outcome { path, value, finding } = outcome;
    let reason = secrets::hide_in_urls(&finding?.reason);
    let last = path.rsplit('.').next().unwrap_or_default();
    let value = value.map(|value| secrets::hide_under(last, &values::text(&value))).unwrap_or_default();
    let place = local.places().nearest(&path).cloned().or_else(|| local.places().first_source());
    let place = place.map(|place| format!("{place}: ")).unwrap_or_default();
    Some(format!("{place}{path} {value} {reason}"))
}

/// The scope of a validation.
#[derive(Clone, Copy, Debug)]
enum Subject {
    /// The settings, and the programs, directories, ports and servers that they name.
    ThisHost(ValidateOptions),
    /// Only the settings. No file is read and no connection is made.
    SettingsOnly,
}

/// The inputs of a check other than the value.
struct Context {
    subject: Subject,
    bin_dir: String,
    bin_name: Map<String, Value>,
    consul: Value,
    /// Whether all Raft nodes are on loopback addresses.
    is_one_machine: bool,
}

/// The severity of a finding. Of several alternatives, only the least severe findings are shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Severity {
    Value,
    Type,
}

#[derive(Clone, Debug)]
struct Finding {
    reason: String,
    severity: Severity,
}

/// The result of one check.
#[derive(Clone, Debug)]
struct Outcome {
    path: String,
    value: Option<Value>,
    finding: Option<Finding>,
}

impl Outcome {
    fn valid(value: &Value) -> Self {
        Self { path: String::new(), value: Some(value.clone()), finding: None }
    }

    fn invalid(value: Option<&Value>, reason: impl Into<String>, severity: Severity) -> Self {
        let finding = Finding { reason: reason.into(), severity };
        Self { path: String::new(), value: value.cloned(), finding: Some(finding) }
    }

    fn under_key(mut self, key: &str) -> Self {
        self.path = if self.path.is_empty() { key.to_owned() } else { join(key, &self.path) };
        self
    }

    fn is_valid(&self) -> bool {
        self.finding.is_none()
    }
}

impl Type {
    fn fits(self, value: &Value) -> bool {
        match self {
            Self::Text => value.is_string(),
            Self::Boolean => value.is_boolean(),
            Self::Integer => value.is_i64() || value.is_u64() || value.is_boolean(),
            Self::List => value.is_array(),
            Self::Mapping => value.is_object(),
        }
    }

    fn mismatch_reason(self) -> &'static str {
        match self {
            Self::Text => "is not a string",
            Self::Boolean => "is not a boolean",
            Self::Integer => "is not an integer",
            Self::List => "is not a list",
            Self::Mapping => "is not a dictionary",
        }
    }
}

impl Rule {
    fn check(&self, value: &Value, context: &Context) -> Vec<Outcome> {
        let of_type = |expected: Type| {
            vec![if expected.fits(value) {
                Outcome::valid(value)
            } else {
                Outcome::invalid(Some(value), expected.mismatch_reason(), Severity::Type)
            }]
        };
        match self {
            Self::Anything => Vec::new(),
            Self::Is(expected) => of_type(*expected),
            Self::Passes(Some(expected), _) if !expected.fits(value) => of_type(*expected),
            Self::Passes(_, check) => vec![outcome_of(value, checks::run(*check, value, context))],
            Self::Number { strictly: true, .. } if !Type::Integer.fits(value) => of_type(Type::Integer),
            Self::Number { least, most, unit, aligned, .. } => {
                let fits = values::int(value, *unit).is_some_and(|number| {
                    least.is_none_or(|least| number >= least)
                        && most.is_none_or(|most| number <= most)
                        && aligned.is_none_or(|aligned| number % aligned == 0)
                });
                vec![outcome_of(value, checks::ensure_valid(fits))]
            }
            Self::Choice { words, exactly } => {
                let fits = value
                    .as_str()
                    .is_some_and(|text| words.iter().any(|word| if *exactly { *word == text } else { word.eq_ignore_ascii_case(text) }));
                vec![outcome_of(value, checks::ensure_valid(fits))]
            }
            Self::Section(keys, _) => match value {
                Value::Object(map) => {
                    keys.chunk_by(|a, b| a.presence == b.presence).flat_map(|keys| check_keys(keys, map, context)).collect()
                }
                _ => of_type(Type::Mapping),
            },
            Self::Each(rule) => match value {
                Value::Array(items) if items.is_empty() => {
                    vec![Outcome::invalid(Some(value), "is an empty list", Severity::Value)]
                }
                Value::Array(items) => items.iter().enumerate().flat_map(|(index, item)| check_item(rule, index, item, context)).collect(),
                _ => of_type(Type::List),
            },
            Self::Either(rules) => check_alternatives(rules, value, context),
            Self::BinDirectory => match value.as_str() {
                Some(_) => checks::bin_directory(&context.bin_dir, context)
                    .into_iter()
                    .map(|reason| Outcome::invalid(None, reason, Severity::Value))
                    .collect(),
                None => Vec::new(),
            },
        }
    }
}

fn outcome_of(value: &Value, result: Result<(), String>) -> Outcome {
    match result {
        Ok(()) => Outcome::valid(value),
        Err(detail) => Outcome::invalid(Some(value), format!("didn't pass validation: {detail}"), Severity::Value),
    }
}

fn check_item(rule: &Rule, index: usize, item: &Value, context: &Context) -> Vec<Outcome> {
    let outcomes = rule.check(item, context).into_iter();
    outcomes.map(|outcome| Outcome { value: Some(item.clone()), ..outcome }.under_key(&index.to_string())).collect()
}

/// Passes if one alternative passes; otherwise returns the least severe findings.
fn check_alternatives(rules: &[Rule], value: &Value, context: &Context) -> Vec<Outcome> {
    let mut results = Vec::new();
    for rule in rules {
        let outcomes = rule.check(value, context);
        if outcomes.iter().all(Outcome::is_valid) && !outcomes.is_empty() {
            return Vec::new();
        }
        results.extend(outcomes.into_iter().filter(|outcome| !outcome.is_valid()));
    }
    let least = results.iter().filter_map(|outcome| outcome.finding.as_ref()).map(|finding| finding.severity).min();
    results.retain(|outcome| outcome.finding.as_ref().map(|finding| finding.severity) == least);
    results
}

/// Checks adjacent `keys` that have the same presence.
fn check_keys(keys: &[Key], map: &Map<String, Value>, context: &Context) -> Vec<Outcome> {
    let present = keys.iter().filter(|key| map.contains_key(key.name)).count();
    if present > 1 && keys[0].presence == Presence::AtMostOneOf {
        let names: Vec<String> = keys.iter().map(|key| format!("'{}'", key.name)).collect();
        return vec![Outcome::invalid(None, format!("Multiple of ({}) provided", names.join(", ")), Severity::Value)];
    }
    let missing = || vec![Outcome::invalid(None, "is not defined.", Severity::Value)];
    let check = |key: &Key| match (key.presence, map.get(key.name)) {
        (Presence::Unchecked, _) => Vec::new(),
        (_, Some(value)) => key.rule.check(value, context),
        (Presence::OrEmpty, None) => key.rule.check(&Value::from(""), context),
        (Presence::Required, None) => missing(),
        (Presence::OneOf, None) if present == 0 => missing(),
        (Presence::Optional | Presence::OneOf | Presence::AtMostOneOf, None) => Vec::new(),
    };
    keys.iter().flat_map(|key| check(key).into_iter().map(|outcome| outcome.under_key(key.name))).collect()
}

#[cfg(test)]
mod tests;
