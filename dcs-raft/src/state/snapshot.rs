//! The encoding of a snapshot, on disk and on the wire: a version, then postcard.

use super::State;

/// The format version that this program writes.
const VERSION: u8 = 1;

/// A snapshot cannot be decoded.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The snapshot has a version that this program does not support.
    #[error("it has version {found}; this program supports version {known}")]
    UnknownVersion {
        /// The version of the snapshot.
        found: u8,
        /// The version that this program reads and writes.
        known: u8,
    },
    /// The snapshot is empty, has trailing bytes or is inconsistent.
    #[error("it is damaged: {0}")]
    Damaged(&'static str),
    /// Deserialization failed.
    #[error("it is damaged")]
    Unreadable(#[source] crate::record::DecodingError),
}

impl State {
    /// Encodes the state. The encoding is deterministic.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![VERSION];
        postcard::to_extend(self, &mut bytes).expect("a state has no part that postcard cannot write, and memory grows");
        bytes
    }

    /// Decodes a state from a snapshot.
    ///
    /// # Errors
    ///
    /// The bytes have an unsupported version or are damaged.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let rest = match bytes.split_first() {
            Some((&VERSION, rest)) => rest,
            Some((&found, _)) => return Err(DecodeError::UnknownVersion { found, known: VERSION }),
            None => return Err(DecodeError::Damaged("it is empty")),
        };
        let (mut state, trailing) = postcard::take_from_bytes::<Self>(rest).map_err(DecodeError::Unreadable)?;
        if !trailing.is_empty() {
            return Err(DecodeError::Damaged("it has trailing bytes"));
        }
        // A key that is bound to a missing handle would never expire.
        if state.keys.values().filter_map(|stored| stored.handle).any(|handle| !state.handles.contains_key(&handle)) {
            return Err(DecodeError::Damaged("a key is bound to a handle that does not exist"));
        }
        state.recent.count();
        Ok(state)
    }
}
