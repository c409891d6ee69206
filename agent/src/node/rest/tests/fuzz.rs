//! Fuzz tests: for any input, the agent responds or closes the connection, and keeps running.

use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use serde_json::{Map, Value};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::node::rest::health::{Node as Health, is_healthy};
use crate::node::rest::query::Query;
use crate::node::rest::routes::ACTIONS;
use crate::node::rest::status::Facts;
use crate::node::rest::testing::{Node, healthy_replica_facts};

fn json() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        any::<f64>().prop_map(Value::from),
        ".{0,12}".prop_map(Value::from),
        "[0-9]{4}-[0-9]{2}-[0-9]{2}[T ][0-9:]{0,8}[Z+-]?[0-9:]{0,5}".prop_map(Value::from),
        "[0-9.]{0,9} ?(s|min|h|B|kB|MB|)".prop_map(Value::from),
    ];
    leaf.prop_recursive(2, 12, 4, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
            prop::collection::hash_map(".{0,4}", inner, 0..4).prop_map(|map| Value::from(Map::from_iter(map))),
        ]
    })
}

fn body() -> impl Strategy<Value = Map<String, Value>> {
    let field = prop_oneof![
        Just("leader"),
        Just("candidate"),
        Just("member"),
        Just("scheduled_at"),
        Just("schedule"),
        Just("role"),
        Just("timeout"),
        Just("postgres_version"),
        Just("restart_pending"),
        Just("force"),
        Just("from_leader"),
    ];
    prop::collection::vec((field, json()), 0..5).prop_map(|fields| fields.into_iter().map(|(key, value)| (key.to_owned(), value)).collect())
}

proptest! {
    /// Must hold: R7-3
    #[test]
    fn health_checks_accept_any_path_and_query(path in ".{0,40}", query in ".{0,60}", lag in "-?[0-9]{0,25}[a-zA-Z]{0,3}") {
        let facts: Facts = healthy_replica_facts();
        let node = Health { facts: &facts, is_leader: false, tags: &Default::default() };
        is_healthy(&path, &Query::parse(Some(&query)), node);
        is_healthy("/replica", &Query::parse(Some(&format!("lag={lag}"))), node);
    }
}

/// Returns the number of iterations, which `PROPTEST_CASES` sets as for all property tests.
fn rounds() -> u32 {
    ProptestConfig::default().cases
}

/// Must hold: R7-3
#[tokio::test]
async fn arbitrary_json_bodies_get_a_response() {
    let node = Node::start().await;
    let mut runner = proptest::test_runner::TestRunner::deterministic();
    for _ in 0..rounds() {
        let body = Value::Object(body().new_tree(&mut runner).unwrap().current()).to_string();
        for (method, segment, _) in ACTIONS {
            // Each request sees the configuration as the previous requests have left it.
            let response = node.send(method, &format!("/{segment}"), Some(&body)).await;
            assert!(
                matches!(response.status, 200 | 202 | 400 | 404 | 409 | 412 | 422 | 500 | 502 | 503)
                    || (segment, response.status) == ("upgrade", 501),
                "{method} {segment} {body}: {response:?}"
            );
        }
        assert_eq!(node.get("/cluster").await.status, 200, "{body}");
        node.take_commands();
    }
}

/// Must hold: R7-3
#[tokio::test]
async fn requests_get_a_response_with_arbitrary_store_contents() {
    let node = Node::start().await;
    let mut runner = proptest::test_runner::TestRunner::deterministic();
    let keys =
        ["config", "failover", "failsafe", "history", "initialize", "leader", "members/a", "members/b", "optime/leader", "status", "sync"];
    let content = prop_oneof![
        3 => json().prop_map(|value| value.to_string().into_bytes()),
        3 => body().prop_map(|fields| Value::Object(fields).to_string().into_bytes()),
        1 => prop::collection::vec(any::<u8>(), 0..40),
    ];
    for _ in 0..rounds() {
        for key in keys {
            let content = content.new_tree(&mut runner).unwrap().current();
            node.write(key, &content).await;
        }
        node.cycle().await;
        for target in ["/cluster", "/config", "/history", "/failsafe", "/patroni", "/metrics", "/sync", "/replica?lag=1"] {
            let response = node.get(target).await;
            assert!(matches!(response.status, 200 | 502 | 503), "{target}: {response:?}");
        }
        for target in ["/switchover", "/restart"] {
            let response = node.send("POST", target, Some(r#"{"leader": "nobody"}"#)).await;
            assert!(matches!(response.status, 400 | 412), "{target}: {response:?}");
        }
    }
}

/// Well-formed requests, which the test mutates.
const REQUESTS: [&str; 5] = [
    "GET /replica?lag=10MB&tag_zone=north HTTP/1.1\r\nHost: a:8008\r\nAccept: */*\r\n\r\n",
    "OPTIONS /primary HTTP/1.0\r\n\r\n",
    "PATCH /config HTTP/1.1\r\nHost: a\r\nAuthorization: Basic Zm9vOmJhcg==\r\nContent-Length: 11\r\n\r\n{\"ttl\": 30}",
    "POST /failsafe HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\nb\r\n{\"name\": 1}\r\n0\r\n\r\n",
    "GET /journal?since=2030-01-01T00:00:00%2B02:00&limit=5 HTTP/1.1\r\nHost: a\r\nConnection: keep-alive\r\n\r\n",
];

/// Must hold: R7-3
#[tokio::test]
async fn server_survives_randomly_mutated_requests() {
    let node = Node::start().await;
    let mut random = fastrand::Rng::with_seed(20_300_101);
    for _ in 0..rounds() {
        let mut request = random.choice(REQUESTS).unwrap().as_bytes().to_vec();
        for _ in 0..random.usize(0..6) {
            let place = random.usize(0..request.len());
            let end = request.len().min(place + random.usize(0..20));
            let replacement: Vec<u8> = (0..random.usize(0..30)).map(|_| random.u8(..)).collect();
            request.splice(place..end, replacement);
            request.push(b'\n');
        }
        let mut stream = TcpStream::connect(node.address).await.unwrap();
        // The server may close the connection before the whole request is sent.
        let _ = stream.write_all(&request).await;
        let _ = stream.shutdown().await;
        let mut response = Vec::new();
        let _ = stream.read_to_end(&mut response).await;
    }
    assert_eq!(node.get("/liveness").await.status, 200);
}
