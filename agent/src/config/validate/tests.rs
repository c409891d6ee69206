use std::fs;
use std::net::TcpListener;
use std::path::Path;

use super::{ValidateOptions, printed, validate};
use crate::config::{Environment, LocalConfig, Source, yaml};

/// The environment of a valid configuration: stub programs, and a listener that stands in for etcd.
struct Setup {
    dir: tempfile::TempDir,
    etcd: TcpListener,
}

impl Setup {
    fn new() -> Self {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = tempfile::tempdir().expect("a directory");
        let bin = dir.path().join("bin");
        fs::create_dir(&bin).expect("writable");
        for program in ["pg_ctl", "initdb", "pg_controldata", "pg_basebackup", "postgres", "pg_isready"] {
            fs::write(bin.join(program), "#!/bin/sh\necho 'postgres (PostgreSQL) 15.13'\n").expect("writable");
            fs::set_permissions(bin.join(program), fs::Permissions::from_mode(0o755)).expect("chmod succeeds");
        }
        Self { dir, etcd: TcpListener::bind("127.0.0.1:0").expect("a free port") }
    }

    fn path(&self) -> &Path {
        self.dir.path()
    }

    fn text(&self) -> String {
        let port = self.etcd.local_addr().expect("bound").port();
        let dir = self.path().display();
        format!(
            "name: n1\nscope: demo\nrestapi:\n  listen: 127.0.0.1:1\n  connect_address: 192.0.2.1:8008\netcd3:\n  hosts: 127.0.0.1:{port}\n\
             postgresql:\n  listen: 127.0.0.1:1\n  connect_address: 192.0.2.1:5432\n  data_dir: {dir}/data\n  bin_dir: {dir}/bin\n  authentication:\n    \
             superuser: {{username: postgres, password: geheim}}\n    replication: {{username: r}}\n"
        )
    }

    fn findings(&self, text: &str) -> Vec<String> {
        let local = self.load(text);
        let prefix = self.path().display().to_string();
        validate(&local, ValidateOptions::default()).into_iter().map(|line| line.replace(&prefix, "DIR")).collect()
    }

    fn load(&self, text: &str) -> LocalConfig {
        let file = self.path().join("q.yml");
        fs::write(&file, text).expect("writable");
        LocalConfig::load_unchecked(Some(&file), Environment::empty()).expect("loadable")
    }

    /// Returns the findings for the valid configuration with `more` applied.
    fn with(&self, more: &str) -> Vec<String> {
        let mut base = self.load(&self.text()).tree().clone();
        let source = std::sync::Arc::new(Source::Variable("MORE".to_owned()));
        match yaml::parse(more, &source).expect("valid YAML").root.to_value() {
            serde_json::Value::Object(more) => overlay(&mut base, more),
            other => panic!("a mapping was expected: {other}"),
        }
        self.findings(&yaml::block(&base.into()))
    }
}

fn overlay(base: &mut serde_json::Map<String, serde_json::Value>, more: serde_json::Map<String, serde_json::Value>) {
    for (key, value) in more {
        match (base.get_mut(&key), value) {
            (Some(serde_json::Value::Object(known)), serde_json::Value::Object(more)) => overlay(known, more),
            (_, value) => {
                base.insert(key, value);
            }
        }
    }
}

#[test]
fn damaged_cutover_marker_is_reported() {
    let setup = Setup::new();
    for (marker, is_damaged) in [("{", true), (r#"{"format": 1, "applied": 7, "parked": false}"#, false)] {
        fs::write(setup.path().join("data.cutover"), marker).expect("writable");
        let findings = setup.findings(&setup.text());
        assert_eq!(findings.iter().any(|line| line.starts_with("DIR/data.cutover is damaged")), is_damaged, "{findings:?}");
    }
}

#[test]
fn consul_is_probed_at_effective_address() {
    let setup = Setup::new();
    let open = setup.etcd.local_addr().expect("bound").port();
    // The socket is bound but not listening, so it refuses connections.
    let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
    socket.bind(([127, 0, 0, 1], 0).into()).expect("a free port");
    let closed = socket.local_addr().expect("bound").port();
    let reports = |keys: String, text: &str| setup.with(&format!("consul: {{{keys}}}")).iter().any(|line| line.contains(text));
    assert!(!reports(format!("host: 127.0.0.1, port: {open}"), "didn't pass"));
    assert!(!reports(format!("host: '127.0.0.1:{closed}', url: 'http://127.0.0.1:{open}'"), "didn't pass"));
    assert!(reports(format!("host: '127.0.0.1:{open}', port: {closed}"), &format!("(port {closed}) is not reachable")));
    assert!(reports(format!("host: '127.0.0.1:{open}', port: 0"), "consul.port 0 didn't pass"));
}

#[test]
fn pg_hosts_must_be_list_of_strings() {
    let setup = Setup::new();
    for (value, is_reported) in [("[db.example.org a.crt a.key]", false), ("[5]", true)] {
        let findings = setup.with(&format!("postgresql: {{pg_hosts: {value}}}"));
        assert_eq!(findings.iter().any(|line| line.contains("pg_hosts")), is_reported, "{findings:?}");
    }
}

#[test]
fn rest_timeouts_must_be_positive_integers() {
    let setup = Setup::new();
    for key in ["handshake_timeout", "request_timeout"] {
        for (value, count) in [("1", 0), ("0", 1), ("soon", 1)] {
            let findings = setup.with(&format!("restapi: {{{key}: {value}}}"));
            assert_eq!(findings.iter().filter(|line| line.contains(key)).count(), count, "{findings:?}");
        }
    }
}

/// Removes the location from each finding, because it depends on the order of the keys.
fn without_locations(lines: Vec<String>) -> Vec<String> {
    lines.into_iter().map(|line| line.split_once(": ").map_or(line.clone(), |(_, rest)| rest.to_owned())).collect()
}

#[test]
fn valid_configuration_has_no_findings() {
    let setup = Setup::new();
    assert_eq!(setup.findings(&setup.text()), Vec::<String>::new());
}

/// Must hold: C14-1
#[test]
fn missing_keys_are_listed_in_order() {
    let setup = Setup::new();
    let missing = ["name", "restapi", "consul", "etcd", "etcd3", "exhibitor", "kubernetes", "raft", "zookeeper", "postgresql"];
    let expected: Vec<String> = missing.iter().map(|key| format!("DIR/q.yml: {key}  is not defined.")).collect();
    assert_eq!(setup.findings("scope: x\n"), expected);
    let empty = LocalConfig::load_unchecked(None, Environment::empty()).expect("loadable");
    assert_eq!(validate(&empty, ValidateOptions::default())[..2], ["name  is not defined.", "scope  is not defined."]);
}

/// Must hold: C14-2
#[test]
fn findings_have_file_line_and_column() {
    let setup = Setup::new();
    let text = format!("{}log:\n  level: info\nthread_pool_size: many\n", setup.text());
    assert_eq!(
        setup.findings(&text),
        ["DIR/q.yml:18:1: thread_pool_size many is not an integer", "DIR/q.yml:17:3: log.level info didn't pass validation: Wrong value",]
    );
}

/// `scripts/record-patroni-settings` recorded Patroni's findings. Quorate reports all of them, with the same text and order.
#[test]
fn findings_match_recorded_patroni_output() {
    let setup = Setup::new();
    let recorded: serde_json::Map<String, serde_json::Value> =
        serde_json::from_str(include_str!("../../../tests/fixtures/validate/patroni.json")).expect("JSON");
    for (patch, theirs) in &recorded {
        let theirs: Vec<&str> = theirs.as_array().expect("lines").iter().filter_map(serde_json::Value::as_str).collect();
        let theirs: Vec<String> = theirs.iter().map(|line| line.replace("{BIN}", "DIR/bin")).collect();
        let all = without_locations(setup.with(patch));
        let ours: Vec<&String> = all.iter().filter(|line| theirs.contains(line)).collect();
        assert_eq!(ours, theirs.iter().collect::<Vec<_>>(), "{patch}: {all:#?}");
        assert!(!theirs.is_empty() || all.is_empty(), "{patch}: {all:#?}");
    }
}

/// Must hold: C14-3
#[test]
fn loopback_or_malformed_connect_address_is_rejected() {
    let setup = Setup::new();
    let reason = r#"didn't pass validation: must not contain "127.0.0.1", "0.0.0.0", "*", "::1", "localhost""#;
    assert_eq!(
        without_locations(setup.with("restapi: {connect_address: '127.0.0.1:8008'}")),
        [format!("restapi.connect_address 127.0.0.1:8008 {reason}")]
    );
    assert_eq!(
        without_locations(setup.with("postgresql: {connect_address: 'a:b'}")),
        ["postgresql.connect_address a:b didn't pass validation: contains a wrong value"]
    );
}

/// Must hold: C14-4
#[test]
fn port_in_use_is_rejected_unless_ignored() {
    let setup = Setup::new();
    let used = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let port = used.local_addr().expect("bound").port();
    let text = setup.text().replacen("listen: 127.0.0.1:1\n", &format!("listen: 127.0.0.1:{port}\n"), 1);
    assert_eq!(
        setup.findings(&text),
        [format!("DIR/q.yml:4:3: restapi.listen 127.0.0.1:{port} didn't pass validation: Port {port} is already in use.")]
    );
    assert!(validate(&setup.load(&text), ValidateOptions { ignore_listen_port: true }).is_empty());
}

#[test]
fn raft_specific_keys_are_validated() {
    let setup = Setup::new();
    let with = |more: &str| without_locations(setup.with(&format!("raft: {{self_addr: 'h:2222', partner_addrs: [], {more}}}")));
    let file = setup.path().join("q.yml").display().to_string();
    let good = format!("heartbeat_ms: 50, election_ms: '500', snapshot_entries: 1000, tls: {{cert: {file}, key: {file}, ca: {file}}}");
    let without = with("data_dir: /d");
    assert_eq!(with(&good), without, "valid keys add no findings");
    let mut wrong = with(&format!("heartbeat_ms: often, snapshot_entries: 1, tls: {{cert: 5, ca: {file}}}"));
    wrong.retain(|line| !without.contains(line));
    assert_eq!(
        wrong,
        [
            "raft.tls.cert 5 is not a string",
            "raft.heartbeat_ms often didn't pass validation: Wrong value",
            "raft.snapshot_entries 1 didn't pass validation: Wrong value",
        ]
    );
}

/// Must hold: C14-5
#[test]
fn nofailover_and_failover_priority_are_mutually_exclusive() {
    let setup = Setup::new();
    assert_eq!(
        without_locations(setup.with("tags: {nofailover: true, failover_priority: 1}")),
        ["tags  Multiple of ('nofailover', 'failover_priority') provided"]
    );
    assert_eq!(
        without_locations(setup.with("tags: {failover_priority: -1}")),
        ["tags.failover_priority -1 didn't pass validation: Wrong value"]
    );
}

#[test]
fn alternatives_report_only_least_severe_findings() {
    let setup = Setup::new();
    assert_eq!(
        without_locations(setup.with("bootstrap: {dcs: {}, initdb: [1]}")),
        ["bootstrap.initdb.0 1 is not a string", "bootstrap.initdb.0 1 is not a dictionary"]
    );
    assert_eq!(
        without_locations(setup.with("etcd3: {hosts: ['127.0.0.1:x']}")),
        ["etcd3.hosts.0 127.0.0.1:x didn't pass validation: contains a wrong value"]
    );
}

#[test]
fn lists_are_checked_item_by_item() {
    let setup = Setup::new();
    assert_eq!(without_locations(setup.with("postgresql: {pg_hba: []}")), ["postgresql.pg_hba [] is an empty list"]);
    assert_eq!(without_locations(setup.with("postgresql: {pg_hba: [a, 2]}")), ["postgresql.pg_hba.1 2 is not a string"]);
    assert_eq!(without_locations(setup.with("postgresql: {pg_hba: a}")), ["postgresql.pg_hba a is not a list"]);
}

#[test]
fn findings_redact_secrets() {
    let setup = Setup::new();
    let lines = setup.with("postgresql: {authentication: {superuser: {password: 4711}}}");
    assert_eq!(without_locations(lines), ["postgresql.authentication.superuser.password *** is not a string"]);
    for mistake in [
        "postgresql: {authentication: {superuser: 'password:geheim'}}",
        "postgresql: {authentication: {superuser: [{username: a, password: geheim}]}}",
        "restapi: {authentication: 'a:geheim'}",
        "etcd3: {hosts: ['https://a:geheim@h:x']}",
        "etcd3: {hosts: ['https://a:geheim#1@h:2379']}",
        "etcd3: {hosts: ['a:geheim@h']}",
    ] {
        let lines = setup.with(mistake);
        assert!(!lines.is_empty() && !lines.concat().contains("geheim"), "{mistake}: {lines:?}");
    }
}

#[test]
fn missing_programs_are_reported() {
    let setup = Setup::new();
    fs::remove_file(setup.path().join("bin/pg_ctl")).expect("the file exists");
    let findings = setup.findings(&setup.text());
    assert_eq!(findings, ["DIR/q.yml:12:3: postgresql.bin_dir  does not contain 'pg_ctl' in 'DIR/bin'"]);
    assert_eq!(
        without_locations(setup.with("postgresql: {bin_dir: /nonexistent}")),
        ["postgresql.bin_dir  Directory '/nonexistent' does not exist."]
    );
}

#[test]
fn data_directory_must_be_empty_or_match_version() {
    let setup = Setup::new();
    let data = setup.path().join("data");
    fs::create_dir_all(data.join("pg_wal")).expect("writable");
    let line = |reason: &str| [format!("DIR/q.yml:11:3: postgresql.data_dir DIR/data didn't pass validation: {reason}")];
    assert_eq!(setup.findings(&setup.text()), line("doesn't look like a valid data directory"));
    fs::write(data.join("PG_VERSION"), "14\n").expect("writable");
    assert_eq!(
        setup.findings(&setup.text()),
        line("data_dir directory postgresql version (14) doesn't match with 'postgres --version' output (15)")
    );
    fs::write(data.join("PG_VERSION"), "15\n").expect("writable");
    assert!(setup.findings(&setup.text()).is_empty());
    fs::remove_dir(data.join("pg_wal")).expect("empty");
    assert_eq!(setup.findings(&setup.text()), line("data dir for the cluster is not empty, but doesn't contain \"pg_wal\" directory"));
}

#[test]
fn rule_findings_do_not_hide_startup_errors() {
    let setup = Setup::new();
    let findings = setup.with(
        "{thread_pool_size: many, watchdog: {mode: required, driver: mine}, citus: {group: 0, database: x}, postgresql: {callbacks: {on_start: \"'open\"}}, \
         etcd3: {username: u}, log: {level: info, loggers: {a: loud}}}",
    );
    let expected = [
        "thread_pool_size many is not an integer",
        "log.level info didn't pass validation",
        "`citus` is not supported",
        "`postgresql.callbacks.on_start` is not a command",
        "watchdog is not supported on this platform",
        "`loud` is not a log level",
        "`etcd3.password`: it is required when `username` is set",
    ];
    assert_eq!(findings.len(), expected.len(), "{findings:#?}");
    for (finding, expected) in findings.iter().zip(expected) {
        assert!(finding.contains(expected), "{findings:#?}");
    }
}

#[test]
fn invalid_key_is_reported_only_once() {
    let setup = Setup::new();
    assert_eq!(without_locations(setup.with("name: [1]")), ["name [1] is not a string"]);
    assert_eq!(without_locations(setup.with("etcd3: {hosts: []}")), ["etcd3.hosts [] is an empty list"]);
    assert_eq!(without_locations(setup.with("postgresql: {parameters: 7}")), ["postgresql.parameters 7 is not a dictionary"]);
    let without = setup.text().replace("scope: demo\n", "");
    assert_eq!(setup.findings(&without), ["DIR/q.yml: scope  is not defined."]);
}

#[test]
fn startup_errors_are_reported_when_all_rules_pass() {
    let setup = Setup::new();
    let findings = setup.with("postgresql: {callbacks: {on_start: \"'open\"}}");
    assert!(findings[0].contains("`postgresql.callbacks.on_start` is not a command"), "{findings:?}");
    assert!(setup.with("watchdog: {mode: required}").is_empty());
}

#[test]
fn short_ttl_requires_low_ttl_setting() {
    let setup = Setup::new();
    assert_eq!(without_locations(setup.with("bootstrap: {dcs: {ttl: 6}}")), ["bootstrap.dcs.ttl 6 didn't pass validation: Wrong value"]);
    assert!(setup.with("bootstrap: {dcs: {ttl: 6, quorate: {low_ttl: true}}}").is_empty());
    assert!(setup.with("bootstrap: {dcs: {synchronous_mode: quorum}}").is_empty());
}

/// Must hold: C14-6
#[test]
fn printed_configuration_round_trips_with_sorted_keys() {
    let setup = Setup::new();
    let local = setup.load(&setup.text());
    let text = printed(&local);
    let again = setup.load(&text);
    assert_eq!(again.tree(), local.tree());
    let top_level_keys: Vec<&str> =
        text.lines().filter(|line| !line.starts_with([' ', '-'])).map(|line| line.split(':').next().expect("a key")).collect();
    assert_eq!(top_level_keys, ["etcd3", "name", "postgresql", "restapi", "scope"]);
}

#[test]
fn first_raft_node_validates_before_partners_start() {
    for (own, partner, findings) in
        [("127.0.1.1:1", "127.0.1.2:1", 0), ("127.0.0.1:1", "localhost:2", 0), ("127.0.0.1:1", "192.0.2.2:1", 1)]
    {
        let found = Setup::new().with(&format!("raft: {{self_addr: '{own}', partner_addrs: ['{own}', '{partner}']}}"));
        assert_eq!(found.len(), findings, "{found:?}");
    }
}

#[test]
fn missing_certificates_and_placeholders_are_reported() {
    let setup = Setup::new();
    for (more, expected) in [
        ("restapi: {certfile: /nonexistent}", Some("restapi.certfile /nonexistent cannot be read")),
        ("etcd3: {cacert: /nonexistent}", Some("etcd3.cacert /nonexistent cannot be read")),
        ("postgresql: {parameters: {ssl_key_file: /nonexistent}}", Some("ssl_key_file /nonexistent cannot be read")),
        ("postgresql: {authentication: {superuser: {sslrootcert: /nonexistent}}}", Some("sslrootcert /nonexistent cannot be read")),
        ("postgresql: {authentication: {superuser: {password: CHANGE-ME}}}", Some("superuser.password` is a placeholder")),
        ("restapi: {auth: 'admin:#FIXME'}", Some("`restapi.auth` is a placeholder")),
        ("postgresql: {parameters: {ssl_key_file: server.key}}", None),
        ("postgresql: {parameters: {ssl: off, ssl_key_file: /nonexistent}}", None),
        ("postgresql: {authentication: {superuser: {sslrootcert: system, password: exchange-me-7f3a}}}", None),
    ] {
        let findings = setup.with(more).join("\n");
        assert!(expected.map_or(findings.is_empty(), |text| findings.contains(text)), "{more}: {findings}");
    }
    let witness = "raft: {self_addr: '127.0.1.1:1', password: change-me, tls: {cert: /nonexistent, ca: /nonexistent}}";
    assert_eq!(setup.findings(witness).len(), 3);
    assert!(setup.load(witness).warnings()[0].contains("`raft.password` is a placeholder"));
}
