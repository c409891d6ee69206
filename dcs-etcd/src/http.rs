//! HTTP helpers for the v2 API and for querying peers.

use dcs_core::tls::{ClientTls, TlsError};
use dcs_core::{Fate, answer, names};

use crate::failure::{Class, Failure};

/// Maximum response size. One response must be able to hold all keys of a cluster.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// Returns a client builder with environment proxies, redirects and automatic retries disabled. A retry would hide whether a request
/// was applied. Blocks while it reads the certificate files of `tls`.
pub(crate) fn builder(tls: &ClientTls) -> Result<reqwest::ClientBuilder, TlsError> {
    Ok(reqwest::Client::builder()
        .tls_backend_preconfigured(tls.config()?)
        .no_proxy()
        .dns_resolver(names::HttpResolver::default())
        .redirect(reqwest::redirect::Policy::none())
        .retry(reqwest::retry::never())
        .http1_only()
        .user_agent(concat!("quorate/", env!("CARGO_PKG_VERSION"))))
}

/// Reads the complete response body, up to the size limit.
pub(crate) async fn body(mut response: reqwest::Response) -> Result<Vec<u8>, Failure> {
    let mut body = Vec::new();
    while let Some(piece) = response.chunk().await? {
        answer::extend(&mut body, &piece, MAX_RESPONSE_BYTES).map_err(|error| Failure {
            class: Class::Malformed,
            fate: Fate::Unknown,
            cause: Box::new(error),
        })?;
    }
    Ok(body)
}
