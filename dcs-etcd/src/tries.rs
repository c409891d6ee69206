//! The failed attempts of one operation on several servers, and the error that reports them.

use std::fmt;
use std::time::Duration;

use dcs_core::tries::{Backoff, Jitter};
use dcs_core::{BoxError, Deadline, Error, ErrorKind, Fate, chain};

use crate::target::Target;

/// Maximum number of token refreshes per operation.
const MAX_TOKEN_REFRESHES: u32 = 1;

/// Failed attempts of one operation.
#[derive(Debug)]
pub(crate) struct Tries {
    store: &'static str,
    operation: &'static str,
    deadline: Deadline,
    fate: Fate,
    /// Each failed server with its most recent error.
    causes: Vec<(String, String)>,
    /// The number of failed attempts since the last backoff.
    in_round: usize,
    backoff: Backoff,
    tokens: u32,
}

/// The error of each server that was tried.
#[derive(Debug)]
struct Causes(Vec<(String, String)>);

impl fmt::Display for Causes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (server, cause)) in self.0.iter().enumerate() {
            let separator = if index == 0 { "" } else { "; " };
            if server.is_empty() || cause.contains(server.as_str()) {
                write!(f, "{separator}{cause}")?;
            } else {
                write!(f, "{separator}{server}: {cause}")?;
            }
        }
        Ok(())
    }
}

impl std::error::Error for Causes {}

impl Tries {
    pub(crate) fn new(store: &'static str, operation: &'static str, deadline: Deadline) -> Self {
        Self { store, operation, deadline, fate: Fate::NotApplied, causes: Vec::new(), in_round: 0, backoff: Backoff::new(4), tokens: 0 }
    }

    /// Records a failed attempt.
    pub(crate) fn record(&mut self, target: Option<&Target>, fate: Fate, cause: &BoxError) {
        if fate == Fate::Unknown {
            self.fate = Fate::Unknown;
        }
        self.in_round += 1;
        let server = target.map(Target::to_string).unwrap_or_default();
        let cause = chain(&**cause);
        match self.causes.iter_mut().find(|(known, _)| *known == server) {
            // The deadline interrupted this attempt, so the earlier cause is the useful one.
            Some(_) if self.deadline.has_passed() => {}
            Some((_, last)) => *last = cause,
            None => self.causes.push((server, cause)),
        }
    }

    /// Returns the backoff before the next attempt, and starts a new round.
    pub(crate) fn pause(&mut self) -> Duration {
        self.in_round = 0;
        self.backoff.next(&Jitter::default())
    }

    /// Returns a backoff once this round has had as many failed attempts as there are `servers`.
    pub(crate) fn pause_after_round(&mut self, servers: usize) -> Option<Duration> {
        (self.in_round >= servers.max(1)).then(|| self.pause())
    }

    /// Counts a token refresh, and returns whether the limit is exceeded.
    pub(crate) fn tokens_used_up(&mut self) -> bool {
        self.tokens += 1;
        self.tokens > MAX_TOKEN_REFRESHES
    }

    /// Builds the error for an operation that did not succeed before its deadline.
    pub(crate) fn into_error(self) -> Error {
        let Self { store, operation, fate, causes, .. } = self;
        let error = Error::new(store, operation, ErrorKind::Unavailable, fate);
        if causes.is_empty() { error.because("the deadline passed before the first attempt") } else { error.because(Causes(causes)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load() -> Tries {
        Tries::new("etcd3", "load", Deadline::after(Duration::from_secs(60)))
    }

    #[test]
    fn backoff_starts_after_every_server_has_failed() {
        let mut tries = load();
        let refused: BoxError = "refused".into();
        tries.record(None, Fate::NotApplied, &refused);
        assert_eq!(tries.pause_after_round(2), None);
        tries.record(None, Fate::NotApplied, &refused);
        let pause = tries.pause_after_round(2).unwrap();
        assert!((100..=500).contains(&pause.as_millis()), "{pause:?}");
        for _ in 0..10 {
            assert!(tries.pause() <= Duration::from_millis(1800));
        }
    }

    #[test]
    fn one_lost_response_makes_the_outcome_unknown() {
        let mut tries = load();
        let cause: BoxError = "lost".into();
        tries.record(None, Fate::Unknown, &cause);
        tries.record(None, Fate::NotApplied, &cause);
        assert_eq!(tries.into_error().fate, Fate::Unknown);
        assert_eq!(load().into_error().fate, Fate::NotApplied);
    }
}
