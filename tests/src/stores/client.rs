//! A benchmark client for a store, with its own connections.

use std::time::Duration;

use anyhow::Result;
use dcs_core::Deadline;
use dcs_raft::RemoteCluster;
use dcs_raft::command::{Operation, Transaction};

/// The timeout for a put. It is generous, because the benchmark measures put latency.
const PUT_TIMEOUT: Duration = Duration::from_secs(10);

/// A client for etcd or the embedded store.
pub struct Client(Kind);

enum Kind {
    Etcd(Box<etcd_client::Client>),
    Raft(RemoteCluster),
}

impl Client {
    pub(super) fn etcd(client: etcd_client::Client) -> Self {
        Self(Kind::Etcd(Box::new(client)))
    }

    pub(super) const fn raft(client: RemoteCluster) -> Self {
        Self(Kind::Raft(client))
    }

    /// Writes a key, in one commit.
    ///
    /// # Errors
    ///
    /// If the store does not acknowledge the write.
    pub async fn put(&mut self, key: &str, value: &str) -> Result<()> {
        match &mut self.0 {
            Kind::Etcd(client) => {
                client.put(key, value, None).await?;
            }
            Kind::Raft(client) => {
                let put = Operation::Put { key: key.to_owned(), value: value.as_bytes().to_vec(), handle: None };
                let transaction = Transaction { then: vec![put], ..Transaction::default() };
                client.cluster().propose(transaction, Deadline::after(PUT_TIMEOUT)).await?;
            }
        }
        Ok(())
    }
}
