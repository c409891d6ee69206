//! Finds unknown keys. They are ignored as in Patroni, but with a warning, because most are typos.

use std::sync::Arc;

use serde_json::{Map, Value};

use super::keys::{self, OtherKeys, Rule};
use super::secrets;
use super::spelling::nearest;
use super::tree::{Content, Entry, Mapping, Node, Place, Source, join};

/// Returns a warning for every unknown key.
pub(super) fn unknown_keys(tree: &Mapping) -> Vec<String> {
    let mut warnings = Vec::new();
    check("", tree, &keys::root(false), &mut warnings);
    warnings
}

/// Returns a warning for every unknown dynamic key that resembles a known one. Other unknown keys may be the operator's own.
pub(super) fn misspelt_dynamic_keys(document: &Map<String, Value>) -> Vec<String> {
    let place = Place::of(&Arc::new(Source::Variable(String::new())));
    let mut warnings = Vec::new();
    if let Content::Mapping(tree) = Node::from_value(Value::Object(document.clone()), &place).content {
        check("", &tree, &keys::dynamic(false), &mut warnings);
    }
    warnings.iter().filter(|warning| warning.ends_with("`?")).map(|warning| warning.trim_start_matches(": ").to_owned()).collect()
}

/// Whether `path` names a value inside a section. An unknown section may belong to a custom store, so it may have any keys.
pub(super) fn is_setting(path: &[&str]) -> bool {
    let mut rule = &keys::root(false);
    for (depth, name) in path.iter().enumerate() {
        let Some(known) = rule.known_keys() else { break };
        rule = match known.iter().find(|key| key.name == *name) {
            Some(key) => &key.rule,
            None if depth == 0 => &Rule::Anything,
            None => return false,
        };
    }
    (2..=8).contains(&path.len()) && !path.contains(&"") && rule.known_keys().is_none()
}

fn check(path: &str, mapping: &Mapping, rule: &Rule, warnings: &mut Vec<String>) {
    let Some(known) = rule.known_keys() else { return };
    let methods = matches!(rule, Rule::Section(_, OtherKeys::Methods));
    for entry in mapping.entries() {
        let path = join(path, &entry.key);
        match known.iter().find(|key| key.name == entry.key) {
            Some(key) => {
                if let Content::Mapping(inner) = &entry.node.content {
                    check(&path, inner, &key.rule, warnings);
                }
            }
            None => {
                let suggestion = nearest(&entry.key, known.iter().map(|key| key.name), (entry.key.chars().count() / 3).max(1));
                // A section with an unknown name holds the options of a command, unless the name looks like a typo.
                let is_section = matches!(entry.node.content, Content::Mapping(_) | Content::List(_));
                if !(methods && is_section && suggestion.is_none()) {
                    warnings.push(warning(entry, &path, suggestion));
                }
            }
        }
    }
}

fn warning(entry: &Entry, path: &str, suggestion: Option<&str>) -> String {
    // Without a space after the colon, `{password:x}` is a key that contains the secret.
    let (place, path) = (&entry.place, secrets::hide(path));
    match suggestion {
        Some(suggestion) => format!("{place}: unknown key `{path}` is ignored; did you mean `{suggestion}`?"),
        None => format!("{place}: unknown key `{path}` is ignored"),
    }
}

/// Whether `warning` reports the top-level key `key` as unknown.
pub(super) fn is_about_unknown_key(warning: &str, key: &str) -> bool {
    warning.contains(&format!(": unknown key `{key}` is ignored"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::config::yaml;

    fn warnings(text: &str) -> Vec<String> {
        let document = yaml::parse(text, &Arc::new(Source::File("q.yml".into()))).expect("valid YAML");
        let Content::Mapping(mapping) = document.root.content else { panic!("a mapping was expected") };
        unknown_keys(&mapping)
    }

    #[test]
    fn misspelt_key_warning_has_location_and_suggestion() {
        assert_eq!(
            warnings("restapi:\n  lisen: a\npostgresql:\n  callbacks:\n    on_strat: x\nscop: y\nbootstrap:\n  dcs: {tll: 3}\n"),
            [
                "q.yml:2:3: unknown key `restapi.lisen` is ignored; did you mean `listen`?",
                "q.yml:5:5: unknown key `postgresql.callbacks.on_strat` is ignored; did you mean `on_start`?",
                "q.yml:6:1: unknown key `scop` is ignored; did you mean `scope`?",
                "q.yml:8:9: unknown key `bootstrap.dcs.tll` is ignored; did you mean `ttl`?",
            ]
        );
    }

    #[test]
    fn unrelated_key_warning_has_no_suggestion() {
        assert_eq!(warnings("gadget: 1\n"), ["q.yml:1:1: unknown key `gadget` is ignored"]);
    }

    #[test]
    fn operator_defined_keys_cause_no_warning() {
        let text = "tags: {mine: 1}\nbootstrap:\n  method: clone\n  clone: {command: c}\npostgresql:\n  wal_g: {command: x}\n  \
                    basebackup: [verbose]\n  parameters: {my.ext: 1}\n  pg_hba: []\nlog: {loggers: {patroni.x: DEBUG}}\n";
        assert_eq!(warnings(text), Vec::<String>::new());
    }

    /// Returns the page that documents the key at `path`, and the key's spelling on that page.
    fn documented_as(path: &str) -> (&'static str, String) {
        let configuration = include_str!("../../../docs/reference/configuration.md");
        let stores = include_str!("../../../docs/reference/stores.md");
        let store = |title: &str| stores.split("\n## ").find(|part| part.starts_with(title)).expect("the store has a section");
        let (section, key) = path.split_once('.').unwrap_or(("", path));
        let page = match section {
            "consul" => store("Consul"),
            "etcd" | "etcd3" => store("etcd"),
            "kubernetes" => store("Kubernetes"),
            "raft" => store("Embedded Raft"),
            "zookeeper" | "exhibitor" => store("ZooKeeper"),
            "postgresql" if key.contains('.') => configuration,
            "quorate" if key.starts_with("router.") => include_str!("../../../docs/how-to/pgbouncer.md"),
            _ => return (configuration, format!("`{}", path.strip_prefix("bootstrap.dcs.").unwrap_or(path))),
        };
        (page, format!("`{}", key.rsplit('.').next().unwrap_or(key)))
    }

    /// Returns the path of every setting. The dynamic `postgresql` section repeats the local one, and counts as one setting.
    fn paths() -> Vec<String> {
        let mut paths = Vec::from_iter(keys::root(false).settings().into_iter().map(|(path, _)| path.join(".")));
        paths.retain(|path| !path.starts_with("bootstrap.dcs.postgresql."));
        paths.push("bootstrap.dcs.postgresql".to_owned());
        paths
    }

    #[test]
    fn every_key_is_documented() {
        let mut all = paths();
        // Skipped: keys that the agent sets itself, Citus (unsupported), and keys that are documented elsewhere.
        let skipped = [
            "postgresql.scope",
            "postgresql.retry_timeout",
            "postgresql.citus",
            "citus.",
            "bootstrap.dcs.standby_cluster.",
            "bootstrap.dcs.quorate.",
            "quorate.recovery.source.",
        ];
        all.retain(|path| !skipped.iter().any(|start| path.starts_with(start)));
        let missing: Vec<&String> = all
            .iter()
            .filter(|path| {
                let (page, name) = documented_as(path);
                // Match the whole name, not a prefix of a longer one.
                !page.match_indices(&name).any(|(at, _)| !page[at + name.len()..].starts_with(|c: char| c.is_alphanumeric() || c == '_'))
            })
            .collect();
        assert!(all.len() > 150 && missing.is_empty(), "{missing:?} of {}", all.len());
    }

    /// The ledger lists, for every key and variable, the tests that compare it with Patroni.
    #[test]
    fn parity_ledger_lists_every_key_and_variable() {
        let ledger = include_str!("../../../tests/ledger/parity-configuration.md");
        let mut all = paths();
        // Skipped: keys that are listed under another path, and keys that the agent sets itself.
        let skipped =
            ["bootstrap.dcs.quorate.", "quorate.recovery.source.", "postgresql.scope", "postgresql.retry_timeout", "postgresql.citus"];
        all.retain(|path| !skipped.iter().any(|start| path.starts_with(start)));
        all.extend(
            include_str!("../../tests/fixtures/config/variables.env").lines().filter_map(|line| Some(line.split_once('=')?.0.to_owned())),
        );
        let missing: Vec<&String> = all.iter().filter(|name| !ledger.contains(&format!("\n| `{name}` | "))).collect();
        assert!(all.len() > 300 && missing.is_empty(), "{missing:?} of {}", all.len());
    }

    #[test]
    fn password_inside_unknown_key_is_redacted() {
        assert_eq!(warnings("etcd3: {password:geheim}"), ["q.yml:1:9: unknown key `etcd3.password:***` is ignored"]);
    }

    #[test]
    fn misspelt_section_is_not_treated_as_method() {
        assert_eq!(
            warnings("postgresql:\n  paramters: {work_mem: 1}\n"),
            ["q.yml:2:3: unknown key `postgresql.paramters` is ignored; did you mean `parameters`?"]
        );
    }

    #[test]
    fn store_options_match_schema_keys() {
        let (registry, root) = (crate::builtin_stores(), keys::root(false));
        for section in registry.sections() {
            let key = root.known_keys().unwrap().iter().find(|key| key.name == section).unwrap();
            let names = BTreeSet::from_iter(key.rule.known_keys().unwrap().iter().map(|key| key.name));
            assert_eq!(BTreeSet::from_iter(registry.factory(section).unwrap().options().unwrap().iter().copied()), names);
        }
    }
}
