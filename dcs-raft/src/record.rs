//! The encoding of a log entry: a version, then postcard. Earlier versions must stay readable, because existing logs may contain them.

use crate::command::Record;

/// The errors of postcard, for encoding into a vector and decoding from a slice.
pub(crate) type EncodingError = postcard::SerializerError<std::convert::Infallible, std::convert::Infallible>;
pub(crate) type DecodingError = postcard::DeserializerError<postcard::UnexpectedEnd, std::convert::Infallible>;

/// The format version that this program writes.
const VERSION: u8 = 1;

/// A log entry cannot be decoded.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The entry has a version that this program does not support.
    #[error("it has version {found}; this program supports version {VERSION}")]
    Version {
        /// The version of the entry.
        found: u8,
    },
    /// The entry's bytes are not a valid record.
    #[error("it is damaged: {0}")]
    Damaged(String),
}

/// Encodes a record, prefixed with the format version.
pub fn encode(record: &Record) -> Vec<u8> {
    let mut bytes = vec![VERSION];
    postcard::to_extend(record, &mut bytes).expect("a record has no part that postcard cannot write, and memory grows");
    bytes
}

/// Decodes a record.
///
/// # Errors
///
/// The bytes have an unsupported version or are damaged.
pub fn decode(bytes: &[u8]) -> Result<Record, RecordError> {
    match bytes.split_first() {
        Some((&VERSION, rest)) => postcard::from_bytes(rest).map_err(|error| RecordError::Damaged(error.to_string())),
        Some((&found, _)) => Err(RecordError::Version { found }),
        None => Err(RecordError::Damaged("it is empty".to_owned())),
    }
}

/// The log clock time of an encoded record. `None` if the record cannot be decoded.
pub(crate) fn time_of(bytes: &[u8]) -> Option<u64> {
    decode(bytes).ok().map(|record| record.time_ms)
}
