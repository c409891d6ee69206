//! Tests common to all requests: protocol, bodies, access control and headers.

use std::time::Duration;

use ha_engine::settings::Secret;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::client::http::BasicCredentials;
use crate::config::{BasicAuth, RestApiSettings, RestTimeouts, ServerTokens};
use crate::rest::routes::ACTIONS;
use crate::rest::testing::{Node, PATIENCE, is_kept_waiting, settings};

/// Must hold: R1-1
#[tokio::test]
async fn a_load_balancer_of_the_old_school_gets_a_status_line() {
    let node = Node::start().await;
    let answer = node.raw("OPTIONS / HTTP/1.0\r\n\r\n").await;
    assert!(answer.starts_with("HTTP/1.0 503 Service Unavailable\r\n"), "{answer}");
    assert!(answer.ends_with("\r\n\r\n"), "{answer}");
    node.lead();
    node.postgres.change(|local| local.role = dcs_core::model::Role::Primary);
    let answer = node.raw("OPTIONS / HTTP/1.0\r\n\r\n").await;
    assert!(answer.starts_with("HTTP/1.0 200 OK\r\n") && answer.ends_with("\r\n\r\n"), "{answer}");
    let answer = node.raw("HEAD /primary HTTP/1.0\r\nHost: x\r\n\r\n").await;
    assert!(answer.starts_with("HTTP/1.0 200 OK\r\n") && answer.ends_with("\r\n\r\n"), "{answer}");
}

#[tokio::test]
async fn a_client_of_http_1_0_is_answered_and_hung_up_on() {
    let node = Node::start().await;
    let answer = node.raw("GET /patroni HTTP/1.0\r\n\r\n").await;
    assert!(answer.starts_with("HTTP/1.0 200 OK\r\n"), "{answer}");
    assert!(answer.ends_with('}'), "{answer}");
    let body = "{\"foo\": 1}";
    let answer = node.raw(&format!("POST /failover HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len())).await;
    assert!(answer.starts_with("HTTP/1.0 400 Bad Request\r\n"), "{answer}");
    assert!(answer.ends_with("Failover could be performed only to a specific candidate"), "{answer}");
}

#[tokio::test]
async fn a_connection_of_http_1_1_serves_several_requests() {
    let node = Node::start().await;
    let request = "GET /liveness HTTP/1.1\r\nHost: x\r\n\r\n";
    let last = "GET /liveness HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
    let answer = node.raw(&format!("{request}{request}{last}")).await;
    assert_eq!(answer.matches("HTTP/1.1 200 OK\r\n").count(), 3, "{answer}");
}

/// Must hold: R7-2
#[tokio::test]
async fn what_is_not_there_is_unsupported_in_the_words_that_tools_look_for() {
    let node = Node::start().await;
    for (method, target) in
        [("POST", "/nosuch"), ("PUT", "/switchover"), ("DELETE", "/config"), ("POST", "/"), ("BREW", "/config"), ("PATCH", "/patroni")]
    {
        let answer = node.send(method, target, None).await;
        assert_eq!(answer.status, 501, "{method} {target}");
        assert!(answer.body.contains("Server does not support this operation"), "{}", answer.body);
        assert!(answer.body.contains(&format!("Unsupported method ('{method}')")), "{}", answer.body);
        assert_eq!(answer.header("content-type"), Some("text/html;charset=utf-8"));
    }
    let answer = node.raw("POST /nosuch HTTP/1.0\r\n\r\n").await;
    assert!(answer.starts_with("HTTP/1.0 501 Unsupported method ('POST')\r\n"), "{answer}");
}

#[tokio::test]
async fn only_the_first_element_of_the_path_chooses() {
    let node = Node::start().await;
    assert_eq!(node.get("//cluster/x/y?z").await.status, 200);
    assert_eq!(node.get("/cluster?lag=1").await.status, 200);
    assert_eq!(node.get("/Cluster").await.status, 503);
    assert_eq!(node.send("POST", "/reload/now", None).await.status, 202);
}

/// Must hold: R1-2, R6-2
#[tokio::test]
async fn every_row_of_the_body_rules() {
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
            let answer = node.raw(&request(target, rest)).await;
            assert!(answer.starts_with(&format!("HTTP/1.0 {expected} ")), "{target} {rest:?}: {answer}");
        }
    }
    // HTTP itself knows what a length is.
    let answer = node.raw(&request("/restart", "Content-Length: x\r\n\r\n")).await;
    assert!(answer.contains(" 400 Bad Request\r\n"), "{answer}");
    let not_utf8 = b"POST /restart HTTP/1.0\r\nContent-Length: 9\r\n\r\n{\"a\":\"\xff\"}";
    let mut stream = TcpStream::connect(node.address).await.unwrap();
    stream.write_all(not_utf8).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    assert!(answer.starts_with("HTTP/1.0 400 "), "{answer}");
}

/// Must hold: R6-7
#[tokio::test]
async fn a_bad_body_does_nothing() {
    let node = Node::start().await;
    assert_eq!(node.send("POST", "/reinitialize", Some("{force")).await.status, 400);
    assert_eq!(node.send("POST", "/restart", Some("[]")).await.status, 400);
    assert_eq!(node.heard(), Vec::<String>::new());
}

fn with_password() -> RestApiSettings {
    let authentication = Some(BasicAuth { username: "admin".to_owned(), password: Secret::new("secret") });
    RestApiSettings { authentication, ..settings() }
}

/// What can be read, by the first element of the path.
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
async fn reading_is_free_and_changing_needs_the_password() {
    let node = Node::with(&with_password()).await;
    for element in READABLE {
        assert_ne!(node.get(&format!("/{element}")).await.status, 401, "{element}");
    }
    for (method, element, _) in ACTIONS {
        let answer = node.send(method, &format!("/{element}"), Some("{}")).await;
        assert_eq!(answer.said(), (401, "no auth header received"), "{method} {element}");
        assert_eq!(answer.header("www-authenticate"), Some("Basic realm=\"Patroni\""));
    }
    let key = BasicCredentials { username: "admin".to_owned(), password: Secret::new("secret") }.encoded();
    let good = node.raw(&format!("POST /reload HTTP/1.0\r\nAuthorization: Basic {key}\r\n\r\n")).await;
    assert!(good.starts_with("HTTP/1.0 202 ") && good.ends_with("reload scheduled"), "{good}");
    assert_eq!(node.heard(), ["reload"]);
}

#[tokio::test]
async fn no_method_on_any_path_changes_anything_without_the_password() {
    let node = Node::with(&with_password()).await;
    let elements = READABLE.into_iter().chain(ACTIONS.map(|(_, element, _)| element));
    let body = r#"{"leader": "a", "candidate": "b", "name": "b", "conn_url": "x", "api_url": "x", "ttl": 5}"#;
    for element in elements {
        for method in ["POST", "PUT", "PATCH", "DELETE", "CONNECT", "TRACE", "BREW", "post"] {
            let known = ACTIONS.iter().any(|(by, at, _)| (*by, *at) == (method, element));
            for credentials in
                ["", "Authorization: Basic Zm9vOmJhcg==\r\n", "Authorization: Basic \r\n", "authorization: Bearer secret\r\n"]
            {
                for path in [format!("/{element}"), format!("//{element}/x?y")] {
                    let length = body.len();
                    let answer =
                        node.raw(&format!("{method} {path} HTTP/1.0\r\n{credentials}Content-Length: {length}\r\n\r\n{body}")).await;
                    let expected = if known { "HTTP/1.0 401 " } else { "HTTP/1.0 501 " };
                    assert!(answer.starts_with(expected), "{method} {path} {credentials}: {answer}");
                }
            }
        }
    }
    assert_eq!(node.heard(), Vec::<String>::new());
    let cluster = node.load().await;
    assert!(cluster.config.is_none() && cluster.failover.is_none(), "{cluster:?}");
}

/// Must hold: R1-2
#[tokio::test]
async fn addresses_that_are_not_listed_may_not_change_anything() {
    let listed = RestApiSettings { allowlist: vec!["10.0.0.0/8".to_owned()], ..settings() };
    let node = Node::with(&listed).await;
    assert_eq!(node.send("POST", "/reload", None).await.said(), (403, "Access is denied"));
    assert_eq!(node.send("POST", "/failsafe", None).await.said(), (403, "Access is denied"));
    assert_eq!(node.get("/patroni").await.status, 200);
    node.server.reload(&RestApiSettings { allowlist: vec!["127.0.0.0/8".to_owned()], ..listed }).await.unwrap();
    assert_eq!(node.send("POST", "/reload", None).await.status, 202);
}

#[tokio::test]
async fn members_may_change_something_by_their_published_address() {
    let node = Node::with(&RestApiSettings { allowlist_include_members: true, ..settings() }).await;
    assert_eq!(node.send("POST", "/reload", None).await.said(), (403, "Access is denied"));
    assert_eq!(node.send("POST", "/failsafe", None).await.status, 502);
    let member = node.publish("127.0.0.1").await;
    node.cycle().await;
    assert_eq!(node.send("POST", "/reload", None).await.status, 202);
    drop(member);
}

#[tokio::test]
async fn answers_are_decorated_as_configured() {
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
        let answer = node.send(method, target, None).await;
        assert_eq!((answer.header("x-team"), answer.header("server")), (extra, server), "{method} {target}");
    }
    node.server.reload(&RestApiSettings { server_tokens: ServerTokens::Minimal, ..settings() }).await.unwrap();
    assert_eq!(node.get("/patroni").await.header("server"), Some("Patroni/4.1.6"));
    node.server.reload(&settings()).await.unwrap();
    assert_eq!(node.get("/patroni").await.header("server"), None);
}

/// Must hold: R1-5
#[tokio::test]
async fn slow_clients_bother_nobody() {
    let node = Node::start().await;
    let mut slow = Vec::new();
    for _ in 0..100 {
        let mut stream = TcpStream::connect(node.address).await.unwrap();
        stream.write_all(b"POST /restart HTTP/1.1\r\nContent-Length: 10\r\n\r\n{").await.unwrap();
        slow.push(stream);
    }
    assert_eq!(node.get("/liveness").await.status, 200);
    assert!(slow.iter().all(is_kept_waiting), "it was answered before any of them");
}

/// Must hold: R1-5
#[tokio::test]
async fn who_does_not_finish_a_request_is_hung_up_on() {
    let node = Node::start().await;
    let waits = ["", "GET /patr", "POST /restart HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\n{"].map(async |begun| {
        let mut stream = TcpStream::connect(node.address).await.unwrap();
        stream.write_all(begun.as_bytes()).await.unwrap();
        let mut answer = String::new();
        tokio::time::timeout(PATIENCE, stream.read_to_string(&mut answer)).await.expect("the server hangs up").unwrap();
        answer
    });
    let [silent, head, body]: [String; 3] = futures::future::join_all(waits).await.try_into().unwrap();
    assert_eq!((silent.as_str(), head.as_str()), ("", ""));
    assert!(body.starts_with("HTTP/1.1 408 "), "{body}");
    assert_eq!(node.heard(), Vec::<String>::new());
}

/// Must hold: R1-5
#[tokio::test]
async fn at_the_connection_limit_the_longest_idle_connection_is_closed() {
    let node = Node::start().await;
    let mut oldest = TcpStream::connect(node.address).await.unwrap();
    assert_eq!(node.get("/patroni").await.status, 200);
    let mut open = Vec::new();
    for _ in 0..crate::rest::room::MAX_CONNECTIONS + 50 {
        open.push(TcpStream::connect(node.address).await.unwrap());
    }
    assert_eq!(node.get("/patroni").await.status, 200);
    // Without eviction it would stay open for ten seconds, and answer.
    let _ = oldest.write_all(b"OPTIONS / HTTP/1.0\r\n\r\n").await;
    let mut answer = Vec::new();
    let _ = oldest.read_to_end(&mut answer).await;
    assert_eq!(answer, b"");
    let newest = open.last_mut().unwrap();
    newest.write_all(b"OPTIONS / HTTP/1.0\r\n\r\n").await.unwrap();
    newest.read_to_end(&mut answer).await.unwrap();
    assert!(answer.starts_with(b"HTTP/1.0 "), "{answer:?}");
}

#[tokio::test]
async fn a_new_address_is_taken_before_the_old_one_is_left() {
    let node = Node::start().await;
    let mut moved = settings();
    moved.listen.host = "localhost".to_owned();
    node.server.reload(&moved).await.unwrap();
    let address = node.server.local_addr().await;
    assert_ne!(address, node.address);
    let answer = reqwest::get(format!("http://{address}/liveness")).await.unwrap();
    assert_eq!(answer.status(), 200);
    TcpStream::connect(node.address).await.expect_err("the old address is left");
}

#[tokio::test]
async fn the_same_port_on_every_address_can_be_taken_over() {
    let node = Node::start().await;
    let mut everywhere = settings();
    everywhere.listen.host = "*".to_owned();
    everywhere.listen.port = node.address.port();
    node.server.reload(&everywhere).await.unwrap();
    assert_eq!(node.get("/liveness").await.status, 200);
}

#[tokio::test]
async fn an_address_that_cannot_be_used_leaves_the_server_where_it_was() {
    let node = Node::start().await;
    let mut elsewhere = settings();
    elsewhere.listen.host = "192.0.2.1".to_owned();
    let error = node.server.reload(&elsewhere).await.unwrap_err();
    assert!(error.to_string().contains("192.0.2.1:0"), "{error}");
    let taken = Node::start().await;
    elsewhere.listen = crate::config::RestListen { host: "127.0.0.1".to_owned(), port: taken.address.port() };
    node.server.reload(&elsewhere).await.unwrap_err();
    let address = node.server.local_addr().await;
    let answer = reqwest::get(format!("http://{address}/liveness")).await.unwrap();
    assert_eq!(answer.status(), 200);
}

#[tokio::test]
async fn a_shutdown_refuses_at_once_and_lets_running_requests_end() {
    let node = Node::start().await;
    let mut stream = TcpStream::connect(node.address).await.unwrap();
    stream.write_all(b"POST /reload HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n").await.unwrap();
    let mut answer = vec![0; 12];
    stream.read_exact(&mut answer).await.unwrap();
    assert_eq!(answer, b"HTTP/1.1 202");
    let started = tokio::time::Instant::now();
    node.server.shutdown().await;
    // A client has ten seconds to finish what it began: they are not waited for.
    assert!(started.elapsed() < Duration::from_secs(9), "{:?}", started.elapsed());
    TcpStream::connect(node.address).await.expect_err("nobody listens any more");
    node.server.shutdown().await;
}

#[tokio::test]
async fn the_request_timeout_ends_a_stalled_request_and_spares_one_within_its_limit() {
    const HEAD: &str = "GET /liveness HTTP/1.0\r\n";
    const BODY: &str = "POST /restart HTTP/1.0\r\nContent-Length: 2\r\n\r\n{";
    let node = Node::start().await;
    node.server.reload_with(&settings(), RestTimeouts { handshake: PATIENCE, request: PATIENCE }).await.unwrap();
    let mut slow = Vec::new();
    for (begun, rest) in [(HEAD, "\r\n"), (BODY, "}")] {
        let mut stream = TcpStream::connect(node.address).await.unwrap();
        stream.write_all(begun.as_bytes()).await.unwrap();
        slow.push((stream, rest));
    }
    assert_eq!(node.get("/liveness").await.status, 200);

    node.server.reload_with(&settings(), RestTimeouts { handshake: PATIENCE, request: Duration::from_secs(1) }).await.unwrap();
    let (head, body) = tokio::join!(node.raw(HEAD), node.raw(BODY));
    assert!(head.is_empty() && body.starts_with("HTTP/1.0 408 "), "{head:?}, {body:?}");

    for (mut stream, rest) in slow {
        stream.write_all(rest.as_bytes()).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        assert!(answer.starts_with("HTTP/1.0 200 "), "{answer}");
    }
}
