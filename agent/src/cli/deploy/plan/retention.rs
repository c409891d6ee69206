//! Each host has its own copy of the backups' retention, and the primary's applies. A change of primary must not shorten it.

use anyhow::{Result, bail};

use super::Planner;
use crate::cli::cluster::Kind;
use crate::cli::deploy::step::Step;

const FILE: &str = "pgbackrest.conf";

impl Planner<'_> {
    /// Refuses to move the primary while the hosts disagree. A value in the description settles that.
    pub(super) fn ensure_retention_survives(&self) -> Result<()> {
        let may_move_primary = self.plan.steps.iter().any(|step| match step {
            Step::Release(member, _) => member.kind == Kind::Node,
            Step::RestartServers => true,
            _ => false,
        });
        if !may_move_primary || self.cluster.backups.is_none() {
            return Ok(());
        }
        let hosts = &self.observed.hosts;
        let of_members = hosts.iter().map(|(name, host)| (name, &host.retention));
        for (name, retention) in of_members.chain(&self.observed.leaving_retention) {
            for (key, value) in retention {
                for node in self.cluster.of_kind(Kind::Node) {
                    let has_same_value = hosts.get(&node.name).is_some_and(|host| host.retention.get(key) == Some(value));
                    if has_same_value || self.description.sets(node, FILE, key) {
                        continue;
                    }
                    bail!(
                        "the hosts of {name} and {} differ in `{key}` for {FILE}, so a new primary could expire backups\n\n\
                         hint: set it in the directory's settings/{FILE}",
                        node.name
                    );
                }
            }
        }
        Ok(())
    }
}
