//! A gRPC connection to one etcd server.
//!
//! This module opens TCP and TLS itself and gives the client library a single connection that is never re-established. The library's own
//! balancing and reconnecting would bypass the rotation, hide the difference between a failed connect and a lost response, and not apply
//! the rules of [`dcs_core::tls`].

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fmt, io};

use async_trait::async_trait;
use dcs_core::tls::ClientTls;
use dcs_core::{BoxError, Fate, Timing};
use etcd_client::{Channel, ClusterClient, ConnectOptions, KvClient, LeaseClient, MaintenanceClient, WatchClient};
use hyper_util::rt::TokioIo;
use rustls_pki_types::ServerName;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::config::{Access, Credentials};
use crate::endpoint::{Endpoint, Scheme};
use crate::error::STORE;
use crate::failure::{Class, Failure};
use crate::members;
use crate::target::Target;
use crate::wire::Wire;

/// Maximum response size. One response must hold all keys of a cluster, which can exceed gRPC's default of 4 MiB.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// The HTTP/2 ping interval for an idle watch. etcd treats pings less than 5 s apart as abuse.
const PING_INTERVAL: Duration = Duration::from_secs(10);

/// Patroni uses etcd's HTTP gateway, so its configuration may name a port that serves nothing else.
const HTTP_ONLY: &str = "a port of etcd's `--listen-client-http-urls` serves no gRPC: use the port of `--listen-client-urls`";

/// The gRPC service clients that share one connection.
pub(crate) struct Connection {
    target: Target,
    serial: u64,
    responded: AtomicBool,
    /// Whether the client presents a certificate.
    has_cert: bool,
    kv: KvClient,
    lease: LeaseClient,
    watch: WatchClient,
    cluster: ClusterClient,
    maintenance: MaintenanceClient,
}

/// A failure to establish or keep a connection.
#[derive(Debug, thiserror::Error)]
enum ConnectionError {
    #[error("cannot connect to {0}")]
    Tcp(Target, #[source] io::Error),
    #[error("cannot establish TLS with {0}")]
    Tls(Target, #[source] io::Error),
    #[error("`{0}` is not a valid TLS server name")]
    Name(String),
    #[error("the connection to {0} was lost")]
    Broken(Target),
    #[error("{0} did not negotiate HTTP/2, which gRPC requires\n\nhint: a proxy in front of etcd must forward HTTP/2 (gRPC); {HTTP_ONLY}")]
    NotHttp2(Target),
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "connection {} to {}", self.serial, self.target)
    }
}

#[async_trait]
impl Wire for Connection {
    const STORE: &'static str = STORE;

    async fn open(target: Target, serial: u64, access: Access, timing: Timing) -> Result<Self, Failure> {
        let Access { credentials, tls } = access;
        let has_cert = tls.cert.is_some();
        let stream =
            TcpStream::connect(target.address).await.map_err(|error| Failure::unreachable(ConnectionError::Tcp(target.clone(), error)))?;
        tune(&stream, timing);
        let channel = match target.endpoint.scheme {
            Scheme::Http => channel(&target, stream, timing).await?,
            Scheme::Https => channel(&target, encrypt(&target, stream, tls).await?, timing).await?,
        };
        let client = authenticate(channel, &target, credentials)
            .await
            .map_err(|failure| add_likely_cause(failure, target.endpoint.scheme, has_cert))?;
        Ok(Self {
            target,
            serial,
            responded: AtomicBool::new(false),
            has_cert,
            kv: client.kv_client().max_decoding_message_size(MAX_RESPONSE_BYTES),
            lease: client.lease_client(),
            watch: client.watch_client().max_decoding_message_size(MAX_RESPONSE_BYTES),
            cluster: client.cluster_client(),
            maintenance: client.maintenance_client(),
        })
    }

    fn target(&self) -> &Target {
        &self.target
    }

    fn serial(&self) -> u64 {
        self.serial
    }

    fn mark_responded(&self) {
        self.responded.store(true, Ordering::Relaxed);
    }

    /// Adds the likely causes if the connection broke before its first response. The server's own error message is usually lost
    /// with the connection.
    fn explain(&self, failure: Failure) -> Failure {
        if self.responded.load(Ordering::Relaxed) {
            return failure;
        }
        add_likely_cause(failure, self.target.endpoint.scheme, self.has_cert)
    }

    async fn members(&self) -> Result<Vec<Endpoint>, BoxError> {
        let response = self.cluster.clone().member_list().await.map_err(|error| Failure::from(error).cause)?;
        let urls = response.members().iter().flat_map(|member| member.client_urls());
        Ok(members::usable(urls.map(String::as_str), self.target.endpoint.scheme))
    }
}

impl Connection {
    pub(crate) fn kv(&self) -> KvClient {
        self.kv.clone()
    }

    pub(crate) fn maintenance(&self) -> MaintenanceClient {
        self.maintenance.clone()
    }

    pub(crate) fn lease(&self) -> LeaseClient {
        self.lease.clone()
    }

    pub(crate) fn watch(&self) -> WatchClient {
        self.watch.clone()
    }
}

fn add_likely_cause(failure: Failure, scheme: Scheme, has_cert: bool) -> Failure {
    if failure.class != Class::Broken {
        // With TLS, etcd's HTTP-only port negotiates HTTP/2 and then returns 404 for gRPC paths.
        let is_plain_http = ["status: 404", "status code 404"].iter().any(|pattern| failure.cause.to_string().contains(pattern));
        return if is_plain_http { failure.with_hint(HTTP_ONLY) } else { failure };
    }
    let reason = match (scheme, has_cert) {
        (Scheme::Http, _) => "the server may require TLS, or may not support HTTP/2, which gRPC requires",
        (Scheme::Https, true) => "the server may have rejected the client certificate",
        (Scheme::Https, false) => "the server may require a client certificate (`cert` and `key`)",
    };
    failure.with_hint(&format!("{reason}; {HTTP_ONLY}"))
}

async fn authenticate(
    channel: tonic::transport::Channel,
    target: &Target,
    credentials: Option<Credentials>,
) -> Result<etcd_client::Client, Failure> {
    // Make a server without a Raft leader fail requests immediately instead of blocking them.
    let options = ConnectOptions::new().with_require_leader(true);
    let without_user = |channel| etcd_client::Client::from_channel(Channel::Tonic(channel), Some(options.clone()));
    let Some(Credentials { username, password }) = credentials else { return Ok(without_user(channel).await?) };
    let with_user = options.clone().with_user(username, password).with_auto_token_refresh(true);
    match etcd_client::Client::from_channel(Channel::Tonic(channel.clone()), Some(with_user)).await {
        Ok(client) => Ok(client),
        Err(error) => match Failure::from(error) {
            Failure { class: Class::AuthOff, .. } => {
                tracing::debug!(server = %target, "etcd authentication is disabled; continuing without credentials");
                Ok(without_user(channel).await?)
            }
            // Only the authentication request was sent, so the caller's request was not applied.
            failure => Err(Failure { fate: Fate::NotApplied, ..failure }),
        },
    }
}

/// Sets TCP options that detect a dead peer within the ttl. A failure to set them is not fatal.
fn tune(stream: &TcpStream, timing: Timing) {
    let idle = timing.loop_wait + timing.retry_timeout;
    let interval = (timing.ttl.saturating_sub(idle) / 3).max(Duration::from_secs(1));
    let socket = SockRef::from(stream);
    let keepalive = TcpKeepalive::new().with_time(idle).with_interval(interval).with_retries(3);
    let tuned = stream
        .set_nodelay(true)
        .and_then(|()| socket.set_tcp_keepalive(&keepalive))
        .and_then(|()| socket.set_tcp_user_timeout(Some(timing.ttl)));
    if let Err(error) = tuned {
        tracing::debug!(%error, "TCP keepalive cannot be set");
    }
}

async fn encrypt(target: &Target, stream: TcpStream, settings: ClientTls) -> Result<tokio_rustls::client::TlsStream<TcpStream>, Failure> {
    // Reread these small local files for every connection, so that renewed certificates apply without a restart.
    let mut tls = match tokio::task::spawn_blocking(move || settings.config()).await {
        Ok(Ok(tls)) => tls,
        Ok(Err(error)) => {
            return Err(Failure { class: Class::Misconfigured, fate: Fate::NotApplied, cause: Box::new(error) });
        }
        Err(error) => return Err(Failure::unreachable(error)),
    };
    tls.alpn_protocols = vec![b"h2".to_vec()];
    let name = ServerName::try_from(target.endpoint.host.clone())
        .map_err(|_| Failure::unreachable(ConnectionError::Name(target.endpoint.host.clone())))?;
    let stream = TlsConnector::from(Arc::new(tls))
        .connect(name, stream)
        .await
        .map_err(|error| Failure::unreachable(ConnectionError::Tls(target.clone(), error)))?;
    if stream.get_ref().1.alpn_protocol() != Some(b"h2") {
        return Err(Failure::unreachable(ConnectionError::NotHttp2(target.clone())));
    }
    Ok(stream)
}

/// Runs HTTP/2 over `io` and never reconnects. After the connection breaks, requests fail without being sent.
async fn channel<S>(target: &Target, io: S, timing: Timing) -> Result<tonic::transport::Channel, Failure>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let invalid = |error: BoxError| Failure::unreachable(ConnectionError::Tcp(target.clone(), io::Error::other(error)));
    let origin = target.endpoint.url().parse::<tonic::transport::Uri>().map_err(|error| invalid(error.into()))?;
    let mut io = Some(TokioIo::new(io));
    let server = target.clone();
    let connector = tower::service_fn(move |_| std::future::ready(io.take().ok_or_else(|| ConnectionError::Broken(server.clone()))));
    // The `http` scheme stops tonic from adding its own TLS. The origin gives etcd the real scheme, without which etcd would ignore the
    // client certificate.
    tonic::transport::Endpoint::from_shared(format!("http://{}", target.endpoint))
        .map_err(|error| invalid(error.into()))?
        .origin(origin)
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout((timing.retry_timeout / 2).max(Duration::from_secs(1)))
        .keep_alive_while_idle(false)
        .connect_with_connector(connector)
        .await
        .map_err(|error| invalid(error.into()))
}
