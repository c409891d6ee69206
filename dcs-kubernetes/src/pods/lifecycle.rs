//! Reads which pods of a StatefulSet are updated, ready, or about to be removed.

use std::time::Duration;

use dcs_core::{Deadline, Error};
use serde_json::Value;

use crate::cache::Kind;
use crate::client::ApiRequest;
use crate::store::{Kubernetes, try_again};

/// The state of a member's pod.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PodState {
    pub name: String,
    pub is_ready: bool,
    /// The grace period of the pod's deletion. `None` if the pod is not being deleted.
    pub deletion: Option<Duration>,
    /// Whether the StatefulSet has been scaled below this pod. A scale-down deletes its pods one after another.
    pub is_surplus: bool,
}

impl Kubernetes {
    /// Returns the state of the cluster's pods, which belong to `stateful_set`.
    ///
    /// # Errors
    ///
    /// The StatefulSet or the pods could not be read by the deadline.
    #[doc(hidden)]
    pub async fn pod_states(&self, stateful_set: &str, deadline: Deadline) -> Result<Vec<PodState>, Error> {
        let stateful_set = self.get_json(self.shared.paths.stateful_set(stateful_set), "read the StatefulSet", deadline).await?;
        let pods = self.get_json(self.shared.paths.list(Kind::Pods), "list the pods", deadline).await?;
        let replicas = stateful_set["spec"]["replicas"].as_u64();
        Ok(pods["items"].as_array().into_iter().flatten().map(|pod| state_of(pod, replicas)).collect())
    }

    /// Returns the number of the StatefulSet's revision `name`. Each update has a higher one.
    ///
    /// # Errors
    ///
    /// The revision could not be read by the deadline.
    #[doc(hidden)]
    pub async fn revision_number(&self, name: &str, deadline: Deadline) -> Result<u64, Error> {
        let revision = self.get_json(self.shared.paths.controller_revision(name), "read the pod's revision", deadline).await?;
        Ok(revision["revision"].as_u64().unwrap_or(1))
    }

    async fn get_json(&self, path: String, operation: &'static str, deadline: Deadline) -> Result<Value, Error> {
        let request = ApiRequest::get(path);
        let mut tries = self.tries(operation, deadline);
        loop {
            match self.shared.client.call(&request, deadline).await {
                Ok(json) => return Ok(json),
                Err(failure) => try_again(&mut tries, failure, operation).await?,
            }
        }
    }
}

fn state_of(pod: &Value, replicas: Option<u64>) -> PodState {
    let metadata = &pod["metadata"];
    let name = metadata["name"].as_str().unwrap_or_default();
    let ordinal = name.rsplit('-').next().and_then(|ordinal| ordinal.parse::<u64>().ok());
    let mut conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
    let grace_period = Duration::from_secs(metadata["deletionGracePeriodSeconds"].as_u64().unwrap_or(0));
    PodState {
        name: name.to_owned(),
        is_ready: conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True"),
        deletion: metadata["deletionTimestamp"].is_string().then_some(grace_period),
        is_surplus: ordinal.zip(replicas).is_some_and(|(ordinal, replicas)| ordinal >= replicas),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pod_state_reflects_deletion_readiness_and_scale() {
        let staying = json!({"metadata": {"name": "my-db-1"}, "status": {"conditions": [{"type": "Ready", "status": "True"}]}});
        let expected = PodState { name: "my-db-1".to_owned(), is_ready: true, deletion: None, is_surplus: false };
        assert_eq!(state_of(&staying, Some(2)), expected);
        assert_eq!(state_of(&staying, Some(1)), PodState { is_surplus: true, ..expected.clone() });

        let deleted = json!({
            "metadata": {"name": "my-db-1", "deletionTimestamp": "2030-01-01T00:00:00Z", "deletionGracePeriodSeconds": 150},
            "status": {"conditions": [{"type": "Initialized", "status": "True"}, {"type": "Ready", "status": "False"}]},
        });
        assert_eq!(state_of(&deleted, Some(2)), PodState { is_ready: false, deletion: Some(Duration::from_secs(150)), ..expected });
    }
}
