//! Connects cluster operations to the agent's configuration and HTTP client.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use ha_engine::admin::{Host, Operator};
use ha_engine::settings::{EffectiveSettings, Membership, OperationSettings};
use serde_json::{Map, Value};
use tokio::task::JoinHandle;

use crate::client::http::{endpoint_url, explain};
use crate::client::peers::HttpPeers;
use crate::config::AgentSettings;
use crate::volumes::member_file;

/// The maximum size of a response, in bytes.
const MAX_RESPONSE: u64 = 16 << 20;

/// How long a shutdown waits for a cancelled step. The next agent undoes whatever remains of the step.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug)]
pub(super) struct AgentHost {
    pub(super) settings: Arc<AgentSettings>,
    pub(super) peers: Arc<HttpPeers>,
}

#[async_trait]
impl Host for AgentHost {
    fn settings(&self) -> OperationSettings {
        // Invalid settings were already refused at the start or reload.
        self.settings.local().operations().unwrap_or_default()
    }

    fn preview(&self, document: &Map<String, Value>) -> Result<Arc<EffectiveSettings>, String> {
        self.settings.preview(document).map_err(|error| error.to_string())
    }

    async fn membership(&self) -> Membership {
        member_file::membership(&self.settings.local().volumes().unwrap_or_default()).await
    }

    async fn post(&self, api_url: &str, route: &str, body: &Value, limit: Duration) -> Result<(u16, Bytes), String> {
        let url = endpoint_url(api_url, &format!("operation/{route}")).ok_or_else(|| format!("`{api_url}` is not a URL"))?;
        let response = self.peers.client().post(url).json(body).timeout(limit).send().await.map_err(explain)?;
        match (response.status().as_u16(), response.content_length()) {
            (200, Some(..=MAX_RESPONSE)) => Ok((200, response.bytes().await.map_err(explain)?)),
            (200, _) => Err("its response has no acceptable length".to_owned()),
            (status, _) => Ok((status, Bytes::new())),
        }
    }
}

/// The task that runs an [`Operator`].
pub(super) struct OperatorTask(Arc<Operator>, JoinHandle<()>);

impl OperatorTask {
    pub(super) fn start(operator: Arc<Operator>) -> Self {
        Self(Arc::clone(&operator), tokio::spawn(async move { operator.run().await }))
    }

    pub(super) async fn stop(&mut self) {
        self.0.stop();
        if tokio::time::timeout(STOP_TIMEOUT, &mut self.1).await.is_err() {
            self.1.abort();
        }
    }
}
