//! Resolves server names, and caches SRV records, so that a DNS outage does not become a database outage. [`names`] caches addresses.

use std::net::SocketAddr;
use std::time::Duration;

use dcs_core::{Deadline, names};
use tokio::time::Instant;

use crate::endpoint::Endpoint;

/// How long a successful lookup is cached, unless every server has failed.
pub(crate) const CACHE_TTL: Duration = Duration::from_secs(600);

/// While known addresses work, a failed lookup is not repeated for this long.
pub(crate) const NEGATIVE_CACHE_TTL: Duration = Duration::from_secs(30);

/// The cached result of a DNS lookup.
#[derive(Clone, Debug, Default)]
pub(crate) struct Lookup<T> {
    /// The last successful result. It is kept when later lookups fail.
    resolved: Option<(Instant, T)>,
    failed: Option<(Instant, String)>,
}

/// Whether a lookup may be served from the cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Freshness {
    /// Use the cached result until it expires.
    Cached,
    /// No server works: query DNS again, even if the last lookup has just failed.
    Refresh,
}

impl<T> Lookup<T> {
    /// Whether DNS must be queried again.
    pub(crate) fn is_due(&self, freshness: Freshness) -> bool {
        let Some((resolved_at, _)) = self.resolved.as_ref().filter(|_| freshness == Freshness::Cached) else { return true };
        resolved_at.elapsed() >= CACHE_TTL && self.failed.as_ref().is_none_or(|(at, _)| at.elapsed() >= NEGATIVE_CACHE_TTL)
    }

    /// Records the result of a lookup.
    pub(crate) fn record(&mut self, found: Result<T, String>) {
        match found {
            Ok(value) => *self = Self { resolved: Some((Instant::now(), value)), failed: None },
            Err(problem) => self.failed = Some((Instant::now(), problem)),
        }
    }

    /// Returns the last successful result.
    pub(crate) fn value(&self) -> Option<&T> {
        self.resolved.as_ref().map(|(_, value)| value)
    }

    /// Returns the error of the last lookup, if that lookup failed.
    pub(crate) fn problem(&self) -> Option<&str> {
        self.failed.as_ref().map(|(_, problem)| problem.as_str())
    }
}

/// Returns the addresses of `endpoint`, or the reason why none are known.
pub(crate) async fn resolve(endpoint: &Endpoint, deadline: Deadline) -> Result<Vec<SocketAddr>, String> {
    if let Some(address) = endpoint.address() {
        return Ok(vec![SocketAddr::new(address, endpoint.port)]);
    }
    let host = endpoint.host.as_str();
    let problem = match deadline.bound("the name server did not answer", names::resolve(host, endpoint.port)).await {
        Ok(Ok(found)) => return Ok(found),
        Ok(Err(error)) => error.to_string(),
        Err(expired) => expired.to_string(),
    };
    tracing::debug!(host, problem, "cannot resolve the name of an etcd server");
    Err(format!("cannot resolve `{host}`: {problem}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn failed_lookup_keeps_the_result_and_delays_an_unforced_retry() {
        let mut lookup = Lookup::default();
        assert!(lookup.is_due(Freshness::Cached));
        lookup.record(Ok(1));
        assert!(!lookup.is_due(Freshness::Cached) && lookup.is_due(Freshness::Refresh));
        tokio::time::advance(CACHE_TTL).await;
        assert!(lookup.is_due(Freshness::Cached));

        lookup.record(Err("servfail".to_owned()));
        assert_eq!((lookup.value(), lookup.problem()), (Some(&1), Some("servfail")));
        assert!(!lookup.is_due(Freshness::Cached) && lookup.is_due(Freshness::Refresh));
        tokio::time::advance(NEGATIVE_CACHE_TTL).await;
        assert!(lookup.is_due(Freshness::Cached));
    }
}
