//! The dependencies of a command: settings, console, clock, stores and agents.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use dcs_core::Dcs;
use dcs_core::model::ClusterView;

use super::databases::Databases;
use super::editor::Programs;
use super::groups::{self, Groups, Part};
use super::options::Target;
use super::render::member_table::{self, Shown};
use super::render::output::Format;
use super::time::LocalTime;
use crate::certificates::Files;
use crate::console::failure::Failure;
use crate::console::prompt::Console;
use crate::control::agents::Agents;
use crate::control::settings::Settings;
use crate::control::{self, Client};

/// Opens clusters in the configured store.
#[async_trait]
pub(super) trait Stores: Send + Sync {
    /// Returns a client for one cluster, or one of its Citus groups. The client never holds a lock, a lease or a session.
    ///
    /// # Errors
    ///
    /// The configuration names no store, or one that cannot be used.
    async fn open(&self, scope: &str, group: Option<u32>) -> Result<Arc<dyn Dcs>, Failure>;
}

/// The dependencies of a command. Tests substitute their own.
pub(super) struct Context {
    /// The invoked program name.
    pub program: String,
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
    pub agents: Arc<dyn Agents>,
    /// The files of the client certificates that `quoratectl` presents.
    pub certificates: Files,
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
    pub(super) fn cluster_name(&self, target: &Target) -> Result<String, Failure> {
        let name = target.cluster.as_ref().or(self.settings.scope.as_ref());
        name.cloned().ok_or_else(|| Failure::Misuse("Missing argument 'CLUSTER_NAME'.".to_owned()))
    }

    /// Opens the target cluster.
    ///
    /// # Errors
    ///
    /// No cluster is named, or its store cannot be used.
    pub(super) async fn open(&self, target: &Target) -> Result<Client, Failure> {
        let name = self.cluster_name(target)?;
        self.open_group(&name, self.group(target)).await
    }

    /// Opens a cluster with a single leader. With Citus, the default group is the coordinator's.
    ///
    /// # Errors
    ///
    /// As for [`Context::open`].
    pub(super) async fn open_one(&self, target: &Target) -> Result<Client, Failure> {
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
    pub(super) async fn open_group(&self, name: &str, group: Option<u32>) -> Result<Client, Failure> {
        Ok(Client::new(name, group, self.stores.open(name, group).await?, self.settings.clone(), Arc::clone(&self.agents)))
    }

    /// Reads the cluster from the store. With Citus, reads all groups unless one was named.
    ///
    /// # Errors
    ///
    /// The store cannot be read.
    pub(super) async fn load_groups(&self, cluster: &Client) -> Result<Groups, Failure> {
        if cluster.group.is_some() || !self.settings.citus {
            return Ok(Groups::one(cluster.group, cluster.view().await?));
        }
        let mut numbers = cluster.groups().await?;
        numbers.insert(groups::FIRST);
        let mut all = Groups { part: Part::AllGroups, views: BTreeMap::new() };
        for number in numbers {
            let view = self.open_group(&cluster.name, Some(number)).await?.view().await?;
            all.views.insert(number, view);
        }
        Ok(all)
    }

    /// Prints the member table.
    ///
    /// # Errors
    ///
    /// The output cannot be written.
    pub(super) fn show_members(&mut self, cluster: &Client, groups: &Groups) -> Result<(), Failure> {
        let shown = Shown { name: &cluster.name, extended: false, format: Format::Pretty, site: None };
        self.console.write(&member_table::render(groups, shown))
    }

    /// Prints the member table of one cluster or group.
    pub(super) fn show_view(&mut self, cluster: &Client, view: &ClusterView) -> Result<(), Failure> {
        self.show_members(cluster, &Groups::one(cluster.group, view.clone()))
    }

    /// Reads the cluster that [`Context::open_one`] opens.
    pub(super) async fn view(&self, target: &Target) -> Result<ClusterView, Failure> {
        Ok(self.open_one(target).await?.view().await?)
    }
}

impl From<control::Error> for Failure {
    fn from(error: control::Error) -> Self {
        Self::error(error.to_string())
    }
}
