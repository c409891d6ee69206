//! Measures REST API throughput: a few connections send requests back to back for a few seconds.
//!
//! Connections are reused while the server keeps them open. Patroni closes after each response, as in HTTP/1.0, so the client reconnects.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

const CONNECTIONS: usize = 8;

/// Returns the responses per second for `GET /primary`. Every response must have status 200.
pub(crate) async fn requests_per_second(server: SocketAddr, span: Duration) -> Result<f64> {
    let began = Instant::now();
    let until = began + span;
    let mut clients = JoinSet::new();
    for _ in 0..CONNECTIONS {
        clients.spawn(send_requests_until(server, until));
    }
    let mut responses = 0_u32;
    while let Some(client) = clients.join_next().await {
        responses += client??;
    }
    Ok(f64::from(responses) / began.elapsed().as_secs_f64())
}

async fn send_requests_until(server: SocketAddr, until: Instant) -> Result<u32> {
    let mut responses = 0;
    let mut connection = None;
    while Instant::now() < until {
        let mut stream = match connection.take() {
            Some(stream) => stream,
            None => connect(server).await?,
        };
        // The timeout keeps an unresponsive server from hanging the benchmark.
        let keep_alive =
            timeout(Duration::from_secs(10), send_request(&mut stream, server)).await.context("no answer to GET /primary")??;
        responses += 1;
        if keep_alive {
            connection = Some(stream);
        }
    }
    Ok(responses)
}

async fn connect(server: SocketAddr) -> Result<BufReader<TcpStream>> {
    let stream = TcpStream::connect(server).await?;
    stream.set_nodelay(true)?;
    Ok(BufReader::new(stream))
}

/// Sends one request and reads the whole response. Returns whether the connection can be reused.
async fn send_request(stream: &mut BufReader<TcpStream>, server: SocketAddr) -> Result<bool> {
    stream.get_mut().write_all(format!("GET /primary HTTP/1.1\r\nHost: {server}\r\n\r\n").as_bytes()).await?;
    let mut line = String::new();
    stream.read_line(&mut line).await?;
    ensure!(line.contains(" 200 "), "GET /primary was answered by {line:?}");
    let mut keep_alive = line.starts_with("HTTP/1.1");
    let mut length = None;
    loop {
        line.clear();
        if stream.read_line(&mut line).await? == 0 {
            bail!("the answer ended within its headers");
        }
        let header = line.trim().to_ascii_lowercase();
        if header.is_empty() {
            break;
        }
        if let Some(value) = header.strip_prefix("content-length:") {
            length = Some(value.trim().parse::<usize>()?);
        }
        keep_alive &= header != "connection: close";
    }
    match length {
        Some(length) => {
            let mut body = vec![0; length];
            stream.read_exact(&mut body).await?;
        }
        None => {
            stream.read_to_end(&mut Vec::new()).await?;
            keep_alive = false;
        }
    }
    Ok(keep_alive)
}
