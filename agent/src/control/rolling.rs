//! The rolling restart: restarts one member at a time, and waits for the cluster to recover after each.
//!
//! The standbys restart first, and then the primary role moves in a switchover. If a parameter that standbys must match is being lowered, a
//! promoted standby would keep the old value. The primary then restarts in place, and the standbys after it. Any other pending change is
//! still applied to the standbys first.

use std::fmt;
use std::time::Duration;

use dcs_core::model::{ClusterView, Member, MemberName};
use ha_engine::admin::FORMER_DATA;
use ha_engine::decide::forecast::{forecast, targets};
use ha_engine::settings::cluster_wide::AT_LEAST_THE_PRIMARYS;
use ha_engine::settings::values;

use super::check::get;
use super::client::{Client, STEP_TIMEOUT};
use super::error::{Error, ErrorKind};
use super::handover::{Fallback, Kind, Request};
use super::members::{Restart, version_number};
use super::requests::Wait;
use super::settle::OtherAgents;
use crate::format::status::{Status, config_of};
use crate::node::check::{self, Diagnostics, Responses};

/// How long the cluster may take to be ready before the first step.
const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// The next step of a rolling restart.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Step {
    /// Restarts this member.
    Restarting(MemberName),
    /// Moves the primary role away from this member.
    SwitchingOver(MemberName),
    /// Waits for the standbys to catch up.
    CatchingUp,
    /// Restarts the leader first and in place, because a parameter that standbys must match is being lowered.
    LeaderFirst,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Restarting(member) => write!(f, "Restarting {member}"),
            Self::SwitchingOver(leader) => write!(f, "Switching over from {leader}"),
            Self::CatchingUp => f.write_str("Waiting for the standbys to catch up"),
            Self::LeaderFirst => f.write_str("A parameter is being lowered, so the leader restarts in place, before the standbys"),
        }
    }
}

/// Returns the leader at the start of a rolling restart, or an error if `view` has none.
pub(crate) fn first_leader(cluster: &str, view: &ClusterView) -> Result<Member, Error> {
    view.leader_member().cloned().ok_or_else(|| Error::new(ErrorKind::NoLeader, format!("cluster {cluster} has no leader")))
}

impl Client {
    /// Restarts the members that meet the conditions, one at a time, with a switchover for the leader. Returns the leader at the end.
    ///
    /// It first waits until the members have applied the current configuration. It refuses with `Invalid` if the first preflight fails.
    /// After a step has begun, or if a member is in the state `start failed`, the error kind is `Failed`.
    pub async fn rolling_restart(&self, restart: Restart, mut progress: impl FnMut(Step) + Send) -> Result<MemberName, Error> {
        let report = |step| {
            progress(step);
            Ok(())
        };
        let leader = self.restart_in_turn(self.existing_view().await?, restart, report).await?;
        self.await_member_keys(&[]).await;
        Ok(leader)
    }

    /// Restarts the members of `view`, and returns the leader at the end. An error from `progress` stops the run.
    pub(crate) async fn restart_in_turn(
        &self,
        view: ClusterView,
        restart: Restart,
        mut progress: impl FnMut(Step) -> Result<(), Error> + Send,
    ) -> Result<MemberName, Error> {
        let older_than = restart.older_than.as_deref().map(version_number).transpose()?;
        let (leader, limit) = (first_leader(&self.name, &view)?, self.limit.unwrap_or(STEP_TIMEOUT));
        let others = if restart.pending { OtherAgents::before_pending_restart(&view.members) } else { OtherAgents::Ignore };
        self.settle_config(&[], others).await?;
        let members = view.members.into_iter().filter(|member| !member.record.other.contains_key(FORMER_DATA)).collect();
        let plan = Plan { client: self, limit, members, leader, older_than, restart };
        Run { plan, progress: &mut progress, has_begun: false }.restart_all().await
    }
}

struct Run<'a> {
    plan: Plan<'a>,
    progress: &'a mut (dyn FnMut(Step) -> Result<(), Error> + Send),
    has_begun: bool,
}

struct Plan<'a> {
    client: &'a Client,
    /// How long the standbys may take to catch up. Unless the client has a limit, this timeout restarts whenever they make progress.
    limit: Duration,
    /// The members at the start. All of them must return to service.
    members: Vec<Member>,
    leader: Member,
    older_than: Option<u64>,
    restart: Restart,
}

impl Run<'_> {
    async fn restart_all(&mut self) -> Result<MemberName, Error> {
        // A refusal implies that nothing has changed, so it is reported as a failure once a step has begun.
        let outcome = self.run_steps().await;
        outcome.map_err(|error| if self.has_begun && error.is_refusal() { Error { kind: ErrorKind::Failed, ..error } } else { error })
    }

    async fn run_steps(&mut self) -> Result<MemberName, Error> {
        let mut statuses = self.plan.settle(READY_TIMEOUT.min(self.plan.limit)).await?;
        let due: Vec<Member> = self.plan.members.iter().filter(|member| self.plan.is_due(&statuses, member)).cloned().collect();
        self.plan.client.preflight(&due, Diagnostics::restart_obstacle).await?;
        if self.plan.standbys().any(|standby| lowered_flags(&statuses, standby).contains(&false))
            || !lowered_flags(&statuses, &self.plan.leader).contains(&true)
        {
            statuses = self.restart_standbys(statuses).await?;
        }
        // Check the leader again, because it may have applied a new configuration in the meantime.
        let leader = self.plan.leader.clone();
        if self.plan.is_due(&statuses, &leader) {
            self.plan.client.preflight(std::slice::from_ref(&leader), Diagnostics::restart_obstacle).await?;
        }
        if lowered_flags(&statuses, &leader).contains(&true) && self.plan.is_due(&statuses, &leader) {
            (self.progress)(Step::LeaderFirst)?;
            statuses = self.restart(&leader).await?;
            statuses = self.restart_standbys(statuses).await?;
        } else if self.plan.is_due(&statuses, &leader) {
            statuses = self.move_leader(&statuses).await?;
        }
        let is_pending = |member: &&Member| statuses.of(&member.name).is_some_and(|status| status.pending_restart);
        match self.plan.members.iter().filter(is_pending).find(|member| self.plan.is_due(&statuses, member)) {
            Some(member) => Err(Error::new(ErrorKind::Failed, format!("{} still has a pending restart", member.name))),
            None => Ok(self.plan.leader.name.clone()),
        }
    }

    async fn restart_standbys(&mut self, mut statuses: Responses) -> Result<Responses, Error> {
        let standbys: Vec<Member> = self.plan.standbys().cloned().collect();
        for standby in standbys {
            if self.plan.is_due(&statuses, &standby) {
                statuses = self.restart(&standby).await?;
            }
        }
        Ok(statuses)
    }

    async fn restart(&mut self, member: &Member) -> Result<Responses, Error> {
        (self.progress)(Step::Restarting(member.name.clone()))?;
        let restart = Restart { timeout: self.plan.restart.timeout.clone(), ..Restart::default() };
        if let Err(error) = self.plan.client.restart_member(member, &restart).await {
            return Err(failed("restart", member, self.plan.client.with_start_failure(member, error).await));
        }
        self.catch_up().await
    }

    /// Restarts the leader's server as a standby, or in place if no other member may lead.
    async fn move_leader(&mut self, before: &Responses) -> Result<Responses, Error> {
        let (old, client) = (self.plan.leader.clone(), self.plan.client);
        if self.plan.standbys().all(|standby| standby.record.tags.nofailover()) {
            return self.restart(&old).await;
        }
        let cfg = config_of(&client.view().await?);
        let candidates: Vec<Member> = self.plan.standbys().filter(|standby| !standby.record.tags.nofailover()).cloned().collect();
        client.preflight(&candidates, |node| node.promotion_obstacle(check::promotion_awaits_reload(&cfg))).await?;
        (self.progress)(Step::SwitchingOver(old.name.clone()))?;
        let wait = Wait::new(READY_TIMEOUT.min(self.plan.limit));
        while let Err(reason) = self.plan.has_successor().await {
            wait.sleep_or_fail(reason).await?;
        }
        let request = Request { kind: Kind::Switchover, leader: Some(old.name.to_string()), candidate: None, site: None, at: None };
        let moved = client.change_leader(request, Fallback::None).await.map_err(|error| failed("switchover", &old, error))?;
        self.has_begun = true;
        self.plan.leader = client.member(moved.new_leader.as_str()).await?;
        let statuses = self.catch_up().await?;
        // A standby leader steps down without a restart.
        let started = |responses: &Responses| responses.of(&old.name).map(|status| status.postmaster_start_time.clone());
        if started(&statuses) == started(before) { self.restart(&old).await } else { Ok(statuses) }
    }

    async fn catch_up(&mut self) -> Result<Responses, Error> {
        self.has_begun = true;
        (self.progress)(Step::CatchingUp)?;
        self.plan.settle(self.plan.limit).await
    }
}

impl Plan<'_> {
    fn standbys(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.name != self.leader.name)
    }

    /// Whether `member` meets the conditions of the restart.
    fn is_due(&self, statuses: &Responses, member: &Member) -> bool {
        statuses.of(&member.name).is_some_and(|status| {
            let is_old = self.older_than.is_none_or(|version| status.server_version.is_none_or(|running| running < version));
            is_old && (!self.restart.pending || status.pending_restart)
        })
    }

    async fn has_successor(&self) -> Result<(), String> {
        let (view, statuses) = self.observe().await?;
        let eligible = forecast(&view, &config_of(&view), &self.client.name, &statuses.reports()).eligible();
        if eligible > 0 { Ok(()) } else { Err("no standby can take over; `quoratectl check` shows why".to_owned()) }
    }

    /// Waits until every standby has reached the position that the leader had when the wait began.
    async fn settle(&self, limit: Duration) -> Result<Responses, Error> {
        let mut wait = Wait::new(limit);
        let mut goal = None;
        let mut replayed = None;
        loop {
            let observed = self.observe().await;
            if let Some(obstacle) = observed.as_ref().ok().and_then(|(view, _)| self.obstacle(view)) {
                return Err(obstacle);
            }
            let status = |member: &Member| observed.as_ref().ok().and_then(|(_, statuses)| statuses.of(&member.name));
            if let Some(member) = self.members.iter().find(|member| status(member).is_some_and(Status::has_failed_to_start)) {
                let error = Error::new(ErrorKind::Failed, format!("{} is in the state `start failed`", member.name));
                return Err(self.client.with_start_failure(member, error).await);
            }
            let settled = observed.and_then(|(_, statuses)| {
                let goal = *goal.get_or_insert(running(&statuses, &self.leader.name)?.received());
                let positions = self.standbys().filter_map(|standby| statuses.of(&standby.name)).map(|status| status.replayed().min(goal));
                let total = Some(positions.map(u128::from).sum::<u128>());
                if self.client.limit.is_none() && total > replayed {
                    replayed = total;
                    wait = Wait::new(limit);
                }
                self.standbys().try_for_each(|standby| has_caught_up(standby, running(&statuses, &standby.name)?, goal))?;
                Ok(statuses)
            });
            match settled {
                Ok(statuses) => return Ok(statuses),
                Err(reason) => wait.sleep_or_fail(reason).await?,
            }
        }
    }

    /// Returns an error if the state of the cluster must abort the run immediately.
    fn obstacle(&self, view: &ClusterView) -> Option<Error> {
        if config_of(view).pause {
            return Some(Error::new(ErrorKind::Paused, "the cluster is in maintenance mode"));
        }
        if view.failover.as_ref().is_some_and(|key| key.request.scheduled_at.is_some()) {
            return Some(Error::new(ErrorKind::Busy, "a switchover is scheduled"));
        }
        let leader = &self.leader.name;
        (view.leader_name() != Some(leader)).then(|| Error::new(ErrorKind::NotLeader, format!("{leader} is no longer the leader")))
    }

    async fn observe(&self) -> Result<(ClusterView, Responses), String> {
        let view = self.client.view().await.map_err(|error| error.message)?;
        let statuses = check::statuses(&targets(&view), |url| get(&self.client.agents, url)).await;
        Ok((view, statuses))
    }
}

fn failed(action: &str, member: &Member, error: Error) -> Error {
    Error { message: format!("the {action} of {} failed: {}", member.name, error.message), ..error }
}

fn running<'a>(statuses: &'a Responses, member: &MemberName) -> Result<&'a Status, String> {
    let status = statuses.of(member).ok_or_else(|| format!("{member} does not respond"))?;
    if status.is_running() { Ok(status) } else { Err(format!("{member} is in the state `{}`", status.state())) }
}

fn has_caught_up(standby: &Member, status: &Status, goal: u64) -> Result<(), String> {
    let (name, tags) = (&standby.name, &standby.record.tags);
    // A standby that restores from the archive is always behind. A `nofailover` standby may delay its replay, and stream only afterwards.
    match tags.nostream() || tags.nofailover() {
        false if !status.is_streaming() => Err(format!("{name} does not stream")),
        false if status.replayed() < goal => Err(format!("{name} has not caught up")),
        _ => Ok(()),
    }
}

/// Returns, for each pending parameter change of `member`, whether it lowers a parameter that standbys must match.
fn lowered_flags(statuses: &Responses, member: &Member) -> Vec<bool> {
    let lowers = |(name, old, new)| {
        let numbers = values::int(new, None).zip(values::int(old, None));
        AT_LEAST_THE_PRIMARYS.iter().any(|(known, _)| *known == name) && numbers.is_some_and(|(new, old)| new < old)
    };
    statuses.of(&member.name).into_iter().flat_map(|status| status.pending()).map(lowers).collect()
}
