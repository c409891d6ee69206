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
pub(crate) struct HttpClientSettings {
    /// The user name and password sent with every request.
    pub credentials: Option<BasicCredentials>,
    /// The CA certificates to trust. If absent, those of the operating system are used.
    pub ca: Option<PathBuf>,
    /// The client certificate.
    pub cert: Option<PathBuf>,
    /// The private key of the client certificate. If absent, it is read from the certificate file.
    pub key: Option<PathBuf>,
    /// The password of the key.
    pub key_password: Option<Secret>,
    /// Skips server verification. With a client certificate the server's chain is still verified, but not its name.
    pub insecure: bool,
    /// A separate timeout for connecting.
    pub connect_timeout: Option<Duration>,
}

/// A user name and password for HTTP basic authentication.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BasicCredentials {
    /// The user name.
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
    /// Returns the value that follows `Basic ` in the `Authorization` header.
    pub(crate) fn encoded(&self) -> String {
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
    /// Returns the settings with which an agent calls other agents. Requests carry the REST API password, so the agent verifies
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
    /// Fails if the certificates, keys or credentials cannot be used.
    pub(crate) fn client(&self) -> Result<reqwest::Client, HttpClientError> {
        let mut headers = HeaderMap::new();
        if let Some(credentials) = &self.credentials {
            let mut value = HeaderValue::try_from(format!("Basic {}", credentials.encoded())).map_err(|_| HttpClientError::Credentials)?;
            value.set_sensitive(true);
            headers.insert(AUTHORIZATION, value);
        }
        let mut builder = reqwest::Client::builder();
        if let Some(timeout) = self.connect_timeout {
            builder = builder.connect_timeout(timeout);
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

/// Returns the URL of `endpoint` on the server of `api_url`, or `None` if `api_url` is not a URL with a host.
pub(crate) fn endpoint_url(api_url: &str, endpoint: &str) -> Option<String> {
    let mut url = reqwest::Url::parse(api_url).ok().filter(reqwest::Url::has_host)?;
    let (path, query) = endpoint.split_once('?').map_or((endpoint, None), |(path, query)| (path, Some(query)));
    url.set_path(path);
    url.set_query(query);
    url.set_fragment(None);
    Some(url.into())
}

/// Formats an error of the HTTP client with all its causes, but without the URL.
pub(crate) fn explain(error: reqwest::Error) -> String {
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
    fn endpoint_url_replaces_path_of_published_url() {
        assert_eq!(endpoint_url("http://10.0.0.1:8008/patroni", "liveness").as_deref(), Some("http://10.0.0.1:8008/liveness"));
        assert_eq!(endpoint_url("https://[::1]:8008/patroni?x=1#y", "a").as_deref(), Some("https://[::1]:8008/a"));
        assert_eq!(endpoint_url("nonsense", "a"), None);
        assert_eq!(endpoint_url("mailto:a@b", "a"), None);
    }

    #[test]
    fn insecure_with_client_certificate_still_verifies_chain() {
        let mut settings = HttpClientSettings::default();
        assert_eq!(settings.tls().verify, Verify::Full);
        settings.insecure = true;
        assert_eq!(settings.tls().verify, Verify::Nothing);
        settings.cert = Some("client.crt".into());
        assert_eq!(settings.tls().verify, Verify::Chain);
    }
}
