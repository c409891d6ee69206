//! TCP options: no Nagle delay, and detection of a dead host within seconds.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use dcs_core::Deadline;
use nix::sys::socket::{setsockopt, sockopt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use super::address::Address;
use super::error::TransportError;

/// The TCP user timeout: how long sent data may stay unacknowledged, and so how long a dead host goes undetected while sending.
const USER_TIMEOUT: Duration = Duration::from_secs(4);
/// The idle time before the first TCP keepalive probe, in seconds.
const IDLE_SECONDS: u32 = 2;
/// The interval between keepalive probes, in seconds. The connection fails after `PROBES` probes without a response.
const PROBE_SECONDS: u32 = 1;
const PROBES: u32 = 3;

/// The standard library's.
const BACKLOG: u32 = 128;

/// Listens on the first of `addresses` that this machine has. `[::]` includes IPv4 whatever `net.ipv6.bindv6only` says, and means only
/// IPv4 on a kernel without IPv6.
pub(super) async fn listen(addresses: &[SocketAddr]) -> std::io::Result<TcpListener> {
    let Some(&any) = addresses.iter().find(|address| address.ip() == Ipv6Addr::UNSPECIFIED) else {
        return TcpListener::bind(addresses).await;
    };
    let Ok(socket) = TcpSocket::new_v6() else {
        return TcpListener::bind((Ipv4Addr::UNSPECIFIED, any.port())).await;
    };
    setsockopt(&socket, sockopt::Ipv6V6Only, &false)?;
    socket.set_reuseaddr(true)?;
    socket.bind(any)?;
    socket.listen(BACKLOG)
}

/// Tries the host's addresses in order, and returns the first connection that succeeds.
pub(super) async fn connect(address: &Address, deadline: Deadline) -> Result<TcpStream, TransportError> {
    let found = address.resolve(deadline).await?;
    let mut failure = None;
    for (tried, &candidate) in found.iter().enumerate() {
        // An address that drops packets must not use up the time of the remaining ones.
        let left = u32::try_from(found.len() - tried).unwrap_or(u32::MAX);
        let share = deadline.at_most(deadline.remaining() / left);
        let source = match share.bound("connect", TcpStream::connect(candidate)).await {
            Ok(Ok(tcp)) => {
                prepare(&tcp).map_err(TransportError::Broken)?;
                return Ok(tcp);
            }
            Ok(Err(error)) => error,
            Err(_) => std::io::Error::from(std::io::ErrorKind::TimedOut),
        };
        failure = Some(TransportError::Connect { address: candidate.to_string(), source });
    }
    Err(failure.unwrap_or(TransportError::Closed))
}

/// Sets the TCP options of an incoming or outgoing connection.
pub(super) fn prepare(tcp: &TcpStream) -> std::io::Result<()> {
    tcp.set_nodelay(true)?;
    setsockopt(tcp, sockopt::KeepAlive, &true)?;
    setsockopt(tcp, sockopt::TcpKeepIdle, &IDLE_SECONDS)?;
    setsockopt(tcp, sockopt::TcpKeepInterval, &PROBE_SECONDS)?;
    setsockopt(tcp, sockopt::TcpKeepCount, &PROBES)?;
    setsockopt(tcp, sockopt::TcpUserTimeout, &u32::try_from(USER_TIMEOUT.as_millis()).unwrap_or(u32::MAX))?;
    Ok(())
}
