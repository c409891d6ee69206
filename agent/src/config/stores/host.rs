//! A store that the host program has opened. It replaces the configured store, and the host program reloads and closes it.

use std::sync::Arc;

use async_trait::async_trait;
use dcs_core::Dcs;
use dcs_core::registry::{Backend, Factory, OpenError, Participant, Store, StoreConfig};

use crate::config::{KeyError, StoreSettings};

#[derive(Clone, Debug)]
pub(crate) enum HostStore {
    Dcs(Arc<dyn Dcs>),
    Store(Store),
}

impl HostStore {
    pub(crate) const SECTION: &str = "host_store";

    /// Rejects the store if it is closed, or if the node would write the keys of another member or cluster through it.
    pub(crate) fn check_matches_node(&self, node: &StoreSettings) -> Result<(), KeyError> {
        let StoreSettings { scope, name, namespace, .. } = node;
        let same = |one: &str, other: &str| one.trim_matches('/') == other.trim_matches('/');
        let problem = match self {
            Self::Dcs(dcs) => match dcs.member_name().filter(|other| **other != name.as_str()) {
                Some(other) => format!("the `Dcs` was created for the member `{other}`, but this node is `{name}`; use `.store()`"),
                None if dcs.has_scope(scope) => return Ok(()),
                None => format!("the `Dcs` was not created for the cluster `{scope}`; use `.store()`"),
            },
            Self::Store(store) if store.is_closed() => "the store is closed; open it again".to_owned(),
            Self::Store(store) => match (namespace, store.namespace().unwrap_or("service")) {
                (Some(configured), opened) if !same(configured, opened) => {
                    format!("the store has the namespace `{opened}`, but the configuration has `{configured}`; open it with that one")
                }
                _ => return Ok(()),
            },
        };
        Err(node.error("", problem))
    }
}

#[async_trait]
impl Factory for HostStore {
    fn section(&self) -> &'static str {
        Self::SECTION
    }

    fn check(&self, _: &StoreConfig) -> Result<(), OpenError> {
        Ok(())
    }

    async fn open(&self, _: &StoreConfig) -> Result<Box<dyn Backend>, OpenError> {
        Ok(Box::new(self.clone()))
    }
}

impl Backend for HostStore {
    fn dcs(&self, participant: &Participant) -> Arc<dyn Dcs> {
        match self {
            Self::Dcs(dcs) => {
                dcs.set_timing(participant.timing);
                Arc::clone(dcs)
            }
            Self::Store(store) => store.dcs(participant),
        }
    }
}
