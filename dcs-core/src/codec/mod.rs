//! Encodes and decodes stored values in Patroni's formats.
//!
//! Decoders accept any bytes and never fail: invalid content yields a fallback value and a [`Decoded::problem`]. Encoders produce compact
//! JSON. Unknown fields are preserved.
//!
//! | module | keys |
//! | --- | --- |
//! | `member` | `members/<name>` |
//! | `status` | `status`, `optime/leader`, `failsafe` |
//! | `requests` | `failover` |
//! | `sync` | `sync` |
//! | `history` | `history` |
//! | `view` | all of them together, and `initialize`, `leader`, `config` |
//! | `text` | equality by text and the merge patch, used by the REST API and the control tool too |
//! | `python` | Python's text form, used for equality, messages and tables |
//! | `time` | timestamps |

mod history;
mod member;
mod numbers;
pub mod python;
mod requests;
pub(crate) mod sites;
mod status;
mod sync;
mod text;
mod time;
mod view;

pub use self::history::{decode_history, encode_history_lines};
pub use self::member::{decode_member, encode_member, member_object};
pub use self::requests::{decode_failover, encode_failover};
pub use self::status::{decode_failsafe, decode_optime, decode_status, encode_status};
pub use self::sync::{decode_sync, encode_sync};
pub use self::text::{merge_patch, same_object, same_value};
pub use self::time::{ScheduleError, parse_schedule};
pub use self::view::{RawValue, decode_config, decode_view};

/// A decoded value, and any problem found in the stored content.
#[derive(Clone, Debug, PartialEq)]
pub struct Decoded<T> {
    /// The decoded value, or the fallback if the content is damaged.
    pub value: T,
    /// A description of the damage, for the log; `None` if the value is valid.
    pub problem: Option<String>,
}

impl<T> Decoded<T> {
    fn good(value: T) -> Self {
        Self { value, problem: None }
    }

    fn damaged(value: T, problem: impl Into<String>) -> Self {
        Self { value, problem: Some(problem.into()) }
    }

    fn with(value: T, problem: Option<String>) -> Self {
        Self { value, problem }
    }
}

/// Parses JSON, or describes the problem.
fn json(bytes: &[u8]) -> Result<serde_json::Value, String> {
    serde_json::from_slice(bytes).map_err(|error| format!("it is not JSON ({error})"))
}

/// Names the JSON type of `value`, for messages.
fn kind(value: &serde_json::Value) -> &'static str {
    match value {
        serde_json::Value::Null => "null",
        serde_json::Value::Bool(_) => "a boolean",
        serde_json::Value::Number(_) => "a number",
        serde_json::Value::String(_) => "a string",
        serde_json::Value::Array(_) => "a list",
        serde_json::Value::Object(_) => "an object",
    }
}
