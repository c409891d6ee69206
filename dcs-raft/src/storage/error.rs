//! Errors on opening a storage, with hints for the operator.

use dcs_core::BoxError;

/// The storage cannot be opened. The node must not start, because it may have lost votes or acknowledged entries.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The file or its directory cannot be created, read or written.
    #[error("cannot open the Raft storage `{place}`")]
    Io {
        /// The path of the storage file.
        place: String,
        /// The underlying error.
        #[source]
        source: BoxError,
    },
    /// Another process has locked the file.
    #[error(
        "the Raft storage `{place}` is in use by another process\n\nhint: stop that process; if it is another node, give each \
         node its own `raft.self_addr`, or its own `raft.data_dir`"
    )]
    InUse {
        /// The path of the storage file.
        place: String,
    },
    /// A newer program wrote the file.
    #[error(
        "the Raft storage `{place}` has format version {found}; this program supports versions up to {known}\n\nhint: run the \
         newer program that wrote it; or, to downgrade, move `{place}` away: the node then rejoins as a new member and copies the \
         state from the others"
    )]
    NewerFormat {
        /// The path of the storage file.
        place: String,
        /// The version of the file.
        found: u32,
        /// The newest version that this program reads.
        known: u32,
    },
    /// The file's contents differ from the data that was written.
    #[error(
        "the Raft storage `{place}` is damaged: {damage}\n\nhint: move `{place}` away and start again: the node then rejoins as a \
         new member and copies the state from the others. That needs a majority of the members without this node; if there is \
         none, bring back one of the others first"
    )]
    Damaged {
        /// The path of the storage file.
        place: String,
        /// A description of the damage.
        damage: String,
    },
}
