//! One node of the demo cluster.

use std::path::PathBuf;

pub(super) const HOST: &str = "127.0.0.1";

pub(super) struct Node {
    pub(super) name: String,
    pub(super) postgres_port: u16,
    /// The password of all users. It is random for each run, because other users of this machine can reach the ports.
    pub(super) password: String,
    pub(crate) rest_port: u16,
    pub(crate) raft_port: u16,
    pub(crate) directory: PathBuf,
}
