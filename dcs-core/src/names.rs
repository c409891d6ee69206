//! Name resolution for every client, so that a slow or failed name server delays no connection to a known host.
//!
//! The system's resolver waits five seconds for a silent name server, which is longer than most calls may take. Each lookup therefore
//! runs on its own thread and outlives its caller, and the process keeps the last addresses of each name. While the resolver responds
//! promptly, callers wait for it, so a changed record takes effect at once.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::sync::watch;

use crate::{BootClock, Clock, Moment};

/// How long a caller waits for a lookup if it can use earlier addresses.
const PROMPT: Duration = Duration::from_millis(200);
/// A lookup that has succeeded so recently is not repeated.
const RECENT: Duration = Duration::from_secs(1);
/// How often [`prefetch`] repeats a lookup.
const REFRESH: Duration = Duration::from_secs(60);
/// How long a lookup that succeeds may take. It allows for two silent name servers.
pub const SLOW_LOOKUP: Duration = Duration::from_secs(12);
/// Beyond so many names, the one with the oldest lookup is forgotten.
const MOST_NAMES: usize = 1024;

static SYSTEM: LazyLock<Names> = LazyLock::new(|| Names::new(Arc::new(look_up), Arc::new(BootClock)));

fn look_up(host: &str) -> io::Result<Vec<SocketAddr>> {
    Ok((host, 0).to_socket_addrs()?.collect())
}

/// Returns at least one address of `host`: the current ones, or the last known ones if the resolver is slow or fails.
///
/// # Errors
///
/// No lookup of the name has ever succeeded.
///
/// # Cancel safety
///
/// The lookup continues, and a later call uses its result. The caller sets the deadline.
pub async fn resolve(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    SYSTEM.resolve(host, port).await
}

/// Connects to the first address of `host` that accepts.
///
/// # Errors
///
/// Those of [`resolve`], or that of the last address.
pub async fn connect(host: &str, port: u16) -> io::Result<TcpStream> {
    TcpStream::connect(resolve(host, port).await?.as_slice()).await
}

/// Looks up `host` in the background, at most once a minute, so that its addresses are known before a call needs them.
pub fn prefetch(host: &str) {
    SYSTEM.prefetch(host);
}

/// Waits until the first lookup of `host` has ended. A short-lived process calls this before the timeout of a request starts.
pub async fn learn(host: &str) {
    if !SYSTEM.has_result(host) {
        // The request reports the error.
        let _ = tokio::time::timeout(SLOW_LOOKUP, resolve(host, 0)).await;
    }
}

/// How long a slow resolver delays a library that looks up `host` by itself, judged by the last and the running lookup.
/// Starts another one.
pub fn delay(host: &str) -> Duration {
    if host.parse::<IpAddr>().is_ok() {
        return Duration::ZERO;
    }
    SYSTEM.refresh(host, RECENT).borrow().delay(SYSTEM.clock.now())
}

/// [`resolve`] as the resolver of an HTTP client.
#[cfg(feature = "reqwest")]
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct HttpResolver;

#[cfg(feature = "reqwest")]
impl reqwest::dns::Resolve for HttpResolver {
    fn resolve(&self, name: reqwest::dns::Name) -> reqwest::dns::Resolving {
        Box::pin(async move { Ok(Box::new(resolve(name.as_str(), 0).await?.into_iter()) as reqwest::dns::Addrs) })
    }
}

/// A blocking lookup.
type Resolver = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

/// What is known about one name.
#[derive(Clone, Debug, Default)]
struct Entry {
    /// From the last lookup that has succeeded. Socket addresses keep the scope of a link-local address.
    addresses: Vec<SocketAddr>,
    /// The start of the running or last lookup.
    started_at: Option<Moment>,
    is_running: bool,
    /// How long the last lookup took.
    took: Duration,
    /// Why the last lookup failed.
    error: Option<(io::ErrorKind, String)>,
}

impl Entry {
    /// Whether a lookup is due for a caller that accepts addresses up to `max_age`.
    fn is_due(&self, max_age: Duration, now: Moment) -> bool {
        if self.is_running {
            return false;
        }
        self.addresses.is_empty() || self.started_at.is_none_or(|at| now.saturating_since(at) >= max_age)
    }

    /// How long a caller waits for the running lookup. `None` means until it ends.
    fn wait_limit(&self, now: Moment) -> Option<Duration> {
        if self.addresses.is_empty() {
            return None;
        }
        if self.took > PROMPT {
            return Some(Duration::ZERO);
        }
        Some(self.started_at.map_or(Duration::ZERO, |at| (at + PROMPT).saturating_since(now)))
    }

    fn delay(&self, now: Moment) -> Duration {
        let running = self.started_at.filter(|_| self.is_running).map_or(Duration::ZERO, |at| now.saturating_since(at));
        let longest = self.took.max(running);
        if longest > PROMPT { longest.min(SLOW_LOOKUP) } else { Duration::ZERO }
    }

    fn record(&mut self, host: &str, found: io::Result<Vec<SocketAddr>>, now: Moment) {
        self.is_running = false;
        self.took = self.started_at.map_or(Duration::ZERO, |at| now.saturating_since(at));
        let error = match found {
            Ok(addresses) if addresses.is_empty() => io::Error::other("the name has no address"),
            Ok(addresses) => {
                (self.addresses, self.error) = (addresses, None);
                return;
            }
            Err(error) => error,
        };
        if self.error.is_none() && !self.addresses.is_empty() {
            tracing::info!("cannot resolve `{host}`, using its last known addresses: {error}");
        }
        self.error = Some((error.kind(), error.to_string()));
    }

    fn result(&self, port: u16) -> io::Result<Vec<SocketAddr>> {
        if self.addresses.is_empty() {
            return Err(self.error.clone().map_or(io::ErrorKind::TimedOut.into(), |(kind, text)| io::Error::new(kind, text)));
        }
        let mut addresses = self.addresses.clone();
        addresses.iter_mut().for_each(|address| address.set_port(port));
        Ok(addresses)
    }
}

struct Names {
    resolver: Arc<Resolver>,
    clock: Arc<dyn Clock>,
    entries: Mutex<HashMap<String, watch::Sender<Entry>>>,
}

impl Names {
    fn new(resolver: Arc<Resolver>, clock: Arc<dyn Clock>) -> Self {
        Self { resolver, clock, entries: Mutex::default() }
    }

    async fn resolve(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        if let Ok(address) = host.parse::<IpAddr>() {
            return Ok(vec![SocketAddr::new(address, port)]);
        }
        let mut entry = self.refresh(host, RECENT);
        let wait_limit = entry.borrow().wait_limit(self.clock.now());
        let ended = async { drop(entry.wait_for(|entry| !entry.is_running).await) };
        match wait_limit {
            None => ended.await,
            Some(Duration::ZERO) => drop(ended),
            Some(wait_limit) => tokio::time::timeout(wait_limit, ended).await.unwrap_or_default(),
        }
        entry.borrow().result(port)
    }

    fn prefetch(&self, host: &str) {
        if host.parse::<IpAddr>().is_err() {
            self.refresh(host, REFRESH);
        }
    }

    fn has_result(&self, host: &str) -> bool {
        let entry = self.entries().get(host).map(|entry| entry.borrow().clone());
        entry.is_some_and(|entry| !entry.addresses.is_empty() || entry.error.is_some())
    }

    /// Starts a lookup if one is due. A name has at most one at a time.
    fn refresh(&self, host: &str, max_age: Duration) -> watch::Receiver<Entry> {
        let (entry, now) = (self.entry(host), self.clock.now());
        let is_due = entry.send_if_modified(|entry| {
            let is_due = entry.is_due(max_age, now);
            if is_due {
                (entry.is_running, entry.started_at) = (true, Some(now));
            }
            is_due
        });
        if is_due {
            self.start_lookup(host, &entry);
        }
        entry.subscribe()
    }

    /// Uses a detached thread, because a runtime waits for its blocking threads when it shuts down.
    fn start_lookup(&self, host: &str, entry: &watch::Sender<Entry>) {
        let (resolver, clock, name, result) = (Arc::clone(&self.resolver), Arc::clone(&self.clock), host.to_owned(), entry.clone());
        let lookup = move || {
            let found = resolver(&name);
            result.send_modify(|entry| entry.record(&name, found, clock.now()));
        };
        if let Err(error) = std::thread::Builder::new().name("resolver".to_owned()).spawn(lookup) {
            entry.send_modify(|entry| entry.record(host, Err(error), self.clock.now()));
        }
    }

    fn entry(&self, host: &str) -> watch::Sender<Entry> {
        let mut entries = self.entries();
        if entries.len() >= MOST_NAMES && !entries.contains_key(host) {
            let oldest = entries.iter().min_by_key(|(_, entry)| entry.borrow().started_at).map(|(name, _)| name.clone());
            entries.retain(|name, _| Some(name) != oldest.as_ref());
        }
        entries.entry(host.to_owned()).or_default().clone()
    }

    fn entries(&self) -> MutexGuard<'_, HashMap<String, watch::Sender<Entry>>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    /// A clock that moves only when a test moves it.
    #[derive(Debug, Default)]
    struct ManualClock(Mutex<Moment>);

    impl Clock for ManualClock {
        fn now(&self) -> Moment {
            *self.0.lock().unwrap()
        }

        fn wall(&self) -> jiff::Timestamp {
            jiff::Timestamp::UNIX_EPOCH
        }
    }

    /// A name server whose lookups block until the test responds.
    struct Fixture {
        names: Names,
        clock: Arc<ManualClock>,
        responses: mpsc::Sender<Option<&'static str>>,
    }

    impl Fixture {
        fn new() -> Self {
            let (responses, queue) = mpsc::channel::<Option<&str>>();
            let (queue, clock) = (Mutex::new(queue), Arc::new(ManualClock::default()));
            let resolver = move |_: &str| match queue.lock().unwrap().recv() {
                Ok(Some(address)) => Ok(vec![SocketAddr::new(address.parse().unwrap(), 0)]),
                _ => Err(io::Error::other("SERVFAIL")),
            };
            Self { names: Names::new(Arc::new(resolver), clock.clone()), clock, responses }
        }

        fn advance(&self, by: Duration) {
            let mut now = self.clock.0.lock().unwrap();
            *now = *now + by;
        }

        async fn resolve(&self) -> Result<String, String> {
            self.names.resolve("db", 5432).await.map(|found| found[0].to_string()).map_err(|error| error.to_string())
        }

        fn is_running(&self) -> bool {
            self.names.entry("db").borrow().is_running
        }

        /// Ends the running lookup.
        async fn respond(&self, address: Option<&'static str>) {
            assert!(self.is_running());
            self.responses.send(address).unwrap();
            self.names.entry("db").subscribe().wait_for(|entry| !entry.is_running).await.unwrap();
        }
    }

    #[tokio::test]
    async fn lookup_outlives_the_caller_that_timed_out() {
        let dns = Fixture::new();
        assert!(tokio::time::timeout(Duration::from_millis(1), dns.resolve()).await.is_err());
        dns.advance(Duration::from_secs(5));
        dns.respond(Some("10.0.0.1")).await;
        assert_eq!(dns.resolve().await.unwrap(), "10.0.0.1:5432");
    }

    #[tokio::test]
    async fn silent_or_failing_resolver_leaves_the_last_addresses_until_it_responds() {
        let dns = Fixture::new();
        dns.names.prefetch("db");
        dns.respond(Some("10.0.0.1")).await;
        for response in [None, Some("10.0.0.2")] {
            dns.advance(RECENT);
            assert_eq!(dns.resolve().await.unwrap(), "10.0.0.1:5432");
            dns.respond(response).await;
        }
        assert_eq!(dns.resolve().await.unwrap(), "10.0.0.2:5432");
    }

    #[tokio::test]
    async fn name_without_earlier_addresses_fails_and_is_looked_up_again() {
        let dns = Fixture::new();
        for (response, expected) in [(None, Err("SERVFAIL")), (Some("::1"), Ok("[::1]:5432"))] {
            dns.responses.send(response).unwrap();
            assert_eq!(dns.resolve().await, expected.map(str::to_owned).map_err(str::to_owned));
        }
    }

    #[tokio::test]
    async fn prefetch_repeats_once_a_minute_and_skips_addresses() {
        let dns = Fixture::new();
        dns.names.prefetch("10.0.0.1");
        assert!(dns.names.entries().is_empty());
        dns.names.prefetch("db");
        dns.respond(Some("10.0.0.1")).await;
        for is_due in [false, true] {
            dns.advance(REFRESH / 2);
            dns.names.prefetch("db");
            assert_eq!(dns.is_running(), is_due);
        }
    }

    #[test]
    fn caller_waits_for_a_new_record_only_while_the_resolver_is_prompt() {
        let now = Moment::default();
        let known = Entry { addresses: vec!["10.0.0.1:0".parse().unwrap()], started_at: Some(now), is_running: true, ..Entry::default() };
        assert_eq!([now + PROMPT, now + RECENT].map(|now| known.delay(now)), [Duration::ZERO, RECENT]);
        assert_eq!(known.wait_limit(now), Some(PROMPT));
        assert_eq!(known.wait_limit(now + PROMPT), Some(Duration::ZERO));
        assert_eq!(Entry { took: PROMPT * 2, ..known.clone() }.wait_limit(now), Some(Duration::ZERO));
        assert_eq!(Entry { addresses: Vec::new(), took: PROMPT * 2, ..known }.wait_limit(now), None);
    }
}
