//! The configuration of a scenario's cluster, apart from its replication mode.

use dcs_core::model::Tags;
use fastrand::Rng;
use ha_engine::settings::{WatchdogMode, WatchdogSettings};
use serde_json::{Map, Value, json};

use crate::Name;
use crate::model::consumer::ConsumerKind;

/// The name of the permanent slot, if the setup has one.
pub const PERMANENT_SLOT: &str = "keep";

/// A tag of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tag {
    NoFailover,
    FailoverPriority(i64),
    NoSync,
    SyncPriority(i64),
    CloneFrom,
    /// The node gets its WAL only from the archive.
    NoStream,
    ReplicateFrom(Name),
}

impl Tag {
    fn entry(self) -> (String, Value) {
        let (name, value) = match self {
            Self::NoFailover => ("nofailover", json!(true)),
            Self::FailoverPriority(priority) => ("failover_priority", json!(priority)),
            Self::NoSync => ("nosync", json!(true)),
            Self::SyncPriority(priority) => ("sync_priority", json!(priority)),
            Self::CloneFrom => ("clonefrom", json!(true)),
            Self::NoStream => ("nostream", json!(true)),
            Self::ReplicateFrom(name) => ("replicatefrom", json!(name)),
        };
        (name.to_owned(), value)
    }
}

/// The optional features of a cluster. All are off by default.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setup {
    pub failsafe: bool,
    /// Whether the lease guard is `automatic` rather than `off`.
    pub lease_guard: bool,
    pub watchdog: WatchdogMode,
    pub permanent_slot: bool,
    /// Whether a backup is due every minute.
    pub backups: bool,
    /// Whether the servers archive to a repository, which also takes the backups. Otherwise a backup runs a command.
    pub repository: bool,
    pub consumer: Option<ConsumerKind>,
    /// `quorate.reinit_on_missing_wal`
    pub replaces_stale_data: bool,
    /// Whether this is a standby cluster, which follows another cluster's primary.
    pub standby: bool,
    pub tags: Vec<(Name, Tag)>,
    /// The nodes of each site. If there are any, every commit must reach a second site, in strict mode.
    pub sites: &'static [&'static [Name]],
}

impl Default for Setup {
    fn default() -> Self {
        Self {
            failsafe: false,
            lease_guard: false,
            watchdog: WatchdogMode::Off,
            permanent_slot: false,
            backups: false,
            repository: false,
            consumer: None,
            replaces_stale_data: false,
            standby: false,
            tags: Vec::new(),
            sites: &[],
        }
    }
}

impl Setup {
    /// Draws a random setup for `nodes`.
    pub(crate) fn random(rng: &mut Rng, nodes: &[Name]) -> Self {
        Self {
            failsafe: rng.u8(0..4) == 0,
            lease_guard: rng.bool(),
            watchdog: match rng.u8(0..8) {
                0 => WatchdogMode::Required,
                1 => WatchdogMode::Automatic,
                _ => WatchdogMode::Off,
            },
            permanent_slot: rng.u8(0..4) == 0,
            standby: rng.u8(0..10) == 0,
            tags: tags(rng, nodes),
            ..Self::default()
        }
    }

    /// Returns every setup that has exactly one feature or tag fewer than this one.
    pub(crate) fn simpler(&self) -> Vec<Self> {
        let usual = Self::default();
        let mut simpler = vec![
            Self { failsafe: usual.failsafe, ..self.clone() },
            Self { lease_guard: usual.lease_guard, ..self.clone() },
            Self { watchdog: usual.watchdog, ..self.clone() },
            Self { permanent_slot: usual.permanent_slot, ..self.clone() },
            Self { backups: usual.backups, repository: usual.repository, ..self.clone() },
            Self { repository: usual.repository, ..self.clone() },
            Self { consumer: usual.consumer, ..self.clone() },
            Self { standby: usual.standby, ..self.clone() },
        ];
        for index in 0..self.tags.len() {
            let mut fewer = self.clone();
            fewer.tags.remove(index);
            simpler.push(fewer);
        }
        simpler.retain(|setup| setup != self);
        simpler
    }

    /// Returns the setup's part of the dynamic configuration.
    pub(crate) fn settings(&self) -> Map<String, Value> {
        let mut settings = Map::new();
        settings.insert("failsafe_mode".to_owned(), json!(self.failsafe));
        let mut own = json!({"lease_guard": if self.lease_guard { "automatic" } else { "off" }});
        if !self.sites.is_empty() {
            own["sync_second_site"] = json!(true);
            settings.insert("synchronous_mode_strict".to_owned(), json!(true));
        }
        if self.backups {
            own["backup_schedule"] = json!("* * * * *");
        }
        if self.repository {
            own["backup_retention_days"] = json!(7);
        }
        if self.replaces_stale_data {
            own["reinit_on_missing_wal"] = json!(true);
        }
        settings.insert("quorate".to_owned(), own);
        if self.standby {
            settings.insert("standby_cluster".to_owned(), json!({"host": crate::REMOTE, "port": 5432}));
        }
        if self.permanent_slot {
            settings.insert("slots".to_owned(), json!({PERMANENT_SLOT: {"type": "physical"}}));
        }
        settings
    }

    /// Returns the index of the site that contains `name`.
    pub(crate) fn site_of(&self, name: &str) -> Option<usize> {
        self.sites.iter().position(|nodes| nodes.contains(&name))
    }

    pub(crate) fn tags_of(&self, name: Name) -> Tags {
        Tags(self.tags.iter().filter(|(node, _)| *node == name).map(|(_, tag)| tag.entry()).collect())
    }

    /// Returns the node that the standby `name` streams from while `leader` leads, or `None` if it uses only the archive.
    pub(crate) fn upstream_of(&self, name: Name, leader: &str) -> Option<Name> {
        let tags = self.tags.iter().filter(|(node, _)| *node == name).map(|(_, tag)| *tag);
        let mut upstream = crate::name_of(leader);
        for tag in tags {
            match tag {
                Tag::NoStream => return None,
                Tag::ReplicateFrom(other) if other != name => upstream = Some(other),
                _ => {}
            }
        }
        upstream
    }

    pub(crate) fn watchdog(&self) -> WatchdogSettings {
        WatchdogSettings { mode: self.watchdog, ..WatchdogSettings::default() }
    }
}

/// Draws tags for a few nodes. The first node, which bootstraps the cluster, gets none.
fn tags(rng: &mut Rng, nodes: &[Name]) -> Vec<(Name, Tag)> {
    let others = &nodes[1..];
    let mut tags = Vec::new();
    if rng.u8(0..4) == 0 {
        let tag = if rng.bool() { Tag::NoFailover } else { Tag::FailoverPriority(rng.i64(0..=3)) };
        tags.push((others[rng.usize(..others.len())], tag));
    }
    // At most one node gets such a tag, so that a candidate for synchronous standby remains.
    if rng.u8(0..3) == 0 {
        let at = rng.usize(..others.len());
        let upstream = others[(at + 1) % others.len()];
        let tag = match rng.u8(0..4) {
            0 => Tag::NoSync,
            1 => Tag::NoStream,
            _ => Tag::ReplicateFrom(upstream),
        };
        tags.push((others[at], tag));
    }
    tags
}
