//! The `quorate.router` section: the PgBouncer that a router controls.

use std::path::PathBuf;

use crate::config::error::KeyError;
use crate::config::section::Section;

/// The console of Debian's PgBouncer.
const DEFAULT_CONSOLE: &str = "host=/run/postgresql";
/// PgBouncer's console takes arguments of 63 bytes, including the quotes.
const MAX_NAME: usize = 61;

/// The parsed section.
#[derive(Clone, Debug)]
pub(crate) struct RouterSettings {
    /// The file that the router writes and PgBouncer includes.
    pub(crate) include: PathBuf,
    /// How to log in to the admin console.
    pub(crate) console: tokio_postgres::Config,
    pub(crate) databases: Vec<Database>,
}

/// One entry of PgBouncer's `[databases]` section.
#[derive(Clone, Debug)]
pub(crate) struct Database {
    pub(crate) name: String,
    /// PgBouncer's options besides the address.
    pub(crate) options: String,
    /// Whether it leads to the replicas.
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
        let mut databases = Vec::new();
        for (key, read_only) in [("databases", false), ("replica_databases", true)] {
            let Some(entries) = section.section(key)? else { continue };
            for name in entries.map().keys() {
                let database = Database { name: name.clone(), options: entries.text(name)?.unwrap_or_default(), read_only };
                if let Some(problem) = database.problem(&databases) {
                    return Err(entries.error(name, format!("`quorate.router.{key}` has an invalid entry {name:?}: {problem}"), None));
                }
                databases.push(database);
            }
        }
        if databases.is_empty() {
            let hint = "list each database that clients use, as in `databases: {app: pool_size=20}`".to_owned();
            return Err(section.error("databases", "`quorate.router.databases` is empty".to_owned(), Some(hint)));
        }
        Ok(Some(Self { include, console: console(&section)?, databases }))
    }
}

impl Database {
    fn problem(&self, others: &[Self]) -> Option<String> {
        let is_plain = |letter: char| letter.is_ascii_alphanumeric() || matches!(letter, '_' | '-' | '.');
        let mut words = self.options.split_whitespace().filter_map(|word| word.split('=').next());
        let problem = match self.name.as_str() {
            "*" => "PgBouncer can pause only named databases, so list each of them",
            "pgbouncer" => "that is the name of the admin console",
            name if name.is_empty() || name.len() > MAX_NAME || !name.chars().all(is_plain) => {
                return Some(format!("a name has 1 to {MAX_NAME} letters, digits, `_`, `-` or `.`; set the real name with `dbname=`"));
            }
            name if others.iter().any(|other| other.name == name) => "the name is also in `databases`",
            _ if self.options.contains(char::is_control) => "the options must be on one line",
            _ if words.any(|word| matches!(word, "host" | "port" | "min_pool_size")) => {
                "the router sets `host`, `port` and `min_pool_size`, so remove them"
            }
            _ => return None,
        };
        Some(problem.to_owned())
    }
}

fn console(section: &Section<'_>) -> Result<tokio_postgres::Config, KeyError> {
    // The value may contain a password, so errors do not quote it.
    let invalid = || {
        let hint = format!("write it as `{DEFAULT_CONSOLE} port=6432`, and add `user=` and `password=` if PgBouncer runs as another user");
        section.error("console", "`quorate.router.console` is not a connection string with one host".to_owned(), Some(hint))
    };
    let text = section.text("console")?.unwrap_or_else(|| DEFAULT_CONSOLE.to_owned());
    let mut config: tokio_postgres::Config = text.parse().map_err(|_| invalid())?;
    if config.get_hosts().len() != 1 {
        return Err(invalid());
    }
    if config.get_ports().is_empty() {
        config.port(6432);
    }
    if config.get_user().is_none() {
        config.user("pgbouncer");
    }
    config.dbname("pgbouncer");
    Ok(config)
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
    fn router_settings_have_defaults_and_mistakes_are_refused() {
        let settings = read(json!({"databases": {"app": null}, "replica_databases": {"ro": "dbname=app"}})).unwrap();
        let entries: Vec<_> = settings.databases.iter().map(|entry| (&*entry.name, &*entry.options, entry.read_only)).collect();
        assert_eq!(entries, [("app", "", false), ("ro", "dbname=app", true)]);
        assert_eq!((settings.console.get_user(), settings.console.get_ports()), (Some("pgbouncer"), &[6432][..]));
        for (section, expected) in [
            (json!({}), "is empty"),
            (json!({"include": "q.ini"}), "absolute path"),
            (json!({"databases": ["app"]}), "must be a mapping"),
            (json!({"databases": {"*": null}}), "only named databases"),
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
