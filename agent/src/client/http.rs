//! Builds the HTTP client that both the agent and `quoratectl` use for REST APIs.

use std::path::PathBuf;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use dcs_core::chain;
use dcs_core::tls::{ClientTls, TlsError, Verify};
use ha_engine::settings::Secret;
use http::header::{AUTHORIZATION, HeaderMap, HeaderValue};

use crate::config::{BasicAuth, CtlSettings};

/// The connect timeout. Without it, a request to a host that is down would take two minutes.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// HTTP client settings: the `ctl` section, with defaults from `restapi`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HttpClientSettings {
    /// The name and password sent with every request.
    pub credentials: Option<BasicCredentials>,
    /// The certificates to trust; those of the operating system if absent.
    pub ca: Option<PathBuf>,
    /// The client certificate.
    pub cert: Option<PathBuf>,
    /// Its key; in the same file if absent.
    pub key: Option<PathBuf>,
    /// The password of the key.
    pub key_password: Option<Secret>,
    /// Skips server verification. With a client certificate the server's chain is still verified, but not its name.
    pub insecure: bool,
    /// A separate timeout for connecting.
    pub connect_timeout: Option<Duration>,
}

/// A name and a password.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BasicCredentials {
    /// The name.
    pub username: String,
    /// The password.
    pub password: Secret,
}

impl From<&BasicAuth> for BasicCredentials {
    fn from(auth: &BasicAuth) -> Self {
        Self { username: auth.username.clone(), password: auth.password.clone() }
    }
}

impl BasicCredentials {
    /// The value after `Basic ` in the `Authorization` header.
    pub fn encoded(&self) -> String {
        STANDARD.encode(format!("{}:{}", self.username, self.password.expose()))
    }
}

/// The client cannot be built from the settings.
#[derive(Debug, thiserror::Error)]
pub enum HttpClientError {
    /// Certificates or keys cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The credentials are not a valid header value.
    #[error("the REST API credentials cannot be sent in an HTTP header")]
    Credentials,
    /// The HTTP library returned an error.
    #[error("cannot create the HTTP client")]
    Library(#[source] reqwest::Error),
}

impl HttpClientSettings {
    /// The settings with which an agent calls other agents. Requests carry the REST API password, so the agent verifies
    /// its peers as `quoratectl` does. Without a configured CA it accepts any certificate, as Patroni always does.
    pub(crate) fn for_peers(ctl: CtlSettings) -> Self {
        Self {
            credentials: ctl.authentication.as_ref().map(BasicCredentials::from),
            insecure: ctl.insecure || ctl.cacert.is_none(),
            ca: ctl.cacert,
            cert: ctl.certfile,
            key: ctl.keyfile,
            key_password: ctl.keyfile_password,
            connect_timeout: Some(CONNECT_TIMEOUT),
        }
    }

    /// Builds a client. Blocks while it reads files.
    ///
    /// Each request sets its own timeout. Idle connections are not kept, so no request is sent on a connection to a dead node.
    ///
    /// # Errors
    ///
    /// Certificates, keys or credentials cannot be used.
    pub fn client(&self) -> Result<reqwest::Client, HttpClientError> {
        let mut headers = HeaderMap::new();
        if let Some(credentials) = &self.credentials {
            let mut value = HeaderValue::try_from(format!("Basic {}", credentials.encoded())).map_err(|_| HttpClientError::Credentials)?;
            value.set_sensitive(true);
            headers.insert(AUTHORIZATION, value);
        }
        let mut builder = reqwest::Client::builder();
        if let Some(limit) = self.connect_timeout {
            builder = builder.connect_timeout(limit);
        }
        builder
            .user_agent(concat!("Quorate/", env!("CARGO_PKG_VERSION")))
            .default_headers(headers)
            .tls_backend_preconfigured(self.tls().config()?)
            .redirect(reqwest::redirect::Policy::none())
            .no_proxy()
            .dns_resolver(dcs_core::names::HttpResolver::default())
            .pool_max_idle_per_host(0)
            .tcp_keepalive(Duration::from_secs(3))
            .build()
            .map_err(HttpClientError::Library)
    }

    /// Like [`HttpClientSettings::client`], but reads the files on a blocking thread.
    pub(crate) async fn load(self) -> Result<reqwest::Client, HttpClientError> {
        tokio::task::spawn_blocking(move || self.client()).await.map_err(|panic| TlsError::Setup(Box::new(panic)))?
    }

    fn tls(&self) -> ClientTls {
        let verify = match (self.insecure, &self.cert) {
            (false, _) => Verify::Full,
            (true, Some(_)) => Verify::Chain,
            (true, None) => Verify::Nothing,
        };
        ClientTls {
            ca: self.ca.clone(),
            crls: Vec::new(),
            cert: self.cert.clone(),
            key: self.key.clone(),
            key_password: self.key_password.as_ref().map(|password| password.expose().to_owned()),
            verify,
        }
    }
}

/// The URL of `endpoint` on the server that `api_url` belongs to; `None` if that is not a URL.
pub fn endpoint_url(api_url: &str, endpoint: &str) -> Option<String> {
    let mut url = reqwest::Url::parse(api_url).ok().filter(reqwest::Url::has_host)?;
    url.set_path(endpoint);
    url.set_query(None);
    url.set_fragment(None);
    Some(url.into())
}

/// An error of the HTTP client with all its causes, without the URL.
pub fn explain(error: reqwest::Error) -> String {
    let text = chain(&error.without_url());
    if !text.contains("invalid peer certificate") {
        return text;
    }
    format!("{text}; the certificate must be signed by `ctl.cacert` and name the host of `restapi.connect_address`")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_are_found_beside_the_published_url() {
        assert_eq!(endpoint_url("http://10.0.0.1:8008/patroni", "liveness").as_deref(), Some("http://10.0.0.1:8008/liveness"));
        assert_eq!(endpoint_url("https://[::1]:8008/patroni?x=1#y", "a").as_deref(), Some("https://[::1]:8008/a"));
        assert_eq!(endpoint_url("nonsense", "a"), None);
        assert_eq!(endpoint_url("mailto:a@b", "a"), None);
    }

    #[test]
    fn insecure_means_less_with_a_client_certificate() {
        let mut settings = HttpClientSettings::default();
        assert_eq!(settings.tls().verify, Verify::Full);
        settings.insecure = true;
        assert_eq!(settings.tls().verify, Verify::Nothing);
        settings.cert = Some("client.crt".into());
        assert_eq!(settings.tls().verify, Verify::Chain);
    }
}
