//! Allocates addresses and ports that no other test uses.
//!
//! A restarted server needs its port to be free again, but an ephemeral port on 127.0.0.1 may have been reused by an outgoing connection in
//! the meantime. Each test therefore claims its own loopback network, 127.x.y.0/24. Connections to that network originate from 127.0.0.1,
//! so only the test's own processes bind addresses in it.
//!
//! A claim is a file lock. It is visible to other test processes, and is released when its process exits for any reason.

use std::fs::{self, File, OpenOptions};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net as unix;

use anyhow::{Context, Result, bail};

/// The first host number for store servers. Lower numbers belong to cluster nodes.
pub const SERVERS: u8 = 101;

/// A network reserved for one test, either on loopback or on virtual interfaces.
#[derive(Debug)]
pub struct Network {
    prefix: [u8; 3],
    /// The locked file that reserves a loopback network.
    claim: Option<File>,
}

impl Network {
    /// Returns the network for a test with one network namespace per host. No other test shares it, so every port is free.
    #[must_use]
    pub const fn private() -> Self {
        Self { prefix: [10, 77, 0], claim: None }
    }

    /// Whether each host has a network namespace of its own.
    #[must_use]
    pub const fn is_private(&self) -> bool {
        self.claim.is_none()
    }

    /// Claims a loopback network that no other running test is using.
    ///
    /// # Errors
    ///
    /// If the directory of lock files is not writable.
    pub fn claim() -> Result<Self> {
        let claims = std::env::temp_dir().join("quorate-networks");
        if fs::create_dir_all(&claims).is_ok() {
            // Lets other users' tests create locks too. This fails harmlessly if another user owns the directory.
            let _ = fs::set_permissions(&claims, fs::Permissions::from_mode(0o777));
        }
        for _ in 0..1000 {
            let (x, y) = (fastrand::u8(1..=254), fastrand::u8(0..=255));
            let path = claims.join(format!("{x}.{y}"));
            let Ok(file) = OpenOptions::new().create(true).truncate(false).write(true).open(&path) else {
                continue; // possibly another user's lock file
            };
            if file.try_lock().is_ok() {
                return Ok(Self { prefix: [127, x, y], claim: Some(file) });
            }
        }
        bail!("no loopback network can be claimed in {}", claims.display());
    }

    /// Returns the address of `host`.
    #[must_use]
    pub const fn address(&self, host: u8) -> Ipv4Addr {
        let [a, b, c] = self.prefix;
        Ipv4Addr::new(a, b, c, host)
    }

    /// Returns an address of `host` with a port that is free and stays free: `usual`, or an ephemeral port if `usual` is taken, for example
    /// by a wildcard listener.
    ///
    /// # Errors
    ///
    /// If no port can be bound.
    pub fn free(&self, host: u8, usual: u16) -> Result<SocketAddr> {
        let address = self.address(host);
        if self.is_private() {
            return Ok((address, usual).into());
        }
        let listener = TcpListener::bind((address, usual))
            .or_else(|_| TcpListener::bind((address, 0)))
            .with_context(|| format!("cannot bind a port of {address}"))?;
        Ok(listener.local_addr()?)
    }
}

/// The lowest port that is allocated.
const LOWEST_PORT: u16 = 10_000;

/// Returns `count` free ports on a shared address, for servers that cannot use a claimed loopback network. The ports are outside the
/// ephemeral range, so no outgoing connection can take one while its server is down.
///
/// # Errors
///
/// If the ephemeral range cannot be read, or too few ports outside it are free.
pub fn lasting(address: IpAddr, count: usize) -> Result<Vec<SocketAddr>> {
    let range = fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").context("which ports does the kernel hand out?")?;
    let mut ports = non_ephemeral_ports(&range)?;
    fastrand::shuffle(&mut ports);
    let unreserved = ports.into_iter().filter(|port| reserve(*port));
    let found: Vec<_> = unreserved.filter_map(|port| TcpListener::bind((address, port)).ok()).take(count).collect();
    if found.len() < count {
        bail!("{address} has no {count} free ports but those that the kernel hands out");
    }
    found.iter().map(|listener| Ok(listener.local_addr()?)).collect()
}

/// Reserves `port` until this process exits, so that no other test picks it while its server is down. Returns `false` if one has.
fn reserve(port: u16) -> bool {
    let name = unix::SocketAddr::from_abstract_name(format!("quorate-test-port-{port}"));
    name.and_then(|name| unix::UnixDatagram::bind_addr(&name)).map(std::mem::forget).is_ok()
}

/// Returns the ports outside `range`, which has the format of `ip_local_port_range`.
fn non_ephemeral_ports(range: &str) -> Result<Vec<u16>> {
    let mut bounds = range.split_whitespace().map(str::parse::<u16>);
    let (Some(Ok(first)), Some(Ok(last))) = (bounds.next(), bounds.next()) else { bail!("{range:?} is no range of ports") };
    Ok((LOWEST_PORT..=u16::MAX).filter(|port| !(first..=last).contains(port)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stable_ports_are_distinct_and_not_ephemeral() {
        let ports = non_ephemeral_ports("32768\t60999\n").unwrap();
        assert_eq!((ports.first(), ports.last()), (Some(&LOWEST_PORT), Some(&u16::MAX)));
        assert!(ports.contains(&32767) && !ports.contains(&32768) && !ports.contains(&60999) && ports.contains(&61000));
        assert!(non_ephemeral_ports("").is_err());

        let mut found = lasting(Ipv4Addr::LOCALHOST.into(), 50).unwrap();
        found.sort();
        found.dedup();
        assert_eq!(found.len(), 50);
        assert!(found.iter().all(|address| !reserve(address.port())));
    }
}
