//! The dependencies of a command: settings, console, clock, stores and agents.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use dcs_core::model::{ClusterView, Member};
use dcs_core::{Dcs, Error};
use http::Method;
use serde_json::Value;

use super::agents::{self, Agents, Answer, Unreachable};
use super::databases::Databases;
use super::editor::Programs;
use super::groups::{self, Groups, Part};
use super::render::member_table::{self, Shown};
use super::render::output::Format;
use super::settings::Settings;
use super::syntax::usage;
use super::target::Target;
use super::time::LocalTime;
use crate::console::failure::Failure;
use crate::console::prompt::Console;
use crate::control;
pub use crate::control::session::Cluster;
use crate::control::session::Session;

/// Opens clusters in the configured store.
#[async_trait]
pub trait Stores: Send + Sync {
    /// Returns a client for one cluster, or one of its Citus groups. The client never holds a lock, a lease or a session.
    ///
    /// # Errors
    ///
    /// The configuration names no store, or one that cannot be used.
    async fn open(&self, scope: &str, group: Option<u32>) -> Result<Arc<dyn Dcs>, Failure>;
}

/// The dependencies of a command. Tests substitute their own.
pub struct Context {
    /// The invoked program name.
    pub program: String,
    /// The command's name, for messages about its usage.
    pub command: &'static str,
    /// The settings from the configuration.
    pub settings: Settings,
    /// Output and prompts.
    pub console: Console,
    /// The user's clock.
    pub time: LocalTime,
    /// The access to the store.
    pub stores: Box<dyn Stores>,
    /// The configuration of the embedded Raft store, or the reason why it is unavailable.
    #[cfg(feature = "raft")]
    pub raft: Result<dcs_raft::Config, String>,
    /// The client for the agents' REST APIs.
    pub agents: Box<dyn Agents>,
    /// The client for the PostgreSQL servers.
    pub databases: Box<dyn Databases>,
    /// Editors and pagers.
    pub programs: Programs,
}

impl Context {
    /// Returns the cluster name from `target`, or else the configured scope.
    ///
    /// # Errors
    ///
    /// Neither is set.
    pub fn cluster_name(&self, target: &Target) -> Result<String, Failure> {
        let name = target.cluster.as_ref().or(self.settings.scope.as_ref());
        name.cloned().ok_or_else(|| usage::missing_cluster(&self.program, self.command))
    }

    /// Opens the target cluster.
    ///
    /// # Errors
    ///
    /// No cluster is named, or its store cannot be used.
    pub async fn open(&self, target: &Target) -> Result<Cluster, Failure> {
        let name = self.cluster_name(target)?;
        self.open_group(&name, self.group(target)).await
    }

    /// Opens a cluster with a single leader. With Citus, the default group is the coordinator's.
    ///
    /// # Errors
    ///
    /// As for [`Context::open`].
    pub async fn open_one(&self, target: &Target) -> Result<Cluster, Failure> {
        let name = self.cluster_name(target)?;
        self.open_group(&name, self.group(target).or(self.settings.citus.then_some(groups::FIRST))).await
    }

    fn group(&self, target: &Target) -> Option<u32> {
        target.group.or(self.settings.citus_group.filter(|_| target.group_from_configuration))
    }

    /// Opens the cluster `name`, or the given group of it.
    ///
    /// # Errors
    ///
    /// As for [`Context::open`].
    pub async fn open_group(&self, name: &str, group: Option<u32>) -> Result<Cluster, Failure> {
        Ok(Cluster::new(name, group, self.stores.open(name, group).await?, self.settings.clone()))
    }

    /// Reads the cluster from the store. With Citus, reads all groups unless one was named.
    ///
    /// # Errors
    ///
    /// The store cannot be read.
    pub async fn load_groups(&self, cluster: &Cluster) -> Result<Groups, Failure> {
        if cluster.group.is_some() || !self.settings.citus {
            return Ok(Groups::one(cluster.group, cluster.load().await?));
        }
        let mut numbers = cluster.dcs.groups(cluster.deadline()).await.map_err(|error| cluster.unusable(&error))?;
        numbers.insert(groups::FIRST);
        let mut all = Groups { part: Part::AllGroups, views: BTreeMap::new() };
        for number in numbers {
            let view = self.open_group(&cluster.name, Some(number)).await?.load().await?;
            all.views.insert(number, view);
        }
        Ok(all)
    }

    /// Prints the member table.
    ///
    /// # Errors
    ///
    /// The output cannot be written.
    pub fn show_members(&mut self, cluster: &Cluster, groups: &Groups) -> Result<(), Failure> {
        let shown = Shown { name: &cluster.name, extended: false, format: Format::Pretty };
        self.console.write(&member_table::render(groups, shown))
    }

    /// Sends a request to the member's agent.
    ///
    /// # Errors
    ///
    /// The member publishes no API address, or its agent does not respond.
    pub async fn call(&self, member: &Member, method: Method, endpoint: Option<&str>, body: Option<&Value>) -> Result<Answer, Unreachable> {
        self.agents.call(method, &agents::url(member, endpoint)?, body).await
    }

    /// Returns a session for operations on `cluster`, without an overall timeout.
    pub(crate) fn on<'a>(&'a self, cluster: &'a Cluster) -> Session<'a> {
        Session { cluster, agents: &*self.agents, limit: None }
    }
}

impl From<control::Error> for Failure {
    fn from(error: control::Error) -> Self {
        Self::error(error.to_string())
    }
}

impl Cluster {
    /// Reads the cluster from the store.
    ///
    /// # Errors
    ///
    /// The store cannot be read.
    pub async fn load(&self) -> Result<ClusterView, Failure> {
        Ok(self.view().await?)
    }

    /// Wraps `view` as the [`Groups`] that the member table needs.
    pub fn seen(&self, view: &ClusterView) -> Groups {
        Groups::one(self.group, view.clone())
    }

    /// Converts a store error to a failure.
    pub fn unusable(&self, error: &Error) -> Failure {
        self.store_error(error).into()
    }
}
