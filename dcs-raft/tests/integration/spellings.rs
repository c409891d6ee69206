//! Nodes are counted by identity, however their addresses are spelled. Real nodes, over real sockets and files.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use dcs_core::{BootClock, Deadline};
use dcs_raft::command::{Foundation, Member};
use dcs_raft::identity::{ClusterId, NodeId};
use dcs_raft::message::{Request, Response};
use dcs_raft::status::Status;
use dcs_raft::storage::{RedbStorage, Storage as _};
use dcs_raft::{Config, Node};
use serde_json::json;
use store_servers::eventually;
use store_servers::network::lasting;
use tempfile::TempDir;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Spellings of the one host that all nodes listen on.
const IP: &str = "127.0.0.1";
const NAME: &str = "localhost";
const UPPER: &str = "LOCALHOST";

/// Three nodes, ordered by address.
struct Nodes {
    ports: Vec<u16>,
    directory: TempDir,
    running: [Option<Node>; 3],
}

impl Nodes {
    fn prepare() -> Self {
        let _ = tracing_subscriber::fmt().with_env_filter("info").with_test_writer().try_init();
        let mut ports: Vec<u16> = lasting(Ipv4Addr::LOCALHOST.into(), 3).expect("ports").iter().map(|address| address.port()).collect();
        ports.sort_unstable();
        Self { ports, directory: tempfile::tempdir().expect("a directory"), running: [None, None, None] }
    }

    fn address(&self, host: &str, node: usize) -> String {
        format!("{host}:{}", self.ports[node])
    }

    fn data_dir(&self, node: usize) -> PathBuf {
        self.directory.path().join(node.to_string())
    }

    /// Starts a node whose `self_addr` has the host `own`, and which lists all three nodes under each host of `listed`.
    async fn start(&mut self, node: usize, own: &str, listed: &[&str]) {
        let partners: Vec<String> =
            (0..3).flat_map(|other| listed.iter().map(move |host| (host, other))).map(|(host, other)| self.address(host, other)).collect();
        let section = json!({
            "self_addr": self.address(own, node),
            "bind_addr": self.address(IP, node),
            "partner_addrs": partners,
            "data_dir": self.data_dir(node),
        });
        let config = Config::from_section(section.as_object().expect("a section")).expect("a valid section");
        self.running[node] = Some(Node::start(config, Arc::new(BootClock)).await.expect("a node"));
    }

    async fn start_all(&mut self, own: &str, listed: &[&str]) {
        for node in 0..3 {
            self.start(node, own, listed).await;
        }
    }

    async fn stop(&mut self, node: usize) {
        self.running[node].take().expect("a running node").stop().await;
    }

    /// Writes a foundation to the storage of `holder`, with the `real` nodes and with `placeholders` that are listed by name.
    fn write_foundation(&self, holder: usize, cluster: u128, real: &[usize], placeholders: &[usize]) {
        let open = |node: usize| RedbStorage::open(&self.data_dir(node)).expect("storage");
        let real = real.iter().map(|&node| Member { id: open(node).1.id, address: self.address(IP, node), absent: false });
        let absent =
            placeholders.iter().map(|&node| Member { id: NodeId(node as u64 + 1), address: self.address(NAME, node), absent: true });
        let foundation = Foundation { cluster: ClusterId(cluster), members: real.chain(absent).collect() };
        open(holder).0.found(&foundation).expect("a foundation");
    }

    /// Waits until all running nodes follow one leader and count `voters` voters, of which `absent` are placeholders.
    async fn agree(&self, voters: usize, absent: usize) -> Status {
        eventually("the nodes form one cluster", TIMEOUT, || async {
            let mut all = Vec::new();
            for node in self.running.iter().flatten() {
                all.push(node.handle().status(Deadline::after(TIMEOUT)).await?);
            }
            let fits = |status: &Status| {
                (status.cluster, &status.leader) == (all[0].cluster, &all[0].leader)
                    && status.has_quorum
                    && !status.changing
                    && status.peers.len() + 1 == voters
                    && status.peers.iter().all(|peer| peer.voter && (peer.connected || peer.absent))
                    && status.peers.iter().filter(|peer| peer.absent).count() == absent
            };
            if all.iter().all(fits) { Ok(all.swap_remove(0)) } else { Err(format!("{all:#?}")) }
        })
        .await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mixed_address_spellings_form_one_cluster() {
    for (own, listed) in [(IP, &[NAME][..]), (NAME, &[IP]), (IP, &[IP, NAME, UPPER]), (UPPER, &[NAME])] {
        let mut nodes = Nodes::prepare();
        nodes.start_all(own, listed).await;
        nodes.agree(3, 0).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_node_replaces_its_single_placeholder() {
    let mut nodes = Nodes::prepare();
    for node in 0..2 {
        nodes.start(node, IP, &[NAME, UPPER]).await;
    }
    let before = nodes.agree(3, 1).await;
    nodes.start(2, IP, &[NAME]).await;
    assert_eq!(nodes.agree(3, 0).await.cluster, before.cluster);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replacement_and_removal_accept_address_aliases() {
    let mut nodes = Nodes::prepare();
    nodes.start_all(IP, &[IP]).await;
    nodes.agree(3, 0).await;
    nodes.stop(2).await;
    std::fs::remove_dir_all(nodes.data_dir(2)).expect("its files");
    nodes.start(2, NAME, &[IP]).await;
    nodes.agree(3, 0).await;

    nodes.stop(2).await;
    let first = nodes.running[0].as_ref().expect("a running node");
    eventually("the node is removed", TIMEOUT, || async {
        match first.request(Request::Remove { address: nodes.address(IP, 2) }).await {
            Response::Done => Ok(()),
            // An earlier attempt may have succeeded although its response was lost.
            other => match first.handle().status(Deadline::after(TIMEOUT)).await?.peers.len() {
                1 => Ok(()),
                _ => Err(format!("{other:?}")),
            },
        }
    })
    .await;
    nodes.agree(2, 0).await;
}

/// The first release wrote these foundations when `self_addr` was an IP address and the partners were host names.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foundations_without_a_majority_are_discarded() {
    for listed in [IP, NAME] {
        let mut nodes = Nodes::prepare();
        nodes.write_foundation(0, 1, &[0], &[1, 2]);
        nodes.write_foundation(1, 2, &[1], &[0, 2]);
        nodes.start_all(IP, &[listed]).await;
        nodes.agree(3, 0).await;
    }
}

/// The first release counted a node twice if `partner_addrs` listed it under a second name.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_removes_duplicate_placeholders() {
    let mut nodes = Nodes::prepare();
    nodes.write_foundation(0, 1, &[0, 1, 2], &[0, 2]);
    nodes.start_all(IP, &[IP]).await;
    assert_eq!(nodes.agree(3, 0).await.cluster, ClusterId(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rival_founder_joins_the_cluster_with_a_leader() {
    let mut nodes = Nodes::prepare();
    nodes.write_foundation(0, 2, &[0, 2], &[1]);
    nodes.write_foundation(1, 1, &[1, 2], &[0]);
    nodes.start(0, IP, &[NAME]).await;
    nodes.start(2, IP, &[NAME]).await;
    nodes.agree(3, 1).await;
    nodes.start(1, IP, &[NAME]).await;
    assert_eq!(nodes.agree(3, 0).await.cluster, ClusterId(2));
}
