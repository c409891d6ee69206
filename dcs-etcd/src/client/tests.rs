//! Tests server rotation with mock servers in virtual time.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::LazyLock;

use async_trait::async_trait;
use dcs_core::BoxError;

use super::*;
use crate::endpoint::Endpoint;

/// The behaviour and request counters of a mock server.
#[derive(Clone, Debug, Default)]
struct Server {
    is_down: bool,
    /// Accepts requests but never responds.
    is_silent: bool,
    /// Speaks another protocol.
    is_foreign: bool,
    members: Vec<SocketAddr>,
    member_requests: usize,
    requests: usize,
}

/// All mock servers. Each test uses its own subnet.
static SERVERS: LazyLock<Mutex<HashMap<SocketAddr, Server>>> = LazyLock::new(Mutex::default);

fn with<T>(address: SocketAddr, update: impl FnOnce(&mut Server) -> T) -> T {
    update(SERVERS.lock().unwrap_or_else(PoisonError::into_inner).entry(address).or_default())
}

#[derive(Debug)]
struct Connection {
    target: Target,
    serial: u64,
}

struct Done;

impl HasHeader for Done {
    fn header(&self) -> Option<Header> {
        None
    }
}

#[async_trait]
impl Wire for Connection {
    const STORE: &'static str = "made up";

    async fn open(target: Target, serial: u64, _: Access, _: Timing) -> Result<Self, Failure> {
        match with(target.address, |server| server.is_down) {
            true => Err(Failure::unreachable("nobody is there")),
            false => Ok(Self { target, serial }),
        }
    }

    fn target(&self) -> &Target {
        &self.target
    }

    fn serial(&self) -> u64 {
        self.serial
    }

    fn mark_responded(&self) {}

    fn explain(&self, failure: Failure) -> Failure {
        failure
    }

    async fn members(&self) -> Result<Vec<Endpoint>, BoxError> {
        let members = with(self.target.address, |server| {
            server.member_requests += 1;
            server.members.clone()
        });
        let scheme = self.target.endpoint.scheme;
        Ok(members.iter().map(|at| Endpoint { scheme, host: at.ip().to_string(), port: at.port() }).collect())
    }
}

impl Connection {
    async fn work(&self) -> Result<Done, Failure> {
        let Server { is_down, is_silent, is_foreign, .. } = with(self.target.address, |server| {
            server.requests += 1;
            server.clone()
        });
        match () {
            () if is_down => Err(Failure::lost("it went away")),
            () if is_foreign => Err(Failure { class: Class::Misconfigured, fate: Fate::NotApplied, cause: "this is no etcd".into() }),
            () if is_silent => std::future::pending().await,
            () => Ok(Done),
        }
    }
}

const TIMING: Timing = Timing { ttl: Duration::from_secs(30), loop_wait: Duration::from_secs(10), retry_timeout: Duration::from_secs(10) };

fn address(network: u8, host: u8) -> SocketAddr {
    SocketAddr::from(([10, 9, network, host], 2379))
}

fn client(servers: &[SocketAddr]) -> Client<Connection> {
    let hosts: Vec<_> = servers.iter().map(ToString::to_string).collect();
    let config = Config::from_section(serde_json::json!({ "hosts": hosts }).as_object().unwrap()).unwrap();
    Client::new(config, TIMING)
}

async fn work(client: &Client<Connection>, repeat: Repeat) -> Result<(), Error> {
    let call = Call { operation: "work", repeat, guarantee: Guarantee::Majority };
    let done =
        client.run(call, Deadline::after(TIMING.retry_timeout), |connection: Arc<Connection>| async move { connection.work().await });
    done.await?;
    // Let the background member discovery finish.
    for _ in 0..10 {
        tokio::task::yield_now().await;
    }
    Ok(())
}

async fn assert_succeeds(client: &Client<Connection>) {
    work(client, Repeat::Freely).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn member_list_refreshes_periodically_and_after_failover() {
    let [a, b, c] = [1, 2, 3].map(|host| address(1, host));
    with(a, |server| server.members = vec![a, b]);
    with(b, |server| server.members = vec![a, b, c]);
    let client = client(&[a]);
    let member_requests = |server| with(server, |server: &mut Server| server.member_requests);
    for _ in 0..5 {
        assert_succeeds(&client).await;
    }
    assert_eq!(member_requests(a), 1);
    tokio::time::advance(TIMING.ttl * 10).await;
    assert_succeeds(&client).await;
    assert_eq!(member_requests(a), 2);

    // `b` is known only from the member list, and only `b` lists `c`.
    with(a, |server| server.is_down = true);
    assert_succeeds(&client).await;
    assert_eq!((member_requests(b), client.server()), (1, Some(b.to_string())));
    with(b, |server| server.is_down = true);
    assert_succeeds(&client).await;
    assert_eq!(client.server(), Some(c.to_string()));
}

#[tokio::test(start_paused = true)]
async fn configured_servers_are_retried_after_all_fail() {
    let [a, b] = [1, 2].map(|host| address(2, host));
    // The member list omits the configured address, as it would behind a DNS alias or a forwarded port.
    with(a, |server| server.members = vec![b]);
    let client = client(&[a]);
    assert_succeeds(&client).await;
    with(a, |server| server.is_down = true);
    assert_succeeds(&client).await;
    assert_eq!(client.server(), Some(b.to_string()));
    with(b, |server| server.is_down = true);
    assert_eq!(work(&client, Repeat::Freely).await.unwrap_err().kind, dcs_core::ErrorKind::Unavailable);
    with(a, |server| server.is_down = false);
    assert_succeeds(&client).await;
    assert_eq!(client.server(), Some(a.to_string()));
}

#[tokio::test(start_paused = true)]
async fn unresponsive_server_costs_one_attempt_timeout() {
    let servers = [1, 2, 3, 4, 5].map(|host| address(3, host));
    with(servers[0], |server| server.is_silent = true);
    let client = client(&servers);
    let started = Instant::now();
    assert_succeeds(&client).await;
    assert_eq!(started.elapsed(), TIMING.retry_timeout / 5);
    assert_eq!(client.server(), Some(servers[1].to_string()));
    assert_succeeds(&client).await;
    assert_eq!(with(servers[0], |server| server.requests), 1, "nobody goes back to it");
}

#[tokio::test(start_paused = true)]
async fn timed_out_write_fails_over_without_being_retried() {
    let [a, b] = [1, 2].map(|host| address(4, host));
    with(a, |server| server.is_silent = true);
    let client = client(&[a, b]);
    let error = work(&client, Repeat::IfNotApplied).await.unwrap_err();
    assert_eq!(error.fate, Fate::Unknown);
    assert_eq!((with(a, |server| server.requests), with(b, |server| server.requests)), (1, 0));
    work(&client, Repeat::IfNotApplied).await.unwrap();
    assert_eq!(with(b, |server| server.requests), 1);
}

#[tokio::test(start_paused = true)]
async fn protocol_mismatch_moves_client_to_next_server() {
    let [a, b] = [1, 2].map(|host| address(6, host));
    with(a, |server| server.is_foreign = true);
    let client = client(&[a, b]);
    assert_eq!(work(&client, Repeat::Freely).await.unwrap_err().kind, dcs_core::ErrorKind::Misconfigured);
    assert_succeeds(&client).await;
    assert_eq!(client.server(), Some(b.to_string()));
}

#[tokio::test(start_paused = true)]
async fn call_fails_by_deadline_when_no_server_responds() {
    let servers = [1, 2, 3].map(|host| address(5, host));
    for server in servers {
        with(server, |server| server.is_silent = true);
    }
    let started = Instant::now();
    let error = work(&client(&servers), Repeat::Freely).await.unwrap_err();
    assert!(started.elapsed() <= TIMING.retry_timeout, "{:?}", started.elapsed());
    assert_eq!((error.kind, error.fate), (dcs_core::ErrorKind::Unavailable, Fate::Unknown));
    for server in servers {
        assert!(error.chain().contains(&server.to_string()), "{}", error.chain());
    }
}
