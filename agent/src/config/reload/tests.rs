//! Tests loading, merging and reloading of complete configurations, including realistic files.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ha_engine::settings::{BootstrapMethod, EffectiveSettings, ReplicaMethod, SettingsSource};
use serde_json::{Map, Value, json};

use super::AgentSettings;
use crate::config::sections::bootstrap;
use crate::config::{Environment, LocalConfig, Origin, RestApiSettings, VerifyClient};

const GUIDE: &str = include_str!("../../../tests/fixtures/config/guide.yml");
const SLIDES: &str = include_str!("../../../tests/fixtures/config/slides.yml");
const MINIMAL: &str = include_str!("../../../tests/fixtures/reload/minimal.yml");

/// A directory with configuration files, and the data directory that they name.
struct Node {
    dir: tempfile::TempDir,
}

impl Node {
    fn new() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        fs::create_dir(dir.path().join("data")).expect("a data directory");
        Self { dir }
    }

    fn with(text: &str) -> Self {
        let node = Self::new();
        node.write("quorate.yml", text);
        node
    }

    fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    fn file(&self) -> PathBuf {
        self.dir.path().join("quorate.yml")
    }

    fn write(&self, name: &str, text: &str) {
        let text = text.replace("{DATA}", &self.data_dir().display().to_string()).replace("{BIN}", "/usr/bin");
        let text = text.replace("{DIR}", &self.dir.path().display().to_string());
        fs::write(self.dir.path().join(name), text).expect("writable");
    }

    fn load(&self, variables: &[(&str, &str)]) -> LocalConfig {
        LocalConfig::load(Some(&self.file()), environment(variables)).expect("loadable")
    }

    fn settings(&self) -> AgentSettings {
        AgentSettings::new(self.load(&[])).expect("usable")
    }
}

fn environment(variables: &[(&str, &str)]) -> Environment {
    Environment::read(variables.iter().map(|(name, value)| (format!("PATRONI_{name}"), (*value).to_owned())))
}

fn document(value: Value) -> Map<String, Value> {
    value.as_object().expect("an object").clone()
}

fn effective(text: &str, dynamic: Value) -> EffectiveSettings {
    let node = Node::with(text);
    let settings = node.settings().effective(&document(dynamic)).expect("usable");
    (*settings).clone()
}

/// Returns `MINIMAL` with the YAML lines of `more` appended.
fn minimal_with(more: &str) -> String {
    format!("{MINIMAL}\n{more}\n")
}

fn startup_error(text: &str) -> String {
    let node = Node::with(text);
    let loaded = LocalConfig::load(Some(&node.file()), Environment::empty());
    let error = match loaded.and_then(AgentSettings::new) {
        Ok(_) => panic!("this configuration should be refused:\n{text}"),
        Err(error) => error.to_string(),
    };
    error.replace(&node.dir.path().display().to_string(), "DIR")
}

#[test]
fn production_guide_file_yields_expected_settings() {
    let node = Node::with(GUIDE);
    let local = node.load(&[]);
    let warnings: Vec<_> = local.warnings().iter().map(|line| line.rsplit_once("unknown key").expect("unknown").1).collect();
    assert_eq!(warnings, [" `postgresql.authentication.global` is ignored"]);
    let store = local.store().expect("a store");
    assert_eq!((store.section, store.namespace.as_deref(), store.scope.as_str()), ("etcd3", Some("/db/"), "postgres-cluster"));
    assert_eq!(store.options["hosts"], "192.0.2.1:2379,192.0.2.2:2379,192.0.2.3:2379");

    let settings = AgentSettings::new(local).expect("usable");
    let dynamic = settings.initial_dynamic();
    assert_eq!(dynamic["maximum_lag_on_failover"], 1_048_576);
    let effective = settings.effective(&dynamic).expect("usable");
    assert_eq!(effective.api_url, "http://192.0.2.1:8008/patroni");
    assert_eq!(effective.global.ttl, Duration::from_secs(30));
    assert!(effective.tags.0.is_empty(), "false boolean tags are not published");
    let postgresql = &effective.postgresql;
    assert!(postgresql.use_pg_rewind && postgresql.use_slots);
    assert_eq!(postgresql.parameters["max_wal_senders"], "20");
    assert_eq!(postgresql.parameters["wal_level"], "replica");
    assert_eq!(postgresql.parameters["hot_standby"], "on");
    assert_eq!(postgresql.parameters["wal_keep_size"], "128MB");
    assert_eq!(postgresql.parameters["cluster_name"], "postgres-cluster");
    assert_eq!(postgresql.authentication.superuser.password.as_ref().expect("a password").expose(), "12345");
    let bootstrap = effective.bootstrap.as_ref().expect("a bootstrap section");
    assert_eq!(bootstrap.initdb, json!([{"encoding": "UTF8"}, "data-checksums"]));
    assert_eq!(bootstrap.pg_hba.len(), 3);
}

#[test]
fn old_slide_deck_file_yields_expected_settings() {
    let node = Node::with(SLIDES);
    let local = node.load(&[]);
    let store = local.store().expect("a store section");
    assert_eq!(store.section, "etcd");
    crate::config::stores::check(&store).expect("usable");

    let settings = AgentSettings::new(local).expect("usable");
    let effective = settings.effective(&Map::new()).expect("usable");
    let postgresql = &effective.postgresql;
    assert_eq!(postgresql.pgpass, node.dir.path().join("pgpass"));
    assert_eq!(postgresql.parameters["unix_socket_directories"], ".");
    assert_eq!(postgresql.parameters["max_replication_slots"], "10");
    assert_eq!(postgresql.authentication.rewind().username.as_deref(), Some("rewind"));
    let [ReplicaMethod::BaseBackup(options)] = postgresql.create_replica_methods.as_slice() else { panic!("one method") };
    assert_eq!(*options, json!([{"max-rate": "100M"}]));
}

/// Individual variables override the file, and `PATRONI_CONFIGURATION` is ignored.
/// Must hold: C1-1
#[test]
fn only_individual_variables_override_file() {
    let node = Node::with(MINIMAL);
    let local = node.load(&[("SCOPE", "x"), ("CONFIGURATION", "scope: y\nname: z\n")]);
    assert_eq!((&local.tree()["scope"], &local.tree()["name"]), (&json!("x"), &json!("n1")));
}

/// Must hold: C1-2
#[test]
fn configuration_variable_replaces_individual_variables() {
    let environment = environment(&[("CONFIGURATION", "scope: y\nname: z\n"), ("NAME", "x")]);
    let local = LocalConfig::load(Some(Path::new("/nonexistent/quorate.yml")), environment).expect("loadable");
    assert_eq!(local.tree()["name"], "z");
    assert_eq!(*local.origin(), Origin::Configuration);
}

#[test]
fn variables_alone_load_and_empty_configuration_fails() {
    let local = LocalConfig::load(None, environment(&[("SCOPE", "x")])).expect("loadable");
    assert_eq!(*local.origin(), Origin::Environment);
    let error = LocalConfig::load(None, Environment::empty()).expect_err("an empty configuration");
    assert_eq!(error.to_string(), "Config is empty.");
}

#[test]
fn mistyped_file_name_is_reported() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("patorni.yml");
    let error = LocalConfig::load(Some(&path), Environment::empty()).expect_err("a missing file").to_string();
    assert!(error.contains("patorni.yml`: No such file or directory") && error.contains("hint:"), "{error}");
    let local = LocalConfig::load(Some(&path), environment(&[("SCOPE", "x")])).expect("loadable");
    assert!(local.warnings().iter().any(|warning| warning.contains("patorni.yml` was not found")), "{:?}", local.warnings());
}

#[test]
fn second_yaml_document_is_reported_with_hint() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("patroni.yml");
    for text in ["scope: x\n---\n", "---\nscope: x\n---\nname: y\n"] {
        fs::write(&path, text).expect("writable");
        let error = LocalConfig::load(Some(&path), Environment::empty()).expect_err("two documents").to_string();
        assert!(error.contains("patroni.yml is not valid YAML (line ") && error.contains("hint: remove the `---`"), "{error}");
    }
}

/// Must hold: C1-3
#[test]
fn directory_files_are_merged_in_name_order() {
    let node = Node::new();
    node.write("00.yml", "scope: a\nname: n\ntags: {x: 1, y: 2}\nrestapi: {listen: 'a:1', allowlist: [a, b]}\n");
    node.write("10.yaml", "scope: b\nname: null\ntags: {y: 3}\nrestapi: {allowlist: [c]}\n");
    node.write("20.txt", "scope: c\n");
    let local = LocalConfig::load(Some(node.dir.path()), Environment::empty()).expect("loadable");
    assert_eq!(
        Value::Object(local.tree().clone()),
        json!({"scope": "b", "tags": {"x": 1, "y": 3}, "restapi": {"listen": "a:1", "allowlist": ["c"]}})
    );
}

/// Must hold: C1-4
#[test]
fn empty_file_in_directory_is_rejected() {
    let node = Node::new();
    node.write("00.yml", "scope: a\n");
    node.write("10.yml", "# nothing\n");
    let error = LocalConfig::load(Some(node.dir.path()), Environment::empty()).expect_err("an empty file");
    assert!(error.to_string().contains("10.yml: it does not contain a dict"), "{error}");
}

#[test]
fn device_as_configuration_path_is_rejected() {
    let error = LocalConfig::load(Some(Path::new("/dev/null")), Environment::empty()).expect_err("a device");
    assert_eq!(error.to_string(), "invalid config path: `/dev/null` is neither directory nor file");
}

#[test]
fn yaml_error_shows_file_line_and_column() {
    let message = startup_error("scope: demo\nrestapi:\n  listen:0.0.0.0:8008\n  x: 1\n");
    assert!(message.starts_with("DIR/quorate.yml is not valid YAML (line "), "{message}");
    assert!(message.contains('^'), "{message}");
}

#[test]
fn missing_key_error_explains_how_to_set_it() {
    assert_eq!(
        startup_error(&MINIMAL.replace("name: n1\n", "")),
        "DIR/quorate.yml: `name` is not defined\n\nhint: add `name:` to the configuration file, or set PATRONI_NAME"
    );
    assert_eq!(
        startup_error(&MINIMAL.replace("  data_dir: {DATA}\n", "")),
        "DIR/quorate.yml:9:1: `postgresql.data_dir` is not defined\n\nhint: add `data_dir:` to the section `postgresql:` of the \
         configuration file, or set PATRONI_POSTGRESQL_DATA_DIR"
    );
    let message = startup_error(&MINIMAL.replace("  listen: 127.0.0.1:8008\n", "  connect_address: 127.0.0.1:8008\n"));
    assert!(message.starts_with("DIR/quorate.yml:3:1: Can not find \"restapi.listen\" config"), "{message}");
    let message = startup_error(&MINIMAL.replace("etcd3:\n  hosts: 127.0.0.1:2379\n", ""));
    assert!(message.contains("Can not find suitable configuration of distributed configuration store"), "{message}");
    assert!(message.contains("Available implementations: "), "{message}");
}

#[test]
fn directory_as_pgpass_is_rejected() {
    let message = startup_error(&MINIMAL.replace("postgresql:\n", "postgresql:\n  pgpass: {DATA}\n"));
    assert_eq!(message, "DIR/quorate.yml:10:3: 'DIR/data' exists and it's not a file, check your `postgresql.pgpass` configuration");
}

#[test]
fn invalid_listen_address_is_reported() {
    let message = startup_error(&MINIMAL.replace("127.0.0.1:8008", "127.0.0.1"));
    assert!(
        message
            .starts_with("DIR/quorate.yml:4:3: Invalid \"restapi\" config: expected <HOST>:<PORT> for \"listen\", but got \"127.0.0.1\""),
        "{message}"
    );
    let message = startup_error(&MINIMAL.replace("127.0.0.1:5432", "127.0.0.1:many"));
    assert!(message.starts_with("DIR/quorate.yml:10:3: `postgresql.listen` must be HOST[,HOST...][:PORT]"), "{message}");
}

#[test]
fn rest_username_without_password_is_rejected() {
    let message = startup_error(&MINIMAL.replace("restapi:\n", "restapi:\n  authentication: {username: admin}\n"));
    assert!(message.contains("`restapi.authentication.password` is not defined"), "{message}");
}

#[test]
fn required_watchdog_with_unknown_driver_is_rejected() {
    let message = startup_error(&minimal_with("watchdog: {mode: Required, driver: mine}"));
    let expected = "quorate.yml:16:28: Configuration requires a watchdog, but watchdog is not supported on this platform.";
    assert!(message.contains(expected), "{message}");
    let _ = Node::with(&minimal_with("watchdog: {mode: automatic, driver: mine}")).settings();
}

/// Must hold: C10-1, C10-2
#[test]
fn watchdog_section_is_read_with_defaults() {
    use ha_engine::settings::{WatchdogDriver, WatchdogMode, WatchdogSettings};

    let read = |section: &str| Node::with(&minimal_with(section)).settings().effective(&Map::new()).expect("usable").watchdog.clone();
    for section in ["", "watchdog:", "watchdog: {}", "watchdog: {safety_margin: 5}"] {
        assert_eq!(read(section), WatchdogSettings::default(), "{section}");
    }
    for (mode, expected) in [
        ("off", WatchdogMode::Off),
        ("'off'", WatchdogMode::Off),
        ("Auto", WatchdogMode::Automatic),
        ("require", WatchdogMode::Required),
        ("on", WatchdogMode::Off),
        ("mandatory", WatchdogMode::Off),
    ] {
        assert_eq!(read(&format!("watchdog: {{mode: {mode}}}")).mode, expected, "{mode}");
    }
    let testing =
        WatchdogSettings { mode: WatchdogMode::Required, device: "/run/fifo".into(), driver: WatchdogDriver::Testing, safety_margin: -1 };
    assert_eq!(read("watchdog: {mode: required, device: /run/fifo, driver: testing, safety_margin: -1}"), testing);
}

#[test]
fn citus_section_is_rejected_only_if_complete() {
    let message = startup_error(&minimal_with("citus: {group: 0, database: d}"));
    assert!(message.contains("`citus` is not supported by this version"), "{message}");
    let _ = Node::with(&minimal_with("citus: {group: '0'}")).settings();
}

#[test]
fn listen_sets_listen_addresses_and_port() {
    let text = MINIMAL.replace("listen: 127.0.0.1:5432", "listen: '10.0.0.5,127.0.0.1:5433'");
    let postgresql = effective(&text, json!({})).postgresql;
    assert_eq!(postgresql.listen_addresses, "10.0.0.5,127.0.0.1");
    assert_eq!(
        (postgresql.listen.hosts.as_slice(), postgresql.listen.port),
        (["10.0.0.5".to_owned(), "127.0.0.1".to_owned()].as_slice(), 5433)
    );
    assert_eq!(
        (&postgresql.parameters["listen_addresses"], &postgresql.parameters["port"]),
        (&"10.0.0.5,127.0.0.1".to_owned(), &"5433".to_owned())
    );
}

#[test]
fn listen_port_defaults_to_5432() {
    for (listen, hosts, port) in [("'*'", "*", 5432), ("'[::1]:5433'", "::1", 5433), ("db.example", "db.example", 5432)] {
        let text = MINIMAL.replace("listen: 127.0.0.1:5432", &format!("listen: {listen}"));
        let postgresql = effective(&text, json!({})).postgresql;
        assert_eq!((postgresql.listen_addresses.as_str(), postgresql.listen.port), (hosts, port));
    }
}

/// Must hold: C7-6
#[test]
fn only_dynamic_configuration_disables_slots() {
    let text = MINIMAL.replace("postgresql:\n", "postgresql:\n  use_slots: false\n");
    assert!(effective(&text, json!({})).postgresql.use_slots);
    assert!(!effective(&text, json!({"postgresql": {"use_slots": "off"}})).postgresql.use_slots);
    assert!(!effective(&text, json!({"postgresql": {"use_slots": "what"}})).postgresql.use_slots);
}

/// Must hold: C1-6, C5
#[test]
fn local_parameters_override_all_but_cluster_wide_ones() {
    let text = MINIMAL.replace("postgresql:\n", "postgresql:\n  parameters: {work_mem: 8MB, max_connections: 300}\n");
    let dynamic = json!({"postgresql": {"parameters": {"work_mem": "4MB", "max_connections": 200, "archive_mode": true, "x.y": null}}});
    let parameters = effective(&text, dynamic).postgresql.parameters;
    assert_eq!((parameters["work_mem"].as_str(), parameters["max_connections"].as_str()), ("8MB", "200"));
    assert_eq!((parameters["archive_mode"].as_str(), parameters.get("x.y")), ("on", None));
}

#[test]
fn invalid_dynamic_configuration_error_names_key() {
    let node = Node::with(MINIMAL);
    let settings = node.settings();
    for (dynamic, key) in [
        (json!({"ttl": "abc"}), "`ttl`"),
        (json!({"postgresql": {"parameters": [1]}}), "postgresql.parameters is not a dictionary"),
        (json!({"postgresql": {"callbacks": {"on_start": "'open"}}}), "`postgresql.callbacks.on_start`"),
    ] {
        let error = settings.effective(&document(dynamic)).expect_err("refused").message;
        assert!(error.starts_with("dynamic configuration: ") && error.contains(key), "{error}");
    }
}

#[test]
fn commands_and_replica_methods_are_parsed() {
    let text = MINIMAL.replace(
        "postgresql:\n",
        "postgresql:\n  create_replica_methods: [wal_g, bare, basebackup]\n  wal_g: {command: \"/bin/wal-g 'a b'\", no_leader: 1, keep_data: 'no', threads: 4}\n  \
         callbacks: {on_start: '/cb \"x y\"'}\n  pre_promote: /fence\n  basebackup: [verbose]\n",
    );
    let postgresql = effective(&text, json!({})).postgresql;
    let [
        ReplicaMethod::Custom { name, command, no_params, no_leader, keep_data, parameters },
        ReplicaMethod::Custom { command: bare, .. },
        ReplicaMethod::BaseBackup(_),
    ] = postgresql.create_replica_methods.as_slice()
    else {
        panic!("three methods: {:?}", postgresql.create_replica_methods)
    };
    assert_eq!((name.as_str(), command.arguments.as_slice()), ("wal_g", ["a b".to_owned()].as_slice()));
    assert_eq!((*no_params, *no_leader, *keep_data), (false, true, false));
    assert_eq!(parameters.iter().map(|(key, _)| key.as_str()).collect::<Vec<_>>(), ["no_leader", "keep_data", "threads"]);
    assert_eq!(bare.program, "bare");
    assert_eq!(postgresql.callbacks["on_start"].arguments, ["x y"]);
    assert_eq!(postgresql.pre_promote.expect("a command").program, "/fence");
}

/// A null item must not become the line `None`, which makes PostgreSQL reject the whole file.
#[test]
fn null_pg_hba_items_are_skipped() {
    let lines = "postgresql:\n  pg_hba:\n    - local all all peer\n    -\n    - # host all all all md5\n";
    let pg_hba = effective(&MINIMAL.replace("postgresql:\n", lines), json!({})).postgresql.pg_hba;
    assert_eq!(pg_hba, Some(vec!["local all all peer".to_owned()]));
}

/// `no_leader` was called `no_master` before Patroni 4, which treats the old name as a parameter of the command.
///
/// Must hold: C16-1
#[test]
fn legacy_no_master_is_ordinary_parameter() {
    let text =
        MINIMAL.replace("postgresql:\n", "postgresql:\n  create_replica_methods: [wal_e]\n  wal_e: {command: fetch, no_master: 1}\n");
    let methods = effective(&text, json!({})).postgresql.create_replica_methods;
    let [ReplicaMethod::Custom { no_leader: false, parameters, .. }] = methods.as_slice() else { panic!("{methods:?}") };
    assert_eq!(*parameters, [("no_master".to_owned(), json!(1))]);
}

/// Must hold: C4-2
#[test]
fn custom_bootstrap_without_command_falls_back_to_initdb() {
    let bootstrap = |more: &str| effective(&minimal_with(more), json!({})).bootstrap.expect("a bootstrap section");
    let custom = bootstrap(
        "bootstrap:\n  method: clone\n  clone: {command: '/clone now', scope: x, jobs: 4, recovery_conf: {restore_command: c}}\n",
    );
    let BootstrapMethod::Custom { name, command, parameters, recovery_conf, .. } = custom.method else { panic!("a custom method") };
    assert_eq!((name.as_str(), command.arguments.as_slice()), ("clone", ["now".to_owned()].as_slice()));
    assert_eq!(parameters, [("jobs".to_owned(), "4".to_owned())]);
    assert_eq!(recovery_conf.expect("settings")["restore_command"], "c");
    assert_eq!(bootstrap("bootstrap: {method: clone}").method, BootstrapMethod::Initdb);
    assert_eq!(bootstrap("bootstrap: {method: clone, clone: {x: 1}}").method, BootstrapMethod::Initdb);
    let scripts = bootstrap("bootstrap: {post_init: /b}");
    assert_eq!(scripts.post_bootstrap.expect("a command").program, "/b");
    let scripts = bootstrap("bootstrap: {post_init: /b, post_bootstrap: /a}");
    assert_eq!(scripts.post_bootstrap.expect("a command").program, "/a");
}

#[test]
fn missing_bootstrap_section_disables_bootstrap() {
    assert!(effective(MINIMAL, json!({})).bootstrap.is_none());
    assert!(effective(&minimal_with("bootstrap: {}"), json!({})).bootstrap.is_some());
}

#[test]
fn false_tags_are_published_only_with_priority() {
    let tags = |tags: &str| Value::Object(effective(&minimal_with(&format!("tags: {tags}")), json!({})).tags.0);
    assert_eq!(tags("{nofailover: false, clonefrom: false, x: 1.5}"), json!({"x": 1.5}));
    assert_eq!(tags("{nofailover: false, failover_priority: 1}"), json!({"nofailover": false, "failover_priority": 1}));
}

#[test]
fn local_lease_guard_overrides_dynamic_one() {
    use ha_engine::settings::LeaseGuardMode;
    let guard = |local: &str, dynamic: Value| effective(&minimal_with(local), dynamic).global.lease_guard;
    assert_eq!(guard("quorate: {lease_guard: off}", json!({"quorate": {"lease_guard": "on"}})), LeaseGuardMode::Off);
    assert_eq!(guard("", json!({"quorate": {"lease_guard": "on"}})), LeaseGuardMode::On);
}

/// Must hold: C4-3
#[test]
fn cache_survives_restart_and_overrides_bootstrap_dcs() {
    let node = Node::with(&minimal_with("bootstrap: {dcs: {ttl: 40}}"));
    assert_eq!(node.settings().initial_dynamic(), document(json!({"ttl": 40})));
    node.settings().store_dynamic_cache(&document(json!({"ttl": 10, "x": 1}))).expect("writable");
    assert_eq!(node.settings().initial_dynamic(), document(json!({"ttl": 20, "x": 1, "loop_wait": 1, "retry_timeout": 9})));
    fs::write(node.data_dir().join("patroni.dynamic.json"), "{").expect("writable");
    assert_eq!(node.settings().initial_dynamic(), document(json!({"ttl": 40})), "a broken file is ignored");
}

/// Must hold: C6
#[test]
fn bootstrap_dcs_differences_from_cluster_are_listed() {
    let dcs =
        json!({"ttl": "40", "pause": null, "postgresql": {"use_slots": true, "parameters": {"max_connections": 200, "work_mem": "4MB"}}});
    let differences = |dynamic: Value| bootstrap::differing_paths(&document(dcs.clone()), &document(dynamic));
    assert_eq!(differences(dcs.clone()), Vec::<String>::new());
    let stored = json!({"ttl": 40, "loop_wait": 5, "postgresql": {"use_slots": false, "parameters": {"max_connections": 100}}});
    assert_eq!(differences(stored), ["postgresql.use_slots", "postgresql.parameters.max_connections", "postgresql.parameters.work_mem"]);
}

#[test]
fn invalid_bootstrap_dcs_does_not_prevent_startup() {
    let node = Node::with(&minimal_with("bootstrap: {dcs: {ttl: abc}}"));
    assert_eq!(node.settings().initial_dynamic(), Map::new());
}

#[test]
fn invalid_store_option_error_has_location() {
    let local = Node::with(&MINIMAL.replace("  hosts: 127.0.0.1:2379", "  hosts: 127.0.0.1:many")).load(&[]);
    let error = crate::config::stores::check(&local.store().expect("a section")).expect_err("no port").to_string();
    assert!(error.contains("quorate.yml:7:3: ") && error.contains("etcd3.hosts"), "{error}");
}

/// Must hold: C6-1
#[test]
fn store_hosts_accept_list_or_string() {
    for hosts in ["'a:1, b'", "[a:1, b]"] {
        let local = Node::with(&MINIMAL.replace("127.0.0.1:2379", hosts)).load(&[]);
        crate::config::stores::check(&local.store().expect("a section")).expect("usable");
    }
}

#[test]
fn cache_write_error_names_file() {
    let node = Node::with(MINIMAL);
    let settings = node.settings();
    fs::remove_dir(node.data_dir()).expect("empty");
    let error = settings.store_dynamic_cache(&Map::new()).expect_err("no directory").message;
    assert!(error.contains("patroni.dynamic.json: "), "{error}");
}

#[test]
fn reload_reports_changes_and_keeps_old_settings_on_error() {
    let node = Node::with(MINIMAL);
    let settings = node.settings();
    assert!(!settings.reload_local().expect("readable"), "nothing changed");
    node.write("quorate.yml", &minimal_with("tags: {x: 1}"));
    assert!(settings.reload_local().expect("readable"));
    assert_eq!(settings.local().tree().get("tags"), None, "the reload is not applied before `take_local`");
    settings.take_local(&Map::new()).expect("usable");
    assert_eq!(settings.local().tree()["tags"], json!({"x": 1}));
    for broken in ["scope: [", "", "scope: x\n", &minimal_with("log: {level: loud}")] {
        node.write("quorate.yml", broken);
        let error = settings.reload_local().expect_err("broken").message;
        assert!(error.contains("quorate.yml"), "{error}");
        assert_eq!(settings.local().tree()["tags"], json!({"x": 1}));
    }
    fs::remove_file(node.file()).expect("the file exists");
    assert!(settings.reload_local().is_err(), "a deleted file is an error, not an empty configuration");
}

/// If a reload applied the new, still empty data directory, the leader would stop its server and release the lock.
#[test]
fn reload_keeps_name_scope_and_data_directory() {
    let node = Node::with(MINIMAL);
    let settings = node.settings();
    let before = settings.effective(&Map::new()).expect("usable");
    let moved = MINIMAL.replace("name: n1", "name: n2").replace("scope: demo", "scope: other");
    let moved = moved.replace("data_dir: {DATA}\n", "data_dir: {DATA}/new\n  config_dir: {DIR}\n");
    node.write("quorate.yml", &moved);
    assert!(!settings.reload_local().expect("readable"), "every change needs a restart");
    node.write("quorate.yml", &format!("{moved}\ntags: {{x: 1}}\n"));
    assert!(settings.reload_local().expect("readable"));
    let after = settings.take_local(&Map::new()).expect("usable");
    assert_eq!((&after.name, &after.scope), (&before.name, &before.scope));
    assert_eq!((&after.postgresql.data_dir, &after.postgresql.config_dir), (&node.data_dir(), &node.data_dir()));
    assert_eq!(after.tags.0.get("x"), Some(&json!(1)));
    // A restarted agent uses the new values.
    assert_eq!(node.settings().effective(&Map::new()).expect("usable").postgresql.data_dir, node.data_dir().join("new"));
}

#[test]
fn reload_keeps_startup_environment() {
    let node = Node::with(MINIMAL);
    let settings = AgentSettings::new(node.load(&[("POSTGRESQL_LISTEN", "0.0.0.0:6000")])).expect("usable");
    node.write("quorate.yml", &minimal_with("tags: {x: 1}"));
    assert!(settings.reload_local().expect("readable"));
    assert_eq!(settings.take_local(&Map::new()).expect("usable").postgresql.listen.port, 6000);
}

/// Must hold: C9-2
#[test]
fn restapi_is_read_and_supplies_ctl_defaults() {
    let text = MINIMAL.replace(
        "restapi:\n",
        "restapi:\n  certfile: /c.pem\n  keyfile: /k.pem\n  cafile: /ca.pem\n  verify_client: Required\n  connect_address: '[::1]:8008'\n  \
         authentication: {username: u, password: 0815}\n  http_extra_headers: {X-A: 1, X-B: b}\n  https_extra_headers: {X-A: 2}\n  allowlist: [10.0.0.0/8]\n",
    );
    let local = Node::with(&text).load(&[]);
    let (rest, warnings) = local.rest_api().expect("usable");
    assert!(warnings.is_empty(), "{warnings:?}");
    assert_eq!(rest.api_url(), "https://[::1]:8008/patroni");
    assert_eq!(rest.verify_client, VerifyClient::Required);
    assert_eq!(rest.extra_headers, [("X-B".to_owned(), "b".to_owned()), ("X-A".to_owned(), "2".to_owned())]);
    let ctl = local.ctl().expect("usable");
    assert_eq!(ctl.authentication.as_ref().expect("the REST API credentials").password.expose(), "0815");
    assert_eq!(ctl.cacert, Some(PathBuf::from("/ca.pem")));
    assert_eq!(ctl.certfile, None);
    assert!(!format!("{rest:?}{ctl:?}{local:?}").contains("0815"), "no secret in debug output");
}

/// Must hold: C8-3
#[test]
fn https_headers_are_ignored_without_tls() {
    let text = MINIMAL.replace("restapi:\n", "restapi:\n  certfile: ''\n  https_extra_headers: {X-A: 2}\n  verify_client: sometimes\n");
    let (rest, warnings) = Node::with(&text).load(&[]).rest_api().expect("usable");
    assert!(rest.extra_headers.is_empty() && rest.tls.is_none());
    assert_eq!(warnings, ["Bad value in the \"restapi.verify_client\": sometimes"]);
    let RestApiSettings { listen, connect_address, .. } = rest;
    assert!(!listen.is_any());
    assert_eq!(connect_address, "127.0.0.1:8008");
}

#[test]
fn alphabetically_first_store_is_used() {
    let local = Node::with(&minimal_with("consul: {host: h}")).load(&[]);
    let store = local.store().expect("a store");
    assert_eq!((store.section, store.ignored.as_slice()), ("consul", ["etcd3"].as_slice()));
    crate::config::stores::check(&store).expect("usable");
}

#[test]
fn log_section_accepts_legacy_and_numeric_levels() {
    use crate::config::{LogFormat, LogLevel};
    let (log, _) =
        Node::with(&minimal_with("log: {level: WARN, mode: 0640, dir: /x, loggers: {patroni.ha: DEBUG}}")).load(&[]).log().expect("usable");
    assert_eq!((log.level, log.loggers["patroni.ha"]), (LogLevel::Warning, LogLevel::Debug));
    assert_eq!(log.file.expect("a file").mode, Some(0o640));
    let (log, warnings) = Node::with(&minimal_with("log: {type: json, format: [message, {levelname: level}, 7], static_fields: {app: x}}"))
        .load(&[])
        .log()
        .expect("usable");
    let LogFormat::Json { fields, static_fields } = log.format else { panic!("JSON") };
    assert_eq!(fields.iter().map(|field| field.key.as_str()).collect::<Vec<_>>(), ["message", "level"]);
    assert_eq!((static_fields["app"].as_str(), warnings.len()), (Some("x"), 1));
    for (number, level) in [
        (0, LogLevel::Debug),
        (10, LogLevel::Debug),
        (15, LogLevel::Info),
        (20, LogLevel::Info),
        (30, LogLevel::Warning),
        (41, LogLevel::Critical),
        (99, LogLevel::Critical),
    ] {
        let text = minimal_with(&format!("log: {{level: {number}, loggers: {{patroni.ha: {number}}}}}"));
        let (log, _) = Node::with(&text).load(&[]).log().expect("usable");
        assert_eq!((log.level, log.loggers["patroni.ha"]), (level, level), "{number}");
    }
    let (log, warnings) = Node::with(&minimal_with("log: {mode: 0o640, dir: /x}")).load(&[]).log().expect("usable, as in Patroni");
    assert_eq!((log.file.expect("a file").mode, warnings.len()), (None, 1));
    let error = Node::with(&minimal_with("log: {level: loud}")).load(&[]).log().expect_err("unknown").to_string();
    assert!(error.contains("quorate.yml:16:7: `loud` is not a log level"), "{error}");
}

#[test]
fn settings_made_in_code_survive_every_reload() {
    let node = Node::with(&format!("{MINIMAL}tags: {{nosync: true, noloadbalance: true}}\nlog: {{level: DEBUG}}\n"));
    let local = node.load(&[]).with_setting(&["log", "level"], "DEBUG").changed(|tree| {
        tree["restapi"]["authentication"] = json!({"username": "ops", "password": "secret"});
        tree["tags"].as_object_mut().expect("a mapping").remove("nosync");
    });
    let settings = AgentSettings::new(local).expect("usable");
    for port in [8009, 8010] {
        let text = MINIMAL.replace("8008", &port.to_string());
        node.write("quorate.yml", &format!("{text}tags: {{nosync: true, clonefrom: true}}\nlog: {{level: ERROR}}\n"));
        assert!(settings.reload_local().expect("usable"));
        settings.take_local(&Map::new()).expect("usable");
        let local = settings.local();
        assert!(local.rest_api().expect("usable").0.authentication.is_some());
        assert_eq!(local.tree()["restapi"]["listen"], format!("127.0.0.1:{port}"), "the other keys still come from the file");
        assert_eq!((&local.tree()["tags"], &local.tree()["log"]), (&json!({"clonefrom": true}), &json!({"level": "DEBUG"})));
    }
}
