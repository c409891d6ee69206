//! Resolves server names and caches the addresses, so that a DNS outage does not become a database outage.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::Duration;

use dcs_core::{Deadline, names};
use futures::future::join_all;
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

/// A cache of the addresses of host names.
#[derive(Clone, Debug, Default)]
pub(crate) struct DnsCache {
    known: HashMap<Endpoint, Lookup<Vec<SocketAddr>>>,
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

impl DnsCache {
    /// Returns the endpoints whose names must be resolved now.
    pub(crate) fn due(&self, endpoints: impl IntoIterator<Item = Endpoint>, freshness: Freshness) -> Vec<Endpoint> {
        let is_due =
            |endpoint: &Endpoint| endpoint.address().is_none() && self.known.get(endpoint).is_none_or(|lookup| lookup.is_due(freshness));
        endpoints.into_iter().filter(is_due).collect()
    }

    /// Records the results of several lookups.
    pub(crate) fn record(&mut self, found: Vec<(Endpoint, Result<Vec<SocketAddr>, String>)>) {
        for (endpoint, found) in found {
            self.known.entry(endpoint).or_insert_with(|| Lookup { resolved: None, failed: None }).record(found);
        }
    }

    /// Returns the addresses of `endpoint`, or the reason why none are known.
    pub(crate) fn addresses(&self, endpoint: &Endpoint) -> Result<Vec<SocketAddr>, String> {
        if let Some(address) = endpoint.address() {
            return Ok(vec![SocketAddr::new(address, endpoint.port)]);
        }
        let lookup = self.known.get(endpoint);
        match lookup.and_then(Lookup::value) {
            Some(addresses) => Ok(addresses.clone()),
            None => {
                let problem = lookup.and_then(Lookup::problem).map(str::to_owned);
                Err(problem.unwrap_or_else(|| format!("`{}` was not looked up", endpoint.host)))
            }
        }
    }

    /// Evicts all entries except those for `endpoints`.
    pub(crate) fn keep(&mut self, endpoints: &[Endpoint]) {
        self.known.retain(|endpoint, _| endpoints.contains(endpoint));
    }
}

/// Resolves `endpoints` concurrently with the system resolver.
pub(crate) async fn resolve_all(endpoints: Vec<Endpoint>, deadline: Deadline) -> Vec<(Endpoint, Result<Vec<SocketAddr>, String>)> {
    join_all(endpoints.into_iter().map(|endpoint| async move {
        let found = resolve(&endpoint, deadline).await;
        (endpoint, found)
    }))
    .await
}

async fn resolve(endpoint: &Endpoint, deadline: Deadline) -> Result<Vec<SocketAddr>, String> {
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
    use crate::endpoint::Scheme;

    fn named(host: &str) -> Endpoint {
        Endpoint::parse(host, Scheme::Http, 2379).unwrap()
    }

    fn due(names: &DnsCache, freshness: Freshness) -> bool {
        !names.due([named("etcd.example.com")], freshness).is_empty()
    }

    #[tokio::test(start_paused = true)]
    async fn lookup_is_cached_until_expiry_or_forced_refresh() {
        let mut names = DnsCache::default();
        assert!(due(&names, Freshness::Cached));
        let found = vec!["10.0.0.1:2379".parse().unwrap()];
        names.record(vec![(named("etcd.example.com"), Ok(found.clone()))]);
        assert!(!due(&names, Freshness::Cached) && due(&names, Freshness::Refresh));
        tokio::time::advance(CACHE_TTL).await;
        assert!(due(&names, Freshness::Cached));
        assert_eq!(names.addresses(&named("etcd.example.com")), Ok(found), "an old answer is better than none");
    }

    #[tokio::test(start_paused = true)]
    async fn failed_lookup_keeps_addresses_and_delays_unforced_retry() {
        let mut names = DnsCache::default();
        let found = vec!["10.0.0.1:2379".parse().unwrap()];
        names.record(vec![(named("etcd.example.com"), Ok(found.clone()))]);
        tokio::time::advance(CACHE_TTL).await;
        names.record(vec![(named("etcd.example.com"), Err("servfail".to_owned()))]);
        assert_eq!(names.addresses(&named("etcd.example.com")), Ok(found));
        assert!(!due(&names, Freshness::Cached) && due(&names, Freshness::Refresh));
        tokio::time::advance(NEGATIVE_CACHE_TTL).await;
        assert!(due(&names, Freshness::Cached));

        names.record(vec![(named("other"), Err("servfail".to_owned()))]);
        assert_eq!(names.addresses(&named("other")), Err("servfail".to_owned()));
        assert!(!names.due([named("other")], Freshness::Cached).is_empty(), "it has no address to fall back on");
        names.keep(&[named("etcd.example.com")]);
        assert!(names.addresses(&named("other")).unwrap_err().contains("not looked up"));
    }

    #[test]
    fn ip_addresses_are_not_looked_up() {
        let names = DnsCache::default();
        let endpoint = named("[::1]:4001");
        assert!(names.due([endpoint.clone()], Freshness::Refresh).is_empty());
        assert_eq!(names.addresses(&endpoint), Ok(vec!["[::1]:4001".parse().unwrap()]));
    }
}
