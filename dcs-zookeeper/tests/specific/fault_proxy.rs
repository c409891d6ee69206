//! A proxy for ZooKeeper's protocol that fails, drops or delays single requests.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dcs_core::conformance::proxy::Listener;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{Notify, mpsc};

/// Opcodes of the ZooKeeper protocol.
pub(crate) mod op {
    pub(crate) const DELETE: i32 = 2;
    pub(crate) const SET: i32 = 5;
    pub(crate) const SYNC: i32 = 9;
    pub(crate) const PING: i32 = 11;
    pub(crate) const MULTI: i32 = 14;
    pub(crate) const CREATE: i32 = 15;
    pub(crate) const MULTI_READ: i32 = 22;
    pub(crate) const ADD_WATCH: i32 = 106;
}

/// A fault to inject into one request.
#[derive(Clone, Debug)]
pub(crate) enum Fault {
    /// Responds with this error code, without forwarding the request.
    Refuse(i32),
    /// Forwards the request, then replaces the response with this error code.
    Misreport(i32),
    /// Forwards the request and drops the response.
    DropResponse,
    /// Closes the connection without forwarding the request.
    Cut,
    /// Forwards the request, then closes the connection instead of delivering the response.
    CutResponse,
    /// Forwards the request and corrupts the response.
    Garble,
    /// Delays the request until the test releases it.
    Hold(Arc<Hold>),
}

#[derive(Debug, Default)]
pub(crate) struct Hold {
    pub(crate) arrived: Notify,
    pub(crate) released: Notify,
}

#[derive(Debug, Default)]
struct Shared {
    /// Pending faults. Each applies once, to the next request with its opcode.
    faults: Mutex<Vec<(i32, Fault)>>,
    seen: Mutex<Vec<i32>>,
    /// The session timeout to report on new connections, overriding the server's value.
    granted: Mutex<Option<Duration>>,
}

#[derive(Debug)]
pub(crate) struct FaultProxy {
    listener: Listener,
    shared: Arc<Shared>,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl FaultProxy {
    pub(crate) async fn start(server: SocketAddr) -> Self {
        let shared = Arc::new(Shared::default());
        let serving = Arc::clone(&shared);
        let listener = Listener::start(move |client| serve(client, server, Arc::clone(&serving))).await.expect("a port");
        Self { listener, shared }
    }

    pub(crate) fn host(&self) -> String {
        self.listener.address().to_string()
    }

    /// Injects `fault` into the next request with the opcode `op`.
    pub(crate) fn inject(&self, op: i32, fault: Fault) {
        locked(&self.shared.faults).push((op, fault));
    }

    /// Returns whether all pending faults have been injected.
    pub(crate) fn is_idle(&self) -> bool {
        locked(&self.shared.faults).is_empty()
    }

    /// Reports this session timeout on new connections, as a server with different limits would.
    pub(crate) fn grant(&self, length: Duration) {
        *locked(&self.shared.granted) = Some(length);
    }

    /// Discards the faults that were not injected. Returns whether there were any.
    pub(crate) fn clear_pending(&self) -> bool {
        !std::mem::take(&mut *locked(&self.shared.faults)).is_empty()
    }

    /// Returns the opcodes of the requests since the previous call, excluding pings.
    pub(crate) fn requests(&self) -> Vec<i32> {
        std::mem::take(&mut *locked(&self.shared.seen))
    }
}

async fn frame(from: &mut OwnedReadHalf) -> io::Result<Vec<u8>> {
    let mut frame = vec![0; from.read_i32().await? as usize];
    from.read_exact(&mut frame).await?;
    Ok(frame)
}

async fn send(to: &mut OwnedWriteHalf, frame: &[u8]) -> io::Result<()> {
    to.write_all(&[&(frame.len() as i32).to_be_bytes()[..], frame].concat()).await
}

fn number(frame: &[u8], at: usize) -> i32 {
    frame.get(at..at + 4).and_then(|bytes| bytes.try_into().ok()).map_or(0, i32::from_be_bytes)
}

fn error(xid: i32, code: i32) -> Vec<u8> {
    [&xid.to_be_bytes()[..], &0_i64.to_be_bytes(), &code.to_be_bytes()].concat()
}

/// Proxies one connection until either side or an injected fault closes it.
async fn serve(client: TcpStream, server: SocketAddr, shared: Arc<Shared>) {
    let Ok(server) = TcpStream::connect(server).await else { return };
    server.set_nodelay(true).expect("a socket");
    let ((mut from_client, to_client), (mut from_server, mut to_server)) = (client.into_split(), server.into_split());
    let pending: Arc<Mutex<HashMap<i32, Fault>>> = Arc::default();
    let (responses, outgoing) = mpsc::unbounded_channel::<Vec<u8>>();

    let granting = Arc::clone(&shared);
    let requests = {
        let (pending, responses) = (Arc::clone(&pending), responses.clone());
        async move {
            send(&mut to_server, &frame(&mut from_client).await?).await?;
            loop {
                let request = frame(&mut from_client).await?;
                let (xid, op) = (number(&request, 0), number(&request, 4));
                if op != op::PING {
                    locked(&shared.seen).push(op);
                }
                let fault = {
                    let mut faults = locked(&shared.faults);
                    let found = faults.iter().position(|(on, _)| *on == op);
                    found.map(|index| faults.remove(index).1)
                };
                match fault {
                    Some(Fault::Refuse(code)) => {
                        let _ = responses.send(error(xid, code));
                        continue;
                    }
                    Some(Fault::Cut) => return Ok::<(), io::Error>(()),
                    Some(Fault::Hold(hold)) => {
                        hold.arrived.notify_one();
                        hold.released.notified().await;
                    }
                    Some(later) => drop(locked(&pending).insert(xid, later)),
                    None => {}
                }
                send(&mut to_server, &request).await?;
            }
        }
    };
    let replies = async move {
        let mut greeting = frame(&mut from_server).await?;
        if let (Some(granted), Some(at)) = (*locked(&granting.granted), greeting.get_mut(4..8)) {
            at.copy_from_slice(&(granted.as_millis() as i32).to_be_bytes());
        }
        let _ = responses.send(greeting);
        loop {
            let response = frame(&mut from_server).await?;
            let xid = number(&response, 0);
            let fault = locked(&pending).remove(&xid);
            match fault {
                Some(Fault::Misreport(code)) => drop(responses.send(error(xid, code))),
                Some(Fault::DropResponse) => {}
                Some(Fault::CutResponse) => return Ok::<(), io::Error>(()),
                Some(Fault::Garble) => drop(responses.send([&response[..16.min(response.len())], b"\x7f\xff\xff\xff noise"].concat())),
                _ => drop(responses.send(response)),
            }
        }
    };
    let writing = write_out(outgoing, to_client);
    tokio::select! {
        _ = requests => {}
        _ = replies => {}
        _ = writing => {}
    }
}

async fn write_out(mut responses: mpsc::UnboundedReceiver<Vec<u8>>, mut to_client: OwnedWriteHalf) -> io::Result<()> {
    while let Some(response) = responses.recv().await {
        send(&mut to_client, &response).await?;
    }
    Ok(())
}
