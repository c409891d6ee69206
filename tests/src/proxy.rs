//! A user-space TCP proxy for a link that can be cut, delayed or made to refuse connections.
//!
//! A cut link behaves like a network that drops all packets: open connections stall, and new ones get no response. Data in flight is
//! delivered when the link heals, as TCP retransmission would do.

use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use dcs_core::conformance::proxy::Listener;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::process;

/// How a link treats traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// Forwards traffic immediately.
    Healthy,
    /// Forwards traffic after this delay.
    Slow(Duration),
    /// Holds traffic until the link heals, without closing connections.
    Cut,
    /// Closes every connection.
    Refusing,
}

/// The condition of a link, for all callers and for individual ones.
#[derive(Clone, Debug)]
struct Conditions {
    all_callers: Condition,
    /// Conditions by the caller's directory. They apply only while the link as a whole is healthy.
    by_caller: BTreeMap<PathBuf, Condition>,
    /// The longest random delay, which adds to any condition.
    jitter: Option<watch::Receiver<Duration>>,
}

impl Conditions {
    fn for_caller(&self, caller: Option<&PathBuf>) -> Condition {
        match self.all_callers {
            Condition::Healthy => caller.and_then(|caller| self.by_caller.get(caller)).copied().unwrap_or(Condition::Healthy),
            condition => condition,
        }
    }
}

/// A proxied link. It runs until it is dropped.
#[derive(Debug)]
pub struct Proxy {
    listener: Listener,
    conditions: watch::Sender<Conditions>,
}

impl Proxy {
    /// Listens on `listen` and forwards connections to `target`.
    ///
    /// # Errors
    ///
    /// If `listen` cannot be bound.
    pub async fn start(listen: SocketAddr, target: SocketAddr) -> Result<Self> {
        Self::between(listen, target, &[]).await
    }

    /// Like [`Proxy::start`], but identifies each caller by which of the `callers` directories its process runs in.
    ///
    /// # Errors
    ///
    /// If `listen` cannot be bound.
    pub async fn between(listen: SocketAddr, target: SocketAddr, callers: &[PathBuf]) -> Result<Self> {
        let (conditions, observed) =
            watch::channel(Conditions { all_callers: Condition::Healthy, by_caller: BTreeMap::new(), jitter: None });
        let callers = callers.to_vec();
        let handler = move |inbound: TcpStream| {
            let (callers, conditions) = (callers.clone(), observed.clone());
            async move {
                let caller = match (inbound.peer_addr(), inbound.local_addr()) {
                    // Searching `/proc` is slow on a busy machine, and would stall every other link of the test.
                    (Ok(from), Ok(to)) if !callers.is_empty() => spawn_blocking(move || caller(&callers, from, to)).await.ok().flatten(),
                    _ => None,
                };
                connection(inbound, listen.ip(), target, Link { caller, conditions }).await;
            }
        };
        let listener = Listener::bind(listen, handler).await.with_context(|| format!("cannot listen at {listen}"))?;
        Ok(Self { listener, conditions })
    }

    /// Returns the address that clients connect to.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.listener.address()
    }

    /// Sets the link's condition, including for open connections.
    pub fn set(&self, condition: Condition) {
        self.conditions.send_modify(|conditions| conditions.all_callers = condition);
    }

    /// Delays each message by a random part of the current value of `jitter`.
    pub fn follow_jitter(&self, jitter: watch::Receiver<Duration>) {
        self.conditions.send_modify(|conditions| conditions.jitter = Some(jitter));
    }

    /// Sets the condition of one caller's connections, in both directions.
    pub fn set_for(&self, caller: &Path, condition: Condition) {
        self.conditions.send_modify(|conditions| {
            conditions.by_caller.insert(caller.to_owned(), condition);
        });
    }
}

/// Returns the directory of the process that opened this connection.
fn caller(callers: &[PathBuf], from: SocketAddr, to: SocketAddr) -> Option<PathBuf> {
    // Retries, because the kernel lists sockets page by page and can skip one if others close in between.
    let socket = format!("socket:[{}]", (0..3).find_map(|_| socket_inode(from, to))?);
    callers.iter().find(|directory| process::working_in(directory).into_iter().any(|pid| holds(pid, &socket))).cloned()
}

/// Returns the inode of a connected socket. The local address alone is ambiguous, because connections to other servers can share it,
/// including those in `TIME_WAIT`.
fn socket_inode(local: SocketAddr, remote: SocketAddr) -> Option<String> {
    let as_listed = |address| match address {
        SocketAddr::V4(address) => Some(format!("{:08X}:{:04X}", u32::from(*address.ip()).swap_bytes(), address.port())),
        SocketAddr::V6(_) => None,
    };
    let (local, remote) = (as_listed(local)?, as_listed(remote)?);
    let table = fs::read_to_string("/proc/net/tcp").ok()?;
    let mut lines = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    lines.find(|fields| fields.get(1..3) == Some(&[&local, &remote]))?.get(9).map(|inode| (*inode).to_owned())
}

fn holds(process: nix::unistd::Pid, socket: &str) -> bool {
    let files = fs::read_dir(format!("/proc/{process}/fd")).into_iter().flatten().flatten();
    files.into_iter().any(|file| fs::read_link(file.path()).is_ok_and(|target| target.as_os_str() == socket))
}

/// One connection's view of the link.
#[derive(Clone, Debug)]
struct Link {
    caller: Option<PathBuf>,
    conditions: watch::Receiver<Conditions>,
}

impl Link {
    /// Waits while the link is cut, then applies any delay. Returns false if the link refuses connections or the proxy was dropped.
    async fn passable(&mut self) -> bool {
        let jitter = self.conditions.borrow().jitter.as_ref().map_or(Duration::ZERO, |jitter| *jitter.borrow());
        if !jitter.is_zero() {
            sleep(jitter.mul_f64(fastrand::f64())).await;
        }
        let caller = self.caller.as_ref();
        let found = self.conditions.wait_for(|conditions| conditions.for_caller(caller) != Condition::Cut).await;
        let Ok(condition) = found.map(|conditions| conditions.for_caller(caller)) else { return false };
        match condition {
            Condition::Healthy | Condition::Cut => true,
            Condition::Slow(delay) => {
                sleep(delay).await;
                true
            }
            Condition::Refusing => false,
        }
    }

    async fn refused(&mut self) {
        let caller = self.caller.as_ref();
        let _ = self.conditions.wait_for(|conditions| conditions.for_caller(caller) == Condition::Refusing).await;
    }
}

/// Connects from the proxy's listen address, so that packet filters can identify the proxy's traffic.
async fn connect(from: IpAddr, target: SocketAddr) -> std::io::Result<TcpStream> {
    let socket = if target.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.bind((from, 0).into())?;
    socket.connect(target).await
}

async fn connection(inbound: TcpStream, listen: IpAddr, target: SocketAddr, mut link: Link) {
    if !link.passable().await {
        return;
    }
    let Ok(outbound) = connect(listen, target).await else { return };
    let _ = outbound.set_nodelay(true);
    let (from_client, to_client) = inbound.into_split();
    let (from_server, to_server) = outbound.into_split();
    let (there, back) = (pump(from_client, to_server, link.clone()), pump(from_server, to_client, link.clone()));
    tokio::select! {
        ((), ()) = async { tokio::join!(there, back) } => {}
        () = link.refused() => {}
    }
}

async fn pump(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, mut link: Link) {
    let mut buffer = vec![0; 32 * 1024];
    loop {
        let Ok(length) = from.read(&mut buffer).await else { return };
        if !link.passable().await {
            return;
        }
        if length == 0 {
            let _ = to.shutdown().await;
            return;
        }
        if to.write_all(&buffer[..length]).await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;
    use std::os::unix::fs::MetadataExt;

    use tokio::net::TcpListener;

    use super::*;

    async fn echo() -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                tokio::spawn(async move {
                    let (mut read, mut write) = stream.split();
                    let _ = tokio::io::copy(&mut read, &mut write).await;
                });
            }
        });
        address
    }

    async fn round_trip(stream: &mut TcpStream, message: &[u8]) -> std::io::Result<Vec<u8>> {
        stream.write_all(message).await?;
        let mut reply = vec![0; message.len()];
        stream.read_exact(&mut reply).await?;
        Ok(reply)
    }

    #[tokio::test]
    async fn cut_link_holds_data_until_healed() {
        let proxy = Proxy::start(([127, 0, 0, 1], 0).into(), echo().await).await.expect("a proxy");
        let mut stream = TcpStream::connect(proxy.address()).await.expect("a connection");
        assert_eq!(round_trip(&mut stream, b"one").await.expect("an echo"), b"one");

        proxy.set(Condition::Cut);
        let mut waiting = tokio::spawn(async move { round_trip(&mut stream, b"two").await });
        assert!(tokio::time::timeout(Duration::from_millis(200), &mut waiting).await.is_err());

        proxy.set(Condition::Healthy);
        assert_eq!(waiting.await.expect("no panic").expect("an echo"), b"two");
    }

    #[tokio::test]
    async fn refusing_link_closes_open_connections() {
        let proxy = Proxy::start(([127, 0, 0, 1], 0).into(), echo().await).await.expect("a proxy");
        let mut stream = TcpStream::connect(proxy.address()).await.expect("a connection");
        assert_eq!(round_trip(&mut stream, b"one").await.expect("an echo"), b"one");

        proxy.set(Condition::Refusing);
        assert!(round_trip(&mut stream, b"two").await.is_err());
    }

    #[tokio::test]
    async fn socket_lookup_distinguishes_connections_sharing_local_address() {
        let (mut local, mut streams) = (SocketAddr::from(([127, 0, 0, 1], 0)), Vec::new());
        for _ in 0..2 {
            let socket = TcpSocket::new_v4().expect("a socket");
            socket.set_reuseaddr(true).expect("an option");
            socket.bind(local).expect("an address");
            local = socket.local_addr().expect("an address");
            streams.push(socket.connect(echo().await).await.expect("a connection"));
        }

        for stream in &streams {
            let own = fs::metadata(format!("/proc/self/fd/{}", stream.as_raw_fd())).expect("a socket").ino();
            assert_eq!(socket_inode(local, stream.peer_addr().expect("an address")), Some(own.to_string()));
        }
    }

    #[tokio::test]
    async fn link_cut_for_one_caller_serves_others() {
        let directory = tempfile::tempdir().expect("a directory");
        let directory = directory.path();
        let proxy = Proxy::between(([127, 0, 0, 1], 0).into(), echo().await, &[directory.to_owned()]).await.expect("a proxy");
        proxy.set_for(directory, Condition::Cut);
        let port = proxy.address().port();
        let script = format!("exec 3<>/dev/tcp/127.0.0.1/{port}; echo word >&3; read -r -u 3 word; echo $word");
        let mut caller = tokio::process::Command::new("bash");
        caller.arg("-c").arg(script).current_dir(directory).stdout(std::process::Stdio::piped()).kill_on_drop(true);
        let caller = caller.spawn().expect("bash").wait_with_output();
        let mut caller = std::pin::pin!(caller);
        assert!(tokio::time::timeout(Duration::from_millis(500), &mut caller).await.is_err());

        let mut stream = TcpStream::connect(proxy.address()).await.expect("a connection");
        assert_eq!(round_trip(&mut stream, b"one").await.expect("an echo"), b"one");
        proxy.set_for(directory, Condition::Healthy);
        assert_eq!(caller.await.expect("an end").stdout, b"word\n");
    }
}
