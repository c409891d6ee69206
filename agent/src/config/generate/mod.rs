//! Code shared by `--generate-sample-config` and `--generate-config`: the template, environment overrides and file layout.

pub(super) mod running;
pub(super) mod sample;

use std::fmt::Write as _;
use std::fs;
use std::net::{IpAddr, ToSocketAddrs as _};
use std::sync::Arc;

use serde_json::{Map, Value, json};

use super::env::Environment;
use super::error::ConfigError;
use super::tree::{Content, Node, Place, Source};
use super::{cluster_wide, source, yaml};

/// Marks a value that the operator must fill in.
const PLACEHOLDER: &str = "#FIXME";
const BEFORE_BOOTSTRAP: [&str; 14] = [
    "scope",
    "namespace",
    "name",
    "log",
    "restapi",
    "ctl",
    "citus",
    "consul",
    "etcd",
    "etcd3",
    "exhibitor",
    "kubernetes",
    "raft",
    "zookeeper",
];

/// This machine's name and its first address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Host {
    name: String,
    address: String,
}

/// Returns this machine's name and address, or a warning if the host name cannot be read or resolved.
pub(super) fn this_host() -> (Option<Host>, Option<String>) {
    let found = fs::read_to_string("/proc/sys/kernel/hostname").map_err(|error| error.to_string()).and_then(|name| {
        let name = name.trim().to_owned();
        let mut addresses: Vec<IpAddr> =
            (name.as_str(), 0).to_socket_addrs().map_err(|error| error.to_string())?.map(|address| address.ip()).collect();
        // Prefer an IPv4 address.
        addresses.sort_by_key(IpAddr::is_ipv6);
        let address = addresses.first().ok_or("the host name has no address")?.to_string();
        Ok(Host { name, address })
    });
    match found {
        Ok(host) => (Some(host), None),
        Err(error) => (None, Some(format!("Failed to obtain address: {error}"))),
    }
}

/// Returns the environment with the overrides that apply to a generated configuration. As for an agent without a file,
/// `PATRONI_CONFIGURATION` replaces the individual variables.
///
/// # Errors
///
/// `PATRONI_CONFIGURATION` is not a YAML mapping, or the variables cannot be loaded.
pub(super) fn with_effective_overrides(environment: &Environment) -> Result<Environment, ConfigError> {
    Ok(environment.with_tree(source::load(None, environment)?.tree))
}

/// Returns the base of every generated configuration, with the environment's overrides applied.
fn template(host: Option<&Host>, environment: &Environment) -> Value {
    let (name, address) = host.map_or((PLACEHOLDER, PLACEHOLDER), |host| (&host.name, &host.address));
    let (rest, server) = (format!("{address}:8008"), format!("{address}:5432"));
    let template = json!({
        "scope": PLACEHOLDER,
        "name": name,
        "restapi": {"connect_address": rest, "listen": rest},
        "log": {
            "type": "plain", "level": "INFO", "traceback_level": "ERROR", "format": super::DEFAULT_FORMAT, "max_queue_size": 1000,
        },
        "postgresql": {
            "data_dir": PLACEHOLDER,
            "connect_address": server,
            "listen": server,
            "bin_dir": "",
            "authentication": {
                "superuser": {"username": "postgres", "password": PLACEHOLDER},
                "replication": {"username": "replicator", "password": PLACEHOLDER},
            },
        },
        "tags": {
            "failover_priority": 1, "sync_priority": 1, "noloadbalance": false, "clonefrom": true, "nosync": false, "nostream": false,
        },
    });
    let place = Place::of(&Arc::new(Source::Variable("the template".to_owned())));
    match Node::from_value(template, &place).content {
        Content::Mapping(mut mapping) => {
            mapping.patch(environment.tree().clone());
            let mut config = Value::Object(mapping.to_map());
            // Both sections must be mappings, even if the environment set another type.
            for section in ["/postgresql", "/postgresql/authentication"] {
                if let Some(value) = config.pointer_mut(section).filter(|value| !value.is_object()) {
                    *value = json!({});
                }
            }
            config
        }
        _ => Value::Null,
    }
}

/// Returns the defaults of the cluster-wide parameters, with integers as numbers, as an operator would write them.
fn default_parameters() -> Map<String, Value> {
    let mut parameters = cluster_wide::defaults();
    for value in parameters.values_mut() {
        if let Some(number) = ha_engine::settings::values::int(value, None) {
            *value = number.into();
        }
    }
    parameters
}

/// Renders `config` without a final newline. `postgresql` goes into `bootstrap.dcs`.
fn render(config: &Value, postgresql: &Value) -> String {
    let mut text = String::new();
    let section = |text: &mut String, name: &str| {
        if let Some(value) = config.get(name) {
            if value.is_object() {
                text.push('\n');
            }
            block(text, name, value, "");
        }
    };
    for name in BEFORE_BOOTSTRAP {
        section(&mut text, name);
    }
    text.push_str(
        "\n# Used once, when the cluster is made. Later changes here have no effect.\n\
         bootstrap:\n  \
           # Becomes the configuration of the whole cluster, which is kept in the store.\n  \
           # Change it afterwards with `quoratectl edit-config`.\n  \
           dcs:\n",
    );
    for (name, seconds) in [("loop_wait", 10), ("retry_timeout", 10), ("ttl", 30)] {
        block(&mut text, name, &seconds.into(), "    ");
    }
    block(&mut text, "postgresql", postgresql, "    ");
    for name in ["postgresql", "watchdog", "tags"] {
        section(&mut text, name);
    }
    text.truncate(text.trim_end().len());
    text
}

/// Appends `name: value` in YAML block style, with each line prefixed by `indent`.
fn block(text: &mut String, name: &str, value: &Value, indent: &str) {
    let mut map = Map::new();
    map.insert(name.to_owned(), value.clone());
    let lines = yaml::block(&Value::Object(map));
    for line in lines.trim_end().lines() {
        let _ = writeln!(text, "{indent}{line}");
    }
}
