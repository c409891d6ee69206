//! The changes to the description since `quorate deploy` last finished. `deploy` creates or removes only what is recorded here.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::repository::Repository;
use super::{Member, is_default};

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(in crate::install) struct Pending {
    /// Whether the cluster may not exist yet.
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::install) is_creation: bool,
    /// Whether the hosts may lack the latest revision.
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::install) has_new_revision: bool,
    /// The members that were added after the first run of `quorate init`.
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::install) joining: BTreeSet<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::install) leaving: Vec<Member>,
    /// The leaving members that may have been stopped or removed from Raft. The removal of any other member can still be cancelled.
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::install) may_have_left: BTreeSet<String>,
    /// The members that have a new address.
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::install) moved: BTreeSet<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::install) databases: BTreeSet<String>,
    /// The client networks that were added after the first run.
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::install) networks: BTreeSet<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::install) has_new_repository: bool,
    /// The repository that was in use before the new one.
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::install) former_repository: Option<Repository>,
    /// Whether the members may still have the former passwords.
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::install) has_new_passwords: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::install) renewal: Option<Renewal>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(in crate::install) struct Renewal {
    /// The time of the renewal, in Unix seconds.
    pub(in crate::install) at: i64,
    pub(in crate::install) days: u16,
}

impl Pending {
    pub(in crate::install) fn is_empty(&self) -> bool {
        is_default(self)
    }

    pub(in crate::install) fn changes_members(&self) -> bool {
        !self.joining.is_empty() || !self.leaving.is_empty()
    }
}

impl Renewal {
    /// Whether `later` is only a repetition of this renewal. Once half of the validity period has passed, it counts as a new renewal,
    /// because this one may have been deployed without that being recorded.
    pub(in crate::install) fn is_repeated_by(self, later: Self) -> bool {
        const HALF_A_DAY: i64 = 12 * 60 * 60;
        self.days == later.days && later.at.saturating_sub(self.at) < i64::from(self.days) * HALF_A_DAY
    }
}
