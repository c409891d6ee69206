//! What the description has changed since `quorate deploy` last finished. Only a change that is recorded here removes or creates anything.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::repository::Repository;
use super::{Member, is_default};

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(in crate::cli) struct Pending {
    /// Whether the cluster may not exist yet.
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::cli) is_creation: bool,
    /// Whether the hosts may lack the last revision.
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::cli) has_new_revision: bool,
    /// The members that were added after the creation.
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::cli) joining: BTreeSet<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::cli) leaving: Vec<Member>,
    /// The leaving members that may have been stopped or removed from Raft. The removal of any other can be withdrawn.
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::cli) may_have_left: BTreeSet<String>,
    /// The members that have a new address.
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::cli) moved: BTreeSet<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::cli) databases: BTreeSet<String>,
    /// The client networks that were added after the first run.
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::cli) networks: BTreeSet<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::cli) has_new_repository: bool,
    /// The repository from before that change.
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::cli) former_repository: Option<Repository>,
    /// Whether the members may still have the former passwords.
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::cli) has_new_passwords: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::cli) renewal: Option<Renewal>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(in crate::cli) struct Renewal {
    /// Unix time.
    pub(in crate::cli) at: i64,
    pub(in crate::cli) days: u16,
}

impl Pending {
    pub(in crate::cli) fn is_empty(&self) -> bool {
        is_default(self)
    }

    pub(in crate::cli) fn changes_members(&self) -> bool {
        !self.joining.is_empty() || !self.leaving.is_empty()
    }
}

impl Renewal {
    /// Whether `later` only repeats this one. After half of the validity it does not, because the deployment may be unrecorded.
    pub(in crate::cli) fn is_repeated_by(self, later: Self) -> bool {
        const HALF_A_DAY: i64 = 12 * 60 * 60;
        self.days == later.days && later.at.saturating_sub(self.at) < i64::from(self.days) * HALF_A_DAY
    }
}
