//! The backoff of clones and rewinds. Each attempt loads the source, and a base backup makes the primary switch its WAL segment.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::Moment;
use dcs_core::model::{MemberName, Tags};
use serde_json::{Map, Value};

use crate::settings::{EffectiveSettings, PostgresSettings};

/// The range of the pause, which doubles after each failure.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pauses {
    first: Duration,
    longest: Duration,
}

impl Pauses {
    pub(crate) const CLONE: Self = Self { first: Duration::from_secs(5), longest: Duration::from_secs(5 * 60) };

    /// A rewind is often postponed only for a moment.
    pub(crate) const REWIND: Self = Self { first: Duration::from_secs(1), longest: Duration::from_secs(60) };
}

/// What an attempt depends on. After a change, the next attempt may succeed.
#[derive(Debug)]
struct Conditions {
    leader: Option<MemberName>,
    postgresql: PostgresSettings,
    tags: Tags,
    document: Map<String, Value>,
}

/// The attempts that have failed since the conditions last changed.
#[derive(Clone, Debug, Default)]
pub(crate) struct Retry {
    /// The lock holder in the last view.
    leader: Option<MemberName>,
    /// Those at the start of the last attempt.
    conditions: Option<Arc<Conditions>>,
    pause: Duration,
    due: Option<Moment>,
}

impl Retry {
    /// Ends the backoff if the leader or the settings have changed since the last attempt began. Returns whether they have.
    pub(crate) fn see(&mut self, leader: Option<&MemberName>, settings: &EffectiveSettings) -> bool {
        self.leader = leader.cloned();
        let Some(last) = &self.conditions else { return false };
        let has_same_settings =
            last.postgresql == settings.postgresql && last.tags == settings.tags && last.document == settings.global.document;
        if has_same_settings && last.leader == self.leader {
            return false;
        }
        self.reset();
        true
    }

    pub(crate) fn begin(&mut self, settings: &EffectiveSettings) {
        self.conditions = Some(Arc::new(Conditions {
            leader: self.leader.clone(),
            postgresql: settings.postgresql.clone(),
            tags: settings.tags.clone(),
            document: settings.global.document.clone(),
        }));
    }

    /// An attempt whose conditions have changed while it ran causes no pause.
    pub(crate) fn fail(&mut self, pauses: Pauses, now: Moment) {
        if self.conditions.is_none() {
            return;
        }
        self.pause = self.pause.saturating_mul(2).clamp(pauses.first, pauses.longest);
        self.due = Some(now + self.pause);
    }

    pub(crate) fn reset(&mut self) {
        *self = Self { leader: self.leader.take(), ..Self::default() };
    }

    /// The end of the pause, unless an attempt may begin.
    pub(crate) fn paused_until(&self, now: Moment) -> Option<Moment> {
        self.due.filter(|due| now < *due)
    }
}
