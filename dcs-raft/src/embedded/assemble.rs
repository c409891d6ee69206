//! The background task that founds or joins a cluster and then keeps this node's membership correct.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use dcs_core::{Deadline, chain};
use tokio::time::{Instant, sleep};

use super::discover::{QUERY_TIMEOUT, Survey};
use super::{Membership, STOP_TIMEOUT, Shared, blocking};
use crate::command::{Foundation, Member};
use crate::driver::Driver;
use crate::identity::{ClusterId, NodeId};
use crate::membership::{self, Roster, Step};
use crate::message::Request;
use crate::replica::{Options, Replica, ReplicaError};
use crate::status::{NodeRole, Status};
use crate::storage::{HardState, OpenError, RedbStorage, Remembered, Storage as _, WriteError};
use crate::transport::{Address, LocalNode, PeerLinks};

/// The interval at which a node without a cluster queries its partners.
const SURVEY_INTERVAL: Duration = Duration::from_millis(300);

/// How long a founder with a majority waits for the remaining nodes. Until they join, the cluster tolerates fewer failures.
const WAIT_FOR_ALL: Duration = Duration::from_secs(5);

/// The interval at which a node logs that it still has no cluster.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// How often a member checks for an unusable foundation, changed addresses and duplicate placeholders.
const REPAIR_INTERVAL: Duration = Duration::from_secs(2);

/// How often a member checks that the others list it correctly.
const MEMBERSHIP_CHECK_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
enum AssembleError {
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error(transparent)]
    Replica(#[from] ReplicaError),
    #[error("cannot start a thread")]
    Thread(#[from] io::Error),
    #[error(
        "its files belong to another cluster, {ours}: {partner} belongs to {theirs}\n\nhint: to join the partners' cluster, stop \
         the agent, move the contents of `raft.data_dir` away and start it again; or correct `raft.partner_addrs`"
    )]
    OtherCluster { ours: ClusterId, partner: String, theirs: ClusterId },
}

/// Whether the node has never voted or stored an entry. No election or commit has counted such a node, so it may discard
/// its foundation.
fn is_unused(remembered: &Remembered) -> bool {
    remembered.hard_state == HardState::default() && remembered.snapshot.is_none() && remembered.entries.is_empty()
}

/// Points the links at the addresses where the members have just identified themselves.
fn locate_peers(member: &Membership, roster: &Roster) {
    let partners = roster.partners().iter().map(|partner| &partner.identity);
    for partner in partners.filter(|partner| partner.cluster == Some(member.foundation.cluster)) {
        member.links.introduce(partner.id, &partner.address);
    }
}

impl Shared {
    /// Runs the node until it fails permanently, then publishes the reason.
    pub(super) async fn assemble(self: Arc<Self>, storage: RedbStorage, remembered: Remembered) {
        let reason = self.participate(storage, remembered).await.unwrap_or_else(|error| {
            let problem = chain(&error);
            tracing::error!("this node cannot participate in the Raft cluster: {problem}");
            self.waiting_for.send_replace(problem.clone());
            problem
        });
        self.ended.send_replace(Some(reason));
    }

    /// Founds or joins a cluster and runs the replica. Returns the reason why the replica stopped.
    async fn participate(&self, mut storage: RedbStorage, mut remembered: Remembered) -> Result<String, AssembleError> {
        let mut objection = remembered.foundation.as_ref().and_then(membership::defect);
        loop {
            // Check the storage again: the node may have voted after the objection was raised.
            if let Some(objection) = objection.filter(|_| is_unused(&remembered)) {
                let blank = Remembered::of_new(self.id);
                let kept = blocking(move || storage.replace_with(&blank)).await?;
                tracing::warn!(
                    "this node leaves a Raft cluster in which it has stored nothing: {objection}; the old file is kept as {kept}"
                );
                self.cluster.send_replace(None);
                (storage, remembered) = self.open_storage().await?;
            }
            let member = self.become_member(storage, remembered).await?;
            objection = tokio::select! {
                reason = member.driver.ended() => return Ok(reason),
                objection = self.maintain(&member) => Some(objection),
            };
            member.driver.stop(Deadline::after(STOP_TIMEOUT)).await;
            self.member.send_replace(None);
            drop(member);
            (storage, remembered) = self.open_storage().await?;
        }
    }

    async fn open_storage(&self) -> Result<(RedbStorage, Remembered), OpenError> {
        let directory = self.config.data_dir.clone();
        blocking(move || RedbStorage::open(&directory)).await
    }

    async fn become_member(&self, mut storage: RedbStorage, mut remembered: Remembered) -> Result<Arc<Membership>, AssembleError> {
        let foundation = match remembered.foundation.clone() {
            Some(foundation) => foundation,
            None => {
                let foundation = self.find_cluster().await;
                self.cluster.send_replace(Some(foundation.cluster));
                let written = foundation.clone();
                storage = blocking(move || storage.found(&written).map(|()| storage)).await?;
                remembered.foundation = Some(foundation.clone());
                foundation
            }
        };
        let ticks = self.config.election.as_millis() / self.config.heartbeat.as_millis().max(1);
        let options = Options {
            address: self.address.to_string(),
            election_ticks: u32::try_from(ticks).unwrap_or(u32::MAX),
            snapshot_entries: self.config.snapshot_entries,
            seed: fastrand::u64(..),
        };
        let (now, unused) = (self.clock.now(), is_unused(&remembered));
        let replica = blocking(move || Replica::new(remembered, storage, options, now)).await?;
        if !unused {
            self.check_files(foundation.cluster, replica.state().members()).await?;
        }
        let local = LocalNode { id: self.id, address: self.address.to_string(), cluster: foundation.cluster };
        let links = Arc::new(PeerLinks::new(local, Arc::clone(&self.security), tokio::runtime::Handle::current()));
        let driver = Driver::start(replica, Arc::clone(&links), Arc::clone(&self.clock), self.config.heartbeat)?;
        let member = Arc::new(Membership { foundation, driver, links, accepted_peers: Default::default() });
        self.member.send_replace(Some(Arc::clone(&member)));
        Ok(member)
    }

    /// Waits until there is a cluster to found or to join.
    async fn find_cluster(&self) -> Foundation {
        let mut last_logged: Option<Instant> = None;
        let mut majority_since: Option<Instant> = None;
        loop {
            let Survey { roster, refusals } = self.survey().await;
            majority_since = roster.has_majority().then(|| majority_since.unwrap_or_else(Instant::now));
            let wait_for_all = majority_since.is_none_or(|since| since.elapsed() < WAIT_FOR_ALL);
            let mut problem = match roster.next_step(wait_for_all) {
                Step::Found(nodes) => {
                    tracing::info!("this node founds a Raft cluster of {} nodes", nodes.len());
                    return membership::foundation(ClusterId(fastrand::u128(..)), nodes, || NodeId(fastrand::u64(1..)));
                }
                Step::JoinThrough(member) => match self.join(&member, &roster).await {
                    Ok(foundation) => return foundation,
                    Err(problem) => problem,
                },
                Step::Wait(reason) => reason,
            };
            // Without the refusals, a partner that rejects the password would appear to be down.
            refusals.iter().for_each(|refusal| problem.push_str(&format!("; {refusal}")));
            if last_logged.is_none_or(|last_logged| last_logged.elapsed() >= LOG_INTERVAL) {
                last_logged = Some(Instant::now());
                if refusals.is_empty() && roster.conflict().is_none() {
                    tracing::info!("{problem}");
                } else {
                    tracing::warn!("{problem}");
                }
            }
            self.waiting_for.send_replace(problem);
            sleep(SURVEY_INTERVAL).await;
        }
    }

    async fn join(&self, member: &str, roster: &Roster) -> Result<Foundation, String> {
        let joined = self.join_through(member).await;
        let foundation = joined.map_err(|problem| format!("cannot join the Raft cluster of {member}: {problem}"))?;
        if let Some(objection) = roster.objection(&foundation) {
            return Err(format!(
                "this node does not join the cluster of {member}: {objection}; if that node runs an earlier version, upgrade it"
            ));
        }
        tracing::info!("joining the Raft cluster of {member}");
        Ok(foundation)
    }

    /// Rejects files that belong to a different cluster than the partners', because clients would be served from the wrong store. The
    /// partners are queried only if the files and the configuration list different members.
    async fn check_files(&self, cluster: ClusterId, members: &BTreeMap<NodeId, Member>) -> Result<(), AssembleError> {
        let is_member = |address: &Address| members.values().any(|member| member.address == address.to_string());
        if is_member(&self.address) && self.config.partners.iter().all(is_member) {
            return Ok(());
        }
        let Survey { roster, .. } = self.survey().await;
        if roster.partners().iter().any(|partner| partner.identity.cluster == Some(cluster)) {
            return Ok(());
        }
        // A partner whose cluster has never held an election discards that cluster automatically.
        let mut established = roster.partners().iter().filter(|partner| partner.has_elected);
        match established.find_map(|partner| Some((partner.identity.address.clone(), partner.identity.cluster?))) {
            Some((partner, theirs)) => Err(AssembleError::OtherCluster { ours: cluster, partner, theirs }),
            None => Ok(()),
        }
    }

    /// Repairs the member list periodically. Returns only if this node should discard its foundation, with the reason.
    async fn maintain(&self, member: &Membership) -> String {
        let mut checked = Instant::now();
        loop {
            sleep(REPAIR_INTERVAL).await;
            let Some(status) = member.status().await else { continue };
            let is_unused = status.term == 0 && status.last_index == 0;
            if is_unused || (status.leader.is_none() && status.role != NodeRole::Removed) {
                let Survey { roster, .. } = self.survey().await;
                if is_unused && let Some(objection) = roster.objection(&member.foundation) {
                    return objection;
                }
                locate_peers(member, &roster);
            } else {
                self.record_address(member).await;
            }
            if status.role == NodeRole::Leader {
                self.remove_duplicate_placeholders(member, &status).await;
            }
            if checked.elapsed() >= MEMBERSHIP_CHECK_INTERVAL {
                checked = Instant::now();
                self.check_membership(member, &status).await;
            }
        }
    }

    /// Requests that the leader update this node's address in the member list, if the address has changed.
    async fn record_address(&self, member: &Membership) {
        let address = self.address.to_string();
        let Some(former) = member.driver.members().remove(&self.id).filter(|listed| listed.address != address) else { return };
        tracing::info!("this Raft node has moved from {} to {address}", former.address);
        let recorded =
            Deadline::after(QUERY_TIMEOUT).bound("record the address", member.driver.request(Request::Join { id: self.id, address })).await;
        tracing::debug!("the response to the new address: {recorded:?}");
    }

    /// Checks whether this node was removed or is listed under a former address. Either can leave it without a leader.
    async fn check_membership(&self, member: &Membership, status: &Status) {
        match status.role {
            NodeRole::Removed => {
                return tracing::warn!(
                    "this node was removed from the Raft cluster; to rejoin, stop the agent and move `raft.data_dir` away"
                );
            }
            NodeRole::Leader => self.report_superseded_members(status).await,
            _ => {}
        }
        let address = self.address.to_string();
        let known_here = member.driver.members().get(&self.id).is_some_and(|known| known.address == address);
        if status.leader.is_some() && known_here {
            return;
        }
        let Survey { roster, .. } = self.survey().await;
        let partners = roster.partners().iter().map(|partner| &partner.identity);
        for partner in partners.filter(|partner| partner.cluster == Some(member.foundation.cluster)) {
            // After a move, the address in that list may be another node's former one.
            if known_here && partner.members.contains(&address) {
                return;
            }
            if known_here {
                tracing::warn!("{} does not list this node as a Raft member: it may have been removed", partner.address);
            }
            match self.join_through(&partner.address).await {
                Ok(_) => return,
                Err(problem) => tracing::warn!("{} did not record this node's address {address}: {problem}", partner.address),
            }
        }
    }
}
