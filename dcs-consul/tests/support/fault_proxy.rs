//! A proxy for Consul's HTTP API that records every request and injects a fault into one.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use dcs_core::conformance::proxy::Listener;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// A fault to inject into one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Drops the request and responds with this status and body.
    Respond(u16, &'static str),
    /// Drops the request and sends a truncated response.
    Truncated,
    /// Drops the request and resets the connection.
    Reset,
    /// Drops the request and never responds.
    Stall,
    /// Forwards the request, then closes the connection without a response.
    ResponseLost,
    /// Forwards the request and strips Consul's headers from the response, as a misconfigured proxy would.
    HeadersLost,
}

impl Fault {
    pub(crate) fn reaches_server(self) -> bool {
        matches!(self, Self::ResponseLost | Self::HeadersLost)
    }
}

#[derive(Debug, Default)]
struct State {
    /// Method and path of every request, in order.
    seen: Vec<String>,
    fault: Option<(usize, Fault)>,
}

#[derive(Debug)]
pub(crate) struct FaultProxy {
    listener: Listener,
    state: Arc<Mutex<State>>,
}

impl FaultProxy {
    pub(crate) async fn before(server: SocketAddr) -> Self {
        let state = Arc::new(Mutex::new(State::default()));
        let shared = Arc::clone(&state);
        let listener = Listener::start(move |client| serve(client, server, Arc::clone(&shared))).await.expect("a port");
        Self { listener, state }
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.listener.address()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Clears the request log and schedules a fault for the request with the given number, counted from zero.
    pub(crate) fn plan(&self, fault: Option<(usize, Fault)>) {
        *self.state() = State { seen: Vec::new(), fault };
    }

    /// Returns the method and path of every logged request, except blocking queries.
    pub(crate) fn seen(&self) -> Vec<String> {
        self.state().seen.iter().filter(|line| !line.contains("index=")).cloned().collect()
    }

    /// Returns the logged blocking queries.
    pub(crate) fn polls(&self) -> Vec<String> {
        self.state().seen.iter().filter(|line| line.contains("index=")).cloned().collect()
    }
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

async fn serve(mut client: TcpStream, server: SocketAddr, state: Arc<Mutex<State>>) -> io::Result<()> {
    loop {
        let request = read_message(&mut client).await?;
        let line = request.head.lines().next().unwrap_or_default().replace(" HTTP/1.1", "");
        let fault = {
            let mut state = lock(&state);
            let number = state.seen.len();
            state.seen.push(line);
            state.fault.filter(|(wanted, _)| *wanted == number).map(|(_, fault)| fault)
        };
        match fault {
            Some(Fault::Respond(status, body)) => {
                let length = body.len();
                let head = format!("HTTP/1.1 {status} X\r\nContent-Type: text/html\r\nContent-Length: {length}\r\n\r\n");
                client.write_all(format!("{head}{body}").as_bytes()).await?;
            }
            Some(Fault::Truncated) => {
                client.write_all(b"HTTP/1.1 200 OK\r\nX-Consul-Index: 1\r\nContent-Length: 500\r\n\r\n[{\"Key\":").await?;
                return client.shutdown().await;
            }
            Some(Fault::Reset) => return client.set_zero_linger(),
            Some(Fault::Stall) => {
                // Block until the client closes the connection.
                let _ = client.read(&mut [0; 1]).await?;
                return Ok(());
            }
            Some(Fault::ResponseLost) => {
                forward(server, &request).await?;
                return Ok(());
            }
            Some(Fault::HeadersLost) => {
                let response = forward(server, &request).await?;
                let kept = response.head.split("\r\n").filter(|line| !line.starts_with("X-Consul"));
                let head = kept.collect::<Vec<_>>().join("\r\n");
                client.write_all(head.as_bytes()).await?;
                client.write_all(&response.body).await?;
            }
            None => {
                let response = forward(server, &request).await?;
                client.write_all(response.head.as_bytes()).await?;
                client.write_all(&response.body).await?;
            }
        }
    }
}

struct Message {
    /// The start line and headers, including the terminating blank line.
    head: String,
    body: Vec<u8>,
}

async fn forward(server: SocketAddr, request: &Message) -> io::Result<Message> {
    let mut server = TcpStream::connect(server).await?;
    server.write_all(request.head.as_bytes()).await?;
    server.write_all(&request.body).await?;
    read_message(&mut server).await
}

async fn read_message(stream: &mut TcpStream) -> io::Result<Message> {
    let mut bytes = Vec::new();
    let end = loop {
        if let Some(end) = bytes.windows(4).position(|window| window == b"\r\n\r\n") {
            break end + 4;
        }
        if stream.read_buf(&mut bytes).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    };
    let mut body = bytes.split_off(end);
    let head = String::from_utf8_lossy(&bytes).into_owned();
    let header = |wanted: &str| {
        head.lines().find_map(|line| line.split_once(": ").filter(|(name, _)| name.eq_ignore_ascii_case(wanted)).map(|(_, value)| value))
    };
    if header("Transfer-Encoding").is_some() {
        // Consul sends long responses with chunked encoding, which is forwarded unchanged.
        while !body.ends_with(b"0\r\n\r\n") {
            if stream.read_buf(&mut body).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        return Ok(Message { head, body });
    }
    let length: usize = header("Content-Length").and_then(|length| length.parse().ok()).unwrap_or(0);
    while body.len() < length {
        if stream.read_buf(&mut body).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(Message { head, body })
}
