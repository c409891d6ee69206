//! A proxy between one client and one server that can delay, drop or cut traffic.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use futures::FutureExt as _;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep_until};

/// The faults that the link currently applies.
#[derive(Clone, Copy, Debug, Default)]
struct Condition {
    /// The delay added to responses.
    delay: Duration,
    /// Requests are forwarded, but responses are dropped.
    drops_responses: bool,
    /// No traffic is forwarded in either direction.
    cut: bool,
    /// Incrementing this number closes all existing connections.
    generation: u64,
}

/// The TCP side of a test proxy: accepts connections and runs a handler for each. Dropping it closes them all.
#[derive(Debug)]
pub struct Listener {
    address: SocketAddr,
    task: AbortHandle,
}

impl Listener {
    /// Listens on a free loopback port.
    ///
    /// # Errors
    ///
    /// No port is free.
    pub async fn start<F: Future + Send + 'static>(handler: impl Fn(TcpStream) -> F + Send + 'static) -> io::Result<Self> {
        Self::bind((Ipv4Addr::LOCALHOST, 0).into(), handler).await
    }

    /// Listens on `address`.
    ///
    /// # Errors
    ///
    /// The address cannot be bound.
    pub async fn bind<F: Future + Send + 'static>(
        address: SocketAddr,
        handler: impl Fn(TcpStream) -> F + Send + 'static,
    ) -> io::Result<Self> {
        let listener = TcpListener::bind(address).await?;
        let address = listener.local_addr()?;
        let task = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                tokio::select! {
                    accepted = listener.accept() => if let Ok((client, _)) = accepted {
                        let _ = client.set_nodelay(true);
                        connections.spawn(handler(client).map(drop));
                    },
                    Some(_) = connections.join_next() => {}
                }
            }
        });
        Ok(Self { address, task: task.abort_handle() })
    }

    /// The address that clients connect to.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A TCP proxy with fault injection. It runs until it is dropped.
#[derive(Debug)]
pub struct Proxy {
    listener: Listener,
    condition: watch::Sender<Condition>,
}

impl Proxy {
    /// Starts a proxy to `server`, which need not be listening yet.
    ///
    /// # Errors
    ///
    /// No port is free.
    pub async fn start(server: SocketAddr) -> io::Result<Self> {
        let (condition, observed) = watch::channel(Condition::default());
        let listener = Listener::start(move |client| connect(client, server, observed.clone())).await?;
        Ok(Self { listener, condition })
    }

    /// The address that the client connects to.
    pub fn address(&self) -> SocketAddr {
        self.listener.address
    }

    /// Delays every response; zero removes the delay.
    pub fn delay_answers(&self, delay: Duration) {
        self.condition.send_modify(|condition| condition.delay = delay);
    }

    /// Forwards requests but drops responses. Turning this off closes the connections, because the dropped bytes are never delivered.
    pub fn lose_answers(&self, lose: bool) {
        self.condition.send_modify(|condition| {
            condition.drops_responses = lose;
            condition.generation += u64::from(!lose);
        });
    }

    /// Drops all traffic silently.
    pub fn cut(&self) {
        self.condition.send_modify(|condition| condition.cut = true);
    }

    /// Closes every existing connection. New connections work.
    pub fn break_connections(&self) {
        self.condition.send_modify(|condition| condition.generation += 1);
    }

    /// Removes all faults, and closes the existing connections.
    pub fn heal(&self) {
        self.condition.send_modify(|condition| {
            *condition = Condition { generation: condition.generation + 1, ..Condition::default() };
        });
    }
}

async fn connect(client: TcpStream, server: SocketAddr, mut condition: watch::Receiver<Condition>) {
    let generation = condition.borrow().generation;
    let mut during = condition.clone();
    let relay = async move {
        if during.wait_for(|condition| !condition.cut).await.is_err() {
            return;
        }
        let Ok(server) = TcpStream::connect(server).await else { return };
        let _ = server.set_nodelay(true);
        let (from_client, to_client) = client.into_split();
        let (from_server, to_server) = server.into_split();
        // When either side closes, both connections are closed.
        tokio::select! {
            () = forward_requests(from_client, to_server, during.clone()) => {}
            () = forward_responses(from_server, to_client, during.clone()) => {}
        }
    };
    tokio::select! {
        () = relay => {}
        _ = condition.wait_for(|condition| condition.generation != generation) => {}
    }
}

async fn forward_requests(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, mut condition: watch::Receiver<Condition>) {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(length @ 1..) = from.read(&mut buffer).await {
        if condition.wait_for(|condition| !condition.cut).await.is_err() || to.write_all(&buffer[..length]).await.is_err() {
            return;
        }
    }
}

/// Forwards responses with their order and spacing preserved: a delay shifts them all by the same amount.
async fn forward_responses(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, mut condition: watch::Receiver<Condition>) {
    let (queue, mut queued) = mpsc::channel::<(Instant, Vec<u8>)>(1024);
    let observed = condition.clone();
    let receive = async move {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(length @ 1..) = from.read(&mut buffer).await {
            let now = *observed.borrow();
            if !now.drops_responses && queue.send((Instant::now() + now.delay, buffer[..length].to_vec())).await.is_err() {
                return;
            }
        }
    };
    let send = async move {
        while let Some((at, bytes)) = queued.recv().await {
            sleep_until(at).await;
            let open = condition.wait_for(|condition| !condition.cut).await.is_ok();
            if !open || to.write_all(&bytes).await.is_err() {
                return;
            }
        }
    };
    tokio::join!(receive, send);
}
