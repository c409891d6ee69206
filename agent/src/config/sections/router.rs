//! The `quorate.router` section: the PgBouncer that a router controls.

use std::collections::BTreeSet;
use std::path::PathBuf;

use ha_engine::postgres::pipeline::Endpoint;
use ha_engine::settings::values;
use serde::{Deserialize, Serialize};

use crate::config::error::KeyError;
use crate::config::section::Section;
use crate::config::spelling::nearest;

/// The admin console address of Debian's PgBouncer package.
const DEFAULT_CONSOLE: &str = "host=/run/postgresql";
const MAX_CONSOLES: usize = 64;
/// The maximum length of a database name. PgBouncer's console accepts arguments of up to 63 bytes, including the quotes.
const MAX_NAME: usize = 61;
/// The database options that every supported PgBouncer version accepts.
const OPTIONS: &str = "dbname user password auth_user client_encoding datestyle timezone pool_size reserve_pool max_db_connections \
    pool_mode connect_query application_name";
/// The database options that PgBouncer 1.19 to 1.26 added.
const NEWER_OPTIONS: &str =
    "auth_dbname auth_query reserve_pool_size query_wait_timeout load_balance_hosts max_db_client_connections server_lifetime";

/// The parsed section.
#[derive(Clone, Debug)]
pub(crate) struct RouterSettings {
    /// The file that the router writes and PgBouncer includes.
    pub(crate) include: PathBuf,
    /// The admin console of each PgBouncer process.
    pub(crate) consoles: Vec<Endpoint>,
    pub(crate) databases: Vec<Database>,
    /// The maximum lag of a replica that receives connections, in bytes.
    pub(crate) max_replica_lag: Option<u64>,
}

/// One entry of PgBouncer's `[databases]` section.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Database {
    pub(crate) name: String,
    /// The PgBouncer options of the entry, other than the address.
    pub(crate) options: String,
    /// Whether the entry routes to the replicas.
    pub(crate) read_only: bool,
}

impl RouterSettings {
    /// Reads the section, if there is one.
    pub(crate) fn read(root: &Section<'_>) -> Result<Option<Self>, KeyError> {
        let Some(section) = root.section("quorate")?.map(|quorate| quorate.section("router")).transpose()?.flatten() else {
            return Ok(None);
        };
        let include = PathBuf::from(section.required_text("include")?);
        if !include.is_absolute() || include.file_name().is_none() {
            return Err(section.error("include", "`quorate.router.include` must be the absolute path of a file".to_owned(), None));
        }
        let (mut databases, mut names) = (Vec::new(), BTreeSet::new());
        for (key, read_only) in [("databases", false), ("replica_databases", true)] {
            let Some(entries) = section.section(key)? else { continue };
            for name in entries.map().keys() {
                let database = Database { name: name.clone(), options: entries.text(name)?.unwrap_or_default(), read_only };
                let repeated = (!names.insert(name)).then(|| "the name is also in `databases`".to_owned());
                if let Some(problem) = database.problem().or(repeated) {
                    return Err(entries.error(name, format!("`quorate.router.{key}` has an invalid entry {name:?}: {problem}"), None));
                }
                databases.push(database);
            }
        }
        if databases.is_empty() {
            let hint = "list each database that clients use, as in `databases: {app: pool_size=20}`".to_owned();
            return Err(section.error("databases", "`quorate.router.databases` is empty".to_owned(), Some(hint)));
        }
        let bytes = |value| values::int(value, Some("B")).and_then(|bytes| u64::try_from(bytes).ok());
        let lag = |value| bytes(value).ok_or_else(|| section.wrong_type("max_replica_lag", "a size, such as 16MB"));
        let max_replica_lag = section.get("max_replica_lag").map(lag).transpose()?;
        Ok(Some(Self { include, consoles: consoles(&section)?, databases, max_replica_lag }))
    }

    /// Returns the problems that validation reports but that do not prevent a router from starting. Blocks on file I/O.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let tls = self.consoles.iter().filter_map(Endpoint::tls_problem).map(|problem| format!("`quorate.router.console`: {problem}"));
        let unknown = self.databases.iter().filter_map(|entry| {
            let (key, _) = pairs(&entry.options)?.into_iter().find(|(key, _)| !known_options().any(|known| known == *key))?;
            Some(format!("the entry {:?} of `quorate.router` has the option `{key}`, which no PgBouncer up to 1.26 accepts", entry.name))
        });
        tls.chain(unknown).collect()
    }
}

impl Database {
    /// The name of the fallback entry, which matches every database without its own entry.
    pub(crate) const ANY: &'static str = "*";

    /// Whether every supported PgBouncer version accepts the entry's options.
    pub(crate) fn is_portable(&self) -> bool {
        pairs(&self.options).is_some_and(|pairs| pairs.iter().all(|(key, _)| OPTIONS.split(' ').any(|known| known == *key)))
    }

    pub(crate) fn problem(&self) -> Option<String> {
        let is_plain = |letter: char| letter.is_ascii_alphanumeric() || matches!(letter, '_' | '-' | '.');
        let problem = match (self.name.as_str(), pairs(&self.options)) {
            ("pgbouncer", _) => "that is the name of the admin console",
            (name, _) if name != Self::ANY && (name.is_empty() || name.len() > MAX_NAME || !name.chars().all(is_plain)) => {
                return Some(format!("a name has 1 to {MAX_NAME} letters, digits, `_`, `-` or `.`; set the real name with `dbname=`"));
            }
            _ if self.options.contains(char::is_control) => "the options must be on one line",
            (_, None) => "write the options as `key=value` with spaces between them, and put a value with spaces in single quotes",
            (_, Some(pairs)) => return pairs.into_iter().find_map(|(key, value)| option_problem(key, value)),
        };
        Some(problem.to_owned())
    }
}

fn known_options<'a>() -> impl Iterator<Item = &'a str> {
    OPTIONS.split(' ').chain(NEWER_OPTIONS.split(' '))
}

/// Returns the problem with one option, if any. An unknown option that resembles no known one is left for PgBouncer to validate.
fn option_problem(key: &str, value: &str) -> Option<String> {
    match key {
        "host" | "port" | "min_pool_size" => Some("the router sets `host`, `port` and `min_pool_size`, so remove them".to_owned()),
        "pool_mode" if !["session", "transaction", "statement"].iter().any(|mode| mode.eq_ignore_ascii_case(value)) => {
            Some("`pool_mode` must be session, transaction or statement".to_owned())
        }
        // PgBouncer would read a non-numeric value as 0.
        "pool_size" if !value.trim_start_matches(['+', '-']).starts_with(|letter: char| letter.is_ascii_digit()) => {
            Some("`pool_size` must be a number".to_owned())
        }
        _ => nearest(key, known_options(), 2)
            .filter(|near| *near != key)
            .map(|near| format!("unknown option `{key}`; did you mean `{near}`?")),
    }
}

/// Splits options as PgBouncer does. Quotes inside a value stay doubled.
fn pairs(options: &str) -> Option<Vec<(&str, &str)>> {
    let (mut pairs, mut rest) = (Vec::new(), options.trim_matches(' '));
    while !rest.is_empty() {
        let (key, tail) = rest.split_once('=')?;
        let (key, tail) = (key.trim_end_matches(' '), tail.trim_start_matches(' '));
        let (value, tail) = match tail.strip_prefix('\'') {
            Some(quoted) => {
                let mut end = quoted.find('\'')?;
                while quoted[end..].starts_with("''") {
                    end += 2 + quoted[end + 2..].find('\'')?;
                }
                (&quoted[..end], Some(&quoted[end + 1..]).filter(|tail| tail.is_empty() || tail.starts_with(' '))?)
            }
            None => tail.split_once(' ').unwrap_or((tail, "")),
        };
        if key.is_empty() || key.contains(' ') || value.is_empty() {
            return None;
        }
        pairs.push((key, value));
        rest = tail.trim_start_matches(' ');
    }
    Some(pairs)
}

fn consoles(section: &Section<'_>) -> Result<Vec<Endpoint>, KeyError> {
    // The value may contain a password, so errors do not quote it.
    let invalid = || {
        let hint = format!("write it as `{DEFAULT_CONSOLE} port=6432`, and add `user=` and `password=` if PgBouncer runs as another user");
        let problem = format!("is not a connection string with one host, or a list of 1 to {MAX_CONSOLES} different ones");
        section.error("console", format!("`quorate.router.console` {problem}"), Some(hint))
    };
    let texts = match section.get("console").and_then(|value| value.as_array()) {
        Some(list) => list.iter().map(values::text).collect(),
        None => vec![section.text("console")?.unwrap_or_else(|| DEFAULT_CONSOLE.to_owned())],
    };
    let consoles: Vec<Endpoint> = texts.iter().filter_map(|text| Endpoint::parse(text, 6432, "pgbouncer", "pgbouncer")).collect();
    let distinct = consoles.iter().map(Endpoint::to_string).collect::<BTreeSet<_>>().len();
    if distinct == texts.len() && (1..=MAX_CONSOLES).contains(&distinct) { Ok(consoles) } else { Err(invalid()) }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::config::tree::Places;

    fn read(mut section: Value) -> Result<RouterSettings, String> {
        section.as_object_mut().unwrap().entry("include").or_insert(json!("/etc/q.ini"));
        let (tree, places) = (json!({"quorate": {"router": section}}), Places::default());
        RouterSettings::read(&Section::root(tree.as_object().unwrap(), &places)).map(Option::unwrap).map_err(|error| error.to_string())
    }

    #[test]
    fn router_settings_use_defaults_and_reject_invalid_values() {
        let settings = read(json!({"databases": {"app": null}, "replica_databases": {"ro": "dbname=app"}})).unwrap();
        let entries: Vec<_> = settings.databases.iter().map(|entry| (&*entry.name, &*entry.options, entry.read_only)).collect();
        assert_eq!(entries, [("app", "", false), ("ro", "dbname=app", true)]);
        assert_eq!(settings.consoles[0].to_string(), "/run/postgresql:6432");
        let databases = json!({"*": "connect_query='SET a = ''b port=1''' pool_size = 5", "b": "server_lifetime=5", "c": "future=1"});
        let settings =
            read(json!({"databases": databases, "max_replica_lag": "1MB", "console": ["host=/a", "host=b sslmode=sometimes"]})).unwrap();
        assert_eq!(settings.databases.iter().map(Database::is_portable).collect::<Vec<_>>(), [true, false, false]);
        assert_eq!((settings.max_replica_lag, settings.consoles.len(), settings.warnings().len()), (Some(1 << 20), 2, 2));
        for (section, expected) in [
            (json!({}), "is empty"),
            (json!({"include": "q.ini"}), "absolute path"),
            (json!({"databases": ["app"]}), "must be a mapping"),
            (json!({"databases": {"a": "poolsize=10"}}), "did you mean `pool_size`"),
            (json!({"databases": {"a": "pool_mode=transation"}}), "must be session"),
            (json!({"databases": {"a": "pool_size=ten"}}), "must be a number"),
            (json!({"databases": {"a": "password='secret"}}), "key=value"),
            (json!({"databases": {"a": "pool_size 5 dbname=a"}}), "key=value"),
            (json!({"databases": {"a": null}, "max_replica_lag": "5s"}), "a size"),
            (json!({"databases": {"a": null}, "console": ["host=/a", "host=/a"]}), "different ones"),
            (json!({"databases": {"a": null}, "console": "host=a pasword=secret"}), "not a connection string"),
            (json!({"databases": {"a\n[users]": null}}), "letters, digits"),
            (json!({"databases": {"a": "x=1\n%include /x"}}), "one line"),
            (json!({"databases": {"a": "dbname=a port = 1"}}), "remove them"),
            (json!({"databases": {"a": null}, "replica_databases": {"a": null}}), "also in"),
            (json!({"databases": {"a": null}, "console": "password='secret"}), "not a connection string"),
        ] {
            let error = read(section.clone()).unwrap_err();
            assert!(error.contains(expected) && !error.contains("secret"), "{section}: {error}");
        }
    }
}
