//! Decides whether a cluster may stop or start, and whether a step is complete. Does no I/O.
//!
//! The rules use the agents' responses, because member keys can be left over from before a reboot.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use dcs_core::model::{ClusterView, History, Member, Role, ServerState};
use ha_engine::admin::FORMER_DATA;

use crate::control::error::{Error, ErrorKind};
use crate::format::status::{Status, config_of};
use crate::format::stop_record::StopRecord;

/// The task of an agent that is stopping its server on request.
const STOP_TASK: &str = "stop";

/// A snapshot of the store and of the agents' statuses.
#[derive(Clone, Debug)]
pub(super) struct Observed {
    pub(super) view: ClusterView,
    /// The status of each member whose agent has responded.
    pub(super) statuses: BTreeMap<String, Status>,
    /// The upgrade or restore in progress.
    pub(super) operation: Option<String>,
}

impl Observed {
    /// Returns the members, except those that an upgrade or restore keeps stopped.
    pub(super) fn members(&self) -> impl Iterator<Item = &Member> {
        self.view.members.iter().filter(|member| !member.record.other.contains_key(FORMER_DATA))
    }

    pub(super) fn record(&self) -> Option<StopRecord> {
        StopRecord::read(self.view.config.as_ref()?.data.as_ref()?)
    }

    fn status(&self, name: &str) -> Result<&Status, String> {
        self.statuses.get(name).ok_or_else(|| format!("the agent of {name} does not respond"))
    }

    fn is_standby_cluster(&self) -> bool {
        config_of(&self.view).standby_cluster.is_some()
    }

    /// Returns the members in `names` whose agents do not respond.
    pub(super) fn absent<'n>(&self, names: impl IntoIterator<Item = &'n String>) -> Vec<&'n str> {
        names.into_iter().map(String::as_str).filter(|name| !self.statuses.contains_key(*name)).collect()
    }

    /// Returns the lock holder, if its server runs in the leader's role.
    pub(super) fn running_leader(&self) -> Option<&String> {
        let (name, status) = self.statuses.get_key_value(self.view.leader_name()?.as_str())?;
        let expected = if self.is_standby_cluster() { Role::StandbyLeader } else { Role::Primary };
        (status.is_running() && status.role() == Some(expected)).then_some(name)
    }

    /// Returns the record for a new or resumed stop, or the reason why the cluster may not stop.
    pub(super) fn plan_stop(&self) -> Result<StopRecord, Error> {
        if let Some(operation) = &self.operation {
            return Err(Error::new(ErrorKind::Busy, format!("the {operation} is in progress; wait for it, or abort it")));
        }
        // The candidate of a pending request would take the lock that the stopped leader releases.
        if self.view.failover.as_ref().is_some_and(|key| !key.request.is_empty()) {
            return Err(pending_switchover());
        }
        for member in self.members() {
            let status = self.status(member.name.as_str()).map_err(|reason| Error::new(ErrorKind::Unreachable, reason))?;
            if let Some(task) = status.task().filter(|task| *task != STOP_TASK) {
                return Err(Error::new(ErrorKind::Busy, format!("{} is busy with the task `{task}`", member.name)));
            }
        }
        let record = match (self.running_leader(), self.record()) {
            (Some(leader), earlier) => self.record_of(leader, earlier),
            (None, Some(earlier)) => earlier,
            (None, None) => return Err(Error::new(ErrorKind::NoLeader, "it has no running leader")),
        };
        self.check_no_other_leader(&record)?;
        Ok(record)
    }

    /// Builds the stop record. After an interrupted stop or start, only the `earlier` record has the original mode and all the standbys.
    fn record_of(&self, leader: &str, earlier: Option<StopRecord>) -> StopRecord {
        let was_paused = earlier.as_ref().map_or_else(|| config_of(&self.view).pause, |earlier| earlier.was_paused);
        let mut standbys = earlier.map(|earlier| earlier.standbys).unwrap_or_default();
        standbys.extend(self.statuses.iter().filter(|(_, status)| !is_down(status)).map(|(name, _)| name.clone()));
        standbys.remove(leader);
        let timeline = self.status(leader).ok().and_then(Status::timeline).filter(|_| !self.is_standby_cluster());
        StopRecord { leader: leader.to_owned(), timeline, standbys, was_paused }
    }

    fn check_no_other_leader(&self, record: &StopRecord) -> Result<(), Error> {
        let leader = &record.leader;
        if let Some(holder) = self.view.leader_name().filter(|holder| holder.as_str() != leader) {
            let problem = format!("{holder} has replaced {leader} as the leader; `quoratectl resume` starts the others as its standbys");
            return Err(Error::new(ErrorKind::NotLeader, problem));
        }
        for (name, status) in self.statuses.iter().filter(|(name, _)| *name != leader) {
            if has_primary_data(status) && !is_down(status) {
                let problem = format!("{name} runs as a primary, but {leader} was the leader; `quoratectl resume` elects one of them");
                return Err(Error::new(ErrorKind::Conflict, problem));
            }
        }
        Ok(())
    }

    /// Fails if the recorded leader could become a second primary, or lack another member's commits.
    pub(super) fn check_start(&self, record: &StopRecord) -> Result<(), Error> {
        self.check_no_other_leader(record)?;
        let leader = &record.leader;
        if self.running_leader() == Some(leader) {
            return Ok(());
        }
        let request = self.view.failover.as_ref().map(|key| &key.request).filter(|request| !request.is_empty());
        if request.is_some_and(|request| request.candidate.as_ref().is_none_or(|candidate| candidate.as_str() != leader)) {
            return Err(pending_switchover());
        }
        match self.newer_history(record).or_else(|| self.replaced_data(leader)) {
            Some(change) => {
                Err(Error::new(ErrorKind::Conflict, format!("{change}; `quoratectl resume` starts the members and elects a leader")))
            }
            None => Ok(()),
        }
    }

    /// Returns evidence of a promotion since the stop, if any. The promoted member may have stopped or become unreachable since.
    fn newer_history(&self, record: &StopRecord) -> Option<String> {
        let recorded = record.timeline?;
        let published = self.view.history.as_ref().and_then(History::cluster_timeline);
        if published.is_some_and(|timeline| timeline.0 > recorded) {
            return Some(format!("a promotion has ended timeline {recorded} of {}", record.leader));
        }
        for (name, status) in &self.statuses {
            if status.timeline() > Some(recorded) {
                return Some(format!("{name} is on a newer timeline than {} was", record.leader));
            }
            if record.standbys.contains(name) && has_primary_data(status) {
                return Some(format!("{name} is no longer a standby"));
            }
        }
        None
    }

    /// Returns evidence, if any, that `leader` no longer has the data with which it stopped.
    fn replaced_data(&self, leader: &str) -> Option<String> {
        let status = self.status(leader).ok()?;
        let is_foreign =
            self.view.system_id().zip(status.database_system_identifier.as_deref()).is_some_and(|(cluster, own)| cluster.as_str() != own);
        if is_foreign || status.role() == Some(Role::Uninitialized) {
            return Some(format!("{leader} does not have the cluster's data"));
        }
        match (has_primary_data(status), self.is_standby_cluster()) {
            (false, false) => Some(format!("{leader} has become a standby")),
            (true, true) => Some(format!("{leader} has a primary's data, but this is a standby cluster")),
            _ => None,
        }
    }

    /// Returns the running leader of a cluster that has no stop record, and therefore nothing to start.
    pub(super) fn leader_without_record(&self) -> Result<String, Error> {
        let remedy = match config_of(&self.view).pause {
            true => "`quoratectl resume` starts the members and elects one",
            false => "the agents elect one, and `quoratectl why` shows their progress",
        };
        let problem = format!("the cluster was not stopped by `quoratectl stop` or was resumed since, and has no running leader; {remedy}");
        self.running_leader().cloned().ok_or_else(|| Error::new(ErrorKind::NoLeader, problem))
    }

    /// Returns the members that should follow `leader`. Omits stopped servers in maintenance mode, where they may be stopped on purpose.
    pub(super) fn expected_standbys(&self, leader: &str) -> BTreeSet<String> {
        let is_paused = config_of(&self.view).pause;
        let names = self.members().map(|member| member.name.to_string());
        names.filter(|name| name != leader && !(is_paused && self.member_if_down(name).is_some())).collect()
    }

    pub(super) fn member_if_down(&self, name: &str) -> Option<&Member> {
        self.members().find(|member| member.name == name).filter(|_| self.status(name).is_ok_and(is_down))
    }

    /// Returns the recorded standbys that are down and still have a standby's data. A restart would start other data as a second primary.
    pub(super) fn standbys_to_start(&self, record: &StopRecord) -> Vec<&Member> {
        let is_standby =
            |name: &&String| self.status(name).is_ok_and(|status| matches!(status.role(), Some(Role::Replica | Role::StandbyLeader)));
        record.standbys.iter().filter(is_standby).filter_map(|name| self.member_if_down(name)).collect()
    }

    /// Returns the recorded leader of a standby cluster, if it is running and only needs the lock.
    pub(super) fn standby_leader_without_lock(&self, record: &StopRecord) -> Option<&Member> {
        if !self.is_standby_cluster() || !self.view.is_unlocked() {
            return None;
        }
        self.members().find(|member| member.name == record.leader.as_str() && member.record.is_running())
    }

    // The conditions below return the reason why they do not hold yet.

    pub(super) fn is_idle(&self, name: &str) -> Result<(), String> {
        self.status(name)?.task().map_or(Ok(()), |task| Err(format!("{name} is busy with the task `{task}`")))
    }

    pub(super) fn all_have_mode(&self, is_paused: bool) -> Result<(), String> {
        self.members().try_for_each(|member| self.status(member.name.as_str()).map(drop))?;
        self.responding_have_mode(is_paused)
    }

    pub(super) fn responding_have_mode(&self, is_paused: bool) -> Result<(), String> {
        match self.statuses.iter().find(|(_, status)| status.pause != is_paused) {
            Some((name, _)) => Err(format!("{name} has not {} maintenance mode", if is_paused { "entered" } else { "left" })),
            None => Ok(()),
        }
    }

    pub(super) fn all_have_stopped(&self) -> Result<(), String> {
        if self.record().is_none() {
            return Err("another command has resumed the cluster".to_owned());
        }
        for member in self.members() {
            self.is_idle(member.name.as_str())?;
            let status = self.status(member.name.as_str())?;
            if !is_down(status) {
                return Err(format!("{} is in the state `{}`", member.name, status.state()));
            }
        }
        self.view.leader_name().map_or(Ok(()), |holder| Err(format!("{holder} has not released the leader lock")))
    }

    pub(super) fn is_following(&self, name: &str) -> Result<(), String> {
        let status = self.status(name)?;
        if !status.is_running() {
            return Err(format!("{name} is in the state `{}`", status.state()));
        }
        // A `nofailover` standby may delay its replay, and stream only afterwards.
        let is_exempt = |member: &Member| member.record.tags.nostream() || member.record.tags.nofailover();
        if status.is_streaming() || self.view.member(&name.into()).is_some_and(is_exempt) {
            return Ok(());
        }
        Err(format!("{name} does not stream"))
    }
}

fn pending_switchover() -> Error {
    Error::new(ErrorKind::Busy, "a switchover or failover is pending; wait for it, or cancel a scheduled one with `quoratectl flush`")
}

fn has_primary_data(status: &Status) -> bool {
    matches!(status.role(), Some(Role::Primary | Role::Promoted | Role::Demoted))
}

fn is_down(status: &Status) -> bool {
    matches!(status.state().parse(), Ok(ServerState::Stopped | ServerState::Crashed)) || status.has_failed_to_start()
}
