//! ZooKeeper as a [`KeyValueStore`]: nodes are keys, a session is the handle.
//!
//! A key's revision is its node's `czxid` and version, such as `1a2b.0`. Every read, relaxed or linearizable, follows a `sync`. A
//! conditional write compares the version, after a read has shown that it is still the same node.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use dcs_core::forks::Forks;
use dcs_core::model::{HandleId, Revision};
use dcs_core::rollback::Detector;
use dcs_core::{
    Capabilities, Changes, Clock, Consistency, Cursor, Deadline, Deletion, Entry, Error, Expect, Handle, KeyValueStore, LockAttempt,
    LockRenewal, Snapshot, Timing, WatchScope, Write,
};
use zookeeper_client as zk;

use crate::client::{Client, Need};
use crate::config::{Config, Grant, Permission};
use crate::connection::Connection;
use crate::error::Failure;
use crate::session::handle_id;
use crate::tree::{self, Node, Shapes, SubtreeRead};
use crate::watch::Watcher;

/// The maximum value size: the default request limit (`jute.maxbuffer`) minus room for the rest of the request.
const MAX_VALUE_SIZE: usize = (1 << 20) - (8 << 10);

/// The maximum number of attempts per write when other clients create or delete the key concurrently.
const MAX_ATTEMPTS: usize = 4;

/// A client for a ZooKeeper ensemble, used by one agent or control tool.
///
/// It connects on first use, which requires a tokio runtime.
pub struct ZooKeeper {
    pub(crate) client: Client,
    section: &'static str,
    /// The chroot path that is prepended to every key.
    root: String,
    shapes: Shapes,
    pub(crate) watcher: Watcher,
    pub(crate) detector: Detector,
    clock: Arc<dyn Clock>,
    forks: Forks<Self, Config>,
}

impl fmt::Debug for ZooKeeper {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ZooKeeper").field("client", &self.client).field("root", &self.root).finish_non_exhaustive()
    }
}

impl ZooKeeper {
    /// Creates a client for the servers in `config`. Does not connect yet.
    pub fn new(config: Config, timing: Timing, clock: Arc<dyn Clock>) -> Self {
        let client = Client::new(&config, timing, Arc::clone(&clock));
        let watcher = Watcher::new(client.clone(), config.root.clone());
        Self {
            client,
            clock,
            forks: Forks::new(config.clone()),
            section: config.section,
            root: config.root,
            shapes: Shapes::default(),
            watcher,
            detector: Detector::new(config.section),
        }
    }

    /// Applies the credentials, certificates and ACLs of `config` without losing the session. The server list is not changed: the
    /// store keeps the servers that it was created with.
    ///
    /// # Errors
    ///
    /// Returns an error, and changes nothing, if the certificates cannot be used.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future leaves the settings unchanged.
    pub async fn set_access(&self, config: &Config) -> Result<(), dcs_core::tls::TlsError> {
        let access = config.access.clone();
        if let Some(tls) = access.tls.clone().filter(|tls| self.client.access().tls.as_ref() != Some(tls)) {
            // A broken file must not replace a working connection. Problems that this check misses surface at the next connection.
            let made = tokio::task::spawn_blocking(move || tls.config()).await;
            made.map_or(Ok(()), |made| made.map(drop))?;
        }
        for fork in self.forks.reconfigure(|next| next.access = access.clone()) {
            fork.client.set_access(access.clone());
        }
        self.client.set_access(access);
        Ok(())
    }

    /// Returns the current server as `host:port`, for logs and tests. Returns `None` before the first request and after a failure.
    pub fn server(&self) -> Option<String> {
        self.client.server()
    }

    /// Returns the ZooKeeper path of `key`, including the chroot.
    pub(crate) fn path(&self, key: &str) -> String {
        format!("{}{key}", self.root)
    }

    /// Converts a node into an [`Entry`].
    pub(crate) fn entry(&self, node: Node) -> Entry {
        let Node { path, data, stat } = node;
        let key = path.strip_prefix(&self.root).unwrap_or(&path).to_owned();
        Entry { key, value: data, revision: revision_of(&stat), handle: handle_of(&stat) }
    }

    /// Returns the ACL for newly created nodes.
    pub(crate) fn acls(&self) -> Acls {
        Acls(self.client.access().acls.iter().map(acl).collect())
    }

    /// Reads one node, and also returns the connection that served the read.
    pub(crate) async fn read_node(&self, key: &str, deadline: Deadline) -> Result<(Option<Node>, Arc<Connection>), Failure> {
        let path = self.path(key);
        let path = path.as_str();
        self.client
            .read(deadline, |client| async move {
                // A read that follows a `sync` sees every write that was acknowledged before the `sync`.
                let (synced, node) = futures::join!(client.sync(path), tree::node(&client, path));
                synced?;
                node
            })
            .await
    }

    /// Reads all nodes below `prefix`. Relaxed and linearizable reads both begin with a `sync`, because a server may lag behind the
    /// others. The `sync` is pipelined with the first batch of reads, so it adds no round trip.
    pub(crate) async fn load(&self, prefix: &str, deadline: Deadline) -> Result<Vec<Node>, Failure> {
        let path = self.path(prefix.trim_end_matches('/'));
        let path = path.as_str();
        let mut reading = SubtreeRead::of(path, self.shapes.of(path));
        let mut first = true;
        while let Some(ops) = reading.ops() {
            let results = self.client.read(deadline, |client| async move {
                if !first {
                    return tree::multi_read(&client, ops).await;
                }
                // A read that follows a `sync` sees every write that was acknowledged before the `sync`.
                let (synced, results) = futures::join!(client.sync(path), tree::multi_read(&client, ops));
                synced?;
                results
            });
            reading.take(results.await?.0)?;
            first = false;
        }
        let nodes = reading.nodes();
        self.shapes.remember(path, &nodes);
        Ok(nodes)
    }

    /// Creates all missing ancestors of `path`.
    pub(crate) async fn create_parents(&self, connection: &Connection, path: &str, deadline: Deadline) -> Result<(), Failure> {
        let acls = self.acls();
        let created = self.client.send_on(connection, deadline, |client| async move {
            let options = zk::CreateMode::Persistent.with_acls(acls.get());
            let parents = path.match_indices('/').map(|(at, _)| &path[..at]).filter(|parent| !parent.is_empty());
            // Pipeline the creates, starting with the topmost ancestor.
            let created: Vec<_> = parents.map(|parent| client.create(parent, b"", &options)).collect();
            let mut denied = None;
            for created in futures::future::join_all(created).await {
                match created {
                    Ok(_) | Err(zk::Error::NodeExists) => denied = None,
                    // An ancestor that the ACLs forbid creating may already exist, in which case creating its child can still succeed.
                    Err(zk::Error::NoAuth) => denied = Some(zk::Error::NoAuth),
                    Err(zk::Error::NoNode) if denied.is_some() => {}
                    Err(error) => return Err(error.into()),
                }
            }
            denied.map_or(Ok(()), |denied| Err(denied.into()))
        });
        created.await.map(drop)
    }

    /// Creates a node with the given `mode`, and any missing ancestors.
    async fn create(
        &self,
        connection: &Connection,
        path: &str,
        value: &[u8],
        mode: zk::CreateMode,
        deadline: Deadline,
    ) -> Result<zk::Stat, Failure> {
        let create = async || {
            let (writing, rollbacks) = (self.watcher.begin_write(connection, path), self.detector.count());
            let acls = self.acls();
            let created = self.client.send_on(connection, deadline, |client| async move {
                Ok(client.create(path, value, &mode.with_acls(acls.get())).await?.0)
            });
            let (stat, _) = created.await?;
            self.record_write(rollbacks, path, &stat);
            writing.applied(1, Some(revision_of(&stat)));
            Ok(stat)
        };
        match create().await {
            Err(Failure::Client(zk::Error::NoNode)) => {
                self.create_parents(connection, path, deadline).await?;
                create().await
            }
            outcome => outcome,
        }
    }

    async fn set(
        &self,
        connection: &Connection,
        path: &str,
        value: &[u8],
        version: Option<i32>,
        deadline: Deadline,
    ) -> Result<zk::Stat, Failure> {
        let (writing, rollbacks) = (self.watcher.begin_write(connection, path), self.detector.count());
        let set = self.client.send_on(connection, deadline, |client| async move { Ok(client.set_data(path, value, version).await?) });
        let (stat, _) = set.await?;
        self.record_write(rollbacks, path, &stat);
        writing.applied(1, Some(revision_of(&stat)));
        Ok(stat)
    }

    /// Atomically replaces the node at `path` with a new node of the given `mode`, if the node still has `version`.
    async fn recreate(
        &self,
        connection: &Connection,
        path: &str,
        value: &[u8],
        version: Option<i32>,
        mode: zk::CreateMode,
        deadline: Deadline,
    ) -> Result<(), Failure> {
        let writing = self.watcher.begin_write(connection, path);
        let acls = self.acls();
        let recreated = self.client.send_on(connection, deadline, |client| async move {
            let mut transaction = client.new_multi_writer();
            transaction.add_delete(path, version)?;
            transaction.add_create(path, value, &mode.with_acls(acls.get()))?;
            transaction.commit().await.map_err(zk::Error::from)?;
            Ok(())
        });
        recreated.await?;
        writing.applied(2, None);
        Ok(())
    }

    /// Writes `key` unconditionally: as an ephemeral node of this session if `bound`, otherwise as a persistent node.
    async fn write(&self, connection: &Connection, key: &str, value: &[u8], bound: bool, deadline: Deadline) -> Result<Revision, Failure> {
        let path = self.path(key);
        let (mode, owner) = if bound { (zk::CreateMode::Ephemeral, connection.session.id) } else { (zk::CreateMode::Persistent, 0) };
        for _ in 0..MAX_ATTEMPTS {
            match self.set(connection, &path, value, None, deadline).await {
                Ok(stat) if stat.ephemeral_owner == owner => return Ok(revision_of(&stat)),
                Ok(stat) => match self.recreate(connection, &path, value, Some(stat.version), mode, deadline).await {
                    // Some servers omit the new node's stat from a transaction response. The next iteration rewrites the node to get it.
                    Ok(()) | Err(Failure::Client(zk::Error::BadVersion | zk::Error::NoNode | zk::Error::NodeExists)) => {}
                    Err(failure) => return Err(failure),
                },
                Err(Failure::Client(zk::Error::NoNode)) => match self.create(connection, &path, value, mode, deadline).await {
                    Ok(stat) => return Ok(revision_of(&stat)),
                    Err(Failure::Client(zk::Error::NodeExists)) => {}
                    Err(failure) => return Err(failure),
                },
                Err(failure) => return Err(failure),
            }
        }
        Err(Failure::Uncertain("the key was created or deleted concurrently on every attempt"))
    }

    /// Reads the node and checks whether it still has the revision `expected`.
    ///
    /// ZooKeeper compares only the version, which would also match a node that was deleted and recreated. This read narrows the race. It
    /// still misses a node that is deleted, recreated and written up to the same version between this read and the conditional
    /// write.
    async fn version_of(&self, key: &str, expected: &Revision, deadline: Deadline) -> Result<Found, Failure> {
        Ok(match self.read_node(key, deadline).await?.0 {
            None => Found::Nothing,
            Some(node) if revision_of(&node.stat) == *expected => Found::Expected(node.stat),
            Some(_) => Found::Other,
        })
    }

    async fn put_if(&self, key: &str, value: &[u8], expect: Expect<'_>, deadline: Deadline) -> Result<Write, Failure> {
        if value.len() > MAX_VALUE_SIZE {
            return Err(Failure::TooLarge(value.len()));
        }
        match expect {
            Expect::Any => {
                let connection = self.client.connection(Need::Any, deadline).await?;
                self.write(&connection, key, value, false, deadline).await.map(Write::Applied)
            }
            Expect::Absent => {
                let connection = self.client.connection(Need::Any, deadline).await?;
                match self.create(&connection, &self.path(key), value, zk::CreateMode::Persistent, deadline).await {
                    Ok(stat) => Ok(Write::Applied(revision_of(&stat))),
                    Err(Failure::Client(zk::Error::NodeExists)) => Ok(Write::Refused),
                    Err(failure) => Err(failure),
                }
            }
            Expect::Revision(expected) => {
                let Found::Expected(current) = self.version_of(key, expected, deadline).await? else { return Ok(Write::Refused) };
                let connection = self.client.connection(Need::Any, deadline).await?;
                match self.set(&connection, &self.path(key), value, Some(current.version), deadline).await {
                    Ok(stat) if stat.czxid == current.czxid => Ok(Write::Applied(revision_of(&stat))),
                    Ok(_) => Err(Failure::Uncertain("the key was deleted and recreated during the write")),
                    Err(Failure::Client(zk::Error::BadVersion | zk::Error::NoNode)) => Ok(Write::Refused),
                    Err(failure) => Err(failure),
                }
            }
        }
    }

    async fn delete_if(&self, key: &str, expect: Expect<'_>, deadline: Deadline) -> Result<Deletion, Failure> {
        let version = match expect {
            Expect::Any => None,
            Expect::Absent => {
                let (current, _) = self.read_node(key, deadline).await?;
                return Ok(if current.is_some() { Deletion::Refused } else { Deletion::Absent });
            }
            Expect::Revision(expected) => match self.version_of(key, expected, deadline).await? {
                Found::Nothing => return Ok(Deletion::Absent),
                Found::Other => return Ok(Deletion::Refused),
                Found::Expected(stat) => Some(stat.version),
            },
        };
        let connection = self.client.connection(Need::Any, deadline).await?;
        self.delete_on(&connection, &self.path(key), version, deadline).await
    }

    pub(crate) async fn delete_on(
        &self,
        connection: &Connection,
        path: &str,
        version: Option<i32>,
        deadline: Deadline,
    ) -> Result<Deletion, Failure> {
        let deleted = self.client.send_on(connection, deadline, |client| async move { Ok(client.delete(path, version).await?) });
        match deleted.await {
            Ok(_) => Ok(Deletion::Deleted(None)),
            Err(Failure::Client(zk::Error::NoNode)) => Ok(Deletion::Absent),
            Err(Failure::Client(zk::Error::BadVersion)) => Ok(Deletion::Refused),
            Err(failure) => Err(failure),
        }
    }

    async fn delete_below(&self, prefix: &str, deadline: Deadline) -> Result<(), Failure> {
        let root = self.path(prefix.trim_end_matches('/'));
        loop {
            let nodes = self.load(prefix, deadline).await?;
            // Delete the deepest nodes first. Parents sort before their children, so reverse the order.
            let paths: Vec<&str> = nodes.iter().rev().map(|node| node.path.as_str()).chain([root.as_str()]).collect();
            let connection = self.client.connection(Need::Any, deadline).await?;
            let deleted = self.client.send_on(&connection, deadline, |client| async move {
                let requests: Vec<_> = paths.into_iter().map(|path| client.delete(path, None)).collect();
                let mut all = true;
                for deleted in futures::future::join_all(requests).await {
                    match deleted {
                        Ok(()) | Err(zk::Error::NoNode) => {}
                        // Another client created a child node.
                        Err(zk::Error::NotEmpty) => all = false,
                        Err(error) => return Err(error.into()),
                    }
                }
                Ok(all)
            });
            if deleted.await?.0 {
                return Ok(());
            }
        }
    }
}

/// The result of comparing a node with an expected revision.
enum Found {
    Nothing,
    Expected(zk::Stat),
    Other,
}

#[async_trait]
impl KeyValueStore for ZooKeeper {
    fn name(&self) -> &'static str {
        self.section
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            watch: WatchScope::Prefix,
            empties_sync: true,
            follower_delay: Duration::from_millis(500),
            // One tick, plus the time that the server needs to detect the expiry.
            expiry_granularity: Duration::from_secs(2),
            max_value: Some(MAX_VALUE_SIZE),
            liveness_per_key: false,
        }
    }

    fn set_timing(&self, timing: Timing) {
        self.client.set_timing(timing);
    }

    fn fork(&self, timing: Timing) -> Option<Arc<dyn KeyValueStore>> {
        Some(self.forks.add(|config| Self::new(config, timing, Arc::clone(&self.clock))))
    }

    fn detects_rollbacks(&self) -> bool {
        true
    }

    fn rollbacks(&self) -> u64 {
        self.detector.count()
    }

    async fn check_for_rollback(&self, prefix: &str, deadline: Deadline) -> Result<(), Error> {
        self.read(prefix, Consistency::Linearizable, deadline).await.map(drop)
    }

    async fn read(&self, prefix: &str, _: Consistency, deadline: Deadline) -> Result<Snapshot, Error> {
        self.client.on_load();
        let cursor = self.watcher.position();
        let nodes = self.load_checked(prefix, deadline).await.map_err(|failure| failure.during("load the cluster"))?;
        let entries = nodes.into_iter().filter(|node| !node.is_directory()).map(|node| self.entry(node)).collect();
        Ok(Snapshot { entries, cursor })
    }

    async fn get(&self, key: &str, deadline: Deadline) -> Result<Option<Entry>, Error> {
        let (node, _) = self.read_node(key, deadline).await.map_err(|failure| failure.during("read a key"))?;
        Ok(node.map(|node| self.entry(node)))
    }

    async fn put(&self, key: &str, value: &[u8], expect: Expect<'_>, deadline: Deadline) -> Result<Write, Error> {
        self.put_if(key, value, expect, deadline).await.map_err(|failure| failure.during("write a key"))
    }

    async fn delete(&self, key: &str, expect: Expect<'_>, deadline: Deadline) -> Result<Deletion, Error> {
        self.delete_if(key, expect, deadline).await.map_err(|failure| failure.during("delete a key"))
    }

    async fn delete_prefix(&self, prefix: &str, deadline: Deadline) -> Result<(), Error> {
        self.delete_below(prefix, deadline).await.map_err(|failure| failure.during("delete the cluster"))
    }

    fn handle(&self) -> Option<Handle> {
        self.client.session().map(|session| session.handle())
    }

    async fn ensure_handle(&self, deadline: Deadline) -> Result<Handle, Error> {
        const OPERATION: &str = "prove that the session is alive";
        loop {
            let connection = self.client.connection(Need::CurrentTtl, deadline).await.map_err(|failure| failure.during(OPERATION))?;
            let session = &connection.session;
            if self.client.now().saturating_since(session.last_contact()) < self.client.timing().loop_wait {
                return Ok(session.handle());
            }
            match self.client.send_on(&connection, deadline, |client| async move { Ok(client.sync("/").await?) }).await {
                Ok(_) => return Ok(session.handle()),
                // The session is resumed or recreated.
                Err(_) if connection.lost().is_some() && !deadline.has_passed() => {}
                Err(failure) => return Err(failure.during(OPERATION)),
            }
        }
    }

    async fn put_bound(&self, key: &str, value: &[u8], deadline: Deadline) -> Result<Revision, Error> {
        const OPERATION: &str = "write a key with our session";
        if value.len() > MAX_VALUE_SIZE {
            return Err(Failure::TooLarge(value.len()).during(OPERATION));
        }
        let write = async {
            let connection = self.client.connection(Need::CurrentTtl, deadline).await?;
            self.write(&connection, key, value, true, deadline).await
        };
        write.await.map_err(|failure| failure.during(OPERATION))
    }

    async fn acquire_lock(&self, key: &str, owner: &str, deadline: Deadline) -> Result<LockAttempt, Error> {
        self.acquire(key, owner, deadline).await.map_err(|failure| failure.during("acquire the leader lock"))
    }

    async fn take_lock(&self, key: &str, owner: &str, deadline: Deadline) -> Result<LockAttempt, Error> {
        self.acquire(key, owner, deadline).await.map_err(|failure| failure.during("take the leader lock"))
    }

    async fn renew_lock(&self, key: &str, owner: &str, seen: &Entry, deadline: Deadline) -> Result<LockRenewal, Error> {
        self.renew(key, owner, seen, deadline).await.map_err(|failure| failure.during("renew the leader lock"))
    }

    async fn release_lock(&self, key: &str, held: &Entry, deadline: Deadline) -> Result<Deletion, Error> {
        self.release(key, held, deadline).await.map_err(|failure| failure.during("release the leader lock"))
    }

    async fn wait_for_changes(&self, prefix: &str, after: Cursor, deadline: Deadline) -> Result<Changes, Error> {
        let _use = self.client.mark_active();
        Ok(self.watcher.wait(prefix, after, deadline).await)
    }
}

/// Returns a node's revision: its `czxid`, which identifies the node, and its version, which counts writes. Neither is unique alone.
pub(crate) fn revision_of(stat: &zk::Stat) -> Revision {
    Revision::new(format!("{:x}.{}", stat.czxid, stat.version))
}

/// Returns the session that owns an ephemeral node, or `None` for a persistent node.
pub(crate) fn handle_of(stat: &zk::Stat) -> Option<HandleId> {
    (stat.ephemeral_owner != 0).then(|| handle_id(stat.ephemeral_owner))
}

/// An owned ACL list that can be moved into a request future.
pub(crate) struct Acls(pub(crate) Vec<zk::Acl>);

fn acl(grant: &Grant) -> zk::Acl {
    let permission = grant.permissions.iter().map(|permission| match permission {
        Permission::Create => zk::Permission::CREATE,
        Permission::Read => zk::Permission::READ,
        Permission::Write => zk::Permission::WRITE,
        Permission::Delete => zk::Permission::DELETE,
        Permission::Admin => zk::Permission::ADMIN,
        Permission::All => zk::Permission::ALL,
    });
    let (scheme, identity) = grant.principal.split_once(':').unwrap_or(("x509", &grant.principal));
    zk::Acl::new(permission.fold(zk::Permission::NONE, |all, one| all | one), zk::AuthId::new(scheme, identity))
}
