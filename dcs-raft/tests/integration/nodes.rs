//! Real nodes in one process, over real sockets and files.

use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use dcs_core::registry::{Factory as _, Participant, StoreConfig};
use dcs_core::{BootClock, Consistency, Deadline, Expect, KeyValueStore, Timing};
use dcs_raft::cluster::ClusterError;
use dcs_raft::message::{Request, Response};
use dcs_raft::status::{NodeRole, Status};
use dcs_raft::{Config, Node, RaftFactory, RaftStore, RemoteCluster};
use serde_json::json;
use store_servers::network::SERVERS;
use store_servers::{Network, eventually};
use tempfile::TempDir;

const TIMING: Timing = Timing { ttl: Duration::from_secs(6), loop_wait: Duration::from_secs(1), retry_timeout: Duration::from_secs(10) };

/// A timeout that only a failing test reaches, even on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

struct Cluster {
    network: Network,
    addresses: Vec<String>,
    directory: TempDir,
    nodes: Vec<Option<Node>>,
}

/// An address that stays free while its node is down.
fn address(network: &Network, node: u8) -> String {
    network.free(SERVERS + node, 2222).expect("a free port").to_string()
}

fn deadline() -> Deadline {
    Deadline::after(TIMEOUT)
}

impl Cluster {
    async fn start(count: u8) -> Self {
        let _ = tracing_subscriber::fmt().with_env_filter("info,dcs_raft=debug").with_test_writer().try_init();
        let mut cluster = Self::prepare(count);
        for position in 0..cluster.nodes.len() {
            cluster.start_node(position).await;
        }
        // A node that starts late joins as a learner, and until it votes the others cannot lose a node.
        cluster.until("all nodes vote", |statuses| voters(statuses, count.into())).await;
        cluster
    }

    fn prepare(count: u8) -> Self {
        let network = Network::claim().expect("a network");
        let addresses = (0..count).map(|node| address(&network, node)).collect();
        Self { network, addresses, directory: tempfile::tempdir().expect("a directory"), nodes: (0..count).map(|_| None).collect() }
    }

    fn config(&self, position: usize) -> Config {
        let section = json!({
            "self_addr": self.addresses[position],
            "partner_addrs": self.addresses,
            "data_dir": self.directory.path().join(position.to_string()),
            "password": "secret",
            "snapshot_entries": 100,
        });
        Config::from_section(section.as_object().expect("a section")).expect("a good section")
    }

    async fn start_node(&mut self, position: usize) {
        self.nodes[position] = Some(Node::start(self.config(position), Arc::new(BootClock)).await.expect("a node"));
    }

    async fn stop_node(&mut self, position: usize) {
        self.nodes[position].take().expect("a running node").stop().await;
    }

    fn store(&self, position: usize) -> RaftStore {
        RaftStore::new(self.nodes[position].as_ref().expect("a running node").cluster(), TIMING, Arc::new(BootClock))
    }

    fn client(&self) -> RaftStore {
        RaftStore::new(RemoteCluster::new(&self.config(0)).cluster(), TIMING, Arc::new(BootClock))
    }

    async fn status(&self, position: usize) -> Option<Status> {
        match self.nodes[position].as_ref()?.request(Request::Status).await {
            Response::Status(status) => Some(*status),
            _ => None,
        }
    }

    /// Polls the status of all nodes until `condition` holds.
    async fn until(&self, what: &str, condition: impl Fn(&[Option<Status>]) -> bool) -> Vec<Option<Status>> {
        eventually(what, TIMEOUT, || async {
            let mut statuses = Vec::new();
            for position in 0..self.nodes.len() {
                statuses.push(self.status(position).await);
            }
            if condition(&statuses) { Ok(statuses) } else { Err(format!("{statuses:#?}")) }
        })
        .await
    }

    async fn leader(&self) -> usize {
        let leads = |status: &Option<Status>| status.as_ref().is_some_and(|status| status.role == NodeRole::Leader);
        let statuses = self.until("somebody leads", |statuses| statuses.iter().any(leads)).await;
        statuses.iter().position(leads).expect("somebody leads")
    }
}

async fn put(store: &RaftStore, key: &str, value: &str) {
    let written = store.put(key, value.as_bytes(), Expect::Any, deadline()).await.expect("a write");
    assert!(written.is_applied(), "{written:?}");
}

async fn put_as(store: &RaftStore, key: String) {
    put(store, &key, "x").await;
}

async fn read(store: &RaftStore, prefix: &str) -> Vec<(String, String)> {
    let snapshot = store.read(prefix, Consistency::Linearizable, deadline()).await.expect("a read");
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).expect("text");
    let mut keys: Vec<_> = snapshot.entries.into_iter().map(|entry| (entry.key, text(entry.value))).collect();
    keys.sort();
    keys
}

fn pair(key: &str, value: &str) -> (String, String) {
    (key.to_owned(), value.to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_node_keeps_data_across_restart() {
    let mut cluster = Cluster::start(1).await;
    put(&cluster.store(0), "/a/x", "1").await;
    assert_eq!(read(&cluster.client(), "/a/").await, [pair("/a/x", "1")]);
    cluster.stop_node(0).await;
    cluster.start_node(0).await;
    assert_eq!(read(&cluster.store(0), "/a/").await, [pair("/a/x", "1")]);
}

#[test]
fn client_derives_key_before_the_first_request() {
    let server = tokio::runtime::Runtime::new().expect("a runtime");
    let cluster = server.block_on(Cluster::start(1));
    let client = tokio::runtime::Builder::new_current_thread().enable_all().max_blocking_threads(1).build().expect("a runtime");
    client.block_on(async {
        let section = json!({"partner_addrs": cluster.addresses, "password": "secret"});
        let config = StoreConfig::new("raft", section.as_object().expect("a section").clone());
        let dcs = RaftFactory::new().open(&config).await.expect("a client").dcs(&Participant::new("demo", "tool", TIMING));
        // Occupy the only blocking thread, so that a later key derivation would hang.
        let (_occupied, released) = std::sync::mpsc::channel::<()>();
        tokio::task::spawn_blocking(move || released.recv());
        dcs.load(deadline()).await.expect("the cluster");
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_uses_new_password_after_reload() {
    let mut cluster = Cluster::start(1).await;
    let nodes = RemoteCluster::new(&cluster.config(0));
    let client = RaftStore::new(nodes.cluster(), TIMING, Arc::new(BootClock));
    put(&client, "/a/x", "1").await;
    let mut config = cluster.config(0);
    config.security.password = Some("another".to_owned());
    cluster.stop_node(0).await;
    cluster.nodes[0] = Some(Node::start(config.clone(), Arc::new(BootClock)).await.expect("a node"));
    let node = config.self_addr.clone().expect("an address");
    let refused = nodes.request_of(&node, &Request::Discover, deadline()).await;
    assert!(matches!(refused, Err(ClusterError::Denied(_))), "{refused:?}");
    nodes.reload(&config).await.expect("a good password");
    put(&client, "/a/x", "2").await;
    assert_eq!(read(&client, "/a/").await, [pair("/a/x", "2")]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_reaches_a_node_behind_two_unresponsive_ones() {
    let cluster = Cluster::start(1).await;
    let mut addresses = vec![address(&cluster.network, 1), address(&cluster.network, 2)];
    // Nothing accepts these connections, so each handshake times out.
    let _unresponsive = Vec::from_iter(addresses.iter().map(|address| TcpListener::bind(address).expect("a listener")));
    addresses.extend(cluster.addresses.clone());

    for _ in 0..addresses.len() {
        addresses.rotate_left(1);
        let section = json!({"partner_addrs": addresses, "password": "secret"});
        let config = Config::from_section(section.as_object().expect("a section")).expect("a good section");
        // With one seed, every client starts at the same position of the rotating list.
        let new_client = || {
            fastrand::seed(1);
            RemoteCluster::new(&config)
        };

        new_client().request(&Request::Status, deadline()).await.expect("a response within one long deadline");

        let client = new_client();
        client.prepare().await.expect("a key");
        eventually("a response within one of many short deadlines", TIMEOUT, || async {
            client.request(&Request::Status, Deadline::after(Duration::from_millis(500))).await.map_err(|error| error.to_string())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_replicate_and_survive_leader_loss() {
    let mut cluster = Cluster::start(3).await;
    for position in 0..3 {
        put(&cluster.store(position), &format!("/a/{position}"), "here").await;
    }
    let all: Vec<_> = (0..3).map(|position| pair(&format!("/a/{position}"), "here")).collect();
    for position in 0..3 {
        assert_eq!(read(&cluster.store(position), "/a/").await, all);
    }
    let leader = cluster.leader().await;
    cluster.stop_node(leader).await;
    let other = (leader + 1) % 3;
    put(&cluster.store(other), "/a/0", "there").await;
    cluster.start_node(leader).await;
    assert_eq!(read(&cluster.store(leader), "/a/").await[0], pair("/a/0", "there"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_third_node_replaces_its_placeholder() {
    let mut cluster = Cluster::prepare(3);
    // The node with the lowest address founds the cluster.
    cluster.addresses.sort();
    cluster.start_node(0).await;
    cluster.start_node(1).await;
    put(&cluster.store(0), "/a/x", "1").await;
    cluster.start_node(2).await;
    let all_vote = |statuses: &[Option<Status>]| {
        statuses.iter().all(|status| {
            status.as_ref().is_some_and(|status| {
                !status.changing && status.peers.len() == 2 && status.peers.iter().all(|peer| peer.voter && !peer.absent)
            })
        })
    };
    cluster.until("three voters, and nobody else", all_vote).await;
    let leader = cluster.leader().await;
    cluster.stop_node(leader).await;
    let other = (leader + 1) % 3;
    assert_eq!(read(&cluster.store(other), "/a/").await, [pair("/a/x", "1")]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_node_rejoins_under_a_new_id() {
    let mut cluster = Cluster::start(3).await;
    put(&cluster.store(0), "/a/x", "1").await;
    let statuses = cluster.until("three voters", |statuses| voters(statuses, 3)).await;
    let before = statuses[2].as_ref().expect("a member").id;
    cluster.stop_node(2).await;
    std::fs::remove_dir_all(cluster.directory.path().join("2")).expect("its files");
    cluster.start_node(2).await;
    let three_voters = |statuses: &[Option<Status>]| {
        statuses.iter().all(|status| {
            status.as_ref().is_some_and(|status| {
                !status.changing && status.peers.len() == 2 && status.peers.iter().all(|peer| peer.voter && peer.id != before)
            })
        })
    };
    cluster.until("three voters, without the one that is gone", three_voters).await;
    assert_eq!(read(&cluster.store(2), "/a/").await, [pair("/a/x", "1")]);
}

/// The snapshot that replaced the log predates the new node, and does not list it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_joins_after_log_compaction() {
    let mut cluster = Cluster::start(3).await;
    let store = cluster.store(0);
    for round in 0..5 {
        let writes = (0..24).map(|number| put_as(&store, format!("/a/{round}/{number}")));
        futures::future::join_all(writes).await;
    }
    let compacted = |statuses: &[Option<Status>]| statuses.iter().flatten().filter(|status| status.snapshot_index > 0).count() == 3;
    let statuses = cluster.until("three snapshots", compacted).await;
    let before = statuses[2].as_ref().expect("a member").id;
    cluster.stop_node(2).await;
    std::fs::remove_dir_all(cluster.directory.path().join("2")).expect("its files");
    cluster.start_node(2).await;
    let replaced = |statuses: &[Option<Status>]| {
        voters(statuses, 3) && statuses.iter().flatten().all(|status| status.peers.iter().all(|peer| peer.id != before))
    };
    cluster.until("three voters, without the one that is gone", replaced).await;
    assert_eq!(read(&cluster.store(2), "/a/").await.len(), 5 * 24);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_cluster_adds_and_removes_members() {
    let mut cluster = Cluster::start(3).await;
    put(&cluster.store(0), "/a/x", "1").await;
    // Add a fourth node that lists only one partner.
    let fourth = address(&cluster.network, 3);
    let section = json!({
        "self_addr": fourth,
        "partner_addrs": [cluster.addresses[1]],
        "data_dir": cluster.directory.path().join("fourth"),
        "password": "secret",
    });
    let config = Config::from_section(section.as_object().expect("a section")).expect("a good section");
    cluster.nodes.push(Some(Node::start(config, Arc::new(BootClock)).await.expect("a node")));
    cluster.addresses.push(fourth.clone());
    cluster.until("four voters", |statuses| voters(statuses, 4)).await;
    let client = RemoteCluster::new(&cluster.config(0));
    let removed = client.request(&Request::Remove { address: fourth }, deadline()).await.expect("an answer");
    assert_eq!(removed, Response::Done);
    cluster.until("three voters", |statuses| voters(&statuses[..3], 3)).await;
    put(&cluster.store(0), "/a/x", "2").await;
}

fn voters(statuses: &[Option<Status>], count: usize) -> bool {
    let sees =
        |status: &Status| !status.changing && status.peers.len() + 1 == count && status.peers.iter().all(|peer| peer.voter && !peer.absent);
    statuses.iter().all(|status| status.as_ref().is_some_and(sees))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_node_cannot_rejoin_with_its_old_id() {
    let cluster = Cluster::start(3).await;
    let statuses = cluster.until("three voters", |statuses| voters(statuses, 3)).await;
    let removed = (cluster.leader().await + 1) % 3;
    let id = statuses[removed].as_ref().expect("a member").id;
    let client = RemoteCluster::new(&cluster.config(0));
    let request = Request::Remove { address: cluster.addresses[removed].clone() };
    assert_eq!(client.request(&request, deadline()).await.expect("an answer"), Response::Done);
    // Send the request that a node without a leader sends.
    let request = Request::Join { id, address: cluster.addresses[removed].clone() };
    let leader = cluster.addresses[cluster.leader().await].parse().expect("an address");
    let response = client.request_of(&leader, &request, deadline()).await.expect("an answer");
    assert!(matches!(&response, Response::Refused(why) if why.contains("move its data directory away")), "{response:?}");
    let others = |statuses: &[Option<Status>]| {
        let left: Vec<_> =
            statuses.iter().enumerate().filter(|(position, _)| *position != removed).map(|(_, status)| status.clone()).collect();
        voters(&left, 2)
    };
    cluster.until("two voters", others).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn host_count_excludes_witnesses_and_unreachable_nodes() {
    let mut cluster = Cluster::prepare(3);
    let counts = async |store: RaftStore, expected: usize| {
        eventually("the hosts are counted", TIMEOUT, || async {
            let found = store.hosts(deadline()).await.map_err(|error| error.to_string())?;
            if found == expected { Ok(()) } else { Err(format!("{found} instead of {expected}")) }
        })
        .await;
    };
    cluster.start_node(0).await;
    cluster.nodes[1] = Some(Node::start_witness(cluster.config(1), Arc::new(BootClock)).await.expect("a witness"));
    counts(cluster.store(0), 1).await;
    cluster.start_node(2).await;
    counts(cluster.store(0), 2).await;
    cluster.until("all nodes vote", |statuses| voters(statuses, 3)).await;
    cluster.stop_node(2).await;
    counts(cluster.store(0), 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_recovers_after_all_addresses_change() {
    let mut cluster = Cluster::start(3).await;
    put(&cluster.store(0), "/moved/key", "kept").await;
    let ids = |statuses: Vec<Option<Status>>| statuses.into_iter().flatten().map(|status| status.id).collect::<Vec<_>>();
    let before = ids(cluster.until("all nodes vote", |statuses| voters(statuses, 3)).await);
    let [a, b, c] = [10, 11, 12].map(|node| address(&cluster.network, node));
    // First move the nodes to new addresses, then to each other's.
    for addresses in [[&a, &b, &c], [&b, &c, &a]] {
        for position in 0..3 {
            cluster.stop_node(position).await;
        }
        cluster.addresses = addresses.into_iter().cloned().collect();
        cluster.start_node(0).await;
        cluster.start_node(1).await;
        assert_eq!(read(&cluster.store(0), "/moved/").await, [pair("/moved/key", "kept")], "a majority is enough");
        cluster.start_node(2).await;
        let is_current = |status: &Status| {
            status.peers.iter().all(|peer| peer.connected && before.iter().zip(addresses).any(|known| known == (&peer.id, &peer.address)))
        };
        let recorded = |statuses: &[Option<Status>]| voters(statuses, 3) && statuses.iter().flatten().all(is_current);
        assert_eq!(ids(cluster.until("every node lists the new addresses", recorded).await), before);
    }
}
