//! A sample of a primary's synchronous replication state.

use dcs_core::model::Lsn;

/// The standby position that a commit waits for (`synchronous_commit`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CommitLevel {
    /// `remote_write`: written, not necessarily flushed.
    Write,
    /// `on`, and every value that does not wait for standbys.
    #[default]
    Flush,
    /// `remote_apply`: replayed.
    Apply,
}

impl CommitLevel {
    /// Returns the level for a value of `synchronous_commit`.
    pub fn of_setting(value: &str) -> Self {
        match value {
            "remote_write" => Self::Write,
            "remote_apply" => Self::Apply,
            _ => Self::Flush,
        }
    }
}

/// A WAL sender's `sync_state`. The order is Patroni's, and prefers a standby that is synchronous already.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum SyncWord {
    /// `async`
    #[default]
    Async,
    /// `potential`
    Potential,
    /// `quorum`
    Quorum,
    /// `sync`
    Sync,
}

impl SyncWord {
    /// Parses `sync_state`. An unknown value counts as `async`.
    pub fn of_column(value: &str) -> Self {
        match value {
            "sync" => Self::Sync,
            "quorum" => Self::Quorum,
            "potential" => Self::Potential,
            _ => Self::Async,
        }
    }
}

/// A standby that streams from this server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Walsender {
    /// The standby's `application_name`. For a member, this is the member name.
    pub application_name: String,
    /// The standby's `sync_state`.
    pub sync: SyncWord,
    /// The position that the standby has written. `None` before its first report.
    pub written: Option<Lsn>,
    /// The position that the standby has flushed.
    pub flushed: Option<Lsn>,
    /// The position that the standby has replayed.
    pub replayed: Option<Lsn>,
}

impl Walsender {
    /// Returns the position that commits wait for at `level`.
    pub fn position(&self, level: CommitLevel) -> Option<Lsn> {
        match level {
            CommitLevel::Write => self.written,
            CommitLevel::Flush => self.flushed,
            CommitLevel::Apply => self.replayed,
        }
    }
}

/// The synchronous replication state of a primary, read by one statement.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SyncSample {
    /// The commit level of sessions that do not set their own.
    pub level: CommitLevel,
    /// `synchronous_standby_names`, as the server shows it.
    pub names: String,
    /// Whether `names` is in effect in all processes: WAL senders, backends, and the checkpointer, which switches waiting on and off.
    pub settled: bool,
    /// The flushed position of this server.
    pub flushed: Lsn,
    /// Whether a backend waits for a standby.
    pub commits_wait: bool,
    /// The streaming standbys.
    pub walsenders: Vec<Walsender>,
}

impl SyncSample {
    /// Returns the WAL sender called `name`, ignoring case. An old connection may linger beside a new one, so this picks the highest
    /// `sync_state` and position.
    pub fn walsender(&self, name: &str) -> Option<&Walsender> {
        self.walsenders
            .iter()
            .filter(|sender| sender.application_name.to_lowercase() == name.to_lowercase())
            .max_by_key(|sender| (sender.sync, sender.position(self.level)))
    }
}
