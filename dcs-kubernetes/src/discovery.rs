//! Finds the clusters and the Citus groups in a namespace.

use std::collections::BTreeSet;
use std::sync::PoisonError;

use dcs_core::keys::parse_group;
use dcs_core::{Deadline, Error};

use crate::cache::Kind;
use crate::client::ApiRequest;
use crate::error::Failure;
use crate::object::{List, Object, annotation};
use crate::paths::GROUP_LABEL;
use crate::store::{Kubernetes, try_again};

impl Kubernetes {
    /// Collects the Citus groups from the labels of all objects and pods, without retrying.
    pub(crate) async fn groups_once(&self, deadline: Deadline) -> Result<BTreeSet<u32>, Failure> {
        let mut groups = BTreeSet::new();
        for kind in [Kind::Objects, Kind::Pods] {
            let list: List = self.shared.client.call(&ApiRequest::get(self.shared.paths.list(kind)), deadline).await?;
            groups.extend(list.items.iter().flatten().filter_map(|object| parse_group(object.label(GROUP_LABEL)?)));
        }
        Ok(groups)
    }

    /// The scopes of all PostgreSQL clusters whose objects have the configured labels.
    pub(crate) async fn list_scopes(&self, deadline: Deadline) -> Result<BTreeSet<String>, Error> {
        const OPERATION: &str = "list the clusters";
        let config = self.shared.config.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let request = ApiRequest::get(self.shared.paths.list_all_scopes(&config));
        let mut tries = self.tries(OPERATION, deadline);
        let list: List = loop {
            match self.shared.client.call(&request, deadline).await {
                Ok(list) => break list,
                Err(failure) => try_again(&mut tries, failure, OPERATION).await?,
            }
        };
        // An election has neither annotation.
        let is_cluster = |object: &&Object| object.annotation(annotation::INITIALIZE).or(object.annotation(annotation::CONFIG)).is_some();
        Ok(list
            .items
            .iter()
            .flatten()
            .filter(is_cluster)
            .filter_map(|object| object.label(&config.scope_label))
            .map(str::to_owned)
            .collect())
    }
}
