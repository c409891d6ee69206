//! Helpers that set up clusters on a real API server for this crate's tests.

#![allow(dead_code, unreachable_pub, reason = "each test program uses its own part")]

pub mod fault_proxy;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use dcs_core::{BoxError, Timing};
use dcs_kubernetes::Config;
use serde_json::{Map, Value, json};
use store_servers::Servers;
use store_servers::apiserver::{ADMIN, Api, kubeconfig_for};

/// Timeouts long enough for a renewal on a busy machine, and for an API server that is still starting.
pub const TIMING: Timing =
    Timing { ttl: Duration::from_secs(10), loop_wait: Duration::from_secs(1), retry_timeout: Duration::from_secs(6) };

/// For tests that count requests: the periodic lists are not due within a test.
pub const LONG_CYCLE: Timing = Timing { loop_wait: Duration::from_secs(120), ..TIMING };

/// The timeout for conditions that a test waits for but does not measure. A passing test stays far below it.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the name of the API resource that stores the cluster's state.
pub fn plural(use_endpoints: bool) -> &'static str {
    if use_endpoints { "endpoints" } else { "configmaps" }
}

/// Returns the labels of all objects and pods of the cluster `scope`.
pub fn labels(scope: &str) -> Value {
    json!({"application": "quorate", "cluster-name": scope})
}

/// Returns the `kubernetes` section for a cluster in `namespace`.
pub fn section(namespace: &str, use_endpoints: bool) -> Map<String, Value> {
    let section = json!({"namespace": namespace, "use_endpoints": use_endpoints, "labels": {"application": "quorate"}});
    section.as_object().cloned().expect("it is one")
}

/// Writes a kubeconfig and returns a configuration that uses it.
pub fn with_kubeconfig(servers: &Servers, section: &Map<String, Value>, address: SocketAddr, user: &Value) -> Result<Config, BoxError> {
    let config = kubeconfig_for(servers.plan(0), address, user);
    let path = new_file(servers, "kubeconfig");
    std::fs::write(&path, config.to_string())?;
    Ok(Config::from_section(section)?.with_kubeconfig(path))
}

/// Returns a unique path in a directory that is removed with the servers.
pub fn new_file(servers: &Servers, name: &str) -> PathBuf {
    servers.directory().join(format!("{name}-{:016x}", fastrand::u64(..)))
}

/// Returns a configuration that authenticates as the administrator.
pub fn as_admin(servers: &Servers, section: &Map<String, Value>) -> Result<Config, BoxError> {
    with_kubeconfig(servers, section, servers.addresses()[0], &json!({"token": ADMIN}))
}

/// Returns a raw API client that authenticates as the administrator.
pub fn admin(servers: &Servers) -> Result<Api, BoxError> {
    Ok(Api::of(servers, 0, ADMIN)?)
}

/// Writes a kubeconfig for a plain HTTP server and returns its path.
pub fn kubeconfig_by_http(servers: &Servers, address: SocketAddr, user: &Value) -> Result<PathBuf, BoxError> {
    let mut config = kubeconfig_for(servers.plan(0), address, user);
    config["clusters"][0]["cluster"] = json!({"server": format!("http://{address}")});
    let path = new_file(servers, "kubeconfig");
    std::fs::write(&path, config.to_string())?;
    Ok(path)
}
