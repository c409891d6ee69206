//! The record of a cluster operation.

use super::Revision;

/// The `operation` key, in which agents coordinate a major upgrade or a restore. The store does not interpret it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct OperationKey {
    /// Empty if there is no record.
    pub text: String,
    /// The condition for the next write.
    pub revision: Option<Revision>,
}

impl OperationKey {
    /// A stored key.
    pub fn new(text: impl Into<String>, revision: Revision) -> Self {
        Self { text: text.into(), revision: Some(revision) }
    }
}
