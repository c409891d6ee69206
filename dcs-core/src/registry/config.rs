//! The configuration and the participants of a store.

use std::fmt;
use std::sync::Arc;

use serde_json::{Map, Value};

use crate::model::MemberName;
use crate::options::{OptionError, hide_in_urls};
use crate::{BootClock, Clock, Timing};

/// A store's configuration section, plus the settings common to all stores.
#[derive(Clone)]
#[non_exhaustive]
pub struct StoreConfig {
    /// The name of the section, such as `etcd3`.
    pub section: String,
    /// The options in the section.
    pub options: Map<String, Value>,
    /// The prefix of all clusters; `service` by default.
    pub namespace: Option<String>,
    /// The purpose that the store is opened for.
    pub purpose: Purpose,
    /// The timing that a client starts with. Each [`Participant`] supplies its own.
    pub timing: Timing,
    /// The clock that leases are counted on.
    pub clock: Arc<dyn Clock>,
}

impl StoreConfig {
    /// The section `section` for members, in the default namespace, on [`BootClock`].
    pub fn new(section: impl Into<String>, options: Map<String, Value>) -> Self {
        let (purpose, timing) = (Purpose::Member, Timing::default());
        Self { section: section.into(), options, namespace: None, purpose, timing, clock: Arc::new(BootClock) }
    }
}

impl fmt::Debug for StoreConfig {
    /// Option names only: the values contain credentials.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoreConfig")
            .field("section", &self.section)
            .field("options", &self.options.keys().collect::<Vec<_>>())
            .field("namespace", &self.namespace)
            .finish_non_exhaustive()
    }
}

/// The purpose that a store is opened for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Purpose {
    /// Agents and candidates, which hold locks.
    Member,
    /// A short-lived tool. Every read is linearizable, and no embedded node is started.
    Tool,
}

/// One user of one cluster or election.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Participant {
    /// The name of the cluster or election.
    pub scope: String,
    /// The name of the member. It is empty for a tool, whose reads are linearizable on a store of any [`Purpose`].
    pub name: MemberName,
    /// The participant's timing.
    pub timing: Timing,
    /// The Citus group within the cluster, if a tool selects one.
    pub group: Option<u32>,
}

impl Participant {
    /// The member `name` of `scope`.
    pub fn new(scope: impl Into<String>, name: impl Into<MemberName>, timing: Timing) -> Self {
        Self { scope: scope.into(), name: name.into(), timing, group: None }
    }

    /// Whether this is a tool, which holds no lock and must see the latest writes.
    pub fn is_tool(&self) -> bool {
        self.name.as_str().is_empty()
    }
}

/// A store cannot be opened or reloaded as configured. Credentials in URLs are removed from the message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
#[non_exhaustive]
pub struct OpenError {
    /// The invalid option, so that the agent can report its file and line.
    pub option: Option<&'static str>,
    /// The problem and how to fix it.
    pub message: String,
}

impl OpenError {
    /// An error about the section as a whole.
    pub fn new(message: impl Into<String>) -> Self {
        Self { option: None, message: hide_in_urls(&message.into()) }
    }

    /// `error` with all its causes.
    pub fn caused_by(error: impl std::error::Error) -> Self {
        Self::new(crate::chain(&error))
    }
}

impl From<OptionError> for OpenError {
    fn from(error: OptionError) -> Self {
        Self { option: Some(error.key).filter(|key| !key.is_empty()), message: hide_in_urls(&error.to_string()) }
    }
}
