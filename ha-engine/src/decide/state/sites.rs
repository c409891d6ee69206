//! Tracks the sites of this node and of the other members.

use std::collections::BTreeMap;

use dcs_core::model::{ClusterView, MemberName, Sites};

/// The sites of this node, of the members, and of the store's keys.
#[derive(Clone, Debug, Default)]
pub(crate) struct SiteState {
    /// This node's site.
    pub(crate) own: Option<String>,
    /// The sites that `/status` and `/failover` name.
    pub(crate) named: Sites,
    /// The last known site of each member, and of each node in `/sync`, whose member key may have expired.
    members: BTreeMap<String, String>,
    /// The reported reason why commits cannot reach a second site.
    pub(crate) reported: Option<&'static str>,
}

impl SiteState {
    pub(crate) fn of(own: Option<String>) -> Self {
        Self { own, ..Self::default() }
    }

    /// Updates the members' sites from `view`.
    pub(crate) fn observe(&mut self, view: &ClusterView) {
        self.members.retain(|name, _| view.sync.lists_or_leads(&name.as_str().into()));
        for member in &view.members {
            let name = member.name.as_str().to_lowercase();
            match member.record.site() {
                Some(site) => self.members.insert(name, site.to_owned()),
                None => self.members.remove(&name),
            };
        }
    }

    /// Whether `name` is known to be in another site than this node.
    pub(crate) fn is_remote(&self, name: &MemberName) -> bool {
        self.own.as_ref().zip(self.members.get(&name.as_str().to_lowercase())).is_some_and(|(own, theirs)| own != theirs)
    }

    /// Returns the election rank of a member in `site`. Among members with equal WAL, the highest rank wins.
    pub(crate) fn rank(&self, site: Option<&str>) -> u8 {
        let Some(site) = site else { return 0 };
        let is_current = self.named.current.as_deref() == Some(site);
        match self.named.requested.as_deref() {
            Some(requested) if requested == site => 2,
            // The operator wants to move the leader role out of the current site.
            Some(_) => u8::from(!is_current),
            None => u8::from(is_current),
        }
    }
}
