//! Runs a check from outside the agents.

use std::time::Duration;

use dcs_core::model::ClusterView;
use futures::future::join_all;
use ha_engine::decide::forecast::targets;
use http::Method;

use super::agents::Agents;
use super::client::Client;
use super::journal;
use crate::certificates::Certificate;
use crate::node::check::{self, Reply, Report, Severity, Survey};

/// The timeout for reading the store.
const STORE_TIMEOUT: Duration = Duration::from_secs(5);

impl Client {
    /// Checks whether the cluster would survive the loss of its primary. An unreachable store or member is reported as a finding.
    pub async fn check(&self) -> Report {
        self.check_with(&[]).await
    }

    /// Checks the cluster, and the expiry of the client's `own_certificates`.
    pub(crate) async fn check_with(&self, own_certificates: &[Certificate]) -> Report {
        let cluster = std::future::ready(Ok(self.clone()));
        report(&self.agents, &self.name, cluster, self.settings.citus, own_certificates, jiff::Timestamp::now).await
    }
}

/// Checks the cluster `scope`. The members' probes begin while `cluster` is still being opened.
pub(crate) async fn report(
    agents: &dyn Agents,
    scope: &str,
    cluster: impl Future<Output = Result<Client, String>>,
    is_citus: bool,
    own_certificates: &[Certificate],
    now: impl FnOnce() -> jiff::Timestamp,
) -> Report {
    let view = async {
        let cluster = cluster.await?;
        let view = cluster.view_by(cluster.deadline().at_most(STORE_TIMEOUT)).await.map_err(|error| error.message)?;
        join_all(targets(&view).iter().map(|member| agents.locate(&member.api_url))).await;
        Ok(view)
    };
    let known = async {
        let members = journal::members_of_own_agent(agents, scope).await.map(|(_, members)| members).unwrap_or_default();
        targets(&ClusterView { members, ..ClusterView::default() })
    };
    let survey = Survey::take(scope, view, known, |url| get(agents, url)).await;
    let citus = is_citus.then(|| {
        Severity::Info.finding("migration.blocked", "Quorate's agent does not support Citus", "keep Patroni on the nodes of this cluster")
    });
    let now = now();
    let expiring = own_certificates.iter().filter_map(|certificate| check::expiry(certificate, scope, now.as_second()));
    check::assess(&survey, citus.into_iter().chain(expiring).collect(), now)
}

/// Fetches `url` from an agent, without a timeout.
pub(crate) async fn get(agents: &dyn Agents, url: String) -> Reply {
    let response = agents.call(Method::GET, &url, None).await.map_err(|error| error.to_string())?;
    Ok((response.status, response.text))
}
