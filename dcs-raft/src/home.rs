//! Finds a node's own directory in a `data_dir` that several nodes may share.
//!
//! The first node uses `data_dir` itself, and each further node a subdirectory named after its address. A file beside the storage
//! records the address of its node. A node whose address no directory records may have moved, and then takes over an idle directory of
//! its cluster. Any such directory is safe to take, because a node's identity and its votes are in one locked file.

use std::fs::{self, File};
use std::io::{self};
use std::net::ToSocketAddrs as _;
use std::path::{Path, PathBuf};

use crate::config::Config;
use crate::recovery::{self, RecoveryError, Report};
use crate::storage::medium::{Directory, FILE_NAME};
use crate::storage::{OpenError, RedbStorage, Remembered};
use crate::transport::Address;

/// The file with the `self_addr` of a directory's node.
const OWNER_FILE: &str = "raft.addr";
/// The name prefix of a node's subdirectory.
const PREFIX: &str = "raft-";

/// Opens the storage of the node at `address`, or creates one. Also returns its directory. Blocks.
pub(crate) fn open(config: &Config, address: &Address) -> Result<(PathBuf, RedbStorage, Remembered), OpenError> {
    let failed = |source: io::Error| OpenError::Io { place: config.data_dir.join(FILE_NAME).display().to_string(), source: source.into() };
    Directory::new(&config.data_dir).ensure().map_err(failed)?;
    // The lock makes nodes that start concurrently choose their directories one at a time.
    let directory_lock = File::open(&config.data_dir).map_err(failed)?;
    directory_lock.lock().map_err(failed)?;
    let directory = find(config, address);
    if !directory.exists() {
        tracing::info!(
            "`raft.data_dir` holds another node's files, so {address} starts as a new node in {}; if those files are its own, stop it, \
             remove that subdirectory and write {address} into the `{OWNER_FILE}` beside them",
            directory.display()
        );
    }
    let (storage, remembered) = RedbStorage::open(&directory)?;
    if owner(&directory) != Some(address.to_string())
        && let Err(error) = record_owner(&directory, address)
    {
        tracing::warn!("cannot write `{}`: {error}; other nodes cannot share this `raft.data_dir`", directory.join(OWNER_FILE).display());
    }
    Ok((directory, storage, remembered))
}

/// Returns the directory of the node at `address`, which may not exist yet. Performs blocking I/O.
pub fn find(config: &Config, address: &Address) -> PathBuf {
    let (root, me) = (&config.data_dir, address.to_string());
    let entries = fs::read_dir(root).into_iter().flatten().flatten();
    let mut taken: Vec<PathBuf> =
        entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(PREFIX)).map(|entry| entry.path()).collect();
    taken.retain(|directory| owner(directory).is_some());
    taken.sort();
    if owner(root).is_some() || root.join(FILE_NAME).exists() {
        taken.insert(0, root.clone());
    }
    if let Some(own) = taken.iter().find(|directory| owner(directory).as_ref() == Some(&me)) {
        return own.clone();
    }
    let mut idle = Vec::new();
    for directory in &taken {
        match recovery::inspect(directory) {
            Ok(report) => idle.extend(former_address(&report, config, address, taken.len() > 1).map(|former| (directory, former))),
            // Earlier versions record no owner and share no directory. If the file is unusable, opening it reports the cause.
            Err(_) if owner(directory).is_none() => return directory.clone(),
            Err(RecoveryError::Open(OpenError::InUse { .. }) | RecoveryError::NotFounded { .. } | RecoveryError::NoStorage { .. }) => {}
            Err(error) => tracing::warn!("ignoring the files of another Raft node: {}", dcs_core::chain(&error)),
        }
    }
    let is_partner = |former: &str| config.partners.iter().any(|partner| is_same(&partner.to_string(), former));
    match (idle.iter().find(|(_, former)| !is_partner(former)), idle.as_slice()) {
        (Some((directory, _)), _) | (None, [(directory, _)]) => (*directory).clone(),
        _ if !taken.contains(root) => root.clone(),
        _ => unused_subdirectory(root, address, &taken),
    }
}

/// The address under which the cluster lists the node of `report`, if that can be the node now at `address`.
fn former_address(report: &Report, config: &Config, address: &Address, is_shared: bool) -> Option<String> {
    let me = address.to_string();
    let (own, others): (Vec<_>, Vec<_>) = report.members.iter().partition(|member| member.id == report.node);
    let former = own.first().map_or(me.clone(), |member| member.address.clone());
    if is_same(&former, &me) {
        return Some(former);
    }
    let has_changed_host = former.parse().is_ok_and(|former: Address| former.host() != address.host());
    if let Some(listed) = others.iter().find(|member| is_same(&member.address, &me)) {
        // A member that has run here has left a directory. Without one, this host has received that member's former address.
        return (has_changed_host && !is_shared && !listed.absent).then_some(former);
    }
    let is_partner = |other: &str| config.partners.iter().any(|partner| is_same(&partner.to_string(), other));
    let has_same_partners = match others.is_empty() {
        true => config.partners.is_empty(),
        false => others.iter().any(|member| is_partner(&member.address)),
    };
    // On the same host, other partners mean another cluster. On another host, all nodes may have been renumbered.
    (has_same_partners || has_changed_host).then_some(former)
}

fn is_same(one: &str, other: &str) -> bool {
    let port = |address: &str| address.rsplit(':').next().map(str::to_owned);
    let resolved = |address: &str| address.to_socket_addrs().into_iter().flatten().collect::<Vec<_>>();
    one == other || (port(one) == port(other) && resolved(one).iter().any(|found| resolved(other).contains(found)))
}

fn unused_subdirectory(root: &Path, address: &Address, taken: &[PathBuf]) -> PathBuf {
    let host = address.host().replace(|letter: char| !letter.is_ascii_alphanumeric() && letter != '.', "-");
    let mut name = format!("{PREFIX}{host}-{}", address.port());
    // A node that has moved keeps the directory with its first address.
    while taken.contains(&root.join(&name)) {
        name.push('+');
    }
    root.join(name)
}

fn owner(directory: &Path) -> Option<String> {
    fs::read_to_string(directory.join(OWNER_FILE)).ok().map(|text| text.trim().to_owned()).filter(|text| !text.is_empty())
}

fn record_owner(directory: &Path, address: &Address) -> io::Result<()> {
    dcs_core::durable::replace(&directory.join(OWNER_FILE), format!("{address}\n").as_bytes(), |_| Ok(()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::command::{Foundation, Member};
    use crate::identity::{ClusterId, NodeId};
    use crate::storage::Storage as _;

    fn start(root: &Path, port: u16, partners: &[u16]) -> Result<(RedbStorage, NodeId), OpenError> {
        let partners: Vec<String> = partners.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let section = json!({"self_addr": format!("127.0.0.1:{port}"), "partner_addrs": partners, "data_dir": root});
        let config = Config::from_section(section.as_object().unwrap()).unwrap();
        open(&config, config.self_addr.as_ref().unwrap()).map(|(_, storage, remembered)| (storage, remembered.id))
    }

    /// Founds a cluster on ports 1 to 3, of which the first `local` nodes share `root`. Stops these nodes and returns their ids.
    fn cluster(root: &Path, local: u16) -> Vec<NodeId> {
        let nodes: Vec<_> = (1..=local).map(|port| start(root, port, &[1, 2, 3]).unwrap()).collect();
        let id = |index: usize| nodes.get(index).map_or(NodeId(index as u64), |(_, id)| *id);
        let members = (0..3).map(|index| Member { id: id(index), address: format!("127.0.0.1:{}", index + 1), absent: false }).collect();
        let foundation = Foundation { cluster: ClusterId(1), members };
        nodes.into_iter().map(|(mut storage, id)| storage.found(&foundation).map(|()| id).unwrap()).collect()
    }

    #[test]
    fn shared_data_dir_resolves_in_any_start_order() {
        let root = tempfile::tempdir().unwrap();
        let ids = cluster(root.path(), 3);
        let running: Vec<_> = [3, 1, 2].map(|port| start(root.path(), port, &[1, 2, 3]).unwrap()).into();
        assert_eq!(running.iter().map(|(_, id)| *id).collect::<Vec<_>>(), [ids[2], ids[0], ids[1]]);
        assert!(root.path().join("raft.db").is_file() && root.path().join("raft-127.0.0.1-2/raft.db").is_file());
        assert!(matches!(start(root.path(), 2, &[1, 3]), Err(OpenError::InUse { .. })));
    }

    #[test]
    fn node_keeps_identity_after_port_change() {
        let root = tempfile::tempdir().unwrap();
        let ids = cluster(root.path(), 3);
        assert_eq!(start(root.path(), 9, &[1, 3]).unwrap().1, ids[1], "the only one that is not a partner");
        let _running = [start(root.path(), 1, &[3, 9]).unwrap(), start(root.path(), 9, &[1, 3]).unwrap()];
        assert_eq!(start(root.path(), 8, &[1, 3, 9]).unwrap().1, ids[2], "the only idle one, although it is still listed");
    }

    /// The existing storage belongs to a stopped partner, or to a node of another cluster.
    #[test]
    fn new_node_does_not_adopt_foreign_storage() {
        for (port, partners) in [(2, [1, 3]), (11, [12, 13])] {
            let root = tempfile::tempdir().unwrap();
            let first = cluster(root.path(), 1)[0];
            assert_ne!(start(root.path(), port, &partners).unwrap().1, first);
            assert_eq!(start(root.path(), 1, &[2, 3]).unwrap().1, first);
        }
    }

    #[test]
    fn storage_without_owner_file_still_opens() {
        for port in [1, 9] {
            let root = tempfile::tempdir().unwrap();
            let first = cluster(root.path(), 1)[0];
            fs::remove_file(root.path().join(OWNER_FILE)).unwrap();
            let running = RedbStorage::open(root.path()).unwrap();
            assert!(matches!(start(root.path(), port, &[1, 2, 3]), Err(OpenError::InUse { .. })));
            drop(running);
            assert_eq!(start(root.path(), port, &[1, 2, 3]).unwrap().1, first);
        }
    }

    #[test]
    fn host_keeps_storage_after_taking_another_members_address() {
        for absent in [false, true] {
            let root = tempfile::tempdir().unwrap();
            let (mut storage, id) = start(root.path(), 1, &[]).unwrap();
            let other = Member { id: NodeId(2), address: "127.0.0.2:1".to_owned(), absent };
            let members = vec![Member { id, address: "127.0.0.1:1".to_owned(), absent: false }, other];
            storage.found(&Foundation { cluster: ClusterId(1), members }).unwrap();
            drop(storage);
            let section = json!({"self_addr": "127.0.0.2:1", "partner_addrs": ["127.0.0.1:1"], "data_dir": root.path()});
            let config = Config::from_section(section.as_object().unwrap()).unwrap();
            let is_kept = find(&config, config.self_addr.as_ref().unwrap()) == root.path();
            assert_eq!(is_kept, !absent, "only a placeholder's node is new");
        }
    }
}
