//! Maps Rust modules to component (logger) names, which operators configure in `log.loggers` and see as `%(name)s`.

/// Returns the component of a record's `target`, which is a module path or an explicit component name.
pub(super) fn component(target: &str) -> String {
    if target == "patroni" || target.starts_with("patroni.") {
        return target.to_owned();
    }
    let mut parts = target.split("::");
    let package = parts.next().unwrap_or_default();
    let module = parts.next().unwrap_or_default();
    let inner = parts.next().unwrap_or_default();
    let name = match (package, module) {
        ("ha_engine", "postgres") => postgres_component(inner, parts.next().unwrap_or_default()),
        ("ha_engine", "watchdog") => "patroni.watchdog.base",
        ("ha_engine", "driver") if inner == "watchdog" => "patroni.watchdog.base",
        ("ha_engine", _) => "patroni.ha",
        ("dcs_core", _) => "patroni.dcs",
        ("dcs_etcd", "v2") => "patroni.dcs.etcd",
        ("dcs_etcd", _) => "patroni.dcs.etcd3",
        ("dcs_consul", _) => "patroni.dcs.consul",
        ("dcs_kubernetes", _) => "patroni.dcs.kubernetes",
        ("dcs_raft", _) => "patroni.dcs.raft",
        ("dcs_zookeeper", _) => "patroni.dcs.zookeeper",
        ("agent", "node") if inner == "rest" => "patroni.api",
        ("agent", "config") if inner != "stores" => "patroni.config",
        ("agent", "router") => "patroni.router",
        ("agent", "ctl" | "control") => "patroni.ctl",
        ("agent", "telemetry") => "patroni.log",
        ("agent", "client") if inner == "peers" => "patroni.request",
        ("agent", "node") if inner == "supervise" => "patroni.daemon",
        ("agent" | "quorate" | "quoratectl", _) => "patroni.__main__",
        ("hyper" | "hyper_util" | "reqwest", _) => "urllib3",
        _ => return target.replace("::", "."),
    };
    name.to_owned()
}

/// Returns the component of `ha_engine::postgres::{group}::{module}`.
fn postgres_component(group: &str, module: &str) -> &'static str {
    match (group, module) {
        ("provision", "bootstrap" | "clone" | "restored") => "patroni.postgresql.bootstrap",
        ("process", "callbacks") => "patroni.postgresql.callback_executor",
        ("process", "processes" | "runner") => "patroni.postgresql.cancellable",
        // `report` logs the findings of pure functions, under the name of `gucs` if they concern a value.
        ("config", "files" | "report") | ("server", "write_config" | "apply_settings") => "patroni.postgresql.config",
        ("client", "connection" | "walsender" | "tls") => "patroni.postgresql.connection",
        ("process", "postmaster") => "patroni.postgresql.postmaster",
        ("timeline", "divergence" | "rewind") | ("process", "archive_commands") | ("archive", "stopped") | ("server", "single_user") => {
            "patroni.postgresql.rewind"
        }
        ("replication", "logical_slots" | "slot_wal" | "slots") => "patroni.postgresql.slots",
        ("replication", "synchronous") => "patroni.postgresql.sync",
        ("config", "gucs") => "patroni.postgresql.validator",
        _ => "patroni.postgresql",
    }
}

/// Whether `component` belongs to the HA loop, whose routine log lines are reduced on idle cycles.
pub(super) fn is_engine(component: &str) -> bool {
    component == "patroni.ha" || component.starts_with("patroni.postgresql")
}

/// Whether `component` belongs to Quorate. Libraries log only warnings and errors unless they are listed in `log.loggers`.
pub(super) fn is_ours(component: &str) -> bool {
    component == "patroni" || component.starts_with("patroni.")
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;

    #[test]
    fn modules_map_to_patroni_logger_names() {
        for (target, name) in [
            ("ha_engine::driver::act", "patroni.ha"),
            ("ha_engine::driver::watchdog", "patroni.watchdog.base"),
            ("ha_engine::postgres::timeline::rewind", "patroni.postgresql.rewind"),
            ("ha_engine::postgres::timeline::divergence", "patroni.postgresql.rewind"),
            ("ha_engine::postgres::replication::logical_slots", "patroni.postgresql.slots"),
            ("ha_engine::postgres::config::report", "patroni.postgresql.config"),
            ("ha_engine::postgres::config::gucs", "patroni.postgresql.validator"),
            ("ha_engine::postgres", "patroni.postgresql"),
            ("dcs_etcd::client", "patroni.dcs.etcd3"),
            ("dcs_etcd::v2::store", "patroni.dcs.etcd"),
            ("agent::node::rest::server", "patroni.api"),
            ("quorate", "patroni.__main__"),
            ("patroni.quorum", "patroni.quorum"),
            ("reqwest::connect", "urllib3"),
            ("tokio_postgres::connection", "tokio_postgres.connection"),
        ] {
            assert_eq!(component(target), name);
        }
        assert!(is_ours("patroni.api") && !is_ours("urllib3"));
    }

    /// Returns the module path and the text of every source file of `package`.
    fn sources(package: &str) -> Vec<(String, String)> {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(package).join("src");
        let (mut folders, mut found) = (vec![root.clone()], Vec::new());
        while let Some(folder) = folders.pop() {
            for path in fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
                if path.is_dir() {
                    folders.push(path);
                } else if let Some(module) = path.strip_prefix(&root).unwrap().to_str().unwrap().strip_suffix(".rs") {
                    let target = format!("{}::{}", package.replace('-', "_"), module.trim_end_matches("/mod").replace('/', "::"));
                    found.push((target, fs::read_to_string(&path).unwrap()));
                }
            }
        }
        found
    }

    /// Operators configure these names in `log.loggers`. Each function identifies the module that defines it, even if the module is moved.
    #[test]
    fn moving_code_does_not_change_its_logger() {
        let sources = [sources("ha-engine"), sources("agent")].concat();
        for (logger, functions) in [
            ("patroni.__main__", "apply_log_settings reload_secrets reloading builtin_stores"),
            ("patroni.api", "set_live networks set_tls server_header evict failsafe_off_reply code_of past_tense_title until_done move_to"),
            ("patroni.api", "server_tls"),
            ("patroni.config", "log_warnings_about record_accepted"),
            ("patroni.ctl", "parse_object request_pause choose_group find_cluster"),
            ("patroni.daemon", "follow_reload"),
            ("patroni.ha", "act with_watchdog"),
            ("patroni.postgresql", "peek note_copy rename_directory current_recovery write_service_file retire close_connections"),
            (
                "patroni.postgresql",
                "read_remote_header mark_responsive_server_running kill_orphaned_backends call_pre_promote write_history_placeholders",
            ),
            ("patroni.postgresql", "start_unless_stopped query_server_status stop_server write_small_record"),
            ("patroni.postgresql.bootstrap", "run_initdb copy_from"),
            ("patroni.postgresql.cancellable", "terminate"),
            ("patroni.postgresql.config", "binary keep_original_conf emit plan_without_comparison"),
            ("patroni.postgresql.connection", "is_connection_problem"),
            ("patroni.postgresql.postmaster", "left_on"),
            ("patroni.postgresql.rewind", "running_position configured_value rewind_to recover_in_single_user_mode"),
            ("patroni.postgresql.slots", "advance_in drop_slot"),
            ("patroni.postgresql.sync", "query_synchronous_status"),
            ("patroni.request", "request_failsafe_ack"),
            ("patroni.watchdog.base", "plan_of"),
        ] {
            for function in functions.split_whitespace() {
                let definition = format!("fn {function}(");
                let modules: Vec<_> = sources.iter().filter(|(_, text)| text.contains(&definition)).map(|(module, _)| module).collect();
                let [module] = modules[..] else { panic!("`{function}` must be defined once, and is defined in {modules:?}") };
                assert_eq!(component(module), logger, "`{function}` in {module}");
            }
        }
    }
}
