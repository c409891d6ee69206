//! Creates and configures sockets.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use crate::config::RestListen;

/// The minimum backlog. A shorter one delays clients by a second during bursts.
const MIN_BACKLOG: u32 = 128;

/// The idle time before the first TCP keepalive probe, in seconds.
const KEEPALIVE_IDLE: u32 = 3;

/// A connection whose peer does not respond is closed after this time.
const DEAD_AFTER: Duration = Duration::from_secs(10);

/// Listens on `address`. The wildcard address means both IPv6 and IPv4 if the machine has both, and otherwise IPv4.
pub(super) async fn listen(address: &RestListen, queue: u32) -> io::Result<TcpListener> {
    let candidates: Vec<SocketAddr> = if address.is_any() {
        let any: [IpAddr; 2] = [Ipv6Addr::UNSPECIFIED.into(), Ipv4Addr::UNSPECIFIED.into()];
        any.map(|any| SocketAddr::new(any, address.port)).to_vec()
    } else {
        tokio::net::lookup_host((address.host.as_str(), address.port)).await?.collect()
    };
    let mut problem = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    for candidate in candidates {
        match listen_at(candidate, address.is_any(), queue) {
            Ok(listener) => return Ok(listener),
            // "Address in use" is more informative than an unsupported address family.
            Err(error) if problem.kind() == io::ErrorKind::AddrInUse => drop(error),
            Err(error) => problem = error,
        }
    }
    Err(problem)
}

fn listen_at(address: SocketAddr, dual_stack: bool, queue: u32) -> io::Result<TcpListener> {
    let socket = if address.is_ipv6() { TcpSocket::new_v6()? } else { TcpSocket::new_v4()? };
    if address.is_ipv6() {
        setsockopt(&socket, sockopt::Ipv6V6Only, &!dual_stack)?;
    }
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(queue.max(MIN_BACKLOG))
}

/// Configures an accepted connection to send without delay and to detect dead clients.
pub(super) fn prepare(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    setsockopt(stream, sockopt::KeepAlive, &true)?;
    setsockopt(stream, sockopt::TcpKeepIdle, &KEEPALIVE_IDLE)?;
    setsockopt(stream, sockopt::TcpKeepInterval, &2)?;
    setsockopt(stream, sockopt::TcpKeepCount, &3)?;
    let dead_after = u32::try_from(DEAD_AFTER.as_millis()).unwrap_or(u32::MAX);
    setsockopt(stream, sockopt::TcpUserTimeout, &dead_after)?;
    Ok(())
}
