//! Serves one incoming connection.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use dcs_core::Deadline;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::net::TcpStream;

use super::{Introduction, Registration, Shared};
use crate::identity::NodeId;
use crate::message::{Hello, Request, Response, Welcome};
use crate::transport::error::TransportError;
use crate::transport::secure::{Reader, Writer};
use crate::transport::socket;

/// The timeout for writing one response.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum concurrent requests per client. Further requests stay unread in the socket.
const MAX_CONCURRENT_REQUESTS: usize = 64;

/// The kind of caller, as its `Hello` identifies it.
enum Caller {
    Peer(NodeId),
    Client,
}

/// Serves a connection until it ends.
pub(crate) async fn connection(tcp: TcpStream, from: SocketAddr, mut registration: Registration, shared: Arc<Shared>) {
    let deadline = Deadline::after(shared.limits.handshake);
    let ended = match admit(tcp, from, &mut registration, &shared, deadline).await {
        Ok(Some((Caller::Peer(node), mut reader, _writer))) => receive(node, &mut reader, &shared).await,
        Ok(Some((Caller::Client, mut reader, mut writer))) => serve_client(&mut reader, &mut writer, &shared).await,
        Ok(None) => return,
        // A port probe is not an error.
        Err(error @ (TransportError::Closed | TransportError::Broken(_))) => error,
        Err(error) => return shared.log_error(from, &error),
    };
    match ended {
        TransportError::Closed | TransportError::Broken(_) | TransportError::Deadline(_) => {
            tracing::debug!(%from, "a Raft connection closed: {}", ended.chain());
        }
        error => shared.log_error(from, &error),
    }
}

/// Identifies the peer; `None` if it is rejected.
async fn admit(
    tcp: TcpStream,
    from: SocketAddr,
    registration: &mut Registration,
    shared: &Shared,
    deadline: Deadline,
) -> Result<Option<(Caller, Reader, Writer)>, TransportError> {
    socket::prepare(&tcp).map_err(TransportError::Broken)?;
    let (mut reader, mut writer) = shared.security.accept(tcp, deadline).await?.split();
    let hello = deadline.bound("wait for the peer's hello", reader.next()).await??;
    let (caller, welcome) = match hello {
        Hello::Client => (Caller::Client, Welcome::Accepted),
        Hello::Peer { from, address, to, cluster } => {
            let introduction = Introduction { from, address, to, cluster };
            let welcome = deadline.bound("check the peer's membership", shared.accept.welcome(&introduction)).await?;
            (Caller::Peer(from), welcome)
        }
    };
    match (&caller, &welcome) {
        (Caller::Client, _) => registration.mark_client(),
        (Caller::Peer(node), Welcome::Accepted) => registration.mark_peer(*node),
        (Caller::Peer(_), Welcome::Refused(_)) => {}
    }
    writer.send(&welcome, deadline).await?;
    if let Welcome::Refused(reason) = welcome {
        shared.log_rejection(from, &reason);
        return Ok(None);
    }
    reader.allow_large();
    Ok(Some((caller, reader, writer)))
}

/// Passes a peer's frames to the handler. There is no read timeout: TCP keepalive detects a dead peer.
async fn receive(node: NodeId, reader: &mut Reader, shared: &Shared) -> TransportError {
    loop {
        match reader.next().await {
            Ok(frame) => shared.accept.frame(node, frame).await,
            Err(error) => return error,
        }
    }
}

/// Serves a client's requests, and sends the responses in order of completion.
async fn serve_client(reader: &mut Reader, writer: &mut Writer, shared: &Shared) -> TransportError {
    let mut responses = FuturesUnordered::new();
    loop {
        let done = tokio::select! {
            // Prefer sending, so that a client that does not read its responses cannot submit more requests.
            biased;
            Some(done) = responses.next() => done,
            request = reader.next::<(u64, Request)>(), if responses.len() < MAX_CONCURRENT_REQUESTS => match request {
                Ok((number, request)) => {
                    responses.push(async move { (number, shared.accept.answer(request).await) });
                    continue;
                }
                Err(error) => return error,
            },
        };
        if let Err(error) = send(writer, &done).await {
            return error;
        }
    }
}

async fn send(writer: &mut Writer, done: &(u64, Response)) -> Result<(), TransportError> {
    match writer.send(done, Deadline::after(SEND_TIMEOUT)).await {
        Err(error @ TransportError::TooLarge { .. }) => {
            let instead = (done.0, Response::Refused(format!("the response is too large: {error}")));
            writer.send(&instead, Deadline::after(SEND_TIMEOUT)).await
        }
        sent => sent,
    }
}
