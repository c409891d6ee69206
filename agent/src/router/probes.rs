//! Queries the servers and the operating system for information that PgBouncer's console does not provide.

use std::collections::{BTreeMap, HashMap};
use std::io::{BufRead as _, BufReader, ErrorKind};
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use ha_engine::postgres::pipeline::{self, Endpoint};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::steps::Liveness;

/// The timeout of a probe while clients are held for its result.
const URGENT_TIMEOUT: Duration = Duration::from_millis(500);
/// The timeout of other probes. A server is probed again after twice this time.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Probes, in the background, the servers that were removed from the route but still have connections.
#[derive(Debug, Default)]
pub(super) struct Prober {
    running: JoinSet<(SocketAddr, Instant, Liveness)>,
    began: BTreeMap<SocketAddr, Instant>,
    results: BTreeMap<SocketAddr, Liveness>,
}

impl Prober {
    /// Starts the probes that are due and returns the latest results. `peers` maps each server to whether clients are held for its probe.
    /// The results of other servers are discarded.
    pub(super) fn results(&mut self, peers: &BTreeMap<SocketAddr, bool>) -> BTreeMap<SocketAddr, Liveness> {
        while let Some(ended) = self.running.try_join_next() {
            let current = ended.ok().filter(|(peer, began, _)| self.began.get(peer) == Some(began));
            self.results.extend(current.map(|(peer, _, liveness)| (peer, liveness)));
        }
        self.began.retain(|peer, began| peers.contains_key(peer) && began.elapsed() < 2 * PROBE_TIMEOUT);
        self.results.retain(|peer, _| peers.contains_key(peer));
        for (&peer, &is_urgent) in peers {
            self.began.entry(peer).or_insert_with(|| {
                let began = Instant::now();
                self.running.spawn(async move { (peer, began, probe(peer, if is_urgent { URGENT_TIMEOUT } else { PROBE_TIMEOUT }).await) });
                began
            });
        }
        self.results.clone()
    }
}

async fn probe(peer: SocketAddr, limit: Duration) -> Liveness {
    match timeout(limit, pipeline::is_ready(peer)).await.map(|outcome| outcome.map_err(|error| error.kind())) {
        Ok(Ok(true)) => Liveness::Accepting,
        Ok(Ok(false) | Err(ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset | ErrorKind::UnexpectedEof)) => Liveness::Stopped,
        Ok(Err(_)) | Err(_) => Liveness::Unresponsive,
    }
}

/// Identifies the running PgBouncer by its Unix socket, which is recreated at each start. Returns `None` for a TCP console.
pub(super) async fn instance(console: &Endpoint) -> Option<String> {
    let socket = timeout(PROBE_TIMEOUT, tokio::fs::metadata(console.socket()?)).await.ok()?.ok()?;
    Some(format!("{}:{}.{}", socket.ino(), socket.mtime(), socket.mtime_nsec()))
}

/// Counts the sockets of this network namespace that listen on `port`, per address, and returns the highest count.
pub(super) async fn listeners(port: u16) -> usize {
    const LISTEN: &str = "0A";

    let count = move || {
        let (suffix, mut counts) = (format!(":{port:04X}"), HashMap::<String, usize>::new());
        for table in ["/proc/net/tcp", "/proc/net/tcp6"].into_iter().filter_map(|path| std::fs::File::open(path).ok()) {
            // The kernel lists the listening sockets first.
            let lines = BufReader::new(table).lines().map_while(Result::ok).skip(1);
            for line in lines.take_while(|line| line.split_whitespace().nth(3) == Some(LISTEN)) {
                if let Some(address) = line.split_whitespace().nth(1).filter(|address| address.ends_with(&suffix)) {
                    *counts.entry(address.to_owned()).or_default() += 1;
                }
            }
        }
        counts.into_values().max().unwrap_or_default()
    };
    timeout(URGENT_TIMEOUT, tokio::task::spawn_blocking(count)).await.ok().and_then(Result::ok).unwrap_or_default()
}
