use std::time::Duration;

use dcs_core::BootClock;
use dcs_core::keys::ClusterPath;

use super::*;
use crate::config::{Environment, LocalConfig};

const TIMING: Timing = Timing { ttl: Duration::from_secs(30), loop_wait: Duration::from_secs(10), retry_timeout: Duration::from_secs(10) };

/// Returns the store settings of a minimal configuration that contains `sections`.
fn settings(sections: &str) -> StoreSettings {
    let text = format!("{{scope: demo, name: n1, {sections}}}");
    let environment = Environment::read([("PATRONI_CONFIGURATION", text.as_str())]);
    LocalConfig::load(None, environment).expect("YAML").store().expect("a store section")
}

/// For each store: the section name, minimal valid options, and invalid options.
const SECTIONS: &[(&str, &str, &str)] = &[
    ("consul", "host: 'h:8500'", "scheme: ftp"),
    ("etcd", "host: h", "host: 'h:x'"),
    ("etcd3", "host: h", "host: 'h:x'"),
    ("exhibitor", "hosts: [h], port: 8181", "hosts: [h], port: x"),
    ("kubernetes", "labels: {a: b}", "labels: b"),
    ("raft", "partner_addrs: ['h:2222']", "partner_addrs: h"),
    ("zookeeper", "hosts: 'h:2181'", "hosts: 'h:x'"),
];

#[test]
fn test_table_covers_every_builtin_store() {
    let mut tested: Vec<&str> = SECTIONS.iter().map(|(section, _, _)| *section).collect();
    tested.sort_unstable();
    assert_eq!(builtin_stores().sections(), tested);
}

/// The configured hosts do not exist, so opening must succeed without contacting them.
#[tokio::test]
async fn every_store_opens_offline_for_agent_and_quoratectl() {
    for (section, options, _) in SECTIONS {
        let settings = settings(&format!("{section}: {{{options}}}"));
        check(&settings).expect("usable");
        let clock: Arc<dyn Clock> = Arc::new(BootClock);
        let mut opened = open(&settings, TIMING, Arc::clone(&clock)).await.expect("open");
        assert_eq!(opened.dcs.store_name(), *section);
        opened.access.follow(&settings).await.expect("nothing changed");
        open_for(Purpose::Tool, &settings, Some(0), TIMING, clock).await.expect("open");
    }
}

#[tokio::test]
async fn invalid_option_error_names_store_section() {
    for (section, usable, unusable) in SECTIONS {
        let usable = settings(&format!("{section}: {{{usable}}}"));
        let unusable = settings(&format!("{section}: {{{unusable}}}"));
        let error = check(&unusable).expect_err("unusable").to_string();
        assert!(error.contains(&format!("`{section}.")), "{error}");
        let mut opened = open(&usable, TIMING, Arc::new(BootClock)).await.expect("open");
        let refused = opened.access.follow(&unusable).await.expect_err("unusable").to_string();
        assert_eq!(refused, error, "a reload reports the same error as startup");
    }
}

#[tokio::test]
async fn reload_rejects_different_store() {
    let mut opened = open(&settings("etcd3: {host: h}"), TIMING, Arc::new(BootClock)).await.expect("open");
    let error = opened.access.follow(&settings("raft: {partner_addrs: ['h:1']}")).await.expect_err("another store").to_string();
    assert!(error.contains("`etcd3` stays in use until the agent is restarted"), "{error}");
}

/// Otherwise the new servers' passwords would be sent to the current servers.
#[tokio::test]
async fn reload_rejects_settings_for_different_servers() {
    for (section, before, after, is_applied) in [
        ("etcd3", "hosts: [a, b]", "hosts: [b, c], username: u, password: p", true),
        ("etcd3", "hosts: [a, b]", "hosts: [c, d], username: u, password: p", false),
        ("etcd3", "srv: example.com", "srv: example.com, username: u, password: p", true),
        ("etcd", "host: a", "host: a, protocol: https", false),
        ("consul", "host: a", "host: 'a:8500', token: t", true),
        ("consul", "host: a", "host: b, token: t", false),
        ("consul", "host: a", "host: a, dc: north, token: t", false),
        ("zookeeper", "hosts: [a, b]", "hosts: [b, c], auth_data: {digest: 'u:p'}", true),
        ("zookeeper", "hosts: [a]", "hosts: [a], use_ssl: true", false),
        ("exhibitor", "hosts: [a], port: 1", "hosts: [b], port: 1", false),
        ("kubernetes", "labels: {a: b}", "labels: {a: b}, context: another", false),
    ] {
        let mut opened = open(&settings(&format!("{section}: {{{before}}}")), TIMING, Arc::new(BootClock)).await.expect("open");
        match opened.access.follow(&settings(&format!("{section}: {{{after}}}"))).await {
            Ok(()) => assert!(is_applied, "{section}: {after}"),
            Err(error) => assert!(!is_applied && error.problem.contains("changed; restart to use them"), "{section}: {after}: {error}"),
        }
    }
}

#[tokio::test]
async fn reload_accepts_servers_replaced_one_by_one() {
    let mut opened = open(&settings("etcd3: {hosts: [a, b]}"), TIMING, Arc::new(BootClock)).await.expect("open");
    for hosts in ["b, c", "c, d"] {
        opened.access.follow(&settings(&format!("etcd3: {{hosts: [{hosts}]}}"))).await.expect("one host is unchanged");
    }
}

/// Must hold: C2-1, C2-2
#[test]
fn key_prefix_is_namespace_and_scope() {
    for (namespace, prefix) in [("namespace: /db/,", "/db/demo/"), ("", "/service/demo/")] {
        let settings = settings(&format!("{namespace} etcd3: {{host: h}}"));
        let path = ClusterPath::new(settings.namespace.as_deref(), &settings.scope);
        assert_eq!(path.prefix(), prefix);
    }
}

#[tokio::test]
async fn host_supplied_store_replaces_configured_stores() {
    let text = "{scope: demo, name: n1, etcd3: {host: h}, raft: {partner_addrs: ['h:1']}}";
    let local = LocalConfig::load(None, Environment::read([("PATRONI_CONFIGURATION", text)])).expect("YAML");
    let dcs = dcs_core::memory::Server::new(Arc::new(BootClock)).dcs(ClusterPath::new(None, "demo"), "n1".into(), TIMING);
    let settings = crate::Agent::builder(local).dcs(dcs).registry(builtin_stores()).config().store().expect("a store");
    assert!(settings.ignored.is_empty());
    let mut opened = open(&settings, TIMING, Arc::new(BootClock)).await.expect("open");
    assert_eq!(opened.dcs.store_name(), "memory");
    opened.access.follow(&settings).await.expect("nothing changed");
}

#[test]
fn misspelled_option_fails_in_code_but_warns_in_file() {
    let file = Environment::read([("PATRONI_CONFIGURATION", "{scope: demo, name: n1, etcd3: {host: h, protocl: https}}")]);
    let local = LocalConfig::load(None, file).expect("YAML");
    check(&local.store().expect("a store")).expect("Patroni accepts this file");
    assert!(local.warnings()[0].contains("did you mean `protocol`?"), "{:?}", local.warnings());
    let refusal = check(&local.with_setting(&["etcd3", "passwd"], "x").store().expect("a store")).expect_err("a typo");
    assert!(refusal.problem.contains("did you mean `password`?"), "{refusal}");
}
