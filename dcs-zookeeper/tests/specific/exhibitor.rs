//! Server discovery, tested against a small HTTP server that mocks Exhibitor.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use dcs_core::{BootClock, Consistency, Deadline, ErrorKind, KeyValueStore};
use dcs_zookeeper::{Config, ZooKeeper};
use serde_json::{Value, json};
use store_servers::eventually;
use store_servers::zookeeper::Options;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use crate::{PREFIX, TIMING, acquire, can_run, existing, load, long_deadline, session};

/// A mock Exhibitor with a configurable response and a request counter.
struct Exhibitor {
    address: SocketAddr,
    response: Arc<Mutex<(String, usize)>>,
}

impl Exhibitor {
    async fn start(response: &str) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let response = Arc::new(Mutex::new((response.to_owned(), 0)));
        let shared = Arc::clone(&response);
        tokio::spawn(async move {
            while let Ok((mut client, _)) = listener.accept().await {
                let mut request = vec![0; 4096];
                let read = client.read(&mut request).await.unwrap_or_default();
                let path_is_right = request[..read].starts_with(b"GET /exhibitor/v1/cluster/list HTTP/1.1\r\n");
                let body = {
                    let mut shared = shared.lock().unwrap_or_else(PoisonError::into_inner);
                    shared.1 += 1;
                    shared.0.clone()
                };
                let status = if path_is_right { "200 OK" } else { "404 Not Found" };
                let text = format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}", body.len());
                let _ = client.write_all(text.as_bytes()).await;
            }
        });
        Self { address, response }
    }

    fn set_response(&self, response: &Value) {
        self.response.lock().unwrap_or_else(PoisonError::into_inner).0 = response.to_string();
    }

    fn request_count(&self) -> usize {
        self.response.lock().unwrap_or_else(PoisonError::into_inner).1
    }

    fn store(&self, hosts: &[&str]) -> ZooKeeper {
        let section = json!({"hosts": hosts, "port": self.address.port(), "poll_interval": 1});
        let config = Config::from_exhibitor_section(section.as_object().expect("it is one")).expect("a good section");
        ZooKeeper::new(config, TIMING, Arc::new(BootClock))
    }
}

fn list(servers: &[SocketAddr]) -> Value {
    let names: Vec<_> = servers.iter().map(|server| server.ip().to_string()).collect();
    json!({"servers": names, "port": servers[0].port()})
}

#[tokio::test]
async fn client_follows_changes_to_exhibitor_server_list() {
    if !can_run("client_follows_changes_to_exhibitor_server_list") {
        return;
    }
    let servers = Options::three().start().await.expect("ZooKeeper starts");
    let addresses = servers.addresses();
    assert!(addresses.iter().all(|server| server.port() == addresses[0].port()), "{addresses:?}");
    let exhibitor = Exhibitor::start(&list(&addresses[..1]).to_string()).await;
    // The first host is unreachable, so the client falls back to the second.
    let store = exhibitor.store(&["127.255.255.254", "127.0.0.1"]);
    assert_eq!(store.name(), "exhibitor");
    load(&store).await.expect("Exhibitor names a server");
    acquire(&store, "a").await;
    assert_eq!(store.server(), Some(servers.hosts()[0].clone()));
    let before = session(&store);

    exhibitor.set_response(&list(&addresses[1..]));
    let request_count = exhibitor.request_count();
    eventually("Exhibitor is asked again while the store is loaded", TIMING.ttl * 4, || async {
        load(&store).await.map_err(|error| error.chain())?;
        if exhibitor.request_count() > request_count { Ok(()) } else { Err(exhibitor.request_count().to_string()) }
    })
    .await;
    servers.kill(0);
    eventually("another server is used", TIMING.ttl * 4, || async {
        load(&store).await.map_err(|error| error.chain())?;
        store.server().filter(|server| servers.hosts()[1..].contains(server)).ok_or_else(|| format!("{:?}", store.server()))
    })
    .await;
    assert_eq!(session(&store), before);
    assert_eq!(existing(&store, crate::LEADER).await.value, b"a");
}

#[tokio::test]
async fn store_is_unavailable_until_exhibitor_lists_servers() {
    let exhibitor = Exhibitor::start("what?").await;
    let store = exhibitor.store(&["127.0.0.1"]);
    for response in ["what?", "{}", r#"{"servers": [], "port": 2181}"#, r#"{"servers": ["a"], "port": 0}"#] {
        exhibitor.response.lock().unwrap_or_else(PoisonError::into_inner).0 = response.to_owned();
        let outcome = store.read(PREFIX, Consistency::Relaxed, Deadline::after(Duration::from_secs(2))).await;
        let error = outcome.expect_err("nobody names a server");
        assert_eq!(error.kind, ErrorKind::Unavailable);
        assert!(error.chain().contains("waiting on exhibitor: 127.0.0.1"), "{response}: {}", error.chain());
    }
    if !can_run("store_is_unavailable_until_exhibitor_lists_servers") {
        return;
    }
    let servers = Options::default().start().await.expect("ZooKeeper starts");
    exhibitor.set_response(&list(&servers.addresses()));
    store.read(PREFIX, Consistency::Relaxed, long_deadline()).await.expect("it is named now");
    // The last valid server list stays in use when Exhibitor returns an invalid response.
    exhibitor.set_response(&json!("gone"));
    tokio::time::sleep(Duration::from_millis(1100)).await;
    for _ in 0..3 {
        load(&store).await.expect("the server is there");
    }
}
