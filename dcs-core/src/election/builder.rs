//! Validates the settings of an election and starts it.

use std::sync::Arc;
use std::time::Duration;

use super::term::oversized;
use super::{Election, Settings, refusal};
use crate::model::MemberName;
use crate::registry::{Participant, Store};
use crate::{BootClock, Clock, Dcs, Timing};

/// The minimum ttl, because stores count lifetimes in whole seconds.
const MIN_TTL: Duration = Duration::from_secs(1);
/// The longest session that Consul grants.
const MAX_TTL: Duration = Duration::from_secs(24 * 3600);

/// The settings of an election are invalid. The message names the setting.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
#[non_exhaustive]
pub struct InvalidElection(String);

/// The settings of one candidate, from [`Store::election`] or [`Election::builder`]. Its leaderships have fencing tokens.
#[derive(Debug)]
#[must_use = "an election begins with `start`"]
pub struct ElectionBuilder {
    source: Source,
    me: MemberName,
    clock: Arc<dyn Clock>,
    timing: Timing,
    margin: Option<Duration>,
    value: String,
}

#[derive(Debug)]
enum Source {
    Ready(Arc<dyn Dcs>),
    Scope(Store, String),
}

impl Store {
    /// Prepares to take part in the election `election` as `candidate`. The election keeps the store open.
    pub fn election(&self, election: impl Into<String>, candidate: impl Into<MemberName>) -> ElectionBuilder {
        ElectionBuilder::in_store(self.clone(), election.into(), candidate.into())
    }
}

impl ElectionBuilder {
    pub(super) fn on(dcs: Arc<dyn Dcs>, me: MemberName) -> Self {
        Self { timing: dcs.timing().unwrap_or_default(), ..Self::new(Source::Ready(dcs), me, Arc::new(BootClock)) }
    }

    pub(crate) fn in_store(store: Store, scope: String, me: MemberName) -> Self {
        let clock = Arc::clone(store.clock());
        Self::new(Source::Scope(store, scope), me, clock)
    }

    fn new(source: Source, me: MemberName, clock: Arc<dyn Clock>) -> Self {
        Self { source, me, clock, timing: Timing::default(), margin: None, value: String::new() }
    }

    /// How long a dead leader keeps the lock: from 1 second to 24 hours, by default 30 seconds or that of a ready [`Dcs`]. See [`Timing::from_ttl`].
    pub fn ttl(self, ttl: Duration) -> Self {
        self.timing(Timing::from_ttl(ttl))
    }

    /// Sets all three timings. A renewal must fit into the ttl: `loop_wait + retry_timeout <= ttl`.
    pub fn timing(mut self, timing: Timing) -> Self {
        self.timing = timing;
        self
    }

    /// How long before the end of its lease a leadership ends: a tenth of the ttl by default, and at most half.
    pub fn margin(mut self, margin: Duration) -> Self {
        self.margin = Some(margin);
        self
    }

    /// The value published to [observers](Election::announcements) while this candidate leads, such as its address. At most 16 KiB.
    pub fn value(mut self, value: impl Into<String>) -> Self {
        self.value = value.into();
        self
    }

    /// The clock that a ready [`Dcs`] measures its leases on, if that is not [`BootClock`]. A [`Store`] supplies its own clock.
    pub fn clock(mut self, clock: Arc<dyn Clock>) -> Self {
        if matches!(self.source, Source::Ready(_)) {
            self.clock = clock;
        }
        self
    }

    /// Starts the election's task. Must be called in a tokio runtime.
    ///
    /// # Errors
    ///
    /// A name is empty, in use on this [`Store`] or not that of the [`Dcs`], the store is closed, the value is too long, or no leader could
    /// keep its lock with these timings.
    pub fn start(self) -> Result<Election, InvalidElection> {
        let margin = self.margin.unwrap_or(self.timing.ttl / 10);
        if let Some(problem) = self.problem(margin) {
            return Err(InvalidElection(problem));
        }
        let Self { source, me, clock, timing, value, .. } = self;
        let (dcs, store, seat) = match source {
            Source::Ready(dcs) => {
                refusal::of_name(&*dcs, &me).map_or(Ok(()), |problem| Err(InvalidElection(problem)))?;
                dcs.set_timing(timing);
                (dcs, None, None)
            }
            Source::Scope(store, _) if store.is_closed() => return Err(InvalidElection("the store is closed; open it again".to_owned())),
            Source::Scope(store, scope) => {
                let taken = || InvalidElection(format!("`{me}` is already a candidate in `{scope}` on this store; choose another name"));
                let seat = store.seats().take(&scope, &me).ok_or_else(taken)?;
                (store.dcs(&Participant::new(scope, me.clone(), timing)), Some(store), Some(seat))
            }
        };
        Ok(Election::spawn(dcs, Settings { me, clock, timing, value: Some(value), store }, seat).with_margin(margin))
    }

    fn problem(&self, margin: Duration) -> Option<String> {
        let Timing { ttl, loop_wait, retry_timeout } = self.timing;
        Some(if self.me.as_str().trim().is_empty() {
            "the candidate's name is empty; give each process a name of its own".to_owned()
        } else if matches!(&self.source, Source::Scope(_, scope) if scope.split('/').all(|part| part.trim().is_empty())) {
            "the election's name is empty; give all its candidates the same one".to_owned()
        } else if let Some(problem) = oversized(&self.value) {
            problem
        } else if !(MIN_TTL..=MAX_TTL).contains(&ttl) {
            format!("ttl is {ttl:?}; it must be from 1 second to 24 hours")
        } else if loop_wait.is_zero() || retry_timeout.is_zero() {
            "loop_wait and retry_timeout must be greater than zero".to_owned()
        } else if loop_wait.saturating_add(retry_timeout) > ttl {
            format!("loop_wait ({loop_wait:?}) plus retry_timeout ({retry_timeout:?}) exceeds ttl ({ttl:?}); lower them or raise ttl")
        } else if margin > ttl / 2 {
            format!("margin ({margin:?}) exceeds half of ttl ({ttl:?}); lower it or raise ttl")
        } else if loop_wait + margin >= ttl {
            format!(
                "a leadership would end before its first renewal: loop_wait ({loop_wait:?}) plus margin ({margin:?}) must be below ttl ({ttl:?})"
            )
        } else {
            return None;
        })
    }
}
