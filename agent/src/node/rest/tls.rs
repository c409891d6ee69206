//! Loads the REST API's certificates, and reloads them when the files change.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use dcs_core::tls::{ServerTls, TlsError};
use tokio::task::JoinHandle;

use super::connection::Acceptor;
use crate::certificates::Changes;
use crate::config::RestApiSettings;

/// Returns the TLS settings, or `None` for plain HTTP.
fn server_tls(settings: &RestApiSettings) -> Option<ServerTls> {
    if settings.tls.as_ref()?.ciphers.is_some() {
        tracing::warn!("restapi.ciphers is ignored: the cipher suites are those of TLS 1.3 and the safe ones of TLS 1.2");
    }
    settings.to_server_tls()
}

/// Loads the certificates. Returns `None` for plain HTTP.
pub(super) async fn config(settings: &RestApiSettings) -> Result<Option<Arc<rustls::ServerConfig>>, TlsError> {
    match server_tls(settings) {
        Some(tls) => read(tls).await.map(Some),
        None => Ok(None),
    }
}

async fn read(tls: ServerTls) -> Result<Arc<rustls::ServerConfig>, TlsError> {
    // Keep disk I/O off the async workers.
    let config = tokio::task::spawn_blocking(move || tls.config()).await;
    let mut config = config.map_err(|panic| TlsError::Setup(Box::new(panic)))??;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

/// Checks the files every `period` and serves renewed certificates. `watched` must be created before the current certificates are loaded,
/// so that no change is missed.
pub(super) fn watch(watched: Option<WatchedFiles>, acceptor: Acceptor, period: Duration) -> Option<JoinHandle<()>> {
    let mut watched = watched?;
    Some(tokio::spawn(async move {
        loop {
            tokio::time::sleep(period).await;
            watched.reload_if_changed(&acceptor).await;
        }
    }))
}

/// The state of the certificate files at the last check.
pub(super) struct WatchedFiles {
    tls: ServerTls,
    files: Vec<PathBuf>,
    changes: Changes,
}

impl WatchedFiles {
    /// Records the current state of the files. Returns `None` for plain HTTP.
    pub(super) async fn new(settings: &RestApiSettings) -> Option<Self> {
        let tls = server_tls(settings)?;
        let files: Vec<PathBuf> = tls.files().into_iter().map(PathBuf::from).collect();
        let changes = Changes::of(files.clone()).await;
        Some(Self { tls, files, changes })
    }

    /// Reloads the files if they changed, and returns whether they did. If they are unusable, the previous certificates stay active.
    pub(super) async fn reload_if_changed(&mut self, acceptor: &Acceptor) -> bool {
        if !self.changes.check(self.files.clone()).await {
            return false;
        }
        match read(self.tls.clone()).await {
            Ok(config) => {
                tracing::info!("The certificates of the REST API have changed, using the new ones");
                acceptor.set_tls(Some(config));
            }
            Err(error) => tracing::warn!(
                "The certificates of the REST API have changed and cannot be used, keeping the previous ones: {}",
                error.chain()
            ),
        }
        true
    }
}
