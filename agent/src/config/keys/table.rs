//! Every configuration key. The checked keys are in the order in which Patroni reports its findings.

use super::Presence::{AtMostOneOf, OneOf, Optional, OrEmpty, Required, Unchecked};
use super::Type::{Boolean, Integer, List, Mapping, Text};
use super::{Check, Key, OtherKeys, Presence, Rule, STANDARD_MIN_TTL, Type};

/// The settings of one database user: name, password and libpq's keywords for TLS and GSS.
pub(crate) const AUTHENTICATION_KEYS: [&str; 12] = [
    "username",
    "password",
    "sslmode",
    "sslcert",
    "sslkey",
    "sslpassword",
    "sslrootcert",
    "sslcrl",
    "sslcrldir",
    "gssencmode",
    "channel_binding",
    "sslnegotiation",
];

/// Keys that the engine applies according to the node's role.
pub(crate) const KEYS_BY_ROLE: [&str; 9] = [
    "parameters_primary",
    "parameters_replica",
    "parameters_standby_leader",
    "pg_hba_primary",
    "pg_hba_replica",
    "pg_hba_standby_leader",
    "pg_ident_primary",
    "pg_ident_replica",
    "pg_ident_standby_leader",
];

const MAX_PORT: Option<i64> = Some(65535);

/// Returns the rule for the whole file. `low_ttl` is whether the new cluster may use timings below the usual minimums.
pub(in crate::config) fn root(low_ttl: bool) -> Rule {
    let stack_size = Rule::Number { strictly: true, least: Some(65536), most: None, unit: Some("B"), aligned: Some(65536) };
    section([
        with_variables([
            keys(Required, "name scope", text()),
            keys(Optional, "thread_pool_size", integer(Some(5), None)),
            keys(Optional, "thread_stack_size", stack_size),
            unchecked("namespace site"),
        ]),
        keys(Optional, "log", log()),
        keys(Optional, "ctl", ctl()),
        keys(Required, "restapi", rest_api()),
        keys(Optional, "bootstrap", bootstrap(low_ttl)),
        keys(OneOf, "consul", consul()),
        keys(OneOf, "etcd etcd3", etcd()),
        keys(OneOf, "exhibitor", exhibitor()),
        keys(OneOf, "kubernetes", kubernetes()),
        keys(OneOf, "raft", raft()),
        keys(OneOf, "zookeeper", zookeeper()),
        keys(Optional, "citus", section([keys(Required, "database", text()), keys(Required, "group", integer(Some(0), None))])),
        keys(Required, "postgresql", postgresql(postgresql_settings())),
        keys(Optional, "watchdog", watchdog()),
        keys(Optional, "tags", tags()),
        keys(Unchecked, "quorate", quorate()),
        unchecked("ttl loop_wait retry_timeout standby_cluster"),
    ])
}

fn log() -> Rule {
    section([with_variables([
        keys(Optional, "type", word(&["plain", "json"])),
        keys(Optional, "level", word(&["DEBUG", "INFO", "WARN", "WARNING", "ERROR", "FATAL", "CRITICAL"])),
        keys(Optional, "traceback_level", Rule::Choice { words: &["DEBUG", "ERROR"], exactly: false }),
        keys(Optional, "format", Rule::Passes(None, Check::LogFormat)),
        keys(Optional, "dateformat", text()),
        keys(Optional, "static_fields", Rule::Is(Mapping)),
        keys(Optional, "max_queue_size", Rule::Is(Integer)),
        keys(Optional, "dir", text()),
        keys(Optional, "file_num file_size", Rule::Is(Integer)),
        keys(Optional, "mode", integer(Some(0), Some(511))),
        keys(Optional, "loggers", Rule::Is(Mapping)),
        keys(Optional, "deduplicate_heartbeat_logs", Rule::Is(Boolean)),
    ])])
}

fn ctl() -> Rule {
    section([
        with_variables([keys(Optional, "insecure", Rule::Is(Boolean)), keys(Optional, "cacert certfile keyfile keyfile_password", text())]),
        keys(Unchecked, "authentication", basic_authentication()),
        unchecked("auth"),
    ])
}

fn basic_authentication() -> Rule {
    section([with_variables([keys(Required, "username password", text())])])
}

fn rest_api() -> Rule {
    section([
        with_variables([
            keys(Optional, "thread_pool_size", integer(Some(5), None)),
            keys(Required, "listen", passes(Text, Check::Listen)),
            keys(Required, "connect_address", passes(Text, Check::ConnectAddress)),
        ]),
        keys(Optional, "authentication", basic_authentication()),
        with_variables([
            keys(Optional, "certfile keyfile keyfile_password cafile ciphers", text()),
            keys(Optional, "verify_client", word(&["none", "optional", "required"])),
            keys(Optional, "allowlist", texts()),
            keys(Optional, "allowlist_include_members", Rule::Is(Boolean)),
            keys(Optional, "http_extra_headers https_extra_headers", Rule::Is(Mapping)),
            keys(Optional, "request_queue_size", integer(Some(0), Some(4096))),
            keys(Optional, "handshake_timeout request_timeout", integer(Some(1), None)),
            keys(Optional, "server_tokens", Rule::Choice { words: &["minimal", "productonly", "original"], exactly: false }),
        ]),
        unchecked("auth"),
    ])
}

fn bootstrap(low_ttl: bool) -> Rule {
    let known = [
        keys(Required, "dcs", dynamic(low_ttl)),
        keys(Optional, "initdb", each(Rule::Either(vec![text(), Rule::Is(Mapping)]))),
        keys(Optional, "method", text()),
        unchecked("pg_hba pg_ident post_bootstrap post_init users"),
    ];
    Rule::Section(known.concat(), OtherKeys::Methods)
}

/// Returns the rule for the dynamic configuration.
pub(in crate::config) fn dynamic(low_ttl: bool) -> Rule {
    let standby_cluster = section([
        keys(OneOf, "host", text()),
        keys(OneOf, "port", integer(None, MAX_PORT)),
        keys(OneOf, "restore_command", text()),
        keys(Optional, "primary_slot_name", text()),
        keys(Optional, "create_replica_methods", texts()),
        keys(Optional, "archive_cleanup_command recovery_min_apply_delay", text()),
    ]);
    let (min_ttl, min_retry_timeout) = if low_ttl { (5, 1) } else { (STANDARD_MIN_TTL.into(), 3) };
    section([
        keys(Optional, "ttl", number(min_ttl, None)),
        keys(Optional, "loop_wait", number(1, None)),
        keys(Optional, "retry_timeout", number(min_retry_timeout, None)),
        keys(Optional, "maximum_lag_on_failover", number(0, None)),
        keys(Optional, "maximum_lag_on_syncnode", number(-1, None)),
        keys(Optional, "member_slots_ttl", Rule::Number { strictly: false, least: Some(0), most: None, unit: Some("s"), aligned: None }),
        keys(Optional, "postgresql", dynamic_postgresql()),
        keys(Optional, "primary_start_timeout primary_stop_timeout primary_race_backoff", number(0, None)),
        keys(Optional, "manage_synchronized_standby_slots", Rule::Is(Boolean)),
        keys(Optional, "standby_cluster", standby_cluster),
        keys(Optional, "synchronous_mode", Rule::Passes(None, Check::SynchronousMode)),
        keys(Optional, "synchronous_mode_strict", Rule::Is(Boolean)),
        keys(Optional, "synchronous_node_count", number(1, None)),
        keys(Unchecked, "quorate", quorate()),
        unchecked("max_timelines_history check_timeline master_start_timeout master_stop_timeout failsafe_mode pause"),
        unchecked("slots permanent_slots permanent_replication_slots ignore_slots"),
    ])
}

/// The section has the keys of a node's `postgresql` section, but other checks.
fn dynamic_postgresql() -> Rule {
    let parameters = [
        keys(Optional, "max_connections", number(1, Some(262_143))),
        keys(Optional, "max_locks_per_transaction", number(10, Some(2_147_483_647))),
        keys(Optional, "max_prepared_transactions max_replication_slots max_wal_senders max_worker_processes", number(0, Some(262_143))),
    ];
    let mut settings = [
        keys(Optional, "parameters", Rule::Section(parameters.concat(), OtherKeys::Free)),
        keys(Optional, "use_pg_rewind", Rule::Is(Boolean)),
        keys(Optional, "pg_hba pg_ident pg_hosts", texts()),
        keys(Optional, "pg_ctl_timeout", number(0, None)),
        keys(Optional, "use_slots", Rule::Is(Boolean)),
    ]
    .concat();
    for key in postgresql_settings() {
        if settings.iter().all(|checked| checked.name != key.name) {
            settings.push(Key { presence: Unchecked, ..key });
        }
    }
    postgresql(settings)
}

fn postgresql(settings: Vec<Key>) -> Rule {
    let by_role = KEYS_BY_ROLE.into_iter().flat_map(unchecked).collect();
    Rule::Section([settings, unchecked("basebackup rewind"), by_role].concat(), OtherKeys::Methods)
}

/// Whether the key `name` of `postgresql` is a plain setting. It is not if it holds the options of a command, or depends on the role.
pub(in crate::config) fn is_postgresql_setting(name: &str) -> bool {
    postgresql_settings().iter().any(|key| key.name == name)
}

fn postgresql_settings() -> Vec<Key> {
    let tls = AUTHENTICATION_KEYS[2..].iter().copied().flat_map(unchecked).collect();
    let user = section([with_variables([keys(Required, "username", text()), keys(Optional, "password", text()), tls])]);
    let programs = "pg_ctl initdb pg_controldata pg_basebackup postgres pg_isready pg_rewind";
    [
        with_variables([
            keys(Required, "listen", passes(Text, Check::ListenOnSeveral)),
            keys(Required, "connect_address", passes(Text, Check::ConnectAddress)),
            keys(Optional, "proxy_address", passes(Text, Check::ConnectAddress)),
        ]),
        keys(Required, "authentication", section([keys(Required, "replication superuser", user.clone()), keys(Optional, "rewind", user)])),
        with_variables([keys(Required, "data_dir", passes(Text, Check::DataDir))]),
        keys(
            Optional,
            "bin_name",
            section([with_variables([keys(Optional, programs, passes(Text, Check::Program))]), unchecked("pg_waldump")]),
        ),
        with_variables([keys(OrEmpty, "bin_dir", Rule::BinDirectory), unchecked("config_dir pgpass")]),
        keys(Optional, "parameters", Rule::Section(keys(Optional, "unix_socket_directories", text()), OtherKeys::Free)),
        keys(Optional, "pg_hba pg_ident pg_hosts", texts()),
        keys(Optional, "pg_ctl_timeout", number(0, None)),
        keys(Optional, "use_pg_rewind", Rule::Is(Boolean)),
        keys(Unchecked, "callbacks", section([unchecked("on_start on_stop on_restart on_reload on_role_change")])),
        unchecked("config_base_name database krbsrvname use_unix_socket use_unix_socket_repl custom_conf recovery_conf use_slots"),
        unchecked("remove_data_directory_on_rewind_failure remove_data_directory_on_diverged_timelines"),
        unchecked("create_replica_methods create_replica_method pre_promote before_stop"),
        unchecked("replication superuser pg_rewind name scope retry_timeout citus"),
    ]
    .concat()
}

fn watchdog() -> Rule {
    section([
        keys(Optional, "mode", Rule::Passes(None, Check::WatchdogMode)),
        keys(Optional, "device", text()),
        keys(Optional, "safety_margin", integer(Some(-1), None)),
        unchecked("driver"),
    ])
}

fn tags() -> Rule {
    let known = [
        keys(AtMostOneOf, "nofailover", Rule::Is(Boolean)),
        keys(AtMostOneOf, "failover_priority", integer(Some(0), None)),
        keys(Optional, "clonefrom noloadbalance", Rule::Is(Boolean)),
        keys(Optional, "replicatefrom", text()),
        keys(AtMostOneOf, "nosync", Rule::Is(Boolean)),
        keys(AtMostOneOf, "sync_priority", integer(Some(0), None)),
        keys(Optional, "nostream", Rule::Is(Boolean)),
    ];
    Rule::Section(known.concat(), OtherKeys::Free)
}

fn quorate() -> Rule {
    let repository = section([
        unchecked("repository region endpoint ca_file access_key_id secret_access_key session_token encryption_key stanza"),
        unchecked("config_file include include_path options recreate"),
    ]);
    let recovery = section([
        unchecked("method precondition target_time target_timeline dcs pg_hba reuse_repository"),
        keys(Unchecked, "source", repository.clone()),
    ]);
    section([
        unchecked("low_ttl lease_guard keep_divergent_wal hang_timeout max_crashes failover_on_full_disk sync_second_site"),
        unchecked("drain_timeout hold_timeout archive_keep_size last_backup_lsn reinit_on_missing_wal secret_files relative_paths"),
        unchecked("bin_dirs upgrade_hook restore_method raft_names backup_command backup_schedule backup_timeout strict"),
        unchecked("member_file reserve_file restart_timeout include stopped"),
        unchecked("backup_full_schedule backup_rehearsal_schedule backup_retention_days backup_processes"),
        keys(Unchecked, "backup", repository),
        keys(Unchecked, "bootstrap_superuser", section([unchecked("username password")])),
        keys(Unchecked, "recovery", recovery),
        keys(Unchecked, "router", section([unchecked("include console databases replica_databases max_replica_lag")])),
    ])
}

fn consul() -> Rule {
    section([
        keys(OneOf, "host", passes(Text, Check::ConsulHost)),
        keys(OneOf, "url", text()),
        keys(Optional, "port", integer(Some(1), MAX_PORT)),
        keys(Optional, "scheme token", text()),
        keys(Optional, "verify", Rule::Is(Boolean)),
        keys(Optional, "cacert cert key dc", text()),
        keys(Optional, "checks", texts()),
        keys(Optional, "register_service", Rule::Is(Boolean)),
        keys(Optional, "service_tags", texts()),
        keys(Optional, "service_check_interval service_check_tls_server_name", text()),
        keys(Optional, "consistency", word(&["default", "consistent", "stale"])),
    ])
}

fn etcd() -> Rule {
    section([
        keys(OneOf, "host", Rule::Passes(None, Check::Reachable)),
        keys(OneOf, "hosts", reachable_hosts()),
        keys(OneOf, "srv srv_suffix url proxy", text()),
        keys(Optional, "protocol username password cacert cert key", text()),
        unchecked("port use_proxies discovery_srv srv_domain version_prefix"),
    ])
}

fn exhibitor() -> Rule {
    section([
        keys(Required, "hosts", texts()),
        keys(Required, "port", integer(Some(1), MAX_PORT)),
        keys(Optional, "poll_interval", integer(Some(1), None)),
        unchecked("use_ssl cacert cert key key_password verify set_acls auth_data"),
    ])
}

fn kubernetes() -> Rule {
    let port = section([keys(Required, "name", text()), keys(Required, "port", integer(Some(1), MAX_PORT))]);
    section([
        keys(Required, "labels", Rule::Is(Mapping)),
        keys(Optional, "bypass_api_service", Rule::Is(Boolean)),
        keys(Optional, "namespace scope_label role_label leader_label_value follower_label_value", text()),
        keys(Optional, "standby_leader_label_value tmp_role_label", text()),
        keys(Optional, "use_endpoints", Rule::Is(Boolean)),
        keys(Optional, "pod_ip", Rule::Either(vec![Rule::Passes(None, Check::Ipv4), Rule::Passes(None, Check::Ipv6)])),
        keys(Optional, "ports", each(port)),
        keys(Optional, "cacert", text()),
        keys(Optional, "retriable_http_codes", Rule::Either(vec![Rule::Is(Integer), each(Rule::Is(Integer))])),
        keys(Optional, "bootstrap_labels", Rule::Is(Mapping)),
        unchecked("context"),
    ])
}

fn raft() -> Rule {
    section([
        with_variables([
            keys(Required, "self_addr", passes(Text, Check::ConnectAddress)),
            keys(Optional, "bind_addr", passes(Text, Check::Listen)),
            keys(Required, "partner_addrs", passes(List, Check::ResolvableList)),
            keys(Optional, "data_dir password", text()),
            unchecked("append_entries_period min_timeout max_timeout connection_timeout connection_retry_time leader_fallback_timeout"),
        ]),
        keys(Optional, "tls", section([keys(Required, "cert", text()), keys(Optional, "key", text()), keys(Required, "ca", text())])),
        keys(Optional, "heartbeat_ms", number(10, None)),
        keys(Optional, "election_ms", number(50, None)),
        keys(Optional, "snapshot_entries", number(100, None)),
    ])
}

fn zookeeper() -> Rule {
    section([
        keys(Required, "hosts", reachable_hosts()),
        keys(Optional, "use_ssl", Rule::Is(Boolean)),
        keys(Optional, "cacert cert key key_password", text()),
        keys(Optional, "verify", Rule::Is(Boolean)),
        keys(Optional, "set_acls auth_data", Rule::Is(Mapping)),
        keys(Unchecked, "exhibitor", section([unchecked("hosts port poll_interval")])),
    ])
}

/// Returns a key for each of the space-separated `names`.
fn keys(presence: Presence, names: &'static str, rule: Rule) -> Vec<Key> {
    names.split(' ').map(|name| Key { name, presence, rule: rule.clone(), has_variable: false }).collect()
}

fn unchecked(names: &'static str) -> Vec<Key> {
    keys(Unchecked, names, Rule::Anything)
}

fn with_variables<const N: usize>(parts: [Vec<Key>; N]) -> Vec<Key> {
    parts.into_iter().flatten().map(|key| Key { has_variable: true, ..key }).collect()
}

fn section<const N: usize>(parts: [Vec<Key>; N]) -> Rule {
    Rule::Section(parts.concat(), OtherKeys::Unknown)
}

fn each(rule: Rule) -> Rule {
    Rule::Each(Box::new(rule))
}

fn text() -> Rule {
    Rule::Is(Text)
}

fn texts() -> Rule {
    each(text())
}

/// Returns a rule for a YAML integer within bounds.
fn integer(least: Option<i64>, most: Option<i64>) -> Rule {
    Rule::Number { strictly: true, least, most, unit: None, aligned: None }
}

/// Returns a rule for a number within bounds, which may also be written as a string.
fn number(least: i64, most: Option<i64>) -> Rule {
    Rule::Number { strictly: false, least: Some(least), most, unit: None, aligned: None }
}

fn word(words: &'static [&'static str]) -> Rule {
    Rule::Choice { words, exactly: true }
}

fn passes(expected: Type, check: Check) -> Rule {
    Rule::Passes(Some(expected), check)
}

fn reachable_hosts() -> Rule {
    Rule::Either(vec![passes(Text, Check::ReachableList), each(Rule::Passes(None, Check::Reachable))])
}
