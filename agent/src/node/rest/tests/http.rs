//! Tests common to all requests: protocol, bodies, access control and headers.

use std::time::Duration;

use ha_engine::settings::Secret;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::client::http::BasicCredentials;
use crate::config::{BasicAuth, RestApiSettings, RestTimeouts, ServerTokens};
use crate::node::rest::routes::ACTIONS;
use crate::node::rest::testing::{Node, TEST_TIMEOUT, is_kept_waiting, settings};

/// Must hold: R1-1
#[tokio::test]
async fn http_1_0_options_and_head_checks_get_no_body() {
    let node = Node::start().await;
    let response = node.raw("OPTIONS / HTTP/1.0\r\n\r\n").await;
    assert!(response.starts_with("HTTP/1.0 503 Service Unavailable\r\n"), "{response}");
    assert!(response.ends_with("\r\n\r\n"), "{response}");
    node.lead();
    node.postgres.change(|local| local.role = dcs_core::model::Role::Primary);
    let response = node.raw("OPTIONS / HTTP/1.0\r\n\r\n").await;
    assert!(response.starts_with("HTTP/1.0 200 OK\r\n") && response.ends_with("\r\n\r\n"), "{response}");
    let response = node.raw("HEAD /primary HTTP/1.0\r\nHost: x\r\n\r\n").await;
    assert!(response.starts_with("HTTP/1.0 200 OK\r\n") && response.ends_with("\r\n\r\n"), "{response}");
}

#[tokio::test]
async fn http_1_0_connection_closes_after_the_response() {
    let node = Node::start().await;
    let response = node.raw("GET /patroni HTTP/1.0\r\n\r\n").await;
    assert!(response.starts_with("HTTP/1.0 200 OK\r\n"), "{response}");
    assert!(response.ends_with('}'), "{response}");
    let body = "{\"foo\": 1}";
    let response = node.raw(&format!("POST /failover HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len())).await;
    assert!(response.starts_with("HTTP/1.0 400 Bad Request\r\n"), "{response}");
    assert!(response.ends_with("Failover could be performed only to a specific candidate"), "{response}");
}

#[tokio::test]
async fn http_1_1_connection_serves_several_requests() {
    let node = Node::start().await;
    let request = "GET /liveness HTTP/1.1\r\nHost: x\r\n\r\n";
    let last = "GET /liveness HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
    let response = node.raw(&format!("{request}{request}{last}")).await;
    assert_eq!(response.matches("HTTP/1.1 200 OK\r\n").count(), 3, "{response}");
}

/// `patronictl` matches the text of this response to detect features.
/// Must hold: R7-2
#[tokio::test]
async fn unknown_route_returns_501_with_patroni_text() {
    let node = Node::start().await;
    for (method, target) in
        [("POST", "/nosuch"), ("PUT", "/switchover"), ("DELETE", "/config"), ("POST", "/"), ("BREW", "/config"), ("PATCH", "/patroni")]
    {
        let response = node.send(method, target, None).await;
        assert_eq!(response.status, 501, "{method} {target}");
        assert!(response.body.contains("Server does not support this operation"), "{}", response.body);
        assert!(response.body.contains(&format!("Unsupported method ('{method}')")), "{}", response.body);
        assert_eq!(response.header("content-type"), Some("text/html;charset=utf-8"));
    }
    let response = node.raw("POST /nosuch HTTP/1.0\r\n\r\n").await;
    assert!(response.starts_with("HTTP/1.0 501 Unsupported method ('POST')\r\n"), "{response}");
}

#[tokio::test]
async fn first_path_segment_selects_the_handler() {
    let node = Node::start().await;
    assert_eq!(node.get("//cluster/x/y?z").await.status, 200);
    assert_eq!(node.get("/cluster?lag=1").await.status, 200);
    assert_eq!(node.get("/Cluster").await.status, 503);
    assert_eq!(node.send("POST", "/reload/now", None).await.status, 202);
}

/// Must hold: R1-2, R6-2
#[tokio::test]
async fn required_and_optional_bodies_are_validated() {
    let node = Node::start().await;
    let request = |target: &str, rest: &str| format!("POST {target} HTTP/1.0\r\n{rest}");
    let cases: [(&str, u16, u16); 8] = [
        ("\r\n", 411, 200),
        ("Content-Length: 0\r\n\r\n", 400, 200),
        ("Content-Length: 2\r\n\r\n{}", 400, 200),
        ("Content-Length: 4\r\n\r\nnope", 400, 400),
        ("Content-Length: 2\r\n\r\n[]", 400, 400),
        ("Content-Length: 4\r\n\r\nnull", 400, 400),
        ("Content-Length: 5\r\n\r\n{\"a\":", 400, 400),
        ("Content-Length: 99999999\r\n\r\n", 413, 413),
    ];
    for (rest, required, optional) in cases {
        for (target, expected) in [("/switchover", required), ("/failover", required), ("/restart", optional), ("/reinitialize", optional)]
        {
            let response = node.raw(&request(target, rest)).await;
            assert!(response.starts_with(&format!("HTTP/1.0 {expected} ")), "{target} {rest:?}: {response}");
        }
    }
    // The HTTP server itself rejects a `Content-Length` that is not a number.
    let response = node.raw(&request("/restart", "Content-Length: x\r\n\r\n")).await;
    assert!(response.contains(" 400 Bad Request\r\n"), "{response}");
    let not_utf8 = b"POST /restart HTTP/1.0\r\nContent-Length: 9\r\n\r\n{\"a\":\"\xff\"}";
    let mut stream = TcpStream::connect(node.address).await.unwrap();
    stream.write_all(not_utf8).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with("HTTP/1.0 400 "), "{response}");
}

/// Must hold: R6-7
#[tokio::test]
async fn invalid_body_sends_no_command_to_the_engine() {
    let node = Node::start().await;
    assert_eq!(node.send("POST", "/reinitialize", Some("{force")).await.status, 400);
    assert_eq!(node.send("POST", "/restart", Some("[]")).await.status, 400);
    assert_eq!(node.take_commands(), Vec::<String>::new());
}

fn with_password() -> RestApiSettings {
    let authentication = Some(BasicAuth { username: "admin".to_owned(), password: Secret::new("secret") });
    RestApiSettings { authentication, ..settings() }
}

/// The first path segments of `GET` requests.
const READABLE: [&str; 17] = [
    "",
    "primary",
    "replica",
    "patroni",
    "cluster",
    "config",
    "history",
    "journal",
    "metrics",
    "failsafe",
    "liveness",
    "readiness",
    "raft",
    "check",
    "diagnostics",
    "ui",
    "nosuch",
];

/// Must hold: R1-2, R1-4
#[tokio::test]
async fn only_modifying_requests_need_the_password() {
    let node = Node::with(&with_password()).await;
    for segment in READABLE {
        assert_ne!(node.get(&format!("/{segment}")).await.status, 401, "{segment}");
    }
    for (method, segment, _) in ACTIONS {
        let response = node.send(method, &format!("/{segment}"), Some("{}")).await;
        assert_eq!(response.status_and_body(), (401, "no auth header received"), "{method} {segment}");
        assert_eq!(response.header("www-authenticate"), Some("Basic realm=\"Patroni\""));
    }
    let key = BasicCredentials { username: "admin".to_owned(), password: Secret::new("secret") }.encoded();
    let good = node.raw(&format!("POST /reload HTTP/1.0\r\nAuthorization: Basic {key}\r\n\r\n")).await;
    assert!(good.starts_with("HTTP/1.0 202 ") && good.ends_with("reload scheduled"), "{good}");
    assert_eq!(node.take_commands(), ["reload"]);
}

#[tokio::test]
async fn unauthenticated_requests_change_nothing_on_any_route() {
    let node = Node::with(&with_password()).await;
    let segments = READABLE.into_iter().chain(ACTIONS.map(|(_, segment, _)| segment));
    let body = r#"{"leader": "a", "candidate": "b", "name": "b", "conn_url": "x", "api_url": "x", "ttl": 5}"#;
    for segment in segments {
        for method in ["POST", "PUT", "PATCH", "DELETE", "CONNECT", "TRACE", "BREW", "post"] {
            let known = ACTIONS.iter().any(|(action_method, action_segment, _)| (*action_method, *action_segment) == (method, segment));
            for credentials in
                ["", "Authorization: Basic Zm9vOmJhcg==\r\n", "Authorization: Basic \r\n", "authorization: Bearer secret\r\n"]
            {
                for path in [format!("/{segment}"), format!("//{segment}/x?y")] {
                    let length = body.len();
                    let response =
                        node.raw(&format!("{method} {path} HTTP/1.0\r\n{credentials}Content-Length: {length}\r\n\r\n{body}")).await;
                    let expected = if known { "HTTP/1.0 401 " } else { "HTTP/1.0 501 " };
                    assert!(response.starts_with(expected), "{method} {path} {credentials}: {response}");
                }
            }
        }
    }
    assert_eq!(node.take_commands(), Vec::<String>::new());
    let cluster = node.load().await;
    assert!(cluster.config.is_none() && cluster.failover.is_none(), "{cluster:?}");
}

/// Must hold: R1-2
#[tokio::test]
async fn allowlist_denies_changes_from_unlisted_addresses() {
    let listed = RestApiSettings { allowlist: vec!["10.0.0.0/8".to_owned()], ..settings() };
    let node = Node::with(&listed).await;
    assert_eq!(node.send("POST", "/reload", None).await.status_and_body(), (403, "Access is denied"));
    assert_eq!(node.send("POST", "/failsafe", None).await.status_and_body(), (403, "Access is denied"));
    assert_eq!(node.get("/patroni").await.status, 200);
    node.server.reload(&RestApiSettings { allowlist: vec!["127.0.0.0/8".to_owned()], ..listed }, RestTimeouts::default()).await.unwrap();
    assert_eq!(node.send("POST", "/reload", None).await.status, 202);
}

#[tokio::test]
async fn published_member_address_may_send_changes() {
    let node = Node::with(&RestApiSettings { allowlist_include_members: true, ..settings() }).await;
    assert_eq!(node.send("POST", "/reload", None).await.status_and_body(), (403, "Access is denied"));
    assert_eq!(node.send("POST", "/failsafe", None).await.status, 502);
    let member = node.publish("127.0.0.1").await;
    node.cycle().await;
    assert_eq!(node.send("POST", "/reload", None).await.status, 202);
    drop(member);
}

#[tokio::test]
async fn responses_carry_the_configured_headers() {
    let extra_headers = vec![("X-Team".to_owned(), "db".to_owned()), ("bad header".to_owned(), "x".to_owned())];
    let node = Node::with(&RestApiSettings { server_tokens: ServerTokens::ProductOnly, extra_headers, ..settings() }).await;
    for (method, target, extra, server) in [
        ("GET", "/patroni", Some("db"), Some("Patroni")),
        ("GET", "/metrics", Some("db"), Some("Patroni")),
        ("POST", "/reload", Some("db"), Some("Patroni")),
        ("POST", "/nosuch", None, Some("Patroni")),
        ("OPTIONS", "/", None, None),
        ("GET", "/liveness", None, None),
    ] {
        let response = node.send(method, target, None).await;
        assert_eq!((response.header("x-team"), response.header("server")), (extra, server), "{method} {target}");
    }
    node.server.reload(&RestApiSettings { server_tokens: ServerTokens::Minimal, ..settings() }, RestTimeouts::default()).await.unwrap();
    assert_eq!(node.get("/patroni").await.header("server"), Some("Patroni/4.1.6"));
    node.server.reload(&settings(), RestTimeouts::default()).await.unwrap();
    assert_eq!(node.get("/patroni").await.header("server"), None);
}

/// Must hold: R1-5
#[tokio::test]
async fn slow_clients_do_not_block_other_requests() {
    let node = Node::start().await;
    let mut slow = Vec::new();
    for _ in 0..100 {
        let mut stream = TcpStream::connect(node.address).await.unwrap();
        stream.write_all(b"POST /restart HTTP/1.1\r\nContent-Length: 10\r\n\r\n{").await.unwrap();
        slow.push(stream);
    }
    assert_eq!(node.get("/liveness").await.status, 200);
    assert!(slow.iter().all(is_kept_waiting), "the health check was served before any slow client");
}

/// Must hold: R1-5
#[tokio::test]
async fn incomplete_request_times_out_and_disconnects() {
    let node = Node::start().await;
    let waits = ["", "GET /patr", "POST /restart HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\n{"].map(async |partial| {
        let mut stream = TcpStream::connect(node.address).await.unwrap();
        stream.write_all(partial.as_bytes()).await.unwrap();
        let mut response = String::new();
        tokio::time::timeout(TEST_TIMEOUT, stream.read_to_string(&mut response)).await.expect("the server disconnects").unwrap();
        response
    });
    let [silent, head, body]: [String; 3] = futures::future::join_all(waits).await.try_into().unwrap();
    assert_eq!((silent.as_str(), head.as_str()), ("", ""));
    assert!(body.starts_with("HTTP/1.1 408 "), "{body}");
    assert_eq!(node.take_commands(), Vec::<String>::new());
}

/// Must hold: R1-5
#[tokio::test]
async fn connection_limit_evicts_longest_idle_connection() {
    let node = Node::start().await;
    let mut oldest = TcpStream::connect(node.address).await.unwrap();
    assert_eq!(node.get("/patroni").await.status, 200);
    let mut open = Vec::new();
    for _ in 0..crate::node::rest::connection_limit::MAX_CONNECTIONS + 50 {
        open.push(TcpStream::connect(node.address).await.unwrap());
    }
    assert_eq!(node.get("/patroni").await.status, 200);
    // Without eviction, the oldest connection would stay open for ten seconds and serve this request.
    let _ = oldest.write_all(b"OPTIONS / HTTP/1.0\r\n\r\n").await;
    let mut response = Vec::new();
    let _ = oldest.read_to_end(&mut response).await;
    assert_eq!(response, b"");
    let newest = open.last_mut().unwrap();
    newest.write_all(b"OPTIONS / HTTP/1.0\r\n\r\n").await.unwrap();
    newest.read_to_end(&mut response).await.unwrap();
    assert!(response.starts_with(b"HTTP/1.0 "), "{response:?}");
}

#[tokio::test]
async fn reload_moves_listener_to_the_new_address() {
    let node = Node::start().await;
    let mut moved = settings();
    moved.listen.host = "localhost".to_owned();
    node.server.reload(&moved, RestTimeouts::default()).await.unwrap();
    let address = node.server.local_addr().await;
    assert_ne!(address, node.address);
    let response = reqwest::get(format!("http://{address}/liveness")).await.unwrap();
    assert_eq!(response.status(), 200);
    TcpStream::connect(node.address).await.expect_err("the old listener is closed");
}

#[tokio::test]
async fn reload_moves_to_wildcard_address_on_same_port() {
    let node = Node::start().await;
    let mut everywhere = settings();
    everywhere.listen.host = "*".to_owned();
    everywhere.listen.port = node.address.port();
    node.server.reload(&everywhere, RestTimeouts::default()).await.unwrap();
    assert_eq!(node.get("/liveness").await.status, 200);
}

#[tokio::test]
async fn reload_with_unusable_address_keeps_serving() {
    let node = Node::start().await;
    let mut elsewhere = settings();
    elsewhere.listen.host = "192.0.2.1".to_owned();
    let error = node.server.reload(&elsewhere, RestTimeouts::default()).await.unwrap_err();
    assert!(error.to_string().contains("192.0.2.1:0"), "{error}");
    let taken = Node::start().await;
    elsewhere.listen = crate::config::RestListen { host: "127.0.0.1".to_owned(), port: taken.address.port() };
    node.server.reload(&elsewhere, RestTimeouts::default()).await.unwrap_err();
    let address = node.server.local_addr().await;
    let response = reqwest::get(format!("http://{address}/liveness")).await.unwrap();
    assert_eq!(response.status(), 200);
}

#[tokio::test]
async fn shutdown_stops_listening_without_awaiting_slow_clients() {
    let node = Node::start().await;
    let mut stream = TcpStream::connect(node.address).await.unwrap();
    stream.write_all(b"POST /reload HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n").await.unwrap();
    let mut response = vec![0; 12];
    stream.read_exact(&mut response).await.unwrap();
    assert_eq!(response, b"HTTP/1.1 202");
    let started = tokio::time::Instant::now();
    node.server.shutdown().await;
    // The client has ten seconds to send the rest of its request, but the shutdown does not wait that long.
    assert!(started.elapsed() < Duration::from_secs(9), "{:?}", started.elapsed());
    TcpStream::connect(node.address).await.expect_err("the listener is closed");
    node.server.shutdown().await;
}

/// Requests that began before the reload keep their longer timeout, and complete.
#[tokio::test]
async fn request_timeout_ends_only_requests_past_their_limit() {
    const HEAD: &str = "GET /liveness HTTP/1.0\r\n";
    const BODY: &str = "POST /restart HTTP/1.0\r\nContent-Length: 2\r\n\r\n{";
    let node = Node::start().await;
    node.server.reload(&settings(), RestTimeouts { handshake: TEST_TIMEOUT, request: TEST_TIMEOUT }).await.unwrap();
    let mut slow = Vec::new();
    for (partial, rest) in [(HEAD, "\r\n"), (BODY, "}")] {
        let mut stream = TcpStream::connect(node.address).await.unwrap();
        stream.write_all(partial.as_bytes()).await.unwrap();
        slow.push((stream, rest));
    }
    assert_eq!(node.get("/liveness").await.status, 200);

    node.server.reload(&settings(), RestTimeouts { handshake: TEST_TIMEOUT, request: Duration::from_secs(1) }).await.unwrap();
    let (head, body) = tokio::join!(node.raw(HEAD), node.raw(BODY));
    assert!(head.is_empty() && body.starts_with("HTTP/1.0 408 "), "{head:?}, {body:?}");

    for (mut stream, rest) in slow {
        stream.write_all(rest.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with("HTTP/1.0 200 "), "{response}");
    }
}
