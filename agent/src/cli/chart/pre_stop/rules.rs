//! Decides what a leader waits for before its pod stops. Pure.

use std::time::Duration;

use dcs_core::model::{ClusterView, Member, MemberName};
use ha_engine::decide::takeover::{self, Readiness};
use ha_engine::settings::GlobalConfig;

/// A member's pod.
#[derive(Clone, Debug)]
pub(super) struct Pod {
    pub(super) name: MemberName,
    pub(super) is_ready: bool,
    /// The grace period of the pod's deletion, if it is being deleted.
    pub(super) deletion: Option<Duration>,
    /// Whether a scale-down removes the pod, now or after other pods.
    pub(super) is_surplus: bool,
}

impl Pod {
    fn is_leaving(&self) -> bool {
        self.deletion.is_some() || self.is_surplus
    }
}

/// The shutdown of the pod `me`.
pub(super) struct Shutdown<'a> {
    pub(super) me: &'a MemberName,
    pub(super) scope: &'a str,
    /// The grace period that includes the time for this wait.
    pub(super) grace_period: Duration,
    pub(super) view: &'a ClusterView,
    pub(super) cfg: &'a GlobalConfig,
    pub(super) pods: &'a [Pod],
}

impl Shutdown<'_> {
    /// Describes what the leader must wait for. `None` if the agent may stop.
    pub(super) fn awaited(&self) -> Option<String> {
        if !self.may_wait() {
            return None;
        }
        let successors = self.preferred_successors();
        if successors.is_empty() {
            return None;
        }
        // A leaving member could win the election and then stop, before any other member has its commits.
        for (member, pod) in self.other_members() {
            let could_win = pod.is_ready && member.record.is_running();
            if pod.is_leaving() && could_win {
                return Some(format!("{} to stop", member.name));
            }
        }
        let readiness: Vec<Readiness> = successors.iter().map(|member| self.readiness(member)).collect();
        if readiness.contains(&Readiness::Ready) {
            return None;
        }
        let names = successors.iter().map(|member| member.name.as_str()).collect::<Vec<_>>().join(" or ");
        if readiness.contains(&Readiness::NotSynchronous) {
            return Some(format!("{names} to become synchronous"));
        }
        Some(format!("{names} to enter the failsafe list"))
    }

    /// Whether this pod runs a leader that will hand over, and has time to wait.
    fn may_wait(&self) -> bool {
        if self.view.leader_name() != Some(self.me) || self.cfg.pause {
            return false;
        }
        if !self.view.member(self.me).is_some_and(|member| member.record.is_running()) {
            return false;
        }
        // A failed probe stops the container without a deletion. Like a shorter grace period, it leaves no time to spare.
        let deletion = self.pods.iter().find(|pod| pod.name == *self.me).and_then(|pod| pod.deletion);
        deletion.is_some_and(|granted| granted >= self.grace_period)
    }

    /// Returns the candidates with the highest `sync_priority`. While the leader replaces its synchronous standby, no member may succeed
    /// it, so only its final choice counts.
    fn preferred_successors(&self) -> Vec<&Member> {
        let mut candidates = Vec::new();
        for (member, pod) in self.other_members() {
            if self.is_candidate(member, pod) {
                candidates.push(member);
            }
        }
        let highest = candidates.iter().map(|member| member.record.tags.sync_priority()).max();
        candidates.retain(|member| Some(member.record.tags.sync_priority()) == highest);
        candidates
    }

    fn is_candidate(&self, member: &Member, pod: &Pod) -> bool {
        if pod.is_leaving() || self.readiness(member) == Readiness::Ineligible {
            return false;
        }
        // The leader makes a standby synchronous as soon as it streams, which can be before its pod is ready.
        pod.is_ready || member.record.replication_state.as_deref() == Some("streaming")
    }

    fn readiness(&self, member: &Member) -> Readiness {
        takeover::readiness(self.view, self.cfg, self.scope, member)
    }

    fn other_members(&self) -> impl Iterator<Item = (&Member, &Pod)> {
        let others = self.pods.iter().filter(|pod| pod.name != *self.me);
        others.filter_map(|pod| Some((self.view.member(&pod.name)?, pod)))
    }
}

#[cfg(test)]
mod tests;
