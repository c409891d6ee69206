//! Backoff for clones and rewinds. Each attempt puts load on the source, and a base backup makes the primary switch its WAL segment.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::Moment;
use dcs_core::model::{MemberName, Tags};
use serde_json::{Map, Value};

use crate::settings::{EffectiveSettings, PostgresSettings};

/// The range of the retry delay, which doubles after each failure.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RetryDelays {
    initial: Duration,
    max: Duration,
}

impl RetryDelays {
    pub(crate) const CLONE: Self = Self { initial: Duration::from_secs(5), max: Duration::from_secs(5 * 60) };

    /// Shorter than for a clone, because a rewind is often postponed only briefly.
    pub(crate) const REWIND: Self = Self { initial: Duration::from_secs(1), max: Duration::from_secs(60) };
}

/// The inputs that an attempt depends on. After one of them changes, the next attempt may succeed.
#[derive(Debug)]
struct Conditions {
    leader: Option<MemberName>,
    postgresql: PostgresSettings,
    tags: Tags,
    document: Map<String, Value>,
}

/// The backoff after the attempts that have failed since the conditions last changed.
#[derive(Clone, Debug, Default)]
pub(crate) struct Retry {
    /// The lock holder in the last view.
    leader: Option<MemberName>,
    /// The conditions at the start of the last attempt.
    conditions: Option<Arc<Conditions>>,
    delay: Duration,
    due: Option<Moment>,
}

impl Retry {
    /// Ends the backoff if the leader or the settings have changed since the last attempt began. Returns whether they have.
    pub(crate) fn reset_if_changed(&mut self, leader: Option<&MemberName>, settings: &EffectiveSettings) -> bool {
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

    /// Records a failed attempt. The next one is not delayed if the conditions changed during the attempt.
    pub(crate) fn fail(&mut self, delays: RetryDelays, now: Moment) {
        if self.conditions.is_none() {
            return;
        }
        self.delay = self.delay.saturating_mul(2).clamp(delays.initial, delays.max);
        self.due = Some(now + self.delay);
    }

    pub(crate) fn reset(&mut self) {
        *self = Self { leader: self.leader.take(), ..Self::default() };
    }

    /// Returns the end of the retry delay, or `None` if an attempt may begin.
    pub(crate) fn delayed_until(&self, now: Moment) -> Option<Moment> {
        self.due.filter(|due| now < *due)
    }
}
