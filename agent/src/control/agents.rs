//! The interface through which operations call the agents' REST APIs.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use dcs_core::model::Member;
use http::Method;
use serde_json::Value;
use tokio::time::error::Elapsed;

use crate::client::http::endpoint_url;
use crate::format::error_kind::ErrorKind;

/// An agent's response, including error statuses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answer {
    /// The HTTP status.
    pub status: u16,
    /// The body.
    pub text: String,
    /// The category of an error, if the agent names it.
    pub kind: Option<ErrorKind>,
}

/// The agent could not be reached.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Unreachable(pub String);

/// The transport for requests to the agents of a cluster.
#[async_trait]
pub(crate) trait Agents: Send + Sync {
    /// Sends one request and waits without a timeout: a restart or a switchover responds only when it is done.
    ///
    /// # Errors
    ///
    /// The connection failed, or broke before the response was complete.
    async fn call(&self, method: Method, url: &str, body: Option<&Value>) -> Result<Answer, Unreachable>;

    /// Resolves the host of `url` on its first use, so that a slow name server does not consume the timeout of a request.
    async fn locate(&self, _url: &str) {}

    /// Returns the URL of the local agent, if the client was configured with a node's configuration file.
    fn own_url(&self) -> Option<String> {
        None
    }
}

/// Sends `GET url`, and waits at most `limit` after the host has been resolved.
pub(super) async fn get_within(agents: &dyn Agents, url: &str, limit: Duration) -> Result<Result<Answer, Unreachable>, Elapsed> {
    agents.locate(url).await;
    tokio::time::timeout(limit, agents.call(Method::GET, url, None)).await
}

/// Applies a timeout to each `GET` request. Other requests get their timeout in `Client::send`, which reports it as `Unfinished`.
#[derive(Clone)]
pub(super) struct WithTimeout {
    pub(super) agents: Arc<dyn Agents>,
    pub(super) timeout: Duration,
}

#[async_trait]
impl Agents for WithTimeout {
    async fn call(&self, method: Method, url: &str, body: Option<&Value>) -> Result<Answer, Unreachable> {
        let limit = if method == Method::GET { self.timeout } else { Duration::MAX };
        let response = tokio::time::timeout(limit, self.agents.call(method, url, body)).await;
        response.map_err(|_| Unreachable(format!("{url}: no response within {limit:?}")))?
    }

    async fn locate(&self, url: &str) {
        self.agents.locate(url).await;
    }

    fn own_url(&self) -> Option<String> {
        self.agents.own_url()
    }
}

/// Returns the URL of `endpoint` on the member's agent, or the member's published URL if `endpoint` is `None`.
///
/// # Errors
///
/// The member publishes no address, or one that is not a URL.
pub(crate) fn url(member: &Member, endpoint: Option<&str>) -> Result<String, Unreachable> {
    let published = member.record.api_url.as_deref().filter(|url| !url.is_empty());
    let published = published.ok_or_else(|| Unreachable("it publishes no api_url".to_owned()))?;
    let Some(endpoint) = endpoint else { return Ok(published.to_owned()) };
    endpoint_url(published, endpoint).ok_or_else(|| Unreachable(format!("`{published}` is not a URL")))
}

#[cfg(test)]
mod tests {
    use super::url;
    use crate::ctl::testing::view;

    #[test]
    fn endpoint_replaces_path_of_published_url() {
        let view = view(&[
            ("members/a", r#"{"api_url":"https://[::1]:8008/patroni?x=1"}"#),
            ("members/b", r#"{"api_url":"10.0.0.1"}"#),
            ("members/c", "{}"),
        ]);
        let [a, b, c] = view.members.as_slice() else { panic!("expected three members") };
        assert_eq!(url(a, Some("switchover")).as_deref(), Ok("https://[::1]:8008/switchover"));
        assert_eq!(url(a, None).as_deref(), Ok("https://[::1]:8008/patroni?x=1"));
        assert!(url(b, Some("config")).is_err() && url(c, None).is_err());
    }
}
