//! Converts a cluster to a standby cluster and back.

use std::time::Duration;

use dcs_core::model::{ClusterView, Member, MemberName, MemberRecord, Role};
use http::Method;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::client::Client;
use super::error::{Error, ErrorKind};
use super::requests::leader;

/// The interval for polling the store.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A change of the cluster's role.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RoleChange {
    /// Become a standby cluster with this `standby_cluster` section.
    Demote(Value),
    /// Become a standalone cluster.
    Promote,
}

impl RoleChange {
    /// Returns the word stem for messages: `demot` or `promot`.
    pub(crate) fn stem(&self) -> &'static str {
        if matches!(self, Self::Demote(_)) { "demot" } else { "promot" }
    }

    /// Returns the leader's role after the change.
    fn role(&self) -> Role {
        if matches!(self, Self::Demote(_)) { Role::StandbyLeader } else { Role::Primary }
    }

    /// Returns the leader that makes the change. Fails if there is none, or if it already has the new role.
    pub(crate) fn leader_in(&self, view: &ClusterView) -> Result<Member, Error> {
        let no_leader = || Error::new(ErrorKind::NoLeader, format!("Cluster has no leader, {}ion is not possible", self.stem()));
        let leader = leader(view).ok_or_else(no_leader)?;
        if leader.record.role.as_deref() == Some(self.role().as_str()) {
            return Err(Error::new(ErrorKind::AlreadySet, "Cluster is already in the required state"));
        }
        Ok(leader)
    }

    fn is_done(&self, view: &ClusterView, former_leader: &MemberName) -> bool {
        let has_new_role = |leader: &MemberRecord| leader.role.as_deref() == Some(self.role().as_str()) && leader.is_running();
        let has_former_leader_returned = view.member(former_leader).is_some_and(|member| member.record.is_running());
        view.leader_member().is_some_and(|leader| has_new_role(&leader.record)) && (*self == Self::Promote || has_former_leader_returned)
    }
}

impl Client {
    /// Changes the configuration through `leader`, and waits without a timeout until the leader has the new role. `progress` receives
    /// each view until then, and stops the wait by returning an error.
    pub(crate) async fn change_role<E: From<Error>>(
        &self,
        change: &RoleChange,
        leader: &Member,
        mut progress: impl FnMut(&ClusterView) -> Result<(), E>,
    ) -> Result<(), E> {
        let section = match change {
            RoleChange::Demote(section) => section,
            RoleChange::Promote => &Value::Null,
        };
        let failed =
            |reason: String| Error::new(ErrorKind::Failed, format!("Failed to {}e {} cluster: {reason}", change.stem(), self.name));
        let response = self.call(leader, Method::PATCH, Some("config"), Some(&json!({ "standby_cluster": section }))).await;
        let response = response.map_err(|error| failed(error.message))?;
        if response.status != 200 {
            return Err(failed(format!("/config PATCH status code={}, ({})", response.status, response.text)).into());
        }
        loop {
            let view = self.view().await?;
            if change.is_done(&view, &leader.name) {
                return Ok(());
            }
            progress(&view)?;
            sleep(POLL_INTERVAL).await;
        }
    }
}
