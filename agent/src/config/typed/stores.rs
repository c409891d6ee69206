//! Builders for the built-in stores. Each converts into the [`StoreConfig`] that a node, a client or a registry takes.

use std::path::Path;

use dcs_core::registry::StoreConfig;
use serde_json::{Map, Value};

use super::{Tls, path, texts};

/// The keys of the CA, the certificate and its private key in most sections.
const TLS_KEYS: [&str; 3] = ["cacert", "cert", "key"];

macro_rules! stores {
    ($($(#[$doc:meta])* $name:ident = $section:literal;)+) => {$(
        $(#[$doc])*
        #[derive(Clone, Debug)]
        #[must_use]
        pub struct $name(StoreConfig);

        impl $name {
            fn with(key: &str, value: impl Into<Value>) -> Self {
                Self(StoreConfig::new($section, Map::new())).option(key, value)
            }

            /// Sets the key prefix of all clusters and elections, or the namespace in Kubernetes.
            pub fn namespace(mut self, namespace: impl Into<String>) -> Self {
                self.0.namespace = Some(namespace.into());
                self
            }

            /// Sets any other key of the section.
            pub fn option(mut self, key: &str, value: impl Into<Value>) -> Self {
                self.0.options.insert(key.to_owned(), value.into());
                self
            }
        }

        impl From<$name> for StoreConfig {
            fn from(store: $name) -> Self {
                store.0
            }
        }
    )+};
}

stores! {
    /// A builder for the `etcd3` section.
    Etcd = "etcd3";
    /// A builder for the `consul` section.
    Consul = "consul";
    /// A builder for the `zookeeper` section.
    ZooKeeper = "zookeeper";
    /// A builder for the `kubernetes` section.
    Kubernetes = "kubernetes";
    /// A builder for the `raft` section.
    Raft = "raft";
}

impl Etcd {
    /// Connects to these servers, each given as `host:port`.
    pub fn new(hosts: impl IntoIterator<Item = impl ToString>) -> Self {
        Self::with("hosts", texts(hosts))
    }

    /// Logs in as this user.
    pub fn credentials(self, username: &str, password: &str) -> Self {
        self.option("username", username).option("password", password)
    }

    /// Connects with TLS.
    pub fn tls(self, tls: &Tls) -> Self {
        tls.keys(TLS_KEYS).fold(self.option("protocol", "https"), |store, (key, file)| store.option(key, file))
    }
}

impl Consul {
    /// Connects to the Consul agent at `host`, given as `host:port`.
    pub fn new(host: impl ToString) -> Self {
        Self::with("host", host.to_string())
    }

    /// Sets the ACL token.
    pub fn token(self, token: &str) -> Self {
        self.option("token", token)
    }

    /// Connects with TLS.
    pub fn tls(self, tls: &Tls) -> Self {
        tls.keys(TLS_KEYS).fold(self.option("scheme", "https"), |store, (key, file)| store.option(key, file))
    }
}

impl ZooKeeper {
    /// Connects to these servers, each given as `host:port`.
    pub fn new(hosts: impl IntoIterator<Item = impl ToString>) -> Self {
        Self::with("hosts", texts(hosts))
    }

    /// Connects with TLS.
    pub fn tls(self, tls: &Tls) -> Self {
        tls.keys(TLS_KEYS).fold(self.option("use_ssl", true), |store, (key, file)| store.option(key, file))
    }
}

impl Kubernetes {
    /// Uses these labels for the cluster's objects. The lock is kept in a ConfigMap.
    pub fn new<'a>(labels: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        Self::with("labels", Value::from_iter(labels))
    }

    /// Keeps the lock in the Endpoints of the primary's Service. `pod_ip` is the address of this pod.
    pub fn endpoints(self, pod_ip: impl ToString) -> Self {
        self.option("use_endpoints", true).option("pod_ip", pod_ip.to_string())
    }
}

impl Raft {
    /// Connects to `nodes`, which lists every node as `host:port`. The process is only a client, unless it is a [node](Raft::node).
    pub fn new(nodes: impl IntoIterator<Item = impl ToString>) -> Self {
        Self::with("partner_addrs", texts(nodes))
    }

    /// Makes this process the node at `address`, with its files in `data_dir`.
    pub fn node(self, address: impl ToString, data_dir: impl AsRef<Path>) -> Self {
        self.option("self_addr", address.to_string()).option("data_dir", path(data_dir.as_ref()))
    }

    /// Sets the password that all nodes share.
    pub fn password(self, password: &str) -> Self {
        self.option("password", password)
    }

    /// Uses mutual TLS, which needs a CA and an identity.
    pub fn tls(self, tls: &Tls) -> Self {
        self.option("tls", Value::from_iter(tls.keys(["ca", "cert", "key"])))
    }
}
