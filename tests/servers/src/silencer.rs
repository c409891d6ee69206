//! A TCP proxy that drops the events of open watches and forwards all other traffic.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};

/// The length of the preface that an HTTP/2 client sends first.
const PREFACE: usize = 24;
/// The length of an HTTP/2 frame header.
const HEADER: usize = 9;
/// The frame type `DATA`.
const DATA: u8 = 0;
/// The frame flag `END_STREAM`.
const END_STREAM: u8 = 1;

/// How the proxy recognizes a watch. The proxy cannot inspect TLS traffic.
#[derive(Clone, Copy, Debug)]
pub enum Watch {
    /// An HTTP/1 request that contains this text.
    Http(&'static str),
    /// A gRPC stream on which the client has sent this text, and which the client keeps open.
    Grpc(&'static str),
}

/// The proxy. It runs until it is dropped.
#[derive(Debug)]
pub struct Silencer {
    address: SocketAddr,
    watches: Arc<Watches>,
    task: AbortHandle,
}

/// Whether each open watch is silenced, by connection and HTTP/2 stream (zero for HTTP/1).
#[derive(Debug, Default)]
struct Watches(Mutex<BTreeMap<(u64, u32), bool>>);

impl Watches {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<(u64, u32), bool>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Silencer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Silencer {
    /// Starts a proxy for `server`.
    ///
    /// # Errors
    ///
    /// No port is free.
    pub async fn start(server: SocketAddr, watch: Watch) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let (address, watches) = (listener.local_addr()?, Arc::default());
        let task = tokio::spawn(serve(listener, server, watch, Arc::clone(&watches))).abort_handle();
        Ok(Self { address, watches, task })
    }

    /// Returns the address that clients connect to.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Silences the watches that are open now, and returns their number.
    pub fn silence(&self) -> usize {
        let mut watches = self.watches.lock();
        watches.values_mut().for_each(|silenced| *silenced = true);
        watches.len()
    }
}

async fn serve(listener: TcpListener, server: SocketAddr, watch: Watch, watches: Arc<Watches>) {
    let mut connections = JoinSet::new();
    for connection in 0..u64::MAX {
        let Ok((client, _)) = listener.accept().await else { continue };
        let watches = Arc::clone(&watches);
        connections.spawn(async move {
            // An error means that one side has closed the connection.
            let _ = relay(client, server, watch, connection, &watches).await;
            watches.lock().retain(|(other, _), _| *other != connection);
        });
    }
}

async fn relay(mut client: TcpStream, server: SocketAddr, watch: Watch, connection: u64, watches: &Watches) -> io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let ((mut from_client, mut to_client), (mut from_server, mut to_server)) = (client.split(), server.split());
    let (Watch::Http(marker) | Watch::Grpc(marker)) = watch;
    let requests = async {
        if matches!(watch, Watch::Grpc(_)) {
            tokio::io::copy(&mut (&mut from_client).take(PREFACE as u64), &mut to_server).await?;
        }
        loop {
            let chunk = Chunk::read(&mut from_client, watch).await?;
            if let Some(stream) = chunk.stream {
                if !chunk.ends_stream && chunk.bytes.windows(marker.len()).any(|window| window == marker.as_bytes()) {
                    watches.lock().insert((connection, stream), false);
                } else {
                    watches.lock().remove(&(connection, stream));
                }
            }
            to_server.write_all(&chunk.bytes).await?;
        }
    };
    let responses = async {
        loop {
            let chunk = Chunk::read(&mut from_server, watch).await?;
            if chunk.stream.is_none_or(|stream| watches.lock().get(&(connection, stream)) != Some(&true)) {
                to_client.write_all(&chunk.bytes).await?;
            }
        }
    };
    tokio::select! {
        ended = requests => ended,
        ended = responses => ended,
    }
}

/// One HTTP/2 frame, or the bytes of one read from an HTTP/1 connection.
struct Chunk {
    bytes: Vec<u8>,
    /// The stream that the payload belongs to, or `None` for HTTP/2 frames other than `DATA`.
    stream: Option<u32>,
    ends_stream: bool,
}

impl Chunk {
    async fn read(from: &mut (impl AsyncRead + Unpin), watch: Watch) -> io::Result<Self> {
        if matches!(watch, Watch::Http(_)) {
            let mut bytes = Vec::with_capacity(64 << 10);
            if from.read_buf(&mut bytes).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            return Ok(Self { bytes, stream: Some(0), ends_stream: false });
        }
        let mut header = [0; HEADER];
        from.read_exact(&mut header).await?;
        let [l0, l1, l2, kind, flags, stream @ ..] = header;
        let mut bytes = header.to_vec();
        bytes.resize(HEADER + u32::from_be_bytes([0, l0, l1, l2]) as usize, 0);
        from.read_exact(&mut bytes[HEADER..]).await?;
        Ok(Self { bytes, stream: (kind == DATA).then_some(u32::from_be_bytes(stream)), ends_stream: flags & END_STREAM != 0 })
    }
}
