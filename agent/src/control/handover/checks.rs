//! The checks of a switchover or failover that need only the view of the store. The agent performs the others. No I/O.

use dcs_core::model::ClusterView;
use ha_engine::settings::SyncMode;

use super::Kind;
use crate::control::error::{Error, ErrorKind};
use crate::format::status::config_of;

pub(crate) struct Checks<'a> {
    pub(crate) cluster: &'a str,
    pub(crate) view: &'a ClusterView,
    pub(crate) kind: Kind,
    pub(crate) site: Option<&'a str>,
}

impl<'a> Checks<'a> {
    /// Returns the current leader, which must be `expected` if that is given.
    pub(crate) fn leader(&self, expected: Option<&str>) -> Result<&'a str, Error> {
        let current = self.view.leader_name().ok_or_else(|| Error::new(ErrorKind::NoLeader, "This cluster has no leader"))?.as_str();
        match expected.filter(|expected| *expected != current) {
            Some(other) => Err(Error::new(ErrorKind::NotLeader, format!("Member {other} is not the leader of cluster {}", self.cluster))),
            None => Ok(current),
        }
    }

    fn in_site(&self) -> String {
        self.site.map(|site| format!(" in site {site}")).unwrap_or_default()
    }

    /// Returns the names of the valid candidates, sorted.
    pub(crate) fn candidates(&self) -> Result<Vec<&'a str>, Error> {
        let others = self.view.members.iter().filter(|member| Some(&member.name) != self.view.leader_name());
        let others = others.filter(|member| self.site.is_none() || member.record.site() == self.site);
        let mut names: Vec<&str> = others.filter(|member| !member.record.tags.nofailover()).map(|member| member.name.as_str()).collect();
        names.sort_unstable();
        if names.is_empty() {
            return Err(Error::new(ErrorKind::NoCandidate, format!("No candidates found to {} to{}", self.kind.as_str(), self.in_site())));
        }
        Ok(names)
    }

    pub(crate) fn candidate(&self, named: Option<&str>) -> Result<(), Error> {
        let (names, cluster) = (self.candidates()?, self.cluster);
        Err(match named {
            None if self.kind == Kind::Failover => {
                Error::new(ErrorKind::Invalid, "Failover could be performed only to a specific candidate")
            }
            Some(named) if self.leader(Some(named)).is_ok() => {
                Error::new(ErrorKind::IsLeader, format!("Member {named} is already the leader of cluster {cluster}"))
            }
            Some(named) if !names.contains(&named) => Error::new(
                if self.view.member(&named.into()).is_some() { ErrorKind::NoCandidate } else { ErrorKind::UnknownMember },
                format!("Member {named} does not exist in cluster {cluster}{} or is tagged as nofailover", self.in_site()),
            ),
            _ => return Ok(()),
        })
    }

    /// Whether this is a failover to a node that may lack acknowledged commits.
    pub(crate) fn may_lose_commits(&self, candidate: &str) -> bool {
        let (modes, sync) = (config_of(self.view), &self.view.sync);
        let synchronous = modes.synchronous_mode != SyncMode::Off && modes.standby_cluster.is_none();
        self.kind == Kind::Failover && synchronous && !sync.is_empty() && !sync.lists_or_leads(&candidate.into())
    }
}
