//! `--validate-config`: reports all findings at once.
//!
//! The checks and their order match Patroni's, because deployment scripts depend on them; see [`rules`]. Each line begins with the location
//! of the key. Unknown keys are not findings; the agent warns about them.

mod checks;
mod rules;

use std::path::Path;
use std::process::Command;

use ha_engine::settings::values;
use nix::unistd::{AccessFlags, access};
use serde_json::{Map, Value};

use super::error::ConfigError;
use super::local::LocalConfig;
use super::tree::join;
use super::{STORES, files, node, secrets, security, yaml};

/// In seconds: the lowest `ttl` that Patroni accepts. Only `quorate.low_ttl` allows less.
pub(crate) const USUAL_LOWEST_TTL: u16 = 20;

/// Options of `--validate-config`.
#[derive(Clone, Copy, Debug, Default)]
pub struct ValidateOptions {
    /// Accept listen ports that are in use: the agent itself may be running.
    pub ignore_listen_port: bool,
}

/// Every finding, one line each. Empty means that an agent would start with this configuration.
pub fn validate(local: &LocalConfig, options: ValidateOptions) -> Vec<String> {
    [validate_settings(local, options), unreadable_files(local), security::placeholders(local.tree(), local.places())].concat()
}

/// The findings for certificates and keys that this user cannot read.
fn unreadable_files(local: &LocalConfig) -> Vec<String> {
    let ssl = ["postgresql.parameters.ssl", "bootstrap.dcs.postgresql.parameters.ssl"].into_iter().find_map(|key| local.value(key));
    let finding = |key: String| {
        let value = local.value(&key)?;
        let path = files::path_in(&key, value)?;
        // PostgreSQL's relative paths start at the data directory, which may not exist yet.
        let is_skipped = key.contains(".parameters.") && (path.is_relative() || ssl.and_then(values::bool_word) == Some(false));
        if is_skipped || key.strip_prefix("bootstrap.dcs.").is_some_and(|overriding| local.value(overriding).is_some()) {
            return None;
        }
        let error = access(path, AccessFlags::R_OK).err()?;
        let reason = format!("cannot be read: {}; correct the path or the file's permissions", error.desc());
        line(local, Outcome::wrong(Some(value), reason, Severity::Value).below(&key))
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
    findings.extend(router_doubts(local));
    findings
}

/// The findings of [`validate`] for a node that is configured in code, apart from those that depend on the state of a host.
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
    // The rules know Patroni's stores only. Another one is checked by its factory, among the problems below.
    let has_other_store = local.store_sections().iter().any(|section| !STORES.contains(section) && local.tree().contains_key(*section));
    // A host program may pass its own store to the agent.
    let needs_no_section = has_other_store || !context.inspects_host();
    let is_replaced = |outcome: &Outcome| needs_no_section && outcome.value.is_none() && STORES.contains(&outcome.path.as_str());
    let outcomes = rules::root(low_ttl).check(&tree, &context).into_iter().filter(|outcome| !outcome.is_fine() && !is_replaced(outcome));
    let (paths, mut findings): (Vec<String>, Vec<String>) =
        outcomes.filter_map(|outcome| Some((outcome.path.clone(), line(local, outcome)?))).unzip();
    // Now check the configuration as a whole, without repeating findings.
    let problems = if context.inspects_host() { node::problems(local) } else { Vec::new() };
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

/// The findings for a file of `quorate raft-controller`, which needs only the section `raft`. Its partners need not be running yet.
fn validate_witness(local: &LocalConfig) -> Vec<String> {
    let store = local.raft().and_then(|store| Ok(super::stores::check(&store)?));
    let address = local.root().section("raft").and_then(|raft| raft.map(|raft| raft.required_text("self_addr")).transpose());
    let problems = [store.err().or(address.err().map(ConfigError::from)), local.log().err()];
    problems.into_iter().flatten().map(|problem| problem.to_string()).collect()
}

/// The findings for a file of `quorate router`.
fn validate_router(local: &LocalConfig) -> Vec<String> {
    let store = local.store_for_control_tool().and_then(|store| Ok(super::stores::check(&store)?));
    let problems = [local.router().err(), store.err(), local.ctl().err(), local.log().err()];
    problems.into_iter().flatten().map(|problem| problem.to_string()).chain(router_doubts(local)).collect()
}

fn router_doubts(local: &LocalConfig) -> Vec<String> {
    local.router().ok().flatten().map(|router| router.doubts()).unwrap_or_default()
}

/// Whether `path` is `outer` or lies below it.
fn is_within(path: &str, outer: &str) -> bool {
    outer.is_empty() || path.strip_prefix(outer).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// The local configuration as YAML, keys sorted. Contains credentials, as the files do.
pub fn printed(local: &LocalConfig) -> String {
    yaml::block(&Value::Object(local.tree().clone()))
}

/// The major version that `program --version` prints: `postgres (PostgreSQL) 15.13 (Debian …)` is 15.
pub(super) fn major_version_of(program: &Path) -> Result<u32, String> {
    let output = Command::new(program).arg("--version").output();
    let output = output.map_err(|error| format!("cannot run `{}`: {error}", program.display()))?;
    let text = String::from_utf8_lossy(&output.stdout);
    let version = text.split_whitespace().find(|word| word.starts_with(|c: char| c.is_ascii_digit())).unwrap_or_default();
    let digits = version.find(|c: char| !c.is_ascii_digit()).unwrap_or(version.len());
    version[..digits].parse().map_err(|_| format!("`{} --version` printed no version", program.display()))
}

/// `PLACE: KEY VALUE REASON`. Secrets are not shown.
fn line(local: &LocalConfig, outcome: Outcome) -> Option<String> {
    let Outcome { path, value, finding } = outcome;
    let reason = secrets::hide_in_urls(&finding?.reason);
    let last = path.rsplit('.').next().unwrap_or_default();
    let value = value.map(|value| secrets::hide_under(last, &values::text(&value))).unwrap_or_default();
    let place = local.places().nearest(&path).cloned().or_else(|| local.places().first_source());
    let place = place.map(|place| format!("{place}: ")).unwrap_or_default();
    Some(format!("{place}{path} {value} {reason}"))
}

/// What is validated.
#[derive(Clone, Copy, Debug)]
enum Subject {
    /// The settings, and the programs, directories, ports and servers that they name.
    ThisHost(ValidateOptions),
    /// No file is read and no connection is made.
    SettingsOnly,
}

/// What checks may look at besides the value.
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
    fn fine(value: &Value) -> Self {
        Self { path: String::new(), value: Some(value.clone()), finding: None }
    }

    fn wrong(value: Option<&Value>, reason: impl Into<String>, severity: Severity) -> Self {
        let finding = Finding { reason: reason.into(), severity };
        Self { path: String::new(), value: value.cloned(), finding: Some(finding) }
    }

    fn below(mut self, key: &str) -> Self {
        self.path = if self.path.is_empty() { key.to_owned() } else { join(key, &self.path) };
        self
    }

    fn is_fine(&self) -> bool {
        self.finding.is_none()
    }
}

/// The JSON types.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Type {
    Text,
    Boolean,
    Integer,
    List,
    Mapping,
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

    fn complaint(self) -> &'static str {
        match self {
            Self::Text => "is not a string",
            Self::Boolean => "is not a boolean",
            Self::Integer => "is not an integer",
            Self::List => "is not a list",
            Self::Mapping => "is not a dictionary",
        }
    }
}

/// Validates one value.
type Check = fn(&Value, &Context) -> Result<(), String>;

/// What a value must be.
enum Rule {
    /// Of a type.
    Is(Type),
    /// Of a type (if one is given), and then passing a check.
    Passes(Option<Type>, Check),
    /// A number within bounds, perhaps with a unit.
    Number { strictly: bool, least: Option<i64>, most: Option<i64>, unit: Option<&'static str>, aligned: Option<i64> },
    /// One of a fixed set of strings.
    Word { words: &'static [&'static str], exactly: bool },
    /// A mapping with these keys; others are ignored.
    Keys(Vec<(Key, Rule)>),
    /// A list of at least one value, each like this.
    Each(Box<Rule>),
    /// Like one of these.
    Either(Vec<Rule>),
    /// A directory with PostgreSQL's programs; the empty text means `PATH`.
    BinDirectory,
}

/// How a key may appear.
enum Key {
    Required(&'static str),
    Optional(&'static str),
    /// Checked even if it is absent, as if it were the empty text.
    OrEmpty(&'static str),
    /// At least one of these, each with a rule of its own.
    OneOf(Vec<(&'static str, Rule)>),
    /// Not two of these, each with a rule of its own.
    NotTwoOf(Vec<(&'static str, Rule)>),
}

impl Rule {
    fn check(&self, value: &Value, context: &Context) -> Vec<Outcome> {
        let of_type = |wanted: Type| {
            vec![if wanted.fits(value) { Outcome::fine(value) } else { Outcome::wrong(Some(value), wanted.complaint(), Severity::Type) }]
        };
        match self {
            Self::Is(wanted) => of_type(*wanted),
            Self::Passes(Some(wanted), _) if !wanted.fits(value) => of_type(*wanted),
            Self::Passes(_, check) => vec![passed(value, check(value, context))],
            Self::Number { strictly: true, .. } if !Type::Integer.fits(value) => of_type(Type::Integer),
            Self::Number { least, most, unit, aligned, .. } => {
                let fits = values::int(value, *unit).is_some_and(|number| {
                    least.is_none_or(|least| number >= least)
                        && most.is_none_or(|most| number <= most)
                        && aligned.is_none_or(|aligned| number % aligned == 0)
                });
                vec![passed(value, checks::wrong_unless(fits))]
            }
            Self::Word { words, exactly } => {
                let fits = value
                    .as_str()
                    .is_some_and(|text| words.iter().any(|word| if *exactly { *word == text } else { word.eq_ignore_ascii_case(text) }));
                vec![passed(value, checks::wrong_unless(fits))]
            }
            Self::Keys(keys) => match value {
                Value::Object(map) => keys.iter().flat_map(|(key, rule)| key.check(rule, map, context)).collect(),
                _ => of_type(Type::Mapping),
            },
            Self::Each(rule) => match value {
                Value::Array(items) if items.is_empty() => {
                    vec![Outcome::wrong(Some(value), "is an empty list", Severity::Value)]
                }
                Value::Array(items) => items.iter().enumerate().flat_map(|(index, item)| each(rule, index, item, context)).collect(),
                _ => of_type(Type::List),
            },
            Self::Either(rules) => either(rules, value, context),
            Self::BinDirectory => match value.as_str() {
                Some(_) => checks::bin_directory(&context.bin_dir, context)
                    .into_iter()
                    .map(|reason| Outcome::wrong(None, reason, Severity::Value))
                    .collect(),
                None => Vec::new(),
            },
        }
    }
}

fn passed(value: &Value, result: Result<(), String>) -> Outcome {
    match result {
        Ok(()) => Outcome::fine(value),
        Err(detail) => Outcome::wrong(Some(value), format!("didn't pass validation: {detail}"), Severity::Value),
    }
}

fn each(rule: &Rule, index: usize, item: &Value, context: &Context) -> Vec<Outcome> {
    let outcomes = rule.check(item, context).into_iter();
    outcomes.map(|outcome| Outcome { value: Some(item.clone()), ..outcome }.below(&index.to_string())).collect()
}

/// Passes if one alternative passes; otherwise returns the least severe findings.
fn either(rules: &[Rule], value: &Value, context: &Context) -> Vec<Outcome> {
    let mut results = Vec::new();
    for rule in rules {
        let outcomes = rule.check(value, context);
        if outcomes.iter().all(Outcome::is_fine) && !outcomes.is_empty() {
            return Vec::new();
        }
        results.extend(outcomes.into_iter().filter(|outcome| !outcome.is_fine()));
    }
    let least = results.iter().filter_map(|outcome| outcome.finding.as_ref()).map(|finding| finding.severity).min();
    results.retain(|outcome| outcome.finding.as_ref().map(|finding| finding.severity) == least);
    results
}

impl Key {
    fn check(&self, rule: &Rule, map: &Map<String, Value>, context: &Context) -> Vec<Outcome> {
        let below = |key: &str, rule: &Rule, value: &Value| -> Vec<Outcome> {
            rule.check(value, context).into_iter().map(|outcome| outcome.below(key)).collect()
        };
        let missing = |key: &str| Outcome::wrong(None, "is not defined.", Severity::Value).below(key);
        match self {
            Self::Required(key) => map.get(*key).map_or_else(|| vec![missing(key)], |value| below(key, rule, value)),
            Self::Optional(key) => map.get(*key).map_or_else(Vec::new, |value| below(key, rule, value)),
            Self::OrEmpty(key) => below(key, rule, map.get(*key).unwrap_or(&Value::String(String::new()))),
            Self::OneOf(keys) if keys.iter().all(|(key, _)| !map.contains_key(*key)) => keys.iter().map(|(key, _)| missing(key)).collect(),
            Self::NotTwoOf(keys) if keys.iter().filter(|(key, _)| map.contains_key(*key)).count() > 1 => {
                let names: Vec<String> = keys.iter().map(|(key, _)| format!("'{key}'")).collect();
                let reason = format!("Multiple of ({}) provided", names.join(", "));
                vec![Outcome::wrong(None, reason, Severity::Value)]
            }
            Self::OneOf(keys) | Self::NotTwoOf(keys) => keys
                .iter()
                .filter_map(|(key, rule)| Some((key, rule, map.get(*key)?)))
                .flat_map(|(key, rule, value)| below(key, rule, value))
                .collect(),
        }
    }
}

#[cfg(test)]
mod tests;
