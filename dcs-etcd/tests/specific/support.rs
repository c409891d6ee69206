//! Starts etcd servers for these tests and inspects their state.

use std::ops::Deref;

use dcs_etcd::Config;
use serde_json::{Map, Value, json};
use store_servers::Servers;
use store_servers::etcd::{self, Options, Version};
use store_servers::report_not_run;

/// A running etcd cluster and the scheme that its clients use.
pub(crate) struct Cluster {
    servers: Servers,
    scheme: &'static str,
}

impl Deref for Cluster {
    type Target = Servers;

    fn deref(&self) -> &Servers {
        &self.servers
    }
}

/// Whether etcd is installed. If not, reports `test` as not run.
pub(crate) fn can_run(test: &str) -> bool {
    let lacking = Version::default().program().err();
    lacking.iter().for_each(|lacking| report_not_run(test, &lacking.to_string()));
    lacking.is_none()
}

impl Cluster {
    /// Starts the servers and waits until all of them accept requests.
    pub(crate) async fn start(options: &Options) -> Self {
        Self { servers: options.start().await.expect("etcd starts"), scheme: options.scheme() }
    }

    /// Waits until a restarted server accepts requests.
    pub(crate) async fn serves(&self, index: usize) {
        etcd::serves(&self.servers, index).await;
    }

    /// Builds a configuration section that lists all servers, with the extra options in `more`.
    pub(crate) fn section(&self, more: Value) -> Map<String, Value> {
        let mut section = json!({"hosts": self.hosts(), "protocol": self.scheme});
        let section = section.as_object_mut().expect("it is an object");
        section.extend(more.as_object().expect("options are an object").clone());
        section.clone()
    }

    /// Builds a configuration that lists all servers.
    pub(crate) fn config(&self) -> Config {
        Config::from_section(&self.section(json!({}))).expect("a good section")
    }

    /// Connects a plain `etcd_client` client, which bypasses the crate under test.
    pub(crate) async fn direct(&self) -> etcd_client::Client {
        etcd_client::Client::connect(self.hosts(), None).await.expect("a client")
    }

    /// Returns the number of KV and lease requests that the servers have received. Each stream message counts as one request; watch and
    /// cluster requests are not counted.
    pub(crate) fn requests(&self) -> Option<u64> {
        let counted = ["grpc_service=\"etcdserverpb.KV\"", "grpc_service=\"etcdserverpb.Lease\""];
        etcd::metric(&self.servers, "grpc_server_msg_received_total{", &counted)
    }

    /// Returns the number of open watches.
    pub(crate) fn watches(&self) -> Option<u64> {
        etcd::metric(&self.servers, "etcd_debugging_mvcc_watcher_total ", &[""])
    }
}
