//! The eligibility that a member reports to the others, and the tags that carry the same information to Patroni.

use dcs_core::model::{Lsn, MemberName, Tags, Timeline};
use serde_json::{Value, json};

use super::reason::{REASONS, Reason};
use crate::types::observation::{PROMOTING, PeerAnswer, PeerStatus};

/// Announces a store rollback. Unlike the other tags, it also appears in the member key.
pub(crate) const ROLLBACK_TAG: &str = "store_rollback";
const STRAY_TAG: &str = "stray_timeline";

/// A timeline outside the last elected leader's history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Fork {
    /// The branch point, if it is known.
    pub(crate) at: Option<Lsn>,
    /// Whether the node has seen the manual promotion itself. Other evidence comes from the store, which may have been rolled back.
    pub(crate) is_manual: bool,
    /// The position of this standby when an operator promoted it. It ranks the node if `/history` does not give a branch point.
    pub(crate) origin: Option<(Timeline, Lsn)>,
}

/// A member's eligibility for elections, as it reports it. The agent serves it as `quorate.standing` in `GET /patroni`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Standing {
    pub(crate) fork: Option<Fork>,
    pub(crate) barred: Option<Reason>,
    pub(crate) store_rollback: bool,
    /// Whether the member's last cycle could not reach the store.
    pub(crate) store_lost: bool,
    /// Whether the member waives its lag limit if `/sync` proves that it has every commit. Patroni always applies the limit.
    pub(crate) lag_exempt: bool,
}

impl Standing {
    /// Returns the JSON form.
    pub fn to_json(self) -> Value {
        let (history, at) = self.fork.map_or(("shared", None), |fork| (if fork.is_manual { "promoted" } else { "forked" }, fork.at));
        let mut json =
            json!({"history": history, "branch_point": at, "barred": self.barred.map(Reason::code), "store_rollback": self.store_rollback});
        if let Some((timeline, position)) = self.fork.and_then(|fork| fork.origin) {
            json["promoted_at"] = json!({"timeline": timeline.0, "position": position});
        }
        for (flag, is_set) in [("store_lost", self.store_lost), ("lag_exempt", self.lag_exempt)] {
            if is_set {
                json[flag] = true.into();
            }
        }
        json
    }

    /// Parses the JSON form. An unknown `barred` code from a later release still makes the member ineligible.
    pub fn from_json(value: &Value) -> Option<Self> {
        let (history, at) = (value["history"].as_str()?, value["branch_point"].as_u64().map(Lsn));
        let origin = read_origin(&value["promoted_at"]);
        let fork = matches!(history, "forked" | "promoted").then_some(Fork { at, is_manual: history == "promoted", origin });
        let barred = value["barred"].as_str().map(|code| REASONS.iter().find(|row| row.1 == code).map_or(Reason::Withdrawn, |row| row.0));
        Some(Self {
            fork,
            barred,
            store_rollback: value["store_rollback"] == true,
            store_lost: value["store_lost"] == true,
            lag_exempt: value["lag_exempt"] == true,
        })
    }

    /// Adds the tags for members that do not read the standing. `misleads` is whether they would wrongly defer to this node.
    pub(crate) fn to_tags(self, mut tags: Tags, misleads: bool) -> Tags {
        let withdrawn = misleads || !matches!(self.barred, None | Some(Reason::NoFailover | Reason::Forked));
        let flags = [(ROLLBACK_TAG, self.store_rollback), ("nofailover", withdrawn), (STRAY_TAG, self.fork.is_some())];
        tags.0.extend(flags.into_iter().filter(|(_, is_set)| *is_set).map(|(tag, _)| (tag.to_owned(), true.into())));
        tags
    }

    pub(crate) fn from_tags(tags: &Tags) -> Self {
        let has = |tag: &str| tags.0.get(tag) == Some(&Value::Bool(true));
        let barred = if has(PROMOTING) { Some(Reason::Primary) } else { tags.nofailover().then_some(Reason::Withdrawn) };
        Self { fork: has(STRAY_TAG).then(Fork::default), barred, store_rollback: has(ROLLBACK_TAG), ..Self::default() }
    }
}

fn read_origin(value: &Value) -> Option<(Timeline, Lsn)> {
    let timeline = u32::try_from(value["timeline"].as_u64()?).ok()?;
    Some((Timeline(timeline), Lsn(value["position"].as_u64()?)))
}

/// A member's response to a poll.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct PeerReport {
    pub(crate) name: MemberName,
    pub(crate) status: Option<PeerStatus>,
    pub(crate) standing: Standing,
    pub(crate) replayed: Option<Lsn>,
    pub(crate) failsafe_is_active: bool,
}

impl PeerReport {
    /// Creates a report. Without a `standing`, it is derived from the tags in `answer`.
    pub fn new(name: MemberName, answer: PeerAnswer, standing: Option<Standing>) -> Self {
        let PeerAnswer::Status(status) = answer else {
            return Self { name, status: None, standing: Standing::default(), replayed: None, failsafe_is_active: false };
        };
        Self {
            name,
            standing: standing.unwrap_or_else(|| Standing::from_tags(&status.tags)),
            status: Some(status),
            replayed: None,
            failsafe_is_active: false,
        }
    }

    /// Adds a standby's replay position. Unlike received WAL, replayed WAL is known to be on disk.
    #[must_use]
    pub fn with_replayed(self, replayed: Option<Lsn>) -> Self {
        Self { replayed, ..self }
    }

    /// Adds whether [failsafe mode is active](crate::EngineHandle::failsafe_is_active) on the member. A standby then cannot take the lock.
    #[must_use]
    pub fn with_failsafe(self, failsafe_is_active: bool) -> Self {
        Self { failsafe_is_active, ..self }
    }

    /// Returns the report that the member would send after a failed promotion. The member then votes, but does not compete.
    #[must_use]
    pub fn with_failed_promotion(mut self) -> Self {
        self.standing.barred.get_or_insert(Reason::PromotionFailed);
        self
    }

    /// Returns the part of the report that [`Peers::poll`](crate::ports::Peers::poll) provides.
    pub fn answer(&self) -> PeerAnswer {
        self.status.clone().map_or(PeerAnswer::Unreachable, PeerAnswer::Status)
    }
}

impl From<(MemberName, PeerAnswer)> for PeerReport {
    fn from((name, answer): (MemberName, PeerAnswer)) -> Self {
        Self::new(name, answer, None)
    }
}
