//! Migrates the backup retention to the dynamic configuration. Earlier versions configured it on each host.

use anyhow::{Result, bail};

use super::Planner;
use crate::install::bundle::pgbackrest::{CONFIGURATION, Retention};
use crate::install::deploy::live::Live;
use crate::install::deploy::step::Step;
use crate::install::init::backup::render::RETENTION_DAYS;

/// The longest retention that the agents accept.
const MAX_DAYS: u32 = 36_500;

impl Planner<'_> {
    /// Sets the retention if the cluster has none: to the longest retention of any host, or to the default for a new repository.
    pub(super) fn set_retention(&mut self, live: &Live) -> Result<()> {
        if self.cluster.backups.is_none() || !live.config["quorate"]["backup_retention_days"].is_null() {
            return Ok(());
        }
        let member_retentions = self.observed.hosts.iter().filter_map(|(name, host)| Some((name, host.retention.as_ref()?)));
        let longest = member_retentions.chain(&self.observed.leaving_retention).max_by_key(|(_, retention)| **retention);
        let days = match longest {
            Some((_, Retention::Days(days))) => (*days).clamp(1, MAX_DAYS),
            Some((_, Retention::Forever)) => MAX_DAYS,
            Some((name, Retention::Count)) => bail!(
                "{CONFIGURATION} on the host of {name} keeps a number of backups, and the agent expires them by age\n\n\
                 hint: choose the days with `quoratectl edit-config -s quorate.backup_retention_days=DAYS`"
            ),
            None if self.pending.has_new_repository && !self.pending.is_creation => RETENTION_DAYS,
            None => return Ok(()),
        };
        self.add(Step::Configure("quorate.backup_retention_days".to_owned(), days.into()));
        Ok(())
    }

    /// Removes the scripts of earlier versions. A host keeps them until its agent has loaded the new settings.
    pub(super) fn remove_scripts(&mut self) {
        self.add_each(self.members(|host| host.is_running && host.retention.is_some()), Step::Apply);
    }
}
