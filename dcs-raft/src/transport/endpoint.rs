//! Compares addresses by the sockets they resolve to.

use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;

use dcs_core::Deadline;
use futures::future::join_all;

use super::address::Address;

/// An address and the sockets that it resolved to.
#[derive(Clone, Debug)]
pub(crate) struct Endpoint {
    address: Address,
    /// Empty if the name did not resolve.
    sockets: BTreeSet<SocketAddr>,
}

impl Endpoint {
    pub(crate) fn new(address: Address, sockets: impl IntoIterator<Item = SocketAddr>) -> Self {
        let sockets = sockets.into_iter().map(|socket| SocketAddr::new(socket.ip().to_canonical(), socket.port())).collect();
        Self { address, sockets }
    }

    pub(crate) async fn resolve(address: &Address, deadline: Deadline) -> Self {
        Self::new(address.clone(), address.resolve(deadline).await.unwrap_or_default())
    }

    pub(crate) const fn sockets(&self) -> &BTreeSet<SocketAddr> {
        &self.sockets
    }

    /// Whether this address leads to whichever node listens at `other`.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        let [ours, theirs] = [self, other].map(|endpoint| endpoint.address.host().trim_end_matches('.'));
        let same_name = ours.eq_ignore_ascii_case(theirs) && self.address.port() == other.address.port();
        same_name || (!other.sockets.is_empty() && other.sockets.is_subset(&self.sockets))
    }

    /// Whether this is a local name of the node in this process, whose `self_addr` is `own`. Debian resolves the machine's
    /// own name to 127.0.1.1, where a node that is bound to a network interface does not listen.
    pub(crate) fn is_loopback_alias_of(&self, own: &Self) -> bool {
        let all_on = |endpoint: &Self, loopback: bool| {
            !endpoint.sockets.is_empty() && endpoint.sockets.iter().all(|socket| socket.ip().is_loopback() == loopback)
        };
        self.address.port() == own.address.port() && all_on(self, true) && all_on(own, false)
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.address.fmt(f)
    }
}

impl Address {
    /// The entries of `listed` that name the same socket as this address, such as a host name and its IP address. An exact
    /// match is returned alone. A name that does not resolve before the deadline is compared as text, ignoring case.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn aliases_among<'a>(&self, listed: &[&'a str], deadline: Deadline) -> Vec<&'a str> {
        if let Some(exact) = listed.iter().find(|entry| **entry == self.to_string()) {
            return vec![exact];
        }
        let mut lookups = Vec::new();
        for &entry in listed {
            lookups.push(async move { Some((entry, Endpoint::resolve(&entry.parse().ok()?, deadline).await)) });
        }
        let (ours, theirs) = tokio::join!(Endpoint::resolve(self, deadline), join_all(lookups));
        theirs.into_iter().flatten().filter(|(_, other)| ours.covers(other) || other.covers(&ours)).map(|(entry, _)| entry).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn spellings_of_one_socket_are_aliases() {
        for (left, right, expected) in [
            ("LocalHost:1", "127.0.0.1:1", true),
            ("[0:0:0:0:0:0:0:1]:1", "[::1]:1", true),
            ("[::FFFF:127.0.0.2]:1", "127.0.0.2:01", true),
            ("localhost:1", "localhost:2", false),
            ("127.0.0.1:1", "127.0.0.2:1", false),
        ] {
            let found = left.parse::<Address>().unwrap().aliases_among(&[right], Deadline::after(Duration::from_secs(60))).await;
            assert_eq!(found == [right], expected, "{left} {right}");
        }
    }
}
