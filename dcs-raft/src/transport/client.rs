//! A client's request-response connection to one node.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use dcs_core::Deadline;
use tokio::sync::{mpsc, oneshot};

use super::address::Address;
use super::error::TransportError;
use super::link::await_welcome;
use super::secure::{Reader, Security, Writer};
use super::{Task, frame, lock, socket};
use crate::message::{Hello, Request, Response};

/// The timeout for writing one request to the connection.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);
/// The capacity of the queue of unsent requests.
const QUEUE_CAPACITY: usize = 16;

/// A request got no response.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// The request was not sent, and will not be.
    #[error("the request was not sent")]
    NotSent(#[source] TransportError),
    /// The request was sent, or may still be. Its outcome is unknown.
    #[error("the request was not answered")]
    Unanswered(#[source] TransportError),
}

/// A connection to one node that multiplexes any number of requests. Dropping it closes the connection.
#[derive(Debug)]
pub struct ClientConnection {
    requests: mpsc::Sender<(u64, Vec<u8>)>,
    pending: Arc<PendingRequests>,
    checksummed: bool,
    _task: Task,
}

/// The response channels of the pending requests, by request number.
#[derive(Debug, Default)]
struct PendingRequests(Mutex<ResponseSenders>);

#[derive(Debug, Default)]
struct ResponseSenders {
    last: u64,
    by_number: HashMap<u64, oneshot::Sender<Response>>,
}

impl ClientConnection {
    /// Connects to a node.
    ///
    /// # Errors
    ///
    /// The node is not reachable before the deadline, or either side rejects the handshake.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future aborts the connection attempt.
    pub async fn open(address: &Address, security: &Security, deadline: Deadline) -> Result<Self, TransportError> {
        let tcp = socket::connect(address, deadline).await?;
        let (mut reader, mut writer) = security.connect(tcp, address.host(), deadline).await?.split();
        writer.send(&Hello::Client, deadline).await?;
        await_welcome(&mut reader, deadline).await?;
        let (requests, queue) = mpsc::channel(QUEUE_CAPACITY);
        let pending = Arc::<PendingRequests>::default();
        let checksummed = writer.is_checksummed();
        let task = Task(tokio::spawn(run(reader, writer, queue, Arc::clone(&pending))));
        Ok(Self { requests, pending, checksummed, _task: task })
    }

    /// Whether the connection has closed and accepts no more requests.
    pub fn is_closed(&self) -> bool {
        self.requests.is_closed()
    }

    #[cfg(test)]
    pub(super) fn has_no_pending_requests(&self) -> bool {
        lock(&self.pending.0).by_number.is_empty()
    }

    /// Sends a request and waits for the response.
    ///
    /// # Errors
    ///
    /// No response arrived. The error variant shows whether the request may still be applied.
    ///
    /// # Cancel safety
    ///
    /// The request may or may not be applied. The connection stays usable.
    pub async fn request(&self, request: &Request, deadline: Deadline) -> Result<Response, RequestError> {
        let in_flight = self.pending.register();
        let mut bytes = Vec::new();
        frame::encode(&(in_flight.number, request), self.checksummed, &mut bytes).map_err(RequestError::NotSent)?;
        match deadline.bound("send a request", self.requests.send((in_flight.number, bytes))).await {
            Err(expired) => return Err(RequestError::NotSent(expired.into())),
            Ok(Err(_closed)) => return Err(RequestError::NotSent(TransportError::Closed)),
            Ok(Ok(())) => {}
        }
        match in_flight.response(deadline).await {
            Ok(response) => Ok(response),
            Err(error) => Err(RequestError::Unanswered(error)),
        }
    }
}

impl PendingRequests {
    fn register(&self) -> InFlight<'_> {
        let (sender, receiver) = oneshot::channel();
        let mut senders = lock(&self.0);
        senders.last += 1;
        let number = senders.last;
        senders.by_number.insert(number, sender);
        InFlight { number, receiver, pending: self }
    }

    fn is_pending(&self, number: u64) -> bool {
        lock(&self.0).by_number.contains_key(&number)
    }

    fn complete(&self, number: u64, response: Response) {
        let sender = lock(&self.0).by_number.remove(&number);
        if let Some(sender) = sender {
            // This fails only if the caller is gone.
            let _unwanted = sender.send(response);
        }
    }
}

/// A request that awaits its response. Dropping it unregisters the request.
struct InFlight<'a> {
    number: u64,
    receiver: oneshot::Receiver<Response>,
    pending: &'a PendingRequests,
}

impl InFlight<'_> {
    async fn response(mut self, deadline: Deadline) -> Result<Response, TransportError> {
        deadline.bound("wait for the response", &mut self.receiver).await?.map_err(|_gone| TransportError::Closed)
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        lock(&self.pending.0).by_number.remove(&self.number);
    }
}

/// Sends and receives concurrently, because the node may not read the next request until its response has been read.
async fn run(mut reader: Reader, mut writer: Writer, mut queue: mpsc::Receiver<(u64, Vec<u8>)>, pending: Arc<PendingRequests>) {
    let send = async {
        while let Some((number, bytes)) = queue.recv().await {
            // Skip requests whose caller is gone.
            if pending.is_pending(number) {
                writer.send_encoded(&bytes, Deadline::after(SEND_TIMEOUT)).await?;
            }
        }
        Ok(())
    };
    let receive = async {
        loop {
            let (number, response) = reader.next().await?;
            pending.complete(number, response);
        }
    };
    let ended: Result<(), TransportError> = tokio::select! {
        ended = send => ended,
        ended = receive => ended,
    };
    if let Err(error) = ended {
        tracing::debug!("a connection to a Raft node closed: {}", error.chain());
    }
    // Fail all pending requests.
    queue.close();
    lock(&pending.0).by_number.clear();
}
