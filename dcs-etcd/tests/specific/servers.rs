//! Server selection: failover, unresponsive servers, servers that are not etcd, and address formats.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use dcs_core::{Deadline, ErrorKind, Fate, KeyValueStore, LockRenewal, Timing};
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;
use tokio::time::Instant;

use crate::support::{Cluster, can_run};
use crate::{LEADER, PREFIX, WAIT_TIMEOUT, assert_acquires, briefly, existing, load, load_by, renew, soon, store, store_with};
use store_servers::conformance::TIMING;
use store_servers::etcd::Options;
use store_servers::{Plan, Servers, eventually};

fn section(value: Value) -> serde_json::Map<String, Value> {
    value.as_object().expect("it is one").clone()
}

/// Binds a listener that accepts connections and never responds.
async fn silent() -> (SocketAddr, TcpListener) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a free port");
    (listener.local_addr().expect("an address"), listener)
}

/// Returns an address with no listener, on a loopback IP that no other test uses.
fn unused_address() -> String {
    let own = Ipv4Addr::new(127, fastrand::u8(1..=254), fastrand::u8(..), fastrand::u8(1..=254));
    let listener = std::net::TcpListener::bind((own, 0)).expect("a free port");
    listener.local_addr().expect("an address").to_string()
}

#[tokio::test]
async fn unresponsive_first_server_delays_only_one_request() {
    if !can_run("unresponsive_first_server_delays_only_one_request") {
        return;
    }
    let cluster = Cluster::start(&Options::default()).await;
    let (mute, _listener) = silent().await;
    let hosts = json!({"hosts": [mute.to_string(), cluster.hosts()[0]]});
    let a = store_with(&section(hosts), TIMING);
    load_by(&a, Deadline::after(TIMING.retry_timeout)).await.unwrap_or_else(|error| panic!("{}", error.chain()));
    let started = Instant::now();
    assert_acquires(&a, "a").await;
    // Returning to the unresponsive server would add a per-attempt timeout.
    assert!(started.elapsed() < TIMING.retry_timeout / 2, "it went back to the silent one: {:?}", started.elapsed());
}

#[tokio::test]
async fn error_lists_every_failed_server_and_cause() {
    let (mute, _listener) = silent().await;
    let dead = unused_address();
    let a = store_with(&section(json!({"hosts": [dead, mute.to_string()], "use_proxies": true})), TIMING);
    let started = Instant::now();
    let error = load_by(&a, Deadline::after(TIMING.retry_timeout)).await.expect_err("nobody answers");
    let took = started.elapsed();
    assert!(took < TIMING.retry_timeout * 2, "it began anew: {took:?}");
    assert_eq!(error.kind, ErrorKind::Unavailable);
    let text = error.chain();
    assert!(text.contains(&format!("cannot connect to {dead}: Connection refused")), "{text}");
    assert!(text.contains(&format!("{mute}: the server timed out")), "{text}");
}

#[tokio::test]
async fn write_to_unreachable_server_is_not_applied() {
    let a = store_with(&section(json!({"host": unused_address(), "use_proxies": true})), TIMING);
    let error = a.put(LEADER, b"x", dcs_core::Expect::Any, briefly()).await.expect_err("nobody is there");
    assert_eq!((error.kind, error.fate), (ErrorKind::Unavailable, Fate::NotApplied), "{}", error.chain());
}

#[tokio::test]
async fn http1_only_server_yields_http2_hint() {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a free port");
    let address = listener.local_addr().expect("an address").to_string();
    let response = "HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";
    let server = tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let _ = stream.write_all(response.as_bytes()).await;
        }
    });
    let a = store_with(&section(json!({"proxy": format!("http://{address}")})), TIMING);
    let error = load_by(&a, briefly()).await.expect_err("it is no etcd");
    let text = error.chain();
    assert!(text.contains(&address) && text.contains("HTTP/2") && text.contains("--listen-client-urls"), "{text}");
    server.abort();
}

/// The mock responds like etcd's HTTP-only port does with TLS.
#[tokio::test]
async fn port_without_grpc_yields_client_url_hint() {
    let (address, listener) = silent().await;
    let server = tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let not_found =
                hyper::service::service_fn(async |_| hyper::Response::builder().status(404).body("404 page not found".to_owned()));
            let http2 = hyper::server::conn::http2::Builder::new(hyper_util::rt::TokioExecutor::new());
            tokio::spawn(http2.serve_connection(hyper_util::rt::TokioIo::new(stream), not_found));
        }
    });
    let a = store_with(&section(json!({"proxy": format!("http://{address}")})), TIMING);
    let text = load_by(&a, soon()).await.expect_err("it serves no gRPC").chain();
    assert!(text.contains("--listen-client-urls"), "{text}");
    server.abort();
}

/// Starts one of etcd's own proxies in front of `cluster`, and returns it with a client that has acquired the lock through it.
async fn leader_behind(kind: &str, cluster: &Cluster) -> (Servers, dcs_etcd::Etcd) {
    let proxy = Servers::start(|network, directory| {
        let address = network.free(1, 23790)?;
        let arguments = [kind, "start", "--endpoints", &cluster.hosts()[0], "--listen-addr", &address.to_string()].map(str::to_owned);
        Ok(vec![Plan { address, arguments: arguments.into(), directory: directory.join(kind), ..cluster.plan(0).clone() }])
    });
    let proxy = proxy.expect("it starts");
    let timing = Timing { ttl: Duration::from_secs(60), ..TIMING };
    let a = store_with(&section(json!({"proxy": format!("http://{}", proxy.hosts()[0])})), timing);
    eventually("the proxy answers", WAIT_TIMEOUT, || async { load(&a).await.map_err(|error| error.chain()) }).await;
    assert_acquires(&a, "a").await;
    (proxy, a)
}

#[tokio::test]
async fn leader_lock_works_through_etcd_gateway() {
    if !can_run("leader_lock_works_through_etcd_gateway") {
        return;
    }
    let cluster = Cluster::start(&Options::default()).await;
    let (_proxy, a) = leader_behind("gateway", &cluster).await;
    let renewal = renew(&a, "a").await;
    assert!(matches!(renewal, Ok(LockRenewal::Kept(_))), "{renewal:?}");
    cluster.direct().await.put(LEADER, "b", None).await.expect("etcd answers");
    let renewal = renew(&a, "a").await.unwrap_or_else(|error| panic!("{}", error.chain()));
    assert!(!matches!(renewal, LockRenewal::Kept(_)), "{renewal:?}");
}

/// `etcd grpc-proxy` sends keepalives on its own schedule and relays those responses, so they do not confirm the client's request.
#[tokio::test]
async fn renewal_through_grpc_proxy_fails_with_hint() {
    if !can_run("renewal_through_grpc_proxy_fails_with_hint") {
        return;
    }
    let cluster = Cluster::start(&Options::default()).await;
    let (_proxy, a) = leader_behind("grpc-proxy", &cluster).await;
    let error = renew(&a, "a").await.expect_err("no keepalive is passed on");
    assert!(error.chain().contains("grpc-proxy"), "{}", error.chain());
}

#[tokio::test]
async fn member_list_discovers_unconfigured_servers() {
    if !can_run("member_list_discovers_unconfigured_servers") {
        return;
    }
    let cluster = Cluster::start(&Options::three()).await;
    let first = &cluster.hosts()[0];
    let a = store_with(&section(json!({"host": first})), TIMING);
    let only = store_with(&section(json!({"host": first, "use_proxies": "yes"})), TIMING);
    load(&a).await.expect("etcd answers");
    load(&only).await.expect("etcd answers");
    // Member discovery runs in the background after the first request.
    eventually("the members are known", WAIT_TIMEOUT, || async {
        let text = format!("{a:?}");
        let known = cluster.hosts().iter().filter(|host| text.contains(host.as_str())).count();
        if known == 3 { Ok(()) } else { Err(text) }
    })
    .await;
    cluster.kill(0);
    load(&a).await.unwrap_or_else(|error| panic!("{}", error.chain()));
    assert_eq!(load_by(&only, briefly()).await.expect_err("it knows one server").kind, ErrorKind::Unavailable);
}

#[tokio::test]
async fn lock_survives_etcd_leadership_transfer() {
    if !can_run("lock_survives_etcd_leadership_transfer") {
        return;
    }
    let cluster = Cluster::start(&Options::three()).await;
    let a = store(&cluster);
    assert_acquires(&a, "a").await;
    let before = existing(&a, LEADER).await;
    for _ in 0..3 {
        // Right after a leadership transfer, the servers may still disagree about the leader.
        let (leader, ids) = eventually("all name one leader", WAIT_TIMEOUT, || async {
            let (mut leaders, mut ids) = (Vec::new(), Vec::new());
            for host in cluster.hosts() {
                let client = etcd_client::Client::connect([host], None).await.expect("a client");
                let status = client.maintenance_client().status().await.expect("etcd answers");
                leaders.push(status.leader());
                ids.push((status.header().expect("a header").member_id(), client));
            }
            let agreed = leaders.iter().all(|leader| *leader != 0 && *leader == leaders[0]);
            if agreed { Ok((leaders[0], ids)) } else { Err(format!("{leaders:?}")) }
        })
        .await;
        let next = ids.iter().map(|(id, _)| *id).find(|id| *id != leader).expect("there are three");
        let client = ids.into_iter().find(|(id, _)| *id == leader).expect("it is one of them").1;
        client.maintenance_client().move_leader(next).await.expect("it can be moved");
        let renewal = renew(&a, "a").await.unwrap_or_else(|error| panic!("{}", error.chain()));
        assert!(matches!(renewal, LockRenewal::Kept(_)), "{renewal:?}");
    }
    assert_eq!(existing(&a, LEADER).await, before, "nothing had to be written");
}

#[tokio::test]
async fn ipv6_addresses_and_names_work() {
    if !can_run("ipv6_addresses_and_names_work") {
        return;
    }
    if std::net::TcpListener::bind("[::1]:0").is_ok() {
        let cluster = Cluster::start(&Options::on_ipv6()).await;
        let host = cluster.hosts()[0].clone();
        assert!(host.starts_with("[::1]:"), "{host}");
        for spelling in [json!({"hosts": [host]}), json!({"url": format!("http://{host}")})] {
            let a = store_with(&section(spelling), TIMING);
            load(&a).await.unwrap_or_else(|error| panic!("{}", error.chain()));
        }
    }
    let options = Options { address: Some(Ipv4Addr::LOCALHOST.into()), ..Options::default() };
    let cluster = Cluster::start(&options).await;
    let port = cluster.addresses()[0].port();
    let a = store_with(&section(json!({"host": "localhost", "port": port})), TIMING);
    load(&a).await.unwrap_or_else(|error| panic!("{}", error.chain()));
    let unknown = store_with(&section(json!({"host": "no-such-host.invalid"})), TIMING);
    let error = load_by(&unknown, briefly()).await.expect_err("there is no such host");
    assert!(error.chain().contains("cannot resolve `no-such-host.invalid`"), "{}", error.chain());
}

#[tokio::test]
async fn wiped_cluster_is_accepted_and_wakes_watchers() {
    if !can_run("wiped_cluster_is_accepted_and_wakes_watchers") {
        return;
    }
    let cluster = Cluster::start(&Options::default()).await;
    let a = store(&cluster);
    assert_acquires(&a, "a").await;
    for _ in 0..20 {
        a.put("/service/demo/status", b"1", dcs_core::Expect::Any, soon()).await.expect("it can be written");
    }
    let before = a.read(PREFIX, dcs_core::Consistency::Relaxed, soon()).await.expect("etcd answers");
    cluster.wipe(0);
    cluster.serves(0).await;
    let after = a.read(PREFIX, dcs_core::Consistency::Linearizable, soon()).await.unwrap_or_else(|e| panic!("{}", e.chain()));
    assert!(after.entries.is_empty());
    assert!(after.cursor > before.cursor);
    let changes = a.wait_for_changes(PREFIX, before.cursor, soon()).await.expect("it never fails");
    assert!(changes.unnamed, "{changes:?}");
    assert!(a.read(PREFIX, dcs_core::Consistency::Relaxed, soon()).await.expect("etcd answers").entries.is_empty());
    assert_acquires(&a, "a").await;
}
