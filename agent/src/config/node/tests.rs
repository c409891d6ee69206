//! Checks that any configuration yields a result rather than a panic.

use std::collections::BTreeMap;
use std::ffi::OsString;

use ha_engine::settings::ReplicaMethod;
use proptest::prelude::*;
use serde_json::{Map, Value, json};

use crate::config::{Environment, LocalConfig, yaml};

fn any_value() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        (-10.0..1e12_f64).prop_map(Value::from),
        "[-a-z0-9:,.*'\"\\[\\] %()]{0,12}".prop_map(Value::from),
    ];
    leaf.prop_recursive(2, 8, 3, |inner| {
        prop_oneof![
            proptest::collection::vec(inner.clone(), 0..3).prop_map(Value::from),
            proptest::collection::vec(("(command|username|password|host|hosts|on_start|initdb|[a-z]{1,5})", inner), 0..3)
                .prop_map(|entries| Value::Object(entries.into_iter().collect())),
        ]
    })
}

const PATHS: &str = "(name|scope|namespace|tags|watchdog|quorate|citus|etcd3|consul|zookeeper|log|ctl|bootstrap|restapi|postgresql|\
    log\\.(level|format|type|dir|file_size|loggers|static_fields)|restapi\\.(listen|authentication|allowlist|http_extra_headers|certfile)|\
    bootstrap\\.(dcs|method|users|initdb|pg_hba|post_init)|tags\\.(nofailover|failover_priority|x)|watchdog\\.mode|quorate\\.lease_guard|\
    postgresql\\.(listen|data_dir|parameters|pg_hba|callbacks|authentication|recovery_conf|basebackup|create_replica_methods|wal_g|\
    pg_ctl_timeout|bin_name|use_slots|replication|pg_rewind))";

fn set(tree: &mut Value, path: &str, value: Value) {
    let (section, key) = path.split_once('.').map_or((None, path), |(section, key)| (Some(section), key));
    let target = match section {
        Some(section) => match tree.get_mut(section) {
            Some(section) if section.is_object() => section,
            _ => return,
        },
        None => tree,
    };
    target[key] = value;
}

fn valid_config() -> Value {
    json!({
        "name": "n", "scope": "s", "restapi": {"listen": "a:1"}, "etcd3": {"host": "a"}, "log": {}, "tags": {}, "bootstrap": {"dcs": {}},
        "watchdog": {}, "quorate": {},
        "postgresql": {"listen": "a", "data_dir": "/nonexistent", "authentication": {"superuser": {"username": "u"}}},
    })
}

/// Builds every typed view of a configuration.
fn build_all_views(local: &LocalConfig, dynamic: &Map<String, Value>) {
    for (settings, _) in [super::effective(local, &Map::new()), super::effective(local, dynamic)].into_iter().flatten() {
        assert!(!settings.postgresql.create_replica_methods.is_empty());
        assert!(!settings.scope.is_empty());
    }
    let _ = super::check_watchdog(local);
    let _ = super::notices(local);
    if let Ok((log, _)) = local.log() {
        let _ = format!("{log:?}");
    }
    let _ = (local.rest_api(), local.ctl());
    if let Ok(store) = local.store() {
        let _ = crate::config::stores::check(&store);
    }
}

/// Realistic configuration files.
const FILES: [&str; 5] = [
    include_str!("../../../tests/fixtures/config/distribution.yml"),
    include_str!("../../../tests/fixtures/config/guide.yml"),
    include_str!("../../../tests/fixtures/config/slides.yml"),
    include_str!("../../../tests/fixtures/config/standby.yml"),
    include_str!("../../../tests/fixtures/config/tutorial-with-everything.yml"),
];

proptest! {
    #[test]
    fn arbitrary_values_never_cause_panic(
        changes in proptest::collection::vec((PATHS, any_value()), 0..6),
        dynamic in proptest::collection::vec(("(ttl|pause|slots|postgresql|standby_cluster|quorate|loop_wait)", any_value()), 0..3),
    ) {
        let mut tree = valid_config();
        for (path, value) in changes {
            set(&mut tree, &path, value);
        }
        let text = yaml::block(&tree);
        let environment = Environment::read([("PATRONI_CONFIGURATION", text.as_str())]);
        let Ok(local) = LocalConfig::load(None, environment) else { return Ok(()) };
        build_all_views(&local, &dynamic.into_iter().collect());
    }

    #[test]
    fn corrupted_files_never_cause_panic(
        file in prop::sample::select(FILES.to_vec()),
        damage in proptest::collection::vec((any::<prop::sample::Index>(), 0..12_usize, "[-a-z0-9:{}\\[\\]&*!|>'\"%@#, \n]{0,6}|\\PC{0,2}"), 1..6),
    ) {
        let file = ["{DATA}", "{BIN}", "{DIR}"].iter().fold(file.to_owned(), |file, place| file.replace(place, "/nonexistent"));
        let mut bytes = file.into_bytes();
        for (place, length, replacement) in damage {
            let place = place.index(bytes.len());
            let end = bytes.len().min(place + length);
            bytes.splice(place..end, replacement.into_bytes());
        }
        let text = String::from_utf8_lossy(&bytes);
        let environment = Environment::read([("PATRONI_CONFIGURATION", &*text)]);
        let Ok(local) = LocalConfig::load(None, environment) else { return Ok(()) };
        build_all_views(&local, &Map::new());
    }

    #[test]
    fn arbitrary_variables_never_cause_panic(
        values in proptest::collection::vec(
            (any::<prop::sample::Index>(), prop_oneof![
                proptest::collection::vec(any::<u8>(), 0..40),
                any_value().prop_map(|value| yaml::flow(&value).into_bytes()),
            ]),
            0..12,
        ),
    ) {
        use std::os::unix::ffi::OsStringExt as _;
        // Skip the Citus variables: a `citus` section is rejected before the other settings are read.
        let lines = include_str!("../../../tests/fixtures/config/variables.env").lines().filter(|line| !line.starts_with("PATRONI_CITUS"));
        let known: Vec<(&str, &str)> = lines.filter_map(|line| line.split_once('=')).collect();
        let valid = known.iter().map(|(name, value)| (OsString::from(name), OsString::from(value)));
        let arbitrary = values.into_iter().map(|(name, value)| (OsString::from(known[name.index(known.len())].0), OsString::from_vec(value)));
        let variables: BTreeMap<OsString, OsString> = valid.chain(arbitrary).collect();
        let Ok(local) = LocalConfig::load(None, Environment::read(variables)) else { return Ok(()) };
        build_all_views(&local, &Map::new());
    }
}

#[test]
fn standby_cluster_uses_its_own_replica_methods() {
    let mut tree = valid_config();
    tree["postgresql"]["create_replica_methods"] = json!(["wal_g", "basebackup"]);
    tree["postgresql"]["wal_g"] = json!({"command": "wal-g", "no_leader": true});
    tree["postgresql"]["barman"] = json!({"command": "barman recover"});
    let text = yaml::block(&tree);
    let local = LocalConfig::load(None, Environment::read([("PATRONI_CONFIGURATION", text.as_str())])).expect("loadable");
    let methods = |standby_cluster: Value| {
        let dynamic = Map::from_iter([("standby_cluster".to_owned(), standby_cluster)]);
        let (settings, _) = super::effective(&local, &dynamic).expect("valid settings");
        let name = |method: &ReplicaMethod| match method {
            ReplicaMethod::BaseBackup(_) => "basebackup".to_owned(),
            ReplicaMethod::Custom { name, .. } => name.clone(),
        };
        settings.postgresql.create_replica_methods.iter().map(name).collect::<Vec<_>>()
    };
    assert_eq!(methods(json!({"host": "x", "create_replica_methods": ["barman", "basebackup"]})), ["barman", "basebackup"]);
    assert_eq!(methods(json!({"host": "x"})), ["basebackup"], "the list under `postgresql` is ignored");
    assert_eq!(methods(json!({"primary_slot_name": "x", "create_replica_methods": ["barman"]})), ["wal_g", "basebackup"], "C12-5");
}
