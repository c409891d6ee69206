//! The leader key.

use super::{HandleId, MemberName, Revision};

/// The leader lock as last loaded: its holder, revision and handle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leader {
    /// The holder. Never empty: an empty name is read as "no leader".
    pub name: MemberName,
    /// Revision of the key.
    pub revision: Revision,
    /// The holder's liveness handle, on stores that bind keys to one.
    pub handle: Option<HandleId>,
}
