use std::time::Duration;

use dcs_core::Timing;
use dcs_core::registry::StoreConfig;
use ha_engine::settings::{SettingsSource as _, SyncMode};
use serde_json::json;

use super::*;
use crate::config::{AgentSettings, LocalConfig};

fn node() -> NodeBuilder {
    let node = LocalConfig::builder("demo", "a").postgres("10.0.0.1:5433", "/nonexistent/data").rest_api("10.0.0.1:8008");
    node.superuser("postgres", "it's: {secret}").replication_user("replicator", "other")
}

#[test]
fn store_builders_set_only_known_options() {
    let tls = Tls::trusting("/ca.pem").identity("/cert.pem", "/key.pem");
    let stores: [StoreConfig; 5] = [
        Etcd::new(["a:2379", "b:2379"]).credentials("u", "p").tls(&tls).namespace("/prod").into(),
        Consul::new("a:8501").token("t").tls(&tls).into(),
        ZooKeeper::new(["a:2281"]).tls(&tls).into(),
        Kubernetes::new([("app", "db")]).endpoints("10.0.0.1").namespace("prod").into(),
        Raft::new(["a:2222", "b:2222"]).node("a:2222", "/raft").password("p").tls(&tls).into(),
    ];
    let registry = crate::builtin_stores();
    for store in stores {
        let Ok(factory) = registry.factory(&store.section) else { continue };
        assert!(store.options.keys().all(|key| factory.options().unwrap().contains(&key.as_str())), "{store:?}");
        let read = node().store(store.clone()).build().unwrap().store().unwrap();
        assert_eq!((read.section, read.options, read.namespace), (&*store.section, store.options, store.namespace));
    }
}

#[cfg(feature = "etcd")]
#[test]
fn builder_values_reach_effective_settings() {
    let node = node().store(Consul::new("a")).store(Etcd::new(["a"])).replication(Replication::Quorum).site("east").tag("nofailover", true);
    let node = node.timing(Timing::from_ttl(Duration::from_secs(9))).parameter("max_connections", 77).parameter("work_mem", "8MB");
    let local = node.pgpass("/nonexistent/pgpass").build().unwrap();
    assert_eq!((local.store().unwrap().section, &local.tree()["postgresql"]["parameters"]), ("etcd3", &json!({"work_mem": "8MB"})));
    let source = AgentSettings::new(local).unwrap();
    let settings = source.effective(&source.initial_dynamic()).unwrap();
    assert_eq!((settings.global.synchronous_mode, settings.global.ttl.as_secs()), (SyncMode::Quorum, 9));
    assert_eq!(settings.global.document["postgresql"]["parameters"]["max_connections"], 77);
    assert!(settings.tags.nofailover() && settings.postgresql.use_pg_rewind);
    assert_eq!((settings.api_url.as_str(), source.site().as_deref()), ("http://10.0.0.1:8008/patroni", Some("east")));
}

#[cfg(feature = "etcd")]
#[test]
fn build_error_names_invalid_setting() {
    for (node, expected) in [
        (LocalConfig::builder("demo", "a").rest_api("a:8008"), "postgresql"),
        (node().rest_api("a:http"), "a:http"),
        (node().rest_tls(&Tls::trusting("/ca.pem")), "restapi.certfile"),
        (node().parameter("max_connections", "many"), "max_connections"),
        (node().store(Etcd::new(["a:x"])), "etcd3.hosts"),
        (node().store(Etcd::new(["a"]).option("passwd", "x")), "did you mean `password`?"),
    ] {
        let error = node.build().expect_err(expected).to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn build_applies_validate_config_rules() {
    let without_users = || LocalConfig::builder("demo", "a").postgres("10.0.0.1:5432", "/nonexistent/data").rest_api("10.0.0.1:8008");
    for (node, expected) in [
        (without_users(), "postgresql.authentication"),
        (without_users().superuser("postgres", "x"), "postgresql.authentication.replication"),
        (without_users().replication_user("replicator", "x"), "postgresql.authentication.superuser"),
        (node().postgres("0.0.0.0:5432", "/nonexistent/data"), "postgresql.connect_address"),
        (node().postgres("*:5432", "/nonexistent/data"), "postgresql.connect_address"),
        (node().rest_api("0.0.0.0:8008"), "restapi.connect_address"),
        (node().rest_api("[::]:8008"), "restapi.connect_address"),
        (node().superuser("postgres", "changeme"), "is a placeholder"),
        (node().tag("nofailover", true).tag("failover_priority", 1), "Multiple of"),
    ] {
        let error = node.build().expect_err(expected).to_string();
        assert!(error.contains(expected), "{error}");
    }
    node().postgres("127.0.0.1:5432", "/nonexistent/data").rest_api("localhost:8008").build().expect("a cluster on one machine works");
}

#[test]
fn listen_address_can_differ_from_connect_address() {
    let local = node().postgres_listen("0.0.0.0:5432").rest_listen("[::]:8008").rest_api("10.0.0.2:8008").build().unwrap();
    let addresses = |section: &str| json!([local.tree()[section]["listen"], local.tree()[section]["connect_address"]]);
    assert_eq!(addresses("postgresql"), json!(["0.0.0.0:5432", "10.0.0.1:5433"]));
    assert_eq!(addresses("restapi"), json!(["[::]:8008", "10.0.0.2:8008"]));
    assert_eq!(node().build().unwrap().tree()["postgresql"]["listen"], "10.0.0.1:5433");
    let Err(crate::config::ConfigError::Key(error)) = node().rest_api("0.0.0.0:8008").build() else { panic!("expected a key error") };
    assert_eq!(error.key, "restapi.connect_address");
}
