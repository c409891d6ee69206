//! The HTTP client for the agents' REST APIs.

use std::sync::Arc;

use async_trait::async_trait;
use dcs_core::chain;
use http::Method;
use serde_json::Value;

use super::agents::{Agents, Answer, Unreachable};
use super::error::Error;
use super::open;
use crate::client::http::{BasicCredentials, CONNECT_TIMEOUT, HttpClientSettings, explain};
use crate::client::peers::HttpPeers;
use crate::config::{CtlSettings, LocalConfig};
use crate::format::error_kind::{self, ErrorKind};

/// The number of connection attempts.
const ATTEMPTS: usize = 4;

const MAX_RESPONSE: usize = 16 << 20;

/// Calls agents over HTTP.
#[derive(Debug)]
pub(crate) struct RestClient {
    http: Http,
    own_url: Option<String>,
}

#[derive(Debug)]
enum Http {
    /// Built on first use, so commands that only read the store need no valid certificates.
    Own(Box<HttpClientSettings>, tokio::sync::OnceCell<reqwest::Client>),
    /// The HTTP client of an agent, which is updated when the agent reloads.
    Shared(Arc<HttpPeers>),
}

impl RestClient {
    /// Creates a client with the credentials and certificates of `config`.
    ///
    /// # Errors
    ///
    /// The `ctl` or `restapi` section has an unusable value.
    pub(crate) fn new(config: &LocalConfig, insecure: bool) -> Result<Self, Error> {
        let CtlSettings { authentication, insecure: configured, cacert, certfile, keyfile, keyfile_password } =
            config.ctl().map_err(|error| open::unusable(&error))?;
        let settings = HttpClientSettings {
            credentials: authentication.map(|basic| BasicCredentials { username: basic.username, password: basic.password }),
            ca: cacert,
            cert: certfile,
            key: keyfile,
            key_password: keyfile_password,
            insecure: insecure || configured,
            connect_timeout: Some(CONNECT_TIMEOUT),
        };
        let own_url = config.rest_api().ok().map(|(rest, _)| rest.api_url());
        Ok(Self { http: Http::Own(Box::new(settings), tokio::sync::OnceCell::new()), own_url })
    }

    pub(super) fn of_agent(peers: Arc<HttpPeers>, own_url: String) -> Self {
        Self { http: Http::Shared(peers), own_url: Some(own_url) }
    }

    pub(super) async fn client(&self) -> Result<reqwest::Client, Unreachable> {
        match &self.http {
            Http::Own(settings, client) => {
                client.get_or_try_init(|| settings.clone().load()).await.cloned().map_err(|error| Unreachable(chain(&error)))
            }
            Http::Shared(peers) => Ok(peers.client()),
        }
    }
}

#[async_trait]
impl Agents for RestClient {
    fn own_url(&self) -> Option<String> {
        self.own_url.clone()
    }

    async fn locate(&self, url: &str) {
        if let Some(host) = reqwest::Url::parse(url).ok().as_ref().and_then(reqwest::Url::domain) {
            dcs_core::names::learn(host).await;
        }
    }

    async fn call(&self, method: Method, url: &str, body: Option<&Value>) -> Result<Answer, Unreachable> {
        self.locate(url).await;
        let client = self.client().await?;
        let mut attempt = 1;
        let mut response = loop {
            let mut request = client.request(method.clone(), url);
            if let Some(body) = body {
                request = request.json(body);
            }
            match request.send().await {
                Ok(response) => break response,
                // Retry only a request that was certainly not delivered, and never after a connect timeout.
                Err(error) if error.is_connect() && !error.is_timeout() && attempt < ATTEMPTS => attempt += 1,
                Err(error) => return Err(Unreachable(format!("{url}: {}", explain(error)))),
            }
        };
        let status = response.status().as_u16();
        let kind = response.headers().get(error_kind::HEADER).and_then(|value| ErrorKind::from_header(value.to_str().ok()?));
        let body = crate::client::peers::read_at_most(&mut response, MAX_RESPONSE)
            .await
            .map_err(|error| Unreachable(format!("{url}: {error}")))?;
        Ok(Answer { status, kind, text: String::from_utf8_lossy(&body).into_owned() })
    }
}

#[cfg(test)]
mod tests;
