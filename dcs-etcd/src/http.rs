//! The HTTP requests that this crate sends.

use dcs_core::tls::{ClientTls, TlsError};
use dcs_core::{Fate, answer};

use crate::failure::{Class, Failure};

/// A whole cluster has to fit into one answer.
const LARGEST_ANSWER: usize = 64 << 20;

/// A client that goes where it is told and nowhere else: no proxies of the environment, no redirects, no attempts of its own
/// that would hide what became of a request. Reads the files of `tls`, and blocks while it does.
pub(crate) fn builder(tls: &ClientTls) -> Result<reqwest::ClientBuilder, TlsError> {
    Ok(reqwest::Client::builder()
        .tls_backend_preconfigured(tls.config()?)
        .no_proxy()
        .redirect(reqwest::redirect::Policy::none())
        .retry(reqwest::retry::never())
        .http1_only()
        .user_agent(concat!("quorate/", env!("CARGO_PKG_VERSION"))))
}

/// The whole body of an answer.
pub(crate) async fn body(mut response: reqwest::Response) -> Result<Vec<u8>, Failure> {
    let mut body = Vec::new();
    while let Some(piece) = response.chunk().await? {
        answer::extend(&mut body, &piece, LARGEST_ANSWER).map_err(|error| Failure {
            class: Class::Malformed,
            fate: Fate::Unknown,
            cause: Box::new(error),
        })?;
    }
    Ok(body)
}
