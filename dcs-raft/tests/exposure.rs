//! Tests the warning about a listener without authentication. This is a separate test binary because it captures the global log.

use std::sync::Arc;

use dcs_core::BootClock;
use dcs_raft::{Config, Node};
use serde_json::json;

#[tokio::test]
async fn only_unauthenticated_non_loopback_listener_logs_warning() {
    let log = tempfile::NamedTempFile::new().unwrap();
    tracing_subscriber::fmt().with_env_filter("warn").with_writer(Arc::new(log.reopen().unwrap())).init();
    let warnings = || std::fs::read_to_string(log.path()).unwrap().matches("WITHOUT AUTHENTICATION").count();
    let directory = tempfile::tempdir().unwrap();
    let config = |name: &str, bind: &str, password: Option<&str>| {
        let section = json!({"self_addr": "127.0.0.1:1", "bind_addr": bind, "password": password, "data_dir": directory.path().join(name)});
        Config::from_section(section.as_object().unwrap()).unwrap()
    };
    let start = async |config| Node::start(config, Arc::new(BootClock)).await.unwrap();

    start(config("local", "127.0.0.1:0", None)).await.stop().await;
    let protected = start(config("protected", "0.0.0.0:0", Some("secret"))).await;
    assert_eq!(warnings(), 0);

    protected.reload(&config("protected", "0.0.0.0:0", None)).await.unwrap();
    protected.stop().await;
    assert_eq!(warnings(), 1, "a reload that removes the password");

    start(config("open", "0.0.0.0:0", None)).await.stop().await;
    assert_eq!(warnings(), 2);
}
