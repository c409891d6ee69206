//! The work that a shutdown waits for.

use dcs_core::model::Lsn;

use super::server::WalSender;

/// The WAL that a running server has not sent or archived yet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Backlog {
    /// The end of the WAL that can be sent.
    pub flushed: Lsn,
    /// The WAL senders that stream or catch up.
    pub senders: Vec<WalSender>,
    /// The number of files that wait for the archiver.
    pub unarchived: u64,
    /// Whether the archiver's last attempt has failed.
    pub is_archiver_failing: bool,
}

/// The remaining work of a shutdown in progress, apart from the checkpoint.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShutdownWork {
    /// Whether the shutdown checkpoint is written.
    pub is_checkpointed: bool,
    /// The number of files that wait for the archiver. `None` if no archiver runs.
    pub unarchived: Option<usize>,
    /// A counter that changes while the running `archive_command` writes data.
    pub archiver_output: u64,
    /// Whether a WAL sender still runs.
    pub has_senders: bool,
    /// Whether one of the running WAL senders may be logical.
    pub has_logical_senders: bool,
}
