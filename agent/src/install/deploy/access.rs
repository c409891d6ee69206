//! Reads and changes the running cluster with the administrator's credentials.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, bail};
use dcs_core::codec::merge_patch;
use dcs_core::model::Member;
use dcs_core::registry::Registry;
use futures::future::join_all;
use serde_json::{Map, Value, json};

use super::description::Description;
use super::live::{Live, Node, Peer};
use crate::certificates::Files;
use crate::config::review::Mistake;
use crate::config::{Environment, LocalConfig};
use crate::control::{Client, Report};
use crate::install::init::CTL_CONFIG;

/// The timeout for one read of the store.
const READ_TIMEOUT: Duration = Duration::from_secs(8);
const RELOAD_TIMEOUT: Duration = Duration::from_secs(600);
/// The states in which a server counts as making progress, however long they last.
const WORKING_STATES: [&str; 5] =
    ["initializing new cluster", "running custom bootstrap script", "creating replica", "starting", "starting after custom bootstrap"];

pub(super) struct Access {
    pub(super) config: LocalConfig,
    /// The cluster client, which is opened on first use.
    client: Option<Client>,
    #[cfg(feature = "raft")]
    raft: Option<crate::control::raft::RaftNodes>,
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
            raft: crate::control::raft::configured(&config).ok().filter(|_| has_raft).as_ref().map(crate::control::raft::RaftNodes::new),
            config,
            client: None,
        })
    }

    /// Returns a client whose waits last as long as the cluster makes progress.
    pub(super) async fn client(&mut self) -> Result<Client> {
        let client = match self.client.take() {
            Some(client) => client,
            None => Client::from_config(self.config.clone()).await?.without_timeout(),
        };
        Ok(self.client.insert(client).clone())
    }

    /// Reads the state of the cluster. Queries each member directly, because the key of a dead member stays in the store for `ttl`.
    pub(super) async fn observe(&mut self) -> Result<Live, String> {
        let client = self.client().await.map_err(|error| error.to_string())?.with_timeout(READ_TIMEOUT);
        let view = client.view().await.map_err(|error| error.to_string())?;
        let (nodes, peers) = tokio::join!(join_all(view.members.iter().map(|member| node(&client, member))), self.peers());
        Ok(Live {
            leader: view.leader_name().map(ToString::to_string),
            nodes: nodes.into_iter().flatten().collect(),
            peers: peers?,
            config: view.config.and_then(|config| config.data).unwrap_or_default().into(),
        })
    }

    /// Fails if a running agent is too old for this version. A cluster that cannot be read is left to the plan.
    pub(super) async fn refuse_unsupported_agents(&mut self) -> Result<()> {
        match self.client().await?.with_timeout(READ_TIMEOUT).refuse_unsupported_agents().await {
            Err(error) if error.kind == crate::control::ErrorKind::Unsupported => Err(error.into()),
            _ => Ok(()),
        }
    }

    #[cfg(feature = "raft")]
    async fn peers(&self) -> Result<BTreeMap<String, Peer>, String> {
        use crate::control::raft::{members, votes};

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
        Ok(self.client().await?.with_timeout(RELOAD_TIMEOUT).reload(node).await.map(drop)?)
    }

    /// Has the nodes' servers validate `parameters` on top of the dynamic `config`. Returns the problems that `config` alone does not have.
    pub(super) async fn review(&mut self, config: &Value, parameters: Map<String, Value>) -> Result<Vec<Mistake>> {
        let client = self.client().await?;
        let before = config.as_object().cloned().unwrap_or_default();
        let mut after = before.clone();
        merge_patch(&mut after, &Map::from_iter([("postgresql".to_owned(), json!({"parameters": parameters}))]));
        let mut mistakes = client.review(&after, true).await?.mistakes;
        if !mistakes.is_empty() {
            let known = client.review(&before, true).await?.mistakes;
            mistakes.retain(|mistake| !known.contains(mistake));
        }
        Ok(mistakes)
    }

    pub(super) async fn check(&mut self) -> Result<Report> {
        Ok(self.client().await?.check().await)
    }

    /// Checks the cluster and the administrator's certificate.
    pub(super) async fn full_check(&mut self) -> Result<Report> {
        let certificates = Files::of_client(&self.config).read().await;
        Ok(self.client().await?.check_with(&certificates).await)
    }

    /// Sets the dotted `key` of the dynamic configuration.
    pub(super) async fn configure(&mut self, key: &str, value: Value) -> Result<()> {
        let client = self.client().await?;
        let patch = key.rsplit('.').fold(value, |inner, name| json!({name: inner}));
        Ok(client.patch_config(&client.config().await?, &patch).await.map(drop)?)
    }

    pub(super) async fn remove_voter(&self, address: &str) -> Result<()> {
        #[cfg(feature = "raft")]
        if let Some(raft) = &self.raft {
            return Ok(raft.remove(&raft.member(&address.parse()?).await?).await?);
        }
        bail!("cannot remove {address} without the settings of embedded Raft")
    }
}

async fn node(client: &Client, member: &Member) -> Option<(String, Node)> {
    let (status, tags) = (client.status(member).await.ok()?, &member.record.tags);
    let node = Node {
        address: member.record.api_url.as_ref()?.parse::<http::Uri>().ok()?.authority()?.to_string(),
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
