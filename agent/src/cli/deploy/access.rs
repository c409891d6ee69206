//! Reads and changes the running cluster with the administrator's credentials.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use dcs_core::codec::merge_patch;
use dcs_core::model::Member;
use dcs_core::registry::Registry;
use futures::future::join_all;
use serde_json::{Map, Value, json};

use super::description::Description;
use super::live::{Live, Node, Peer};
use crate::cli::init::CTL_CONFIG;
use crate::config::review::Mistake;
use crate::config::{Environment, LocalConfig};
use crate::control::session::Session;
use crate::control::{Client, Report};
use crate::format::status_json::Status;

/// The timeout for one read of the store.
const READ_TIMEOUT: Duration = Duration::from_secs(8);
/// The states in which a server counts as making progress, however long they last.
const WORKING_STATES: [&str; 5] =
    ["initializing new cluster", "running custom bootstrap script", "creating replica", "starting", "starting after custom bootstrap"];

pub(super) struct Access {
    pub(super) config: LocalConfig,
    /// The cluster client, which is opened on first use.
    client: Option<Client>,
    #[cfg(feature = "raft")]
    raft: Option<crate::ctl::raft_nodes::RaftNodes>,
}

impl Access {
    /// Uses the description's passwords or, if `is_former` is set, those from before a pending rotation.
    pub(super) fn new(description: &Description, registry: &Registry, is_former: bool) -> Result<Self> {
        let file = description.directory.path_of(CTL_CONFIG);
        let mut config = LocalConfig::load(Some(file.as_ref()), Environment::empty())?.with_registry(registry.clone());
        let has_raft = description.cluster.store.is_none();
        if is_former {
            config = config.with_setting(&["ctl", "authentication", "password"], description.password("rest.password", true)?);
        }
        if is_former && has_raft {
            config = config.with_setting(&["raft", "password"], description.password("raft.password", true)?);
        }
        Ok(Self {
            #[cfg(feature = "raft")]
            raft: crate::ctl::raft_nodes::configured(&config)
                .ok()
                .filter(|_| has_raft)
                .as_ref()
                .map(crate::ctl::raft_nodes::RaftNodes::new),
            config,
            client: None,
        })
    }

    async fn client(&mut self) -> Result<Client> {
        let client = match self.client.take() {
            Some(client) => client,
            None => Client::from_config(self.config.clone()).await?,
        };
        Ok(self.client.insert(client).clone())
    }

    /// Reads the state of the cluster. Queries each member directly, because the key of a dead member stays in the store for `ttl`.
    pub(super) async fn observe(&mut self) -> Result<Live, String> {
        let client = self.client().await.map_err(|error| error.to_string())?.with_timeout(READ_TIMEOUT);
        let session = client.session();
        let view = session.cluster.view().await.map_err(|error| error.to_string())?;
        let (nodes, peers) = tokio::join!(join_all(view.members.iter().map(|member| node(session, member))), self.peers());
        Ok(Live {
            leader: view.leader_name().map(ToString::to_string),
            nodes: nodes.into_iter().flatten().collect(),
            peers: peers?,
            config: view.config.and_then(|config| config.data).unwrap_or_default().into(),
        })
    }

    #[cfg(feature = "raft")]
    async fn peers(&self) -> Result<BTreeMap<String, Peer>, String> {
        use crate::ctl::raft_nodes::{members, votes};

        let Some(raft) = &self.raft else { return Ok(BTreeMap::new()) };
        let view = raft.look(dcs_core::Deadline::after(READ_TIMEOUT)).await;
        let leader = view.leader().ok_or("Raft has no leader")?;
        let peer = |address: &str| {
            let is_connected = leader.address == address || leader.peers.iter().any(|peer| peer.address == address && peer.connected);
            let has_status = view.statuses().any(|status| status.address == address && status.cluster == leader.cluster);
            Peer {
                is_voter: leader.address == address || leader.peers.iter().any(|peer| peer.address == address && peer.voter),
                responds: votes(leader, address) && is_connected && has_status,
            }
        };
        Ok(members(leader).into_iter().map(|address| (address.to_owned(), peer(address))).collect())
    }

    #[cfg(not(feature = "raft"))]
    async fn peers(&self) -> Result<BTreeMap<String, Peer>, String> {
        Ok(BTreeMap::new())
    }

    pub(super) async fn reload(&mut self, node: &str) -> Result<()> {
        Ok(self.client().await?.reload(node).await.map(drop)?)
    }

    /// Has the nodes' servers validate `parameters` on top of the dynamic `config`. Returns the problems that `config` alone does not have.
    pub(super) async fn review(&mut self, config: &Value, parameters: Map<String, Value>) -> Result<Vec<Mistake>> {
        let client = self.client().await?;
        let before = config.as_object().cloned().unwrap_or_default();
        let mut after = before.clone();
        merge_patch(&mut after, &Map::from_iter([("postgresql".to_owned(), json!({"parameters": parameters}))]));
        let mut mistakes = client.session().review(&after, true).await?.mistakes;
        if !mistakes.is_empty() {
            let known = client.session().review(&before, true).await?.mistakes;
            mistakes.retain(|mistake| !known.contains(mistake));
        }
        Ok(mistakes)
    }

    pub(super) async fn check(&mut self) -> Result<Report> {
        Ok(self.client().await?.check().await)
    }

    /// Runs a `quoratectl` command, which prints its own progress. Returns its exit status.
    pub(super) async fn run_unchecked(&self, arguments: &[String]) -> Result<u8> {
        crate::ctl::run_line(&self.config, arguments).await.map_err(|failure| anyhow!("{failure}"))
    }

    pub(super) async fn run(&self, arguments: &[String]) -> Result<()> {
        ensure!(self.run_unchecked(arguments).await? == 0, "`quoratectl {}` failed", arguments.join(" "));
        Ok(())
    }
}

async fn node(session: Session<'_>, member: &Member) -> Option<(String, Node)> {
    let response = session.status(member).await.ok()?;
    let (status, tags) = (Status(&response), &member.record.tags);
    let node = Node {
        address: member.record.api_url.as_ref()?.split('/').nth(2)?.to_owned(),
        state: status.state().to_owned(),
        is_streaming: status.is_streaming(),
        is_working: status.has_task() || WORKING_STATES.contains(&status.state()),
        position: status.replayed(),
        is_nofailover: tags.nofailover(),
        is_nostream: tags.nostream(),
        pending: status.pending().map(|(name, ..)| name.to_owned()).collect(),
    };
    Some((member.name.to_string(), node))
}
