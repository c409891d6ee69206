//! The known keys. Unknown keys are ignored as in Patroni, but with a warning, because most are typos.

use std::sync::Arc;

use serde_json::{Map, Value};

use Schema::{Anything, Credentials, Keys, KeysAndMethods, Postgresql};

use super::env::AUTHENTICATION_KEYS;
use super::secrets;
use super::sections::postgresql;
use super::spelling::nearest;
use super::tree::{Content, Entry, Mapping, Node, Place, Source, join};

/// The allowed content of a key.
#[derive(Clone, Copy)]
enum Schema {
    /// A scalar, a list, or a mapping with arbitrary keys (parameters, tags, headers).
    Anything,
    /// A mapping with these keys.
    Keys(&'static [(&'static str, Schema)]),
    /// A mapping with these keys, and sections of commands under names that the operator chooses.
    KeysAndMethods(&'static [(&'static str, Schema)]),
    /// The twelve settings of a database user.
    Credentials,
    /// The `postgresql` section.
    Postgresql,
}

/// Builds a list of keys: first those with free-form values, then those with a nested schema.
macro_rules! keys {
    ($($key:literal)+ $(, $name:literal: $schema:expr)* $(,)?) => {
        &[$(($key, Anything),)+ $(($name, $schema),)*]
    };
}

const ROOT: &[(&str, Schema)] = keys![
    "scope" "namespace" "name" "site" "thread_pool_size" "thread_stack_size" "tags"
    "ttl" "loop_wait" "retry_timeout" "standby_cluster",
    "log": Keys(LOG),
    "restapi": Keys(REST_API),
    "ctl": Keys(CTL),
    "bootstrap": KeysAndMethods(BOOTSTRAP),
    "postgresql": Postgresql,
    "watchdog": Keys(keys!["mode" "device" "safety_margin" "driver"]),
    "quorate": Keys(QUORATE),
    "citus": Keys(keys!["group" "database"]),
    "consul": Keys(CONSUL),
    "etcd": Keys(ETCD),
    "etcd3": Keys(ETCD),
    "exhibitor": Keys(EXHIBITOR),
    "kubernetes": Keys(KUBERNETES),
    "raft": Keys(RAFT),
    "zookeeper": Keys(ZOOKEEPER),
];
const RAFT: &[(&str, Schema)] = keys![
    "self_addr" "bind_addr" "partner_addrs" "data_dir" "password" "heartbeat_ms" "election_ms" "snapshot_entries"
    "append_entries_period" "min_timeout" "max_timeout" "connection_timeout" "connection_retry_time" "leader_fallback_timeout",
    "tls": Keys(keys!["cert" "key" "ca"]),
];
const LOG: &[(&str, Schema)] = keys![
    "type" "level" "traceback_level" "format" "dateformat" "static_fields" "max_queue_size" "dir" "mode" "file_size"
    "file_num" "loggers" "deduplicate_heartbeat_logs"
];
const BASIC_AUTH: Schema = Keys(keys!["username" "password"]);
const REST_API: &[(&str, Schema)] = keys![
    "listen" "connect_address" "certfile" "keyfile" "keyfile_password" "cafile" "ciphers" "verify_client" "allowlist"
    "allowlist_include_members" "http_extra_headers" "https_extra_headers" "request_queue_size" "thread_pool_size"
    "handshake_timeout" "request_timeout" "server_tokens" "auth",
    "authentication": BASIC_AUTH,
];
const CTL: &[(&str, Schema)] = keys![
    "insecure" "cacert" "certfile" "keyfile" "keyfile_password" "auth",
    "authentication": BASIC_AUTH,
];
const BOOTSTRAP: &[(&str, Schema)] = keys![
    "method" "initdb" "pg_hba" "pg_ident" "post_bootstrap" "post_init" "users",
    "dcs": Keys(DYNAMIC),
];
const DYNAMIC: &[(&str, Schema)] = keys![
    "ttl" "loop_wait" "retry_timeout" "maximum_lag_on_failover" "maximum_lag_on_syncnode" "max_timelines_history"
    "check_timeline" "primary_start_timeout" "primary_stop_timeout" "master_start_timeout" "master_stop_timeout"
    "synchronous_mode" "synchronous_mode_strict" "synchronous_node_count" "failsafe_mode" "pause" "member_slots_ttl"
    "slots" "permanent_slots" "permanent_replication_slots" "ignore_slots" "primary_race_backoff" "manage_synchronized_standby_slots",
    "postgresql": Postgresql,
    "standby_cluster": Keys(STANDBY_CLUSTER),
    "quorate": Keys(QUORATE),
];
const STANDBY_CLUSTER: &[(&str, Schema)] = keys![
    "host" "port" "primary_slot_name" "create_replica_methods" "restore_command" "archive_cleanup_command"
    "recovery_min_apply_delay"
];
const QUORATE: &[(&str, Schema)] = keys![
    "low_ttl" "lease_guard" "keep_divergent_wal" "hang_timeout" "max_crashes" "failover_on_full_disk" "sync_second_site"
    "drain_timeout" "hold_timeout" "archive_keep_size" "last_backup_lsn" "reinit_on_missing_wal" "secret_files" "relative_paths"
    "bin_dirs" "upgrade_hook" "restore_method" "raft_names" "backup_command" "backup_schedule" "backup_timeout" "strict"
    "member_file" "reserve_file" "restart_timeout" "include" "stopped"
    "backup_full_schedule" "backup_rehearsal_schedule" "backup_retention_days" "backup_processes",
    "backup": Keys(REPOSITORY),
    "bootstrap_superuser": Keys(keys!["username" "password"]),
    "recovery": Keys(keys!["method" "precondition" "target_time" "target_timeline" "dcs" "pg_hba" "reuse_repository",
        "source": Keys(REPOSITORY)]),
    "router": Keys(keys!["include" "console" "databases" "replica_databases" "max_replica_lag"]),
];
const REPOSITORY: &[(&str, Schema)] = keys![
    "repository" "region" "endpoint" "ca_file" "access_key_id" "secret_access_key" "session_token" "encryption_key" "stanza"
    "config_file" "include" "include_path" "options" "recreate"
];
const ETCD: &[(&str, Schema)] = keys![
    "host" "hosts" "port" "url" "proxy" "use_proxies" "srv" "discovery_srv" "srv_domain" "srv_suffix" "protocol"
    "username" "password" "cacert" "cert" "key" "version_prefix"
];
const CONSUL: &[(&str, Schema)] = keys![
    "host" "url" "port" "scheme" "token" "verify" "cacert" "cert" "key" "dc" "consistency" "checks" "register_service"
    "service_tags" "service_check_interval" "service_check_tls_server_name"
];
const EXHIBITOR: &[(&str, Schema)] = keys![
    "hosts" "port" "poll_interval" "use_ssl" "cacert" "cert" "key" "key_password" "verify" "set_acls" "auth_data"
];
const KUBERNETES: &[(&str, Schema)] = keys![
    "namespace" "labels" "scope_label" "role_label" "leader_label_value" "follower_label_value"
    "standby_leader_label_value" "tmp_role_label" "bootstrap_labels" "use_endpoints" "pod_ip" "ports" "cacert"
    "bypass_api_service" "retriable_http_codes" "context"
];
const ZOOKEEPER: &[(&str, Schema)] = keys![
    "hosts" "use_ssl" "cacert" "cert" "key" "key_password" "verify" "set_acls" "auth_data",
    "exhibitor": Keys(keys!["hosts" "port" "poll_interval"]),
];
const BINARIES: &[(&str, Schema)] = keys![
    "pg_ctl" "initdb" "pg_controldata" "pg_basebackup" "postgres" "pg_isready" "pg_rewind" "pg_waldump"
];
const CALLBACKS: &[(&str, Schema)] = keys!["on_start" "on_stop" "on_restart" "on_reload" "on_role_change"];
const USERS: &[(&str, Schema)] = &[("superuser", Credentials), ("replication", Credentials), ("rewind", Credentials)];

/// Returns a warning for every unknown key.
pub(super) fn unknown_keys(tree: &Mapping) -> Vec<String> {
    let mut warnings = Vec::new();
    check("", tree, Keys(ROOT), &mut warnings);
    warnings
}

/// Returns a warning for every unknown dynamic key that resembles a known one. Other unknown keys may be the operator's own.
pub(super) fn misspelt_dynamic_keys(document: &Map<String, Value>) -> Vec<String> {
    let place = Place::of(&Arc::new(Source::Variable(String::new())));
    let mut warnings = Vec::new();
    if let Content::Mapping(tree) = Node::from_value(Value::Object(document.clone()), &place).content {
        check("", &tree, Keys(DYNAMIC), &mut warnings);
    }
    warnings.iter().filter(|warning| warning.ends_with("`?")).map(|warning| warning.trim_start_matches(": ").to_owned()).collect()
}

/// Whether `path` names a value inside a section. An unknown section may belong to a custom store, so it may have any keys.
pub(super) fn is_setting(path: &[&str]) -> bool {
    let step = |schema, (depth, key): (usize, &&str)| {
        let Some((known, _)) = keys_of(schema) else { return Some(Anything) };
        known.into_iter().find(|(name, _)| name == key).map(|(_, schema)| schema).or((depth == 0).then_some(Anything))
    };
    (2..=8).contains(&path.len()) && !path.contains(&"") && matches!(path.iter().enumerate().try_fold(Keys(ROOT), step), Some(Anything))
}

/// Returns the keys of a section, and whether it may also hold sections of commands. Returns `None` if any key is allowed.
fn keys_of(section: Schema) -> Option<(Vec<(&'static str, Schema)>, bool)> {
    Some(match section {
        Anything => return None,
        Keys(keys) => (keys.to_vec(), false),
        KeysAndMethods(keys) => (keys.to_vec(), true),
        Credentials => (AUTHENTICATION_KEYS.iter().map(|key| (*key, Anything)).collect(), false),
        Postgresql => (postgresql_keys(), true),
    })
}

fn check(path: &str, mapping: &Mapping, allowed: Schema, warnings: &mut Vec<String>) {
    let Some((known, methods)) = keys_of(allowed) else { return };
    for entry in mapping.entries() {
        let path = join(path, &entry.key);
        match known.iter().find(|(name, _)| *name == entry.key) {
            Some((_, schema)) => {
                if let Content::Mapping(inner) = &entry.node.content {
                    check(&path, inner, *schema, warnings);
                }
            }
            None => {
                let suggestion = nearest(&entry.key, known.iter().map(|(name, _)| *name), (entry.key.chars().count() / 3).max(1));
                // A section with an unknown name holds the options of a command, unless the name looks like a typo.
                let is_section = matches!(entry.node.content, Content::Mapping(_) | Content::List(_));
                if !(methods && is_section && suggestion.is_none()) {
                    warnings.push(warning(entry, &path, suggestion));
                }
            }
        }
    }
}

fn postgresql_keys() -> Vec<(&'static str, Schema)> {
    let schema = |key: &str| match key {
        "authentication" => Keys(USERS),
        "bin_name" => Keys(BINARIES),
        "callbacks" => Keys(CALLBACKS),
        _ => Anything,
    };
    postgresql::KEYS.into_iter().chain(["basebackup", "rewind"]).chain(postgresql::KEYS_BY_ROLE).map(|key| (key, schema(key))).collect()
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

    fn paths(prefix: &str, schema: Schema, found: &mut Vec<String>) {
        let keys: Vec<(&str, Schema)> = match schema {
            Keys(keys) | KeysAndMethods(keys) => keys.to_vec(),
            Postgresql if prefix == "postgresql" => postgresql_keys(),
            Credentials => AUTHENTICATION_KEYS.map(|key| (key, Anything)).to_vec(),
            Anything | Postgresql => return found.push(prefix.to_owned()),
        };
        for (key, schema) in keys {
            paths(&join(prefix, key), schema, found);
        }
    }

    #[test]
    fn every_key_is_documented() {
        let mut all = Vec::new();
        paths("", Keys(ROOT), &mut all);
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
        let mut all = Vec::new();
        paths("", Keys(ROOT), &mut all);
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
        let registry = crate::builtin_stores();
        for section in registry.sections() {
            let Some((_, Keys(keys))) = ROOT.iter().find(|(name, _)| *name == section) else { panic!("`{section}` has no keys") };
            let names: Vec<_> = keys.iter().map(|(name, _)| *name).collect();
            assert_eq!(registry.factory(section).unwrap().options(), Some(names.as_slice()));
        }
    }
}
