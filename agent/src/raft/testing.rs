//! Test support: in-process witnesses with real sockets and files.

use std::net::{Ipv4Addr, TcpListener};
use std::path::PathBuf;
use std::time::Duration;

use dcs_core::Deadline;
use dcs_raft::status::{NodeRole, Status};
use tempfile::TempDir;

use super::controller::RaftController;
use crate::config::{Environment, LocalConfig};

/// A set of Raft nodes, each of which is running or stopped.
pub(crate) struct Nodes {
    pub(crate) addresses: Vec<String>,
    pub(crate) running: Vec<Option<RaftController>>,
    directory: TempDir,
}

impl Nodes {
    /// Picks addresses and creates a directory for `count` nodes, without starting any.
    pub(crate) fn prepare(count: usize) -> Self {
        // Use a separate loopback address per test. On a shared one, another test could take a port before the node binds it.
        let own = Ipv4Addr::new(127, fastrand::u8(1..=254), fastrand::u8(..), fastrand::u8(1..=254));
        let held: Vec<TcpListener> = (0..count).map(|_| TcpListener::bind((own, 0)).unwrap()).collect();
        let addresses = held.iter().map(|port| port.local_addr().unwrap().to_string()).collect();
        Self { addresses, running: (0..count).map(|_| None).collect(), directory: tempfile::tempdir().unwrap() }
    }

    /// Starts a cluster, and waits until it has a leader and every node knows all members.
    pub(crate) async fn start(count: usize) -> Self {
        let mut nodes = Self::prepare(count);
        for position in 0..count {
            nodes.start_node(position, count).await;
        }
        nodes.until_complete(count).await;
        nodes
    }

    /// Writes the configuration file of a node that lists the first `partners` nodes, and returns its path.
    pub(crate) fn file(&self, position: usize, partners: usize) -> PathBuf {
        let path = self.directory.path().join(format!("{position}.yml"));
        let text = format!(
            "raft:\n  self_addr: {}\n  partner_addrs: [{}]\n  data_dir: {}\n  password: secret\n",
            self.addresses[position],
            self.addresses[..partners].iter().map(|address| format!("'{address}'")).collect::<Vec<_>>().join(", "),
            self.data_dir(position).display(),
        );
        std::fs::write(&path, text).unwrap();
        path
    }

    /// Returns a node's data directory.
    pub(crate) fn data_dir(&self, position: usize) -> PathBuf {
        self.directory.path().join(position.to_string())
    }

    /// Returns the configuration of a node that lists the first `partners` nodes.
    pub(crate) fn config(&self, position: usize, partners: usize) -> LocalConfig {
        LocalConfig::load(Some(&self.file(position, partners)), Environment::empty()).unwrap()
    }

    pub(crate) async fn start_node(&mut self, position: usize, partners: usize) {
        self.running[position] = Some(RaftController::start(self.config(position, partners)).await.unwrap());
    }

    pub(crate) async fn stop_node(&mut self, position: usize) {
        self.running[position].take().unwrap().stop().await;
    }

    pub(crate) fn node(&self, position: usize) -> &dcs_raft::Node {
        self.running[position].as_ref().unwrap().node()
    }

    pub(crate) async fn status(&self, position: usize) -> Option<Status> {
        let node = self.running[position].as_ref()?.node();
        node.handle().status(Deadline::after(Duration::from_secs(20))).await.ok()
    }

    /// Polls the running nodes until their statuses satisfy the condition.
    pub(crate) async fn until(&self, what: &str, condition: impl Fn(&[Status]) -> bool) -> Vec<Status> {
        let end = Deadline::after(Duration::from_secs(40));
        loop {
            let mut statuses = Vec::new();
            for position in 0..self.running.len() {
                statuses.extend(self.status(position).await);
            }
            if condition(&statuses) {
                return statuses;
            }
            assert!(!end.has_passed(), "timed out waiting until {what}: {statuses:#?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until `count` nodes are running, are voters, and follow the same leader. Returns the leader's address.
    pub(crate) async fn until_complete(&self, count: usize) -> String {
        let complete = |statuses: &[Status]| {
            statuses.len() == count
                && statuses.iter().filter(|status| status.role == NodeRole::Leader).count() == 1
                && statuses.iter().all(|status| {
                    status.leader.is_some()
                        && status.leader == statuses[0].leader
                        && status.peers.len() + 1 == count
                        && status.peers.iter().all(|peer| peer.voter && !peer.absent && peer.connected)
                })
        };
        let statuses = self.until("all nodes follow the same leader", complete).await;
        statuses[0].leader.clone().unwrap()
    }
}
