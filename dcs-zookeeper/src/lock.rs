//! The leader lock: an ephemeral node of our session with our name in it.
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
//! The node is deleted on the connection that has just shown it, and only in the session that owns it; a node of another
//! session with our name is replaced first, so that the deletion is our own session's.

use std::time::Duration;

use dcs_core::model::Revision;
use dcs_core::{Deadline, Deletion, Entry, ErrorKind, HeldLock, LockAttempt, LockRenewal, Moment};
use zookeeper_client as zk;

use crate::client::Need;
use crate::connection::Connection;
use crate::error::Failure;
use crate::store::{Acls, ZooKeeper, handle_of, revision_of};
use crate::tree::{self, Node};

/// A new session and another try are not begun with less than this.
const LEAST_TIME_FOR_A_NEW_SESSION: Duration = Duration::from_secs(1);

/// How often the node may change between a look and what follows from it, within one call.
const MOST_LOOKS: usize = 4;

/// Why nothing is done about a node with our name.
const LEFT_TO_EXPIRE: &str = "the leader key belongs to an abandoned session and expires with it";
const NOT_KNOWN_WHOSE: &str = "the previous owner of the replaced leader key is unknown";

/// What became of the attempt to create the lock's node.
enum Claim {
    /// It was not there, and is ours now.
    Created(Option<Revision>),
    /// It is there.
    Exists(Node),
}

/// What became of the attempt to replace a node of our own.
enum Replacement {
    Done(Option<Revision>),
    /// It had changed meanwhile; nothing happened.
    Changed,
}

impl ZooKeeper {
    pub(crate) async fn acquire(&self, key: &str, owner: &str, deadline: Deadline) -> Result<LockAttempt, Failure> {
        let mut again = true;
        loop {
            let connection = self.client.connection(Need::CurrentTtl, deadline).await?;
            match self.claim(&connection, key, owner, deadline).await {
                Ok((Claim::Created(written), sent_at)) => {
                    connection.session.has_replaced(key);
                    let lease = connection.session.is_proved(sent_at);
                    return Ok(LockAttempt::Won(HeldLock { lease, written }));
                }
                Ok((Claim::Exists(node), sent_at)) => {
                    if connection.session.is_replacing(key) && node.stat.ephemeral_owner == connection.session.id {
                        self.client.disown(&connection);
                    } else {
                        connection.session.is_proved(sent_at);
                    }
                    return Ok(LockAttempt::Held(Some(self.entry(node))));
                }
                Err(failure) if gone(&failure) && again && deadline.remaining() >= LEAST_TIME_FOR_A_NEW_SESSION => again = false,
                Err(failure) => return Err(failure),
            }
        }
    }

    pub(crate) async fn renew(&self, key: &str, owner: &str, seen: &Entry, deadline: Deadline) -> Result<LockRenewal, Failure> {
        let mut looks = 0;
        loop {
            looks += 1;
            let connection = self.client.connection(Need::CurrentTtl, deadline).await?;
            let session = &connection.session;
            let (claim, sent_at) = match self.claim(&connection, key, owner, deadline).await {
                Err(failure) if gone(&failure) && looks < MOST_LOOKS => continue,
                claim => claim?,
            };
            let node = match claim {
                Claim::Created(written) => {
                    session.has_replaced(key);
                    return Ok(LockRenewal::Kept(HeldLock { lease: session.is_proved(sent_at), written }));
                }
                Claim::Exists(node) => node,
            };
            let ours = node.data == owner.as_bytes();
            if node.stat.ephemeral_owner == session.id {
                if session.is_replacing(key) {
                    self.client.disown(&connection);
                    return Err(Failure::Unproved(NOT_KNOWN_WHOSE));
                }
                // Members never write to each other's nodes, so a node with another name is not our lock.
                return Ok(if ours {
                    LockRenewal::Kept(HeldLock { lease: session.is_proved(sent_at), written: None })
                } else {
                    LockRenewal::Lost
                });
            }
            // What was sent before has been executed by now, and the node is not the one that it would have made.
            session.has_replaced(key);
            session.is_proved(sent_at);
            if !ours {
                return Ok(LockRenewal::Lost);
            }
            if self.client.is_disowned(node.stat.ephemeral_owner) {
                return Err(Failure::Unproved(LEFT_TO_EXPIRE));
            }
            if revision_of(&node.stat) != seen.revision || handle_of(&node.stat) != seen.handle {
                return Ok(LockRenewal::Moved(self.entry(node)));
            }
            match self.replace(&connection, key, &node, owner.as_bytes(), deadline).await {
                Ok((Replacement::Done(written), sent_at)) => {
                    let lease = session.is_proved(sent_at);
                    return Ok(LockRenewal::Kept(HeldLock { lease, written }));
                }
                Ok((Replacement::Changed, _)) if looks < MOST_LOOKS => {}
                Ok((Replacement::Changed, _)) => {
                    return Err(Failure::Unproved("the leader key was modified concurrently on every attempt"));
                }
                Err(failure) if gone(&failure) && looks < MOST_LOOKS => {}
                Err(failure) => return Err(failure),
            }
        }
    }

    /// Creates the lock's node and reads it, in one go.
    async fn claim(&self, connection: &Connection, key: &str, owner: &str, deadline: Deadline) -> Result<(Claim, Moment), Failure> {
        let path = self.path(key);
        let mut parents = true;
        for _ in 0..MOST_LOOKS {
            let writing = self.watcher.writes(connection, &path);
            let (acls, path) = (self.acls(), &path);
            let (answers, sent_at) = self
                .client
                .ask_on(connection, deadline, |client| async move {
                    // Both are sent here, in this order, before anything is awaited.
                    let options = zk::CreateMode::Ephemeral.with_acls(acls.get());
                    let create = client.create(path, owner.as_bytes(), &options);
                    let look = tree::node(&client, path);
                    match futures::join!(create, look) {
                        (Ok((stat, _)), _) => Ok(Ok(stat)),
                        (Err(zk::Error::NodeExists), node) => Ok(Err(Some(node?))),
                        (Err(zk::Error::NoNode), _) => Ok(Err(None)),
                        (Err(error), _) => Err(error.into()),
                    }
                })
                .await?;
            match answers {
                Ok(stat) => {
                    let written = written(&stat);
                    writing.applied(1, written.clone());
                    return Ok((Claim::Created(written), sent_at));
                }
                Err(Some(Some(node))) => return Ok((Claim::Exists(node), sent_at)),
                // It vanished between the two.
                Err(Some(None)) => {}
                Err(None) if parents => {
                    parents = false;
                    self.make_parents(connection, path, deadline).await?;
                }
                Err(None) => return Err(zk::Error::NoNode.into()),
            }
        }
        Err(Failure::Unproved("the leader key was modified concurrently on every attempt"))
    }

    /// Puts a node of the connection's session in the place of `node`.
    ///
    /// # Cancel safety
    ///
    /// The session remembers that it is not known what became of it.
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
        let writing = self.watcher.writes(connection, path);
        session.begins_to_replace(key);
        let answer = self
            .client
            .ask_on(connection, deadline, |client| async move {
                let mut transaction = client.new_multi_writer();
                transaction.add_set_data(path, owner, Some(version))?;
                transaction.add_delete(path, Some(version.wrapping_add(1)))?;
                transaction.add_create(path, owner, &zk::CreateMode::Ephemeral.with_acls(acls.get()))?;
                Ok(transaction.commit().await.map_err(zk::Error::from)?)
            })
            .await;
        match answer {
            Ok((results, sent_at)) => match results.as_slice() {
                [zk::MultiWriteResult::SetData { stat }, _, zk::MultiWriteResult::Create { stat: created, .. }] => {
                    if stat.czxid != node.stat.czxid {
                        self.client.disown(connection);
                        return Err(Failure::Unproved("another member took the lock just before its node was replaced"));
                    }
                    session.has_replaced(key);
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
                session.has_replaced(key);
                Ok((Replacement::Changed, self.client.now()))
            }
            Err(failure) => {
                if failure.judge().1 == dcs_core::Fate::NotApplied {
                    session.has_replaced(key);
                }
                Err(failure)
            }
        }
    }

    /// Deletes the lock node in the session that owns it. The version alone would also match a successor's new node, but then our session
    /// has expired and the server rejects the request.
    pub(crate) async fn release(&self, key: &str, held: &Entry, deadline: Deadline) -> Result<Deletion, Failure> {
        let (node, connection) = self.look_at(key, deadline).await?;
        let Some(node) = node else { return Ok(Deletion::Absent) };
        if revision_of(&node.stat) != held.revision {
            return Ok(Deletion::Refused);
        }
        let session = &connection.session;
        let version = if node.stat.ephemeral_owner == session.id {
            if session.is_replacing(key) {
                self.client.disown(&connection);
                return Err(Failure::Unproved(NOT_KNOWN_WHOSE));
            }
            node.stat.version
        } else {
            // An earlier process with our name or an operator created it.
            if self.client.is_disowned(node.stat.ephemeral_owner) {
                return Err(Failure::Unproved(LEFT_TO_EXPIRE));
            }
            match self.replace(&connection, key, &node, &held.value, deadline).await? {
                (Replacement::Done(_), _) => 0,
                (Replacement::Changed, _) => return Ok(Deletion::Refused),
            }
        };
        self.delete_on(&connection, &node.path, Some(version), deadline).await
    }
}

/// The revision of a node that was just written, if the server told it: some versions leave it out of a transaction's answer.
fn written(stat: &zk::Stat) -> Option<Revision> {
    (!stat.is_invalid()).then(|| revision_of(stat))
}

fn gone(failure: &Failure) -> bool {
    failure.judge().0 == ErrorKind::HandleGone
}

impl Acls {
    pub(crate) fn get(&self) -> zk::Acls<'_> {
        if self.0.is_empty() { zk::Acls::anyone_all() } else { zk::Acls::new(&self.0) }
    }
}
