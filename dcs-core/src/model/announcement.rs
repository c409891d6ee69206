//! The record that the winner of an election publishes.

use serde::{Deserialize, Serialize};

use super::MemberName;
use crate::{Error, ErrorKind, Fate};

/// The fencing token and the published value of one leadership. It stays in the store, so that the next leader can increment the token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Announcement {
    /// Higher than the token of every earlier leadership of this election.
    pub token: u64,
    /// The candidate that leads.
    pub leader: MemberName,
    /// The value that the leader has published, such as its address.
    pub value: String,
}

impl Announcement {
    /// The announcement of `leader`.
    pub fn new(token: u64, leader: MemberName, value: impl Into<String>) -> Self {
        Self { token, leader, value: value.into() }
    }

    /// The stored form: a JSON object with the three fields.
    pub fn encode(&self) -> String {
        serde_json::json!(self).to_string()
    }

    /// Decodes the stored form. Returns `None` if it is damaged, or if its token cannot be incremented.
    pub fn decode(stored: &[u8]) -> Option<Self> {
        serde_json::from_slice(stored).ok().filter(|announcement: &Self| announcement.token < u64::MAX)
    }

    /// Whether `other` differs at most in its value.
    pub fn is_same_leadership(&self, other: &Self) -> bool {
        self.token == other.token && self.leader == other.leader
    }

    /// Whether this announcement may replace `stored`, which requires a higher token. An equal token may belong to an earlier leadership
    /// of the same candidate. `store` and `place` are used in the error message.
    ///
    /// # Errors
    ///
    /// `stored` is damaged. Overwriting it could hand out a token twice.
    pub fn supersedes(&self, stored: Option<&[u8]>, store: &'static str, place: &str) -> Result<bool, Error> {
        match stored.map(Self::decode) {
            None => Ok(true),
            Some(Some(stored)) => Ok(stored.token < self.token),
            Some(None) => Err(Error::new(store, "announce the leadership", ErrorKind::Malformed, Fate::NotApplied).because(format!(
                r#"{place} holds no fencing token; set it to {{"token": N, "leader": "", "value": ""}}, where N is the highest token in use"#
            ))),
        }
    }
}
