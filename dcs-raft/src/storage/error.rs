//! Errors on opening a storage, with hints for the operator.

use dcs_core::BoxError;

/// A storage that was not opened. The node must not start: it might have forgotten what it promised.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The file, or its directory, cannot be made, read or written.
    #[error("cannot open the Raft storage `{place}`")]
    Io {
        /// The file.
        place: String,
        /// Why.
        #[source]
        source: BoxError,
    },
    /// Another process has it open.
    #[error(
        "the Raft storage `{place}` is in use by another process\n\nhint: stop that process; if it is another node, give each \
         node its own `raft.self_addr`, or its own `raft.data_dir`"
    )]
    InUse {
        /// The file.
        place: String,
    },
    /// A newer program wrote it.
    #[error(
        "the Raft storage `{place}` has format version {found}; this program supports versions up to {known}\n\nhint: run the \
         newer program that wrote it; or, to downgrade, move `{place}` away: the node then rejoins as a new member and copies the \
         state from the others"
    )]
    NewerFormat {
        /// The file.
        place: String,
        /// The version of the file.
        found: u32,
        /// The newest version that this program reads.
        known: u32,
    },
    /// It does not hold what was written to it.
    #[error(
        "the Raft storage `{place}` is damaged: {damage}\n\nhint: move `{place}` away and start again: the node then rejoins as a \
         new member and copies the state from the others. That needs a majority of the members without this node; if there is \
         none, bring back one of the others first"
    )]
    Damaged {
        /// The file.
        place: String,
        /// What is wrong.
        damage: String,
    },
}
