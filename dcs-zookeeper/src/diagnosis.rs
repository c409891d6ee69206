//! Diagnoses a failed connection. The client library hides the cause, so this module connects again without the library.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::tls::ClientTls;
use tokio_rustls::TlsConnector;

use crate::host::Host;

/// The timeout for the diagnostic connection.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Describes why `host` cannot be used.
///
/// # Cancel safety
///
/// Dropping the future has no effect.
pub(crate) async fn of(host: &Host, tls: Option<&ClientTls>) -> String {
    let found = Deadline::after(PROBE_TIMEOUT).bound("a connection", probe(host, tls)).await;
    let found = found.unwrap_or_else(|_| format!("it does not answer in {PROBE_TIMEOUT:?}"));
    format!("{host}: {found}")
}

async fn probe(host: &Host, tls: Option<&ClientTls>) -> String {
    let stream = match dcs_core::names::connect(&host.name, host.port).await {
        Ok(stream) => stream,
        Err(error) => return error.to_string(),
    };
    let Some(tls) = tls else { return "it accepts connections but does not serve requests".to_owned() };
    let settings = tls.clone();
    let config = match tokio::task::spawn_blocking(move || settings.config()).await {
        Ok(Ok(config)) => config,
        Ok(Err(error)) => return error.chain(),
        Err(error) => return error.to_string(),
    };
    let name = match rustls_pki_types::ServerName::try_from(host.name.clone()) {
        Ok(name) => name,
        Err(error) => return error.to_string(),
    };
    match TlsConnector::from(Arc::new(config)).connect(name, stream).await {
        Ok(_) => {
            "it accepts TLS but does not serve requests; it may require another client certificate, or its own may be a CA certificate"
                .to_owned()
        }
        Err(error) => error.to_string(),
    }
}
