//! Registration of a member in Consul's service catalog, and the resulting DNS records.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use dcs_consul::{Config, Consul};
use dcs_core::keys::ClusterPath;
use dcs_core::model::MemberRecord;
use dcs_core::{BootClock, Dcs, Timing, Touched};
use serde_json::{Value, json};
use store_servers::consul::{MASTER_TOKEN, Options, dns};
use store_servers::{Servers, eventually};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, UdpSocket};

use crate::support::fault_proxy::{Fault, FaultProxy};
use crate::support::{AdminClient, can_run};
use crate::{TIMING, WAIT_TIMEOUT, section, soon};

const SCOPE: &str = "My_Cluster.1";
const ID: &str = "My_Cluster.1/n1";

fn open_cluster(section: &serde_json::Map<String, Value>) -> (Arc<Consul>, Arc<dyn Dcs>) {
    let config = Config::from_section(section).expect("a good section");
    // Session TTL 15 s.
    let timing = Timing { ttl: Duration::from_secs(30), ..TIMING };
    dcs_consul::open(config, timing, Arc::new(BootClock), ClusterPath::new(None, SCOPE), SCOPE, "n1".into())
}

fn registering(servers: &Servers, mut more: Value) -> serde_json::Map<String, Value> {
    more["register_service"] = true.into();
    section(servers, 0, more)
}

fn record(role: &str, state: &str, api: SocketAddr) -> MemberRecord {
    MemberRecord {
        role: Some(role.to_owned()),
        state: Some(state.to_owned()),
        api_url: Some(format!("http://{api}/patroni")),
        conn_url: Some("postgres://10.1.2.3:5433/postgres".to_owned()),
        ..MemberRecord::default()
    }
}

const NOWHERE: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 9);

async fn touch(cluster: &Arc<dyn Dcs>, record: &MemberRecord) {
    cluster.touch_member(record, soon()).await.unwrap_or_else(|error| panic!("{}", error.chain()));
}

async fn service(admin: &AdminClient) -> Value {
    admin.get("agent/services").await[ID].clone()
}

#[tokio::test]
async fn service_registration_follows_the_member_role() {
    if !can_run("service_registration_follows_the_member_role") {
        return;
    }
    let servers = Options::default().start().await.expect("Consul starts");
    let admin = AdminClient::at(&servers, 0);
    let (_, cluster) = open_cluster(&registering(&servers, json!({"service_tags": ["z", "b"]})));

    touch(&cluster, &record("replica", "starting", NOWHERE)).await;
    assert_eq!(service(&admin).await, Value::Null, "only who is running is registered");
    touch(&cluster, &record("replica", "running", NOWHERE)).await;
    let registered = service(&admin).await;
    assert_eq!(
        (&registered["Service"], &registered["Address"], &registered["Port"]),
        (&json!("my-cluster-1"), &json!("10.1.2.3"), &json!(5433))
    );
    assert_eq!((&registered["Tags"], &registered["EnableTagOverride"]), (&json!(["b", "z", "replica"]), &json!(false)));

    touch(&cluster, &record("primary", "running", NOWHERE)).await;
    assert_eq!(service(&admin).await["Tags"], json!(["b", "z", "primary", "master"]));
    let check = admin.get("agent/checks").await[format!("service:{ID}")].clone();
    assert_eq!(check["Type"], "http", "{check}");
    touch(&cluster, &record("standby_leader", "running", NOWHERE)).await;
    assert_eq!(service(&admin).await["Tags"], json!(["b", "z", "standby-leader"]));

    // The service stays registered during a restart or a demotion.
    touch(&cluster, &record("standby_leader", "restarting", NOWHERE)).await;
    touch(&cluster, &record("demoted", "running", NOWHERE)).await;
    assert_eq!(service(&admin).await["Tags"], json!(["b", "z", "standby-leader"]));
    touch(&cluster, &record("demoted", "stopped", NOWHERE)).await;
    assert_eq!(service(&admin).await, Value::Null);
}

#[tokio::test]
async fn registration_is_resent_only_after_a_change() {
    if !can_run("registration_is_resent_only_after_a_change") {
        return;
    }
    let servers = Options::default().start().await.expect("Consul starts");
    let (proxy, admin) = (FaultProxy::before(servers.plan(0).address).await, AdminClient::at(&servers, 0));
    let section = |more: Value| {
        let mut section = registering(&servers, more);
        section.insert("host".to_owned(), proxy.address().to_string().into());
        section
    };
    let (store, cluster) = open_cluster(&section(json!({})));
    let sent = || proxy.seen().into_iter().filter(|line| line.contains("/agent/service/")).count();
    let running = record("replica", "running", NOWHERE);
    for _ in 0..3 {
        touch(&cluster, &running).await;
    }
    assert_eq!(sent(), 1);

    // A reload changes the tags.
    let reload = async |more: Value| {
        let config = Config::from_section(&section(more)).expect("a good section");
        store.set_access(&config).await.unwrap_or_else(|error| panic!("{error}"));
    };
    reload(json!({"service_tags": "x"})).await;
    touch(&cluster, &running).await;
    assert_eq!((sent(), &service(&admin).await["Tags"]), (2, &json!(["x", "replica"])));
    // A reload changes the token.
    reload(json!({"service_tags": "x", "token": "t"})).await;
    touch(&cluster, &running).await;
    assert_eq!(sent(), 3);
    // The session changes, so Consul may also have lost the registration.
    let id = dcs_core::KeyValueStore::handle(&*store).expect("a session").id;
    admin.put(&format!("session/destroy/{}", id.as_str()), "").await;
    // The session was just renewed and would not be checked until the next cycle. A lock attempt detects its loss now.
    let _ = cluster.attempt_to_acquire_leader(soon()).await;
    touch(&cluster, &running).await;
    assert_eq!(sent(), 4);

    // Disable registration, then enable it again.
    let off = json!({"host": proxy.address().to_string(), "token": "t"});
    let config = Config::from_section(off.as_object().expect("it is one")).expect("a good section");
    store.set_access(&config).await.unwrap_or_else(|error| panic!("{error}"));
    for _ in 0..3 {
        touch(&cluster, &running).await;
    }
    assert_eq!((sent(), service(&admin).await), (5, Value::Null));
    reload(json!({})).await;
    touch(&cluster, &running).await;
    assert_eq!((sent(), &service(&admin).await["Tags"]), (6, &json!(["replica"])));
}

#[tokio::test]
async fn failed_registration_is_non_fatal_and_retried() {
    if !can_run("failed_registration_is_non_fatal_and_retried") {
        return;
    }
    let servers = Options { acl: true, ..Options::default() }.start().await.expect("Consul starts");
    let (proxy, admin) = (FaultProxy::before(servers.plan(0).address).await, AdminClient::at(&servers, 0));
    let options = json!({"host": proxy.address().to_string(), "token": MASTER_TOKEN, "register_service": true});
    let (_, cluster) = open_cluster(options.as_object().expect("it is one"));
    let running = record("replica", "running", NOWHERE);
    let faults = [
        Fault::Respond(403, "Permission denied: Missing service:write on my-cluster-1"),
        Fault::Respond(500, "something"),
        Fault::Reset,
        Fault::Stall,
        Fault::ResponseLost,
    ];
    touch(&cluster, &record("replica", "starting", NOWHERE)).await;
    for (number, fault) in faults.into_iter().enumerate() {
        // Request 0 writes the member key, and request 1 registers the service.
        proxy.plan(Some((1, fault)));
        let other = MemberRecord { xlog_location: Some(dcs_core::model::Lsn(number as u64)), ..running.clone() };
        let touched = cluster.touch_member(&other, soon()).await.unwrap_or_else(|error| panic!("{fault:?}: {}", error.chain()));
        assert_eq!(touched, Touched::Written, "{fault:?}");
        assert!(proxy.seen().iter().any(|line| line.contains("/agent/service/register")), "{fault:?}: {:?}", proxy.seen());
        if !fault.reaches_server() {
            assert_eq!(service(&admin).await, Value::Null, "{fault:?}");
        }
    }
    touch(&cluster, &running).await;
    assert_eq!(service(&admin).await["Tags"], json!(["replica"]));
}

#[tokio::test]
async fn deregistering_an_unknown_service_succeeds() {
    if !can_run("deregistering_an_unknown_service_succeeds") {
        return;
    }
    for acl in [false, true] {
        let servers = Options { acl, ..Options::default() }.start().await.expect("Consul starts");
        let proxy = FaultProxy::before(servers.plan(0).address).await;
        let options = json!({"host": proxy.address().to_string(), "token": MASTER_TOKEN, "register_service": true});
        let (_, cluster) = open_cluster(options.as_object().expect("it is one"));
        for _ in 0..3 {
            touch(&cluster, &record("replica", "stopped", NOWHERE)).await;
        }
        let sent: Vec<_> = proxy.seen().into_iter().filter(|line| line.contains("/agent/service/")).collect();
        assert_eq!(sent, ["PUT /v1/agent/service/deregister/My_Cluster.1%2Fn1"]);
    }
}

/// `Debug` output must redact the token even after a registration has been recorded.
#[tokio::test]
async fn debug_output_redacts_token_after_registration() {
    if !can_run("debug_output_redacts_token_after_registration") {
        return;
    }
    let servers = Options { acl: true, ..Options::default() }.start().await.expect("Consul starts");
    let admin = AdminClient::at(&servers, 0);
    let (store, cluster) = open_cluster(&registering(&servers, json!({"token": MASTER_TOKEN})));
    touch(&cluster, &record("replica", "running", NOWHERE)).await;
    assert_eq!(service(&admin).await["Tags"], json!(["replica"]));
    for shown in [format!("{cluster:?}"), format!("{cluster:#?}"), format!("{store:?}")] {
        assert!(shown.contains("[hidden]") && !shown.contains(MASTER_TOKEN), "{shown}");
    }
    assert!(format!("{cluster:?}").contains("Present"), "{cluster:?}");
}

/// Starts a mock REST API that responds to every request with 200.
async fn healthy() -> (SocketAddr, tokio::task::JoinHandle<()>) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a port");
    let address = listener.local_addr().expect("it has one");
    let task = tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut request = [0; 1024];
            let _ = client.read(&mut request).await;
            let _ = client.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n").await;
        }
    });
    (address, task)
}

/// Queries Consul's DNS server for the A records of `name`.
async fn resolve(server: SocketAddr, name: &str) -> Vec<Ipv4Addr> {
    let mut query = vec![0x12, 0x34, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        query.push(u8::try_from(label.len()).expect("a short label"));
        query.extend(label.as_bytes());
    }
    // The root, type A, class IN.
    query.extend([0, 0, 1, 0, 1]);
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a port");
    let mut response = [0; 1500];
    let received = loop {
        socket.send_to(&query, server).await.expect("it can be sent");
        // Resend after a timeout, because a busy machine can drop datagrams even on loopback.
        if let Ok(received) = tokio::time::timeout(Duration::from_secs(5), socket.recv(&mut response)).await {
            break received.expect("an answer");
        }
    };
    // The header of each A record ends with type, class, TTL and a data length of four bytes.
    let header = [0, 1, 0, 1];
    let records = response[query.len()..received].windows(14).filter(|window| window[..4] == header && window[8..10] == [0, 4]);
    records.map(|window| Ipv4Addr::new(window[10], window[11], window[12], window[13])).collect()
}

#[tokio::test]
async fn dns_resolves_role_names_to_the_member() {
    if !can_run("dns_resolves_role_names_to_the_member") {
        return;
    }
    let servers = Options::default().start().await.expect("Consul starts");
    let (api, task) = healthy().await;
    let (_, cluster) = open_cluster(&registering(&servers, json!({"service_check_interval": "1s"})));
    let server = dns(&servers, 0);
    let found = |name: &'static str, expected: &'static [Ipv4Addr]| {
        eventually(name, WAIT_TIMEOUT, move || async move {
            let found = resolve(server, name).await;
            if found == expected { Ok(()) } else { Err(format!("{found:?}")) }
        })
    };
    const HERE: &[Ipv4Addr] = &[Ipv4Addr::new(10, 1, 2, 3)];
    touch(&cluster, &record("replica", "running", api)).await;
    found("replica.my-cluster-1.service.consul", HERE).await;
    found("primary.my-cluster-1.service.consul", &[]).await;
    touch(&cluster, &record("primary", "running", api)).await;
    found("primary.my-cluster-1.service.consul", HERE).await;
    found("master.my-cluster-1.service.consul", HERE).await;
    found("replica.my-cluster-1.service.consul", &[]).await;
    touch(&cluster, &record("standby_leader", "running", api)).await;
    found("standby-leader.my-cluster-1.service.consul", HERE).await;
    // Consul checks the REST API and omits an unhealthy member from DNS.
    task.abort();
    found("standby-leader.my-cluster-1.service.consul", &[]).await;
}
