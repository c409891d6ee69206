//! Starts, reloads and stops the HTTP server.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum_server::Handle;
use dcs_core::tls::TlsError;
use dcs_core::{Deadline, chain};
use ha_engine::EngineHandle;
use ha_engine::ports::Peers;
use tokio::net::TcpListener;
use tokio::sync::Mutex;
use tokio::task::JoinHandle;

use super::app::{App, LiveSettings};
use super::connection::{Acceptor, Connection, HeadTimer};
use super::host::Host;
use super::{socket, tls};
use crate::certificates::PERIOD;
use crate::config::stores::RaftNode;
use crate::config::{RestApiSettings, RestListen, RestTimeouts};
use crate::telemetry::LogHandle;

/// The maximum size of a request's line and headers, in bytes.
const MAX_HEAD: usize = 64 * 1024;

/// How long running requests may continue after their listener is replaced.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// How long running requests may continue at shutdown. PostgreSQL is stopped only afterwards.
const SHUTDOWN_GRACE: Duration = Duration::from_millis(500);

/// How long to wait for a stopping listener to release its socket.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// The REST API cannot be served.
#[derive(Debug, thiserror::Error)]
pub enum RestError {
    /// The address cannot be used.
    #[error("Couldn't start a service on '{}:{}', please check your `restapi.listen` configuration", address.host, address.port)]
    Listen {
        /// The configured listen address.
        address: RestListen,
        /// The underlying I/O error.
        #[source]
        source: std::io::Error,
    },
    /// Certificates or keys cannot be used.
    #[error("the certificates of the REST API cannot be used")]
    Tls(#[from] TlsError),
}

impl RestError {
    fn is_in_use(&self) -> bool {
        matches!(self, Self::Listen { source, .. } if source.kind() == std::io::ErrorKind::AddrInUse)
    }
}

/// Serves the REST API until shutdown. Some routes need the `host`. `raft` is the agent's embedded Raft node, if any.
pub(crate) async fn serve(
    host: Option<Host>,
    settings: &RestApiSettings,
    timeouts: RestTimeouts,
    handle: EngineHandle,
    peers: Arc<dyn Peers>,
    raft: Option<RaftNode>,
) -> Result<RestServer, RestError> {
    let watched = tls::WatchedFiles::new(settings).await;
    let acceptor = Acceptor::new(tls::config(settings).await?, timeouts);
    let app = Arc::new(App::new(handle, peers, raft, host, LiveSettings::new(settings, timeouts).await));
    let listener = Listener::start(settings, &acceptor, &app).await?;
    let certificates = tls::watch(watched, acceptor.clone(), PERIOD);
    Ok(RestServer { app, acceptor, running: Mutex::new(Running { settings: settings.clone(), listener, certificates }) })
}

/// Loads the certificates as [`serve`] would.
pub(crate) async fn check_certificates(settings: &RestApiSettings) -> Result<(), RestError> {
    Ok(tls::config(settings).await.map(drop)?)
}

/// Checks that a server with the `current` settings could [reload](RestServer::reload) the `next` ones.
pub(crate) async fn check_change(current: &RestApiSettings, next: &RestApiSettings) -> Result<(), RestError> {
    check_certificates(next).await?;
    let listener = socket::listen(&next.listen, next.request_queue_size).await;
    match listener.map_err(|source| RestError::Listen { address: next.listen.clone(), source }) {
        // The server's own listener occupies the port, and a reload closes that listener first.
        Err(problem) if problem.is_in_use() && next.listen.port == current.listen.port => Ok(()),
        outcome => outcome.map(drop),
    }
}

/// A server that returns 200 for `/liveness` and 503 for every other path, until it is stopped or dropped.
#[derive(Debug)]
pub(crate) struct Placeholder(Listener);

impl Placeholder {
    pub(crate) async fn start(settings: &RestApiSettings, timeouts: RestTimeouts) -> Result<Self, RestError> {
        Listener::open(settings, &Acceptor::new(tls::config(settings).await?, timeouts), None).await.map(Self)
    }

    /// Stops the server and releases its address.
    pub(crate) async fn stop(mut self) {
        self.0.stop().await;
    }
}

impl Drop for Placeholder {
    fn drop(&mut self) {
        self.0.handle.shutdown();
    }
}

/// A running server. Dropping it without a shutdown leaves it running.
#[derive(Debug)]
pub(crate) struct RestServer {
    app: Arc<App>,
    acceptor: Acceptor,
    running: Mutex<Running>,
}

#[derive(Debug)]
struct Running {
    settings: RestApiSettings,
    listener: Listener,
    certificates: Option<JoinHandle<()>>,
}

impl RestServer {
    /// Returns the address that the server listens on.
    #[cfg(test)]
    pub(crate) async fn local_addr(&self) -> SocketAddr {
        self.running.lock().await.listener.address
    }

    /// Adds the queue length of `log` to the status when it is high.
    pub(crate) fn show_log_queue(&self, log: LogHandle) {
        self.app.cache.show_log_queue(log);
    }

    /// Applies new settings without dropping requests, and always rereads certificates. The listen backlog changes only with the address.
    ///
    /// # Errors
    ///
    /// The new settings are unusable; the previous ones stay active.
    pub(crate) async fn reload(&self, settings: &RestApiSettings, timeouts: RestTimeouts) -> Result<(), RestError> {
        let mut running = self.running.lock().await;
        let watched = tls::WatchedFiles::new(settings).await;
        let tls = tls::config(settings).await?;
        if settings.listen != running.settings.listen {
            running.move_to(settings, &self.acceptor, &self.app).await?;
        }
        running.stop_watching();
        self.acceptor.set_tls(tls);
        self.acceptor.set_timeouts(timeouts);
        self.app.set_live(LiveSettings::new(settings, timeouts).await);
        running.certificates = tls::watch(watched, self.acceptor.clone(), PERIOD);
        running.settings = settings.clone();
        Ok(())
    }

    /// Stops listening, gives running requests half a second, and then aborts them. A second call does nothing.
    pub(crate) async fn shutdown(&self) {
        let mut running = self.running.lock().await;
        running.stop_watching();
        running.listener.stop().await;
    }
}

impl Running {
    fn stop_watching(&mut self) {
        if let Some(watch) = self.certificates.take() {
            watch.abort();
        }
    }

    /// Moves the server to a new address. The new listener opens first, unless the old one occupies that address.
    async fn move_to(&mut self, settings: &RestApiSettings, acceptor: &Acceptor, app: &Arc<App>) -> Result<(), RestError> {
        let fresh = match Listener::start(settings, acceptor, app).await {
            Err(problem) if problem.is_in_use() => {
                self.listener.handle.graceful_shutdown(Some(DRAIN_TIMEOUT));
                match start_with_retry(settings, acceptor, app).await {
                    Ok(fresh) => fresh,
                    Err(problem) => {
                        match start_with_retry(&self.settings, acceptor, app).await {
                            Ok(former) => self.listener = former,
                            Err(error) => tracing::error!("The REST API has stopped: cannot reopen its listener: {}", chain(&error)),
                        }
                        return Err(problem);
                    }
                }
            }
            outcome => outcome?,
        };
        let former = std::mem::replace(&mut self.listener, fresh);
        // The old listener's task ends by itself: its connections are closed as soon as they are idle.
        former.handle.graceful_shutdown(Some(DRAIN_TIMEOUT));
        tracing::info!("The REST API now listens on {}", self.listener.address);
        Ok(())
    }
}

/// Starts a listener, retrying for up to `RELEASE_TIMEOUT` while a stopping listener still holds the address.
async fn start_with_retry(settings: &RestApiSettings, acceptor: &Acceptor, app: &Arc<App>) -> Result<Listener, RestError> {
    let end = Deadline::after(RELEASE_TIMEOUT);
    loop {
        match Listener::start(settings, acceptor, app).await {
            Err(problem) if problem.is_in_use() && !end.has_passed() => {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            outcome => return outcome,
        }
    }
}

/// One listening socket and the connections that it has accepted.
#[derive(Debug)]
struct Listener {
    address: SocketAddr,
    handle: Handle<SocketAddr>,
    task: Option<JoinHandle<()>>,
}

impl Listener {
    async fn start(settings: &RestApiSettings, acceptor: &Acceptor, app: &Arc<App>) -> Result<Self, RestError> {
        Self::open(settings, acceptor, Some(Arc::clone(app))).await
    }

    async fn open(settings: &RestApiSettings, acceptor: &Acceptor, app: Option<Arc<App>>) -> Result<Self, RestError> {
        let failed = |source| RestError::Listen { address: settings.listen.clone(), source };
        let listener = socket::listen(&settings.listen, settings.request_queue_size).await.map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        let handle = Handle::new();
        let task = tokio::spawn(run(listener, acceptor.clone(), app, handle.clone()));
        Ok(Self { address, handle, task: Some(task) })
    }

    async fn stop(&mut self) {
        self.handle.graceful_shutdown(Some(SHUTDOWN_GRACE));
        if let Some(task) = self.task.take() {
            // A task that panicked has nothing left to stop.
            let _ = task.await;
        }
    }
}

async fn run(listener: TcpListener, acceptor: Acceptor, app: Option<Arc<App>>, handle: Handle<SocketAddr>) {
    let connections = tower::service_fn(move |address: SocketAddr| {
        let connection = Connection::new(app.clone(), address);
        async move { Ok::<_, std::convert::Infallible>(connection) }
    });
    let timer = HeadTimer(acceptor.clone());
    let mut server = axum_server::Server::<SocketAddr>::from_listener(listener).acceptor(acceptor).handle(handle);
    // Any value enables the header timeout. `HeadTimer` determines its length.
    server.http_builder().http1().timer(timer).header_read_timeout(Duration::ZERO).max_buf_size(MAX_HEAD).half_close(true);
    if let Err(error) = server.http1_only().serve(connections).await {
        tracing::error!("The REST API has stopped: {error}");
    }
}
