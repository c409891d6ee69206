//! A cluster from `quorate init`, installed by `quorate deploy` on three hosts with systemd.

use std::time::Duration;

use anyhow::{Result, bail};
use tests::hosts::Hosts;
use tests::{StoreKind, namespaces};

/// Re-executes this program in its own namespaces, unless it is already inside them.
pub(crate) fn enter() -> Result<()> {
    if let Some(lacks) = Hosts::lacking() {
        bail!("this part needs {lacks}");
    }
    namespaces::enter()
}

pub(crate) struct Generated<'a> {
    pub(crate) hosts: &'a Hosts,
    /// The name of the cluster and of its directory.
    pub(crate) name: &'static str,
    pub(crate) nodes: [u8; 3],
    /// The hosts that run the store.
    pub(crate) store_nodes: [u8; 3],
    /// The application's connection string.
    connection: String,
}

impl<'a> Generated<'a> {
    /// The hosts for one cluster on Raft and one on etcd, plus three for etcd itself.
    pub(crate) const HOSTS: [u8; 9] = [1, 2, 3, 4, 5, 6, 101, 102, 103];

    /// Installs and starts the cluster. Without `ttl`, it uses the default of `quorate init`.
    pub(crate) async fn start(hosts: &'a Hosts, store: StoreKind, ttl: Option<Duration>) -> Result<Self> {
        let (name, nodes, store_nodes) = match store {
            StoreKind::Raft => ("raft", [1, 2, 3], [1, 2, 3]),
            _ => ("etcd", [4, 5, 6], [101, 102, 103]),
        };
        let mut arguments = vec![name.to_owned(), "--database app --client-network $H1/24".to_owned()];
        arguments.extend(nodes.map(|host| format!("--node n{host}=$H{host}")));
        arguments.extend(ttl.map(|ttl| format!("--ttl {}", ttl.as_secs())));
        if store != StoreKind::Raft {
            arguments.push(format!("--store {}", hosts.start_etcd(&store_nodes).await?));
        }
        let connection = hosts.init(&hosts.shell()?, &arguments.join(" ")).await?;
        Ok(Self { hosts, name, nodes, store_nodes, connection })
    }

    /// A command that runs a client such as `psql` as the application. `options` override those of the connection string.
    pub(crate) fn client(&self, program: &str, options: &str) -> String {
        format!("cd {}; {program} '{} {options}'", self.name, self.connection)
    }

    pub(crate) fn control_tool(&self, arguments: &str) -> String {
        format!("quoratectl -c {}/quoratectl.yml {arguments}", self.name)
    }

    /// Waits until the cluster is healthy, and returns the primary's host.
    pub(crate) async fn eventually_healthy(&self) -> Result<u8> {
        let list = self.control_tool("list");
        let leader = format!(
            r"{} >&2; [ $({list} | grep -c streaming) = 2 ]; {list} | grep -oP '^\| n\K\d+(?= .* Leader )'",
            self.control_tool("check")
        );
        Ok(self.hosts.until(&leader).await?.parse()?)
    }

    /// The lowest margin with which the agent on `host` has renewed its lease, in seconds.
    pub(crate) async fn lowest_margin(&self, host: u8) -> Result<f64> {
        let metrics = self.hosts.run(&format!("curl -sS --cacert {}/ca.crt https://$H{host}:8008/metrics", self.name)).await?;
        let line = metrics.lines().find(|line| line.starts_with("quorate_lease_margin_min_seconds{"));
        Ok(line.and_then(|line| line.rsplit(' ').next()?.parse().ok()).unwrap_or_default())
    }
}
