//! The HTTP client for the agents' REST APIs.

use std::time::Duration;

use async_trait::async_trait;
use dcs_core::chain;
use http::Method;
use serde_json::Value;

use super::agents::{Agents, Answer, Unreachable};
use super::settings;
use crate::client::http::{BasicCredentials, HttpClientSettings, explain};
use crate::config::{CtlSettings, LocalConfig};
use crate::console::failure::Failure;

/// The number of connection attempts.
const ATTEMPTS: usize = 4;

/// The connect timeout. Without it, a host that is down would take two minutes.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Calls agents with the `ctl` settings. The client is built on first use, so commands that only read the store need no valid certificates.
#[derive(Debug)]
pub(super) struct RestClient {
    settings: HttpClientSettings,
    client: tokio::sync::OnceCell<reqwest::Client>,
    own_url: Option<String>,
}

impl RestClient {
    /// A client with the credentials and certificates of `config`.
    ///
    /// # Errors
    ///
    /// The `ctl` or `restapi` section has an unusable value.
    pub(super) fn new(config: &LocalConfig, insecure: bool) -> Result<Self, Failure> {
        let CtlSettings { authentication, insecure: configured, cacert, certfile, keyfile, keyfile_password } =
            config.ctl().map_err(|error| settings::unusable(&error))?;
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
        Ok(Self { settings, client: tokio::sync::OnceCell::new(), own_url })
    }

    async fn client(&self) -> Result<&reqwest::Client, Unreachable> {
        let make = || async {
            let settings = self.settings.clone();
            let made = tokio::task::spawn_blocking(move || settings.client()).await;
            made.map_err(|error| Unreachable(error.to_string()))?.map_err(|error| Unreachable(chain(&error)))
        };
        self.client.get_or_try_init(make).await
    }
}

#[async_trait]
impl Agents for RestClient {
    fn own_url(&self) -> Option<String> {
        self.own_url.clone()
    }

    async fn call(&self, method: Method, url: &str, body: Option<&Value>) -> Result<Answer, Unreachable> {
        let client = self.client().await?;
        let mut attempt = 1;
        let response = loop {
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
        let text = response.text().await.map_err(|error| Unreachable(format!("{url}: {}", explain(error))))?;
        Ok(Answer { status, text })
    }
}

#[cfg(test)]
mod tests;
