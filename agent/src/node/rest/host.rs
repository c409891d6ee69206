//! The agent state that the administrative routes need. A server started through the public `serve` has no `Host`, and lacks those routes.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use ha_engine::admin::Operator;
use http::Method;

use super::background::Background;
use super::throttle::Throttle;
use crate::certificates::{Certificate, InUse};
use crate::client::peers::HttpPeers;
use crate::config::AgentSettings;
use crate::node::check::{LastInspection, Reply, Report, RouterLog};
use crate::process::upgrade::Upgrader;

/// The maximum timeout of a request to another agent. Some callers set a shorter one.
pub(super) const PEER_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct Host {
    pub(super) peers: Arc<HttpPeers>,
    pub(super) settings: Arc<AgentSettings>,
    /// Present unless the agent is embedded in another program.
    pub(super) upgrader: Option<Upgrader>,
    pub(super) operator: Arc<Operator>,
    pub(super) in_use: Arc<InUse>,
    pub(super) routers: RouterLog,
    pub(super) diagnostics: Throttle<Bytes>,
    pub(super) monitoring_diagnostics: Throttle<Bytes>,
    pub(super) last_inspection: LastInspection,
    /// The result of the cluster check that the metrics report.
    pub(super) monitoring_check: Background<Report>,
    pub(super) certificates: Throttle<Vec<Certificate>>,
    pub(super) check: Throttle<Bytes>,
    pub(super) fresh_check: Throttle<Bytes>,
    pub(super) state: Throttle<Bytes>,
    pub(super) events: Throttle<Bytes>,
    pub(super) successors: Throttle<usize>,
}

impl Host {
    pub(crate) fn new(
        peers: Arc<HttpPeers>,
        settings: Arc<AgentSettings>,
        upgrader: Option<Upgrader>,
        operator: Arc<Operator>,
        in_use: Arc<InUse>,
    ) -> Self {
        let seconds = Duration::from_secs;
        Self {
            peers,
            settings,
            upgrader,
            operator,
            in_use,
            routers: RouterLog::default(),
            diagnostics: Throttle::new(seconds(1)),
            monitoring_diagnostics: Throttle::new(seconds(30)),
            last_inspection: LastInspection::default(),
            monitoring_check: Background::new(seconds(60)),
            certificates: Throttle::new(seconds(10)),
            check: Throttle::new(seconds(5)),
            fresh_check: Throttle::new(Duration::from_millis(250)),
            state: Throttle::new(Duration::from_millis(900)),
            events: Throttle::new(seconds(5)),
            successors: Throttle::new(seconds(5)),
        }
    }

    /// Fetches `url` from another agent.
    pub(super) async fn get(&self, url: String) -> Reply {
        self.peers.request(Method::GET, &url, PEER_REQUEST_TIMEOUT).await
    }
}
