//! The leader lock: an ephemeral node that belongs to the holder's session and contains the holder's name.
//!
//! # Acquiring and renewing
//!
//! Both pipeline two requests: create the node, and read it. The create goes through ZooKeeper's leader and a quorum even if the node
//! exists, and fails if the session has expired. The read then shows the owner as of that point. A read alone is no proof: a partitioned
//! server still serves reads for a while, while the others expire its sessions.
//!
//! # Replacing a node of our own
//!
//! A node with our name and another session (an earlier process or ttl) is replaced in one transaction: set, delete, create. The condition
//! is the version, which restarts at zero in every new node, so only the result of the `set` shows which node was replaced. If it was
//! another member's new lock, or if no response arrives, our node and its session are abandoned until they expire. No member can take the
//! lock meanwhile, and the previous holder notices before then.
//!
//! # Releasing
//!
//! The node is deleted on the connection that just read it, and only by the session that owns it. A node with our name and another session
//! is replaced first, so that the current session owns the node that it deletes.

use std::time::Duration;

use dcs_core::model::Revision;
use dcs_core::{Deadline, Deletion, Entry, ErrorKind, HeldLock, LockAttempt, LockRenewal, Moment};
use zookeeper_client as zk;

use crate::client::Need;
use crate::connection::Connection;
use crate::error::Failure;
use crate::store::{Acls, ZooKeeper, handle_of, revision_of};
use crate::tree::{self, Node};

/// The minimum remaining time needed to open a new session and retry.
const MIN_TIME_FOR_NEW_SESSION: Duration = Duration::from_secs(1);

/// The maximum number of attempts per call when the node changes between a read and the dependent write.
const MAX_ATTEMPTS: usize = 4;

/// Error messages for a node that has our name but cannot safely be renewed or released.
const SESSION_ABANDONED: &str = "the leader key belongs to an abandoned session and expires with it";
const PREVIOUS_OWNER_UNKNOWN: &str = "the previous owner of the replaced leader key is unknown";

/// The outcome of an attempt to create the lock node.
enum Claim {
    /// The node did not exist and now belongs to this session.
    Created(Option<Revision>),
    /// The node already exists.
    Exists(Node),
}

/// The outcome of an attempt to replace a lock node that has our name.
enum Replacement {
    Done(Option<Revision>),
    /// The node changed after it was read, so the transaction had no effect.
    Changed,
}

impl ZooKeeper {
    pub(crate) async fn acquire(&self, key: &str, owner: &str, deadline: Deadline) -> Result<LockAttempt, Failure> {
        let mut may_retry = true;
        loop {
            let connection = self.client.connection(Need::CurrentTtl, deadline).await?;
            match self.claim(&connection, key, owner, deadline).await {
                Ok((Claim::Created(written), sent_at)) => {
                    connection.session.resolve_replacement(key);
                    let lease = connection.session.extend_lease(sent_at);
                    return Ok(LockAttempt::Won(HeldLock { lease, written }));
                }
                Ok((Claim::Exists(node), sent_at)) => {
                    if connection.session.is_replacing(key) && node.stat.ephemeral_owner == connection.session.id {
                        self.client.abandon_session(&connection);
                    } else {
                        connection.session.extend_lease(sent_at);
                    }
                    return Ok(LockAttempt::Held(Some(self.entry(node))));
                }
                Err(failure) if is_session_expired(&failure) && may_retry && deadline.remaining() >= MIN_TIME_FOR_NEW_SESSION => {
                    may_retry = false
                }
                Err(failure) => return Err(failure),
            }
        }
    }

    pub(crate) async fn renew(&self, key: &str, owner: &str, seen: &Entry, deadline: Deadline) -> Result<LockRenewal, Failure> {
        let mut attempts = 0;
        loop {
            attempts += 1;
            let connection = self.client.connection(Need::CurrentTtl, deadline).await?;
            let session = &connection.session;
            let (claim, sent_at) = match self.claim(&connection, key, owner, deadline).await {
                Err(failure) if is_session_expired(&failure) && attempts < MAX_ATTEMPTS => continue,
                claim => claim?,
            };
            let node = match claim {
                Claim::Created(written) => {
                    session.resolve_replacement(key);
                    return Ok(LockRenewal::Kept(HeldLock { lease: session.extend_lease(sent_at), written }));
                }
                Claim::Exists(node) => node,
            };
            let ours = node.data == owner.as_bytes();
            if node.stat.ephemeral_owner == session.id {
                if session.is_replacing(key) {
                    self.client.abandon_session(&connection);
                    return Err(Failure::Uncertain(PREVIOUS_OWNER_UNKNOWN));
                }
                // Members never write to each other's nodes, so a node with another name is not our lock.
                return Ok(if ours {
                    LockRenewal::Kept(HeldLock { lease: session.extend_lease(sent_at), written: None })
                } else {
                    LockRenewal::Lost
                });
            }
            // All earlier requests have been executed by now, and the node is not ours, so no pending replacement created it.
            session.resolve_replacement(key);
            session.extend_lease(sent_at);
            if !ours {
                return Ok(LockRenewal::Lost);
            }
            if self.client.is_abandoned(node.stat.ephemeral_owner) {
                return Err(Failure::Uncertain(SESSION_ABANDONED));
            }
            if revision_of(&node.stat) != seen.revision || handle_of(&node.stat) != seen.handle {
                return Ok(LockRenewal::Moved(self.entry(node)));
            }
            match self.replace(&connection, key, &node, owner.as_bytes(), deadline).await {
                Ok((Replacement::Done(written), sent_at)) => {
                    let lease = session.extend_lease(sent_at);
                    return Ok(LockRenewal::Kept(HeldLock { lease, written }));
                }
                Ok((Replacement::Changed, _)) if attempts < MAX_ATTEMPTS => {}
                Ok((Replacement::Changed, _)) => {
                    return Err(Failure::Uncertain("the leader key was modified concurrently on every attempt"));
                }
                Err(failure) if is_session_expired(&failure) && attempts < MAX_ATTEMPTS => {}
                Err(failure) => return Err(failure),
            }
        }
    }

    /// Creates the lock node and reads it, with both requests pipelined.
    async fn claim(&self, connection: &Connection, key: &str, owner: &str, deadline: Deadline) -> Result<(Claim, Moment), Failure> {
        let path = self.path(key);
        let mut parents = true;
        for _ in 0..MAX_ATTEMPTS {
            let writing = self.watcher.begin_write(connection, &path);
            let (acls, path) = (self.acls(), &path);
            let (outcome, sent_at) = self
                .client
                .send_on(connection, deadline, |client| async move {
                    // Both requests are sent in this order before either response is awaited.
                    let options = zk::CreateMode::Ephemeral.with_acls(acls.get());
                    let create = client.create(path, owner.as_bytes(), &options);
                    let read = tree::node(&client, path);
                    match futures::join!(create, read) {
                        (Ok((stat, _)), _) => Ok(Ok(stat)),
                        (Err(zk::Error::NodeExists), node) => Ok(Err(Some(node?))),
                        (Err(zk::Error::NoNode), _) => Ok(Err(None)),
                        (Err(error), _) => Err(error.into()),
                    }
                })
                .await?;
            match outcome {
                Ok(stat) => {
                    let written = written(&stat);
                    writing.applied(1, written.clone());
                    return Ok((Claim::Created(written), sent_at));
                }
                Err(Some(Some(node))) => return Ok((Claim::Exists(node), sent_at)),
                // The node was deleted between the create and the read.
                Err(Some(None)) => {}
                Err(None) if parents => {
                    parents = false;
                    self.create_parents(connection, path, deadline).await?;
                }
                Err(None) => return Err(zk::Error::NoNode.into()),
            }
        }
        Err(Failure::Uncertain("the leader key was modified concurrently on every attempt"))
    }

    /// Atomically replaces `node` with an ephemeral node of the connection's session.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the session keeps the replacement marked as unresolved.
    async fn replace(
        &self,
        connection: &Connection,
        key: &str,
        node: &Node,
        owner: &[u8],
        deadline: Deadline,
    ) -> Result<(Replacement, Moment), Failure> {
        let session = &connection.session;
        let (acls, path, version) = (self.acls(), node.path.as_str(), node.stat.version);
        let writing = self.watcher.begin_write(connection, path);
        session.begin_replacement(key);
        let response = self
            .client
            .send_on(connection, deadline, |client| async move {
                let mut transaction = client.new_multi_writer();
                transaction.add_set_data(path, owner, Some(version))?;
                transaction.add_delete(path, Some(version.wrapping_add(1)))?;
                transaction.add_create(path, owner, &zk::CreateMode::Ephemeral.with_acls(acls.get()))?;
                Ok(transaction.commit().await.map_err(zk::Error::from)?)
            })
            .await;
        match response {
            Ok((results, sent_at)) => match results.as_slice() {
                [zk::MultiWriteResult::SetData { stat }, _, zk::MultiWriteResult::Create { stat: created, .. }] => {
                    if stat.czxid != node.stat.czxid {
                        self.client.abandon_session(connection);
                        return Err(Failure::Uncertain("another member took the lock just before its node was replaced"));
                    }
                    session.resolve_replacement(key);
                    let written = written(created);
                    writing.applied(3, written.clone());
                    tracing::info!(
                        was = format!("{:#x}", node.stat.ephemeral_owner),
                        now = format!("{:#x}", session.id),
                        "the leader key is bound to our session now"
                    );
                    Ok((Replacement::Done(written), sent_at))
                }
                _ => Err(Failure::Malformed("the transaction response lacks the requested result")),
            },
            Err(Failure::Client(zk::Error::BadVersion | zk::Error::NoNode | zk::Error::NodeExists)) => {
                session.resolve_replacement(key);
                Ok((Replacement::Changed, self.client.now()))
            }
            Err(failure) => {
                if failure.classify().1 == dcs_core::Fate::NotApplied {
                    session.resolve_replacement(key);
                }
                Err(failure)
            }
        }
    }

    /// Deletes the lock node in the session that owns it. The version alone would also match a successor's new node, but then our session
    /// has expired and the server rejects the request.
    pub(crate) async fn release(&self, key: &str, held: &Entry, deadline: Deadline) -> Result<Deletion, Failure> {
        let (node, connection) = self.read_node(key, deadline).await?;
        let Some(node) = node else { return Ok(Deletion::Absent) };
        if revision_of(&node.stat) != held.revision {
            return Ok(Deletion::Refused);
        }
        let session = &connection.session;
        let version = if node.stat.ephemeral_owner == session.id {
            if session.is_replacing(key) {
                self.client.abandon_session(&connection);
                return Err(Failure::Uncertain(PREVIOUS_OWNER_UNKNOWN));
            }
            node.stat.version
        } else {
            // An earlier process with our name or an operator created it.
            if self.client.is_abandoned(node.stat.ephemeral_owner) {
                return Err(Failure::Uncertain(SESSION_ABANDONED));
            }
            match self.replace(&connection, key, &node, &held.value, deadline).await? {
                (Replacement::Done(_), _) => 0,
                (Replacement::Changed, _) => return Ok(Deletion::Refused),
            }
        };
        self.delete_on(&connection, &node.path, Some(version), deadline).await
    }
}

/// Returns the revision of a newly written node, if known. Some server versions omit it from a transaction's response.
fn written(stat: &zk::Stat) -> Option<Revision> {
    (!stat.is_invalid()).then(|| revision_of(stat))
}

fn is_session_expired(failure: &Failure) -> bool {
    failure.classify().0 == ErrorKind::HandleGone
}

impl Acls {
    pub(crate) fn get(&self) -> zk::Acls<'_> {
        if self.0.is_empty() { zk::Acls::anyone_all() } else { zk::Acls::new(&self.0) }
    }
}
