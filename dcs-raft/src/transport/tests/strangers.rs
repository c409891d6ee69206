//! Tests for connections from foreign and misbehaving clients.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use super::*;
use crate::message::Hello;
use crate::transport::frame;
use crate::transport::kind::Kind;
use crate::transport::preamble::{self, VERSION};

const NOTHING: &[u8] = &[];

async fn connect_tcp(server: &TestServer) -> TcpStream {
    TcpStream::connect(server.listener.local_address()).await.unwrap()
}

/// Reads until the server closes or resets the connection, and returns the bytes.
async fn read_until_closed(tcp: &mut TcpStream) -> Vec<u8> {
    let mut received = Vec::new();
    let _ended = test_deadline().bound("the end of the connection", tcp.read_to_end(&mut received)).await.unwrap();
    received
}

/// Opens a plain connection and exchanges the preambles.
async fn connect_with_preamble(server: &TestServer) -> TcpStream {
    let mut tcp = connect_tcp(server).await;
    preamble::connect(&mut tcp, Kind::of(false, false), test_deadline()).await.unwrap();
    tcp
}

/// Opens a plain connection and completes the handshake as a client.
pub(super) async fn connect_as_client(server: &TestServer) -> TcpStream {
    let mut tcp = connect_with_preamble(server).await;
    tcp.write_all(&encoded(&Hello::Client)).await.unwrap();
    let mut welcome = vec![0; encoded(&Welcome::Accepted).len()];
    tcp.read_exact(&mut welcome).await.unwrap();
    assert_eq!(welcome, encoded(&Welcome::Accepted));
    tcp
}

pub(super) fn encoded(message: &impl serde::Serialize) -> Vec<u8> {
    let mut bytes = Vec::new();
    frame::encode(message, true, &mut bytes).unwrap();
    bytes
}

#[tokio::test]
async fn foreign_protocols_are_disconnected_and_logged_once() {
    let (logs, _guard) = Logs::capture();
    let plain = plain().await;
    let server = TestServer::open(&plain).await;
    for garbage in
        [&b"GET / HTTP/1.1\r\nHost: db1\r\n\r\n"[..], &[0; 100], &[0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3, 0], b"SSH-2.0-nobody\r\n"]
    {
        let mut tcp = connect_tcp(&server).await;
        tcp.write_all(garbage).await.unwrap();
        assert_eq!(read_until_closed(&mut tcp).await, NOTHING, "nothing is said to strangers");
    }
    // A port probe is not logged as a foreign client.
    drop(connect_tcp(&server).await);
    server.serves(&plain).await;
    assert_eq!(logs.count("does not use Quorate's Raft protocol"), 1, "{}", logs.text());
    assert_eq!(logs.count("WARN"), 1, "{}", logs.text());
}

#[tokio::test]
async fn idle_unidentified_connections_are_evicted_for_new_ones() {
    let secured = security(Some("secret"), None).await;
    let limits = Limits { strangers: 4, handshake: Duration::from_secs(3600), ..Limits::default() };
    let server = TestServer::open_with("127.0.0.1:0", &secured, limits).await;
    let mut silent = Vec::new();
    for _ in 0..20 {
        silent.push(connect_tcp(&server).await);
    }
    server.serves(&secured).await;
    for tcp in silent.iter_mut().take(16) {
        assert_eq!(read_until_closed(tcp).await, NOTHING);
    }
}

#[tokio::test]
async fn incomplete_handshake_is_closed_after_timeout() {
    let (logs, _guard) = Logs::capture();
    let plain = plain().await;
    let server = TestServer::open_with("127.0.0.1:0", &plain, Limits { handshake: Duration::from_secs(2), ..Limits::default() }).await;
    let mut silent = connect_tcp(&server).await;
    let mut half = connect_tcp(&server).await;
    half.write_all(&preamble::MAGIC).await.unwrap();
    let mut nameless = connect_with_preamble(&server).await;
    for tcp in [&mut silent, &mut half, &mut nameless] {
        assert_eq!(read_until_closed(tcp).await, NOTHING);
    }
    logs.shows("timed out").await;
    server.serves(&plain).await;
}

#[tokio::test]
async fn connection_limit_rejects_clients_until_one_disconnects() {
    let plain = plain().await;
    let server = TestServer::open_with("127.0.0.1:0", &plain, Limits { connections: 2, ..Limits::default() }).await;
    let (first, second) = (server.client(&plain).await, server.client(&plain).await);
    assert_eq!(read_until_closed(&mut connect_tcp(&server).await).await, NOTHING);
    drop(first);
    let deadline = test_deadline();
    while ClientConnection::open(&server.address(), &plain, test_deadline()).await.is_err() {
        assert!(!deadline.has_passed(), "the place was never free");
    }
    assert_eq!(second.request(&echo("here"), test_deadline()).await.unwrap(), echoed("here"));
}

#[tokio::test]
async fn server_rejects_version_mismatch_naming_both_versions() {
    let (logs, _guard) = Logs::capture();
    let plain = plain().await;
    let server = TestServer::open(&plain).await;
    let mut tcp = connect_tcp(&server).await;
    tcp.write_all(&preamble::bytes(99, Kind::of(false, false))).await.unwrap();
    assert_eq!(read_until_closed(&mut tcp).await, preamble::bytes(VERSION, Kind::of(false, false)), "the other side can name both as well");
    logs.shows(&format!("the peer uses protocol version 99; this side uses version {VERSION}")).await;
    server.serves(&plain).await;
}

#[tokio::test]
async fn client_rejects_version_mismatch_naming_both_versions() {
    let newer = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let address = Address::from(newer.local_addr().unwrap());
    let _task = Task(tokio::spawn(async move {
        let (mut tcp, _) = newer.accept().await.unwrap();
        tcp.write_all(&preamble::bytes(99, Kind::of(true, true))).await.unwrap();
        read_until_closed(&mut tcp).await;
    }));
    let error = ClientConnection::open(&address, &*plain().await, test_deadline()).await.unwrap_err();
    assert_eq!(error.to_string(), format!("the peer uses protocol version 99; this side uses version {VERSION}"));
}

#[tokio::test]
async fn client_detects_server_with_foreign_protocol() {
    let other = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let address = Address::from(other.local_addr().unwrap());
    let _task = Task(tokio::spawn(async move {
        let (mut tcp, _) = other.accept().await.unwrap();
        tcp.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.unwrap();
        read_until_closed(&mut tcp).await;
    }));
    let error = ClientConnection::open(&address, &*plain().await, test_deadline()).await.unwrap_err();
    assert!(matches!(error, TransportError::Foreign), "{error}");
}

#[tokio::test]
async fn unidentified_connection_is_limited_to_small_frames() {
    let (logs, _guard) = Logs::capture();
    let plain = plain().await;
    let server = TestServer::open(&plain).await;
    let mut tcp = connect_with_preamble(&server).await;
    tcp.write_all(&u32::try_from(frame::UNIDENTIFIED_LIMIT + 1).unwrap().to_be_bytes()).await.unwrap();
    assert_eq!(read_until_closed(&mut tcp).await, NOTHING);
    logs.shows("a frame of 65537 bytes exceeds the limit of 65536").await;
    server.serves(&plain).await;
}

#[tokio::test]
async fn oversized_client_frame_closes_the_connection() {
    let (logs, _guard) = Logs::capture();
    let plain = plain().await;
    let server = TestServer::open(&plain).await;
    let mut tcp = connect_as_client(&server).await;
    tcp.write_all(&u32::try_from(frame::LIMIT + 1).unwrap().to_be_bytes()).await.unwrap();
    assert_eq!(read_until_closed(&mut tcp).await, NOTHING);
    logs.shows("a frame of 67108865 bytes exceeds the limit of 67108864").await;
    server.serves(&plain).await;
}

#[tokio::test]
async fn corrupted_request_is_not_executed() {
    let (logs, _guard) = Logs::capture();
    let plain = plain().await;
    let server = TestServer::open(&plain).await;
    let mut request = encoded(&(1_u64, echo("hello")));
    *request.last_mut().unwrap() ^= 1;
    let mut tcp = connect_as_client(&server).await;
    tcp.write_all(&request).await.unwrap();
    assert_eq!(read_until_closed(&mut tcp).await, NOTHING);
    logs.shows("a frame with a wrong checksum").await;
}

#[tokio::test]
async fn undecodable_frame_closes_only_its_connection() {
    let (logs, _guard) = Logs::capture();
    let plain = plain().await;
    let server = TestServer::open(&plain).await;
    let mut tcp = connect_as_client(&server).await;
    tcp.write_all(&encoded(&[0xff_u8; 20])).await.unwrap();
    assert_eq!(read_until_closed(&mut tcp).await, NOTHING);
    logs.shows("cannot decode a frame").await;
    server.serves(&plain).await;
}
