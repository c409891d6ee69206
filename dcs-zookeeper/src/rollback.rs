//! Detects a restored or wiped ensemble.
//!
//! The client library does not expose the ensemble's zxid, so this module uses the zxids of the nodes. The highest zxid of a subtree never
//! decreases: a write raises the node's `mzxid`, and a deletion raises its parent's `pzxid`.

use dcs_core::Deadline;
use dcs_core::rollback::Baseline;
use zookeeper_client as zk;

use crate::error::Failure;
use crate::store::ZooKeeper;
use crate::tree::Node;

impl ZooKeeper {
    /// Reads all nodes below `prefix`, and reports a rollback if their zxids show one.
    pub(crate) async fn load_checked(&self, prefix: &str, deadline: Deadline) -> Result<Vec<Node>, Failure> {
        let path = self.path(prefix.trim_end_matches('/'));
        let baseline = self.detector.baseline(&self.path(prefix));
        let mut nodes = self.load(prefix, deadline).await?;
        if self.evidence(&baseline, &path, &nodes, deadline).await?.is_some() {
            // A deposed ZooKeeper leader responds to `sync` without a quorum, so the read may be stale.
            self.reach_quorum(&path, deadline).await?;
            nodes = self.load(prefix, deadline).await?;
            if let Some(evidence) = self.evidence(&baseline, &path, &nodes, deadline).await? {
                self.detector.report(baseline.rollbacks(), &evidence);
            }
        }
        // A load may take several requests, so it is only guaranteed to include changes that were seen before it began.
        self.detector.record(&baseline, baseline.highest(), revisions(&nodes));
        Ok(nodes)
    }

    /// Records a write by this client. `rollbacks` is the rollback count when the write was sent.
    pub(crate) fn record_write(&self, rollbacks: u64, path: &str, stat: &zk::Stat) {
        self.detector.record_change(rollbacks, path, number(stat.mzxid));
    }

    async fn evidence(&self, baseline: &Baseline, path: &str, nodes: &[Node], deadline: Deadline) -> Result<Option<String>, Failure> {
        if let Some(evidence) = baseline.contradiction(revisions(nodes)) {
            return Ok(Some(evidence));
        }
        let (seen, below) = (baseline.highest(), nodes.iter().map(|node| last_change(&node.stat)).max().unwrap_or_default());
        if below >= seen {
            return Ok(None);
        }
        let now = self.last_change_at_or_above(path, deadline).await?.map(|above| above.max(below)).filter(|now| *now < seen);
        Ok(now.map(|now| format!("the last zxid of {path} went back from {seen:#x} to {now:#x}")))
    }

    /// Returns the last zxid of the node at `path`, or of its nearest existing ancestor. Returns `None` if the ACLs hide that node.
    async fn last_change_at_or_above(&self, path: &str, deadline: Deadline) -> Result<Option<u64>, Failure> {
        let ancestors = path.rmatch_indices('/').map(|(at, _)| &path[..at.max(1)]);
        for path in [path].into_iter().chain(ancestors).collect::<Vec<_>>() {
            match self.client.read(deadline, |client| async move { Ok(client.check_stat(path).await?) }).await {
                Ok((Some(stat), _)) => return Ok(Some(last_change(&stat))),
                Ok((None, _)) => {}
                Err(Failure::Client(zk::Error::NoAuth)) => break,
                Err(failure) => return Err(failure),
            }
        }
        Ok(None)
    }

    /// Commits a transaction that changes nothing. A quorum has to acknowledge it even if its check fails.
    async fn reach_quorum(&self, path: &str, deadline: Deadline) -> Result<(), Failure> {
        let committed = self.client.read(deadline, |client| async move {
            let mut transaction = client.new_multi_writer();
            transaction.add_check_version(path, -1)?;
            match transaction.commit().await.map_err(zk::Error::from) {
                Ok(_) | Err(zk::Error::NoNode) => Ok(()),
                Err(error) => Err(error.into()),
            }
        });
        committed.await.map(drop)
    }
}

fn revisions(nodes: &[Node]) -> impl Iterator<Item = (&str, u64)> {
    nodes.iter().map(|node| (node.path.as_str(), number(node.stat.mzxid)))
}

/// Returns the zxid of the last change to a node or to its list of children.
fn last_change(stat: &zk::Stat) -> u64 {
    number(stat.mzxid.max(stat.pzxid))
}

/// Converts a zxid to an unsigned number. ZooKeeper's -1 for "none" becomes zero.
fn number(zxid: i64) -> u64 {
    u64::try_from(zxid).unwrap_or_default()
}
