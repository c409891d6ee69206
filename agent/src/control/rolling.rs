//! The rolling restart: restarts one member at a time, and waits for the cluster to recover after each.
//!
//! The standbys restart first, and the primary then moves by a switchover. If a parameter that standbys must match is being lowered, a
//! promoted standby would keep the old value. The primary then restarts in place, and the standbys after it. Any other change is
//! still tried on the standbys first.

use std::fmt;
use std::time::Duration;

use dcs_core::model::{ClusterView, Member, MemberName};
use ha_engine::decide::forecast::{forecast_from, targets};
use ha_engine::operation::FORMER_DATA;
use ha_engine::settings::cluster_wide::AT_LEAST_THE_PRIMARYS;
use ha_engine::settings::values;

use super::check::get;
use super::error::{Error, ErrorKind};
use super::handover::{Kind, Latitude, Request};
use super::members::{Restart, version_number};
use super::session::{STEP, Session, Wait};
use super::settle::OtherAgents;
use crate::check::{self, Diagnostics, Responses};
use crate::format::status_json::{Status, config_of};

/// How long the cluster may take to be ready before the first step.
const READY: Duration = Duration::from_secs(30);

/// What a rolling restart does next.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Step {
    /// It restarts this member.
    Restarting(MemberName),
    /// It moves the primary away from this member.
    SwitchingOver(MemberName),
    /// It waits for the standbys.
    CatchingUp,
    /// It restarts the leader in place and first, because a parameter that standbys must match is being lowered.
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

/// The leader that a rolling restart of `view` begins with.
pub(crate) fn first_leader(cluster: &str, view: &ClusterView) -> Result<Member, Error> {
    view.leader_member().cloned().ok_or_else(|| Error::new(ErrorKind::NoLeader, format!("cluster {cluster} has no leader")))
}

impl Session<'_> {
    /// Restarts the members of `view`, and returns the leader at the end. An error of `progress` stops the run.
    pub(crate) async fn rolling_restart(
        self,
        view: ClusterView,
        restart: Restart,
        mut progress: impl FnMut(Step) -> Result<(), Error> + Send,
    ) -> Result<MemberName, Error> {
        let older_than = restart.older_than.as_deref().map(version_number).transpose()?;
        let (leader, limit) = (first_leader(&self.cluster.name, &view)?, self.limit.unwrap_or(STEP));
        let others = if restart.pending { OtherAgents::before_pending_restart(&view.members) } else { OtherAgents::Ignore };
        self.settle_config(&[], others).await?;
        let members = view.members.into_iter().filter(|member| !member.record.other.contains_key(FORMER_DATA)).collect();
        let plan = Plan { session: self, limit, members, leader, older_than, restart };
        Run { plan, progress: &mut progress, has_begun: false }.restart_all().await
    }
}

struct Run<'a> {
    plan: Plan<'a>,
    progress: &'a mut (dyn FnMut(Step) -> Result<(), Error> + Send),
    has_begun: bool,
}

struct Plan<'a> {
    session: Session<'a>,
    /// How long the standbys may take to catch up. Unless the session has a limit, it starts again whenever they make progress.
    limit: Duration,
    /// The members at the start. All of them must come back.
    members: Vec<Member>,
    leader: Member,
    older_than: Option<u64>,
    restart: Restart,
}

impl Run<'_> {
    async fn restart_all(&mut self) -> Result<MemberName, Error> {
        // A refusal would promise that nothing has happened.
        let outcome = self.run_steps().await;
        outcome.map_err(|error| if self.has_begun && error.is_refusal() { Error { kind: ErrorKind::Failed, ..error } } else { error })
    }

    async fn run_steps(&mut self) -> Result<MemberName, Error> {
        let mut now = self.plan.settle(READY.min(self.plan.limit)).await?;
        let due: Vec<Member> = self.plan.members.iter().filter(|member| self.plan.is_due(&now, member)).cloned().collect();
        self.plan.session.preflight(&due, Diagnostics::restart_obstacle).await?;
        if self.plan.standbys().any(|standby| lowerings(&now, standby).contains(&false))
            || !lowerings(&now, &self.plan.leader).contains(&true)
        {
            now = self.restart_standbys(now).await?;
        }
        // Read again: the leader may have noticed a new configuration only now.
        let leader = self.plan.leader.clone();
        if self.plan.is_due(&now, &leader) {
            self.plan.session.preflight(std::slice::from_ref(&leader), Diagnostics::restart_obstacle).await?;
        }
        if lowerings(&now, &leader).contains(&true) && self.plan.is_due(&now, &leader) {
            (self.progress)(Step::LeaderFirst)?;
            now = self.restart(&leader).await?;
            now = self.restart_standbys(now).await?;
        } else if self.plan.is_due(&now, &leader) {
            now = self.move_leader(&now).await?;
        }
        let is_pending = |member: &&Member| now.of(&member.name).is_some_and(|status| Status(status).flag("pending_restart"));
        match self.plan.members.iter().filter(is_pending).find(|member| self.plan.is_due(&now, member)) {
            Some(member) => Err(Error::new(ErrorKind::Failed, format!("{} still has a pending restart", member.name))),
            None => Ok(self.plan.leader.name.clone()),
        }
    }

    async fn restart_standbys(&mut self, mut now: Responses) -> Result<Responses, Error> {
        let standbys: Vec<Member> = self.plan.standbys().cloned().collect();
        for standby in standbys {
            if self.plan.is_due(&now, &standby) {
                now = self.restart(&standby).await?;
            }
        }
        Ok(now)
    }

    async fn restart(&mut self, member: &Member) -> Result<Responses, Error> {
        (self.progress)(Step::Restarting(member.name.clone()))?;
        let restart = Restart { timeout: self.plan.restart.timeout.clone(), ..Restart::default() };
        if let Err(error) = self.plan.session.restart(member, &restart).await {
            return Err(failed("restart", member, self.plan.session.explained(member, error).await));
        }
        self.catch_up().await
    }

    /// Restarts the leader's server as a standby, or in place if no other member may lead.
    async fn move_leader(&mut self, before: &Responses) -> Result<Responses, Error> {
        let (old, session) = (self.plan.leader.clone(), self.plan.session);
        if self.plan.standbys().all(|standby| standby.record.tags.nofailover()) {
            return self.restart(&old).await;
        }
        let cfg = config_of(&session.cluster.view().await?);
        let candidates: Vec<Member> = self.plan.standbys().filter(|standby| !standby.record.tags.nofailover()).cloned().collect();
        session.preflight(&candidates, |node| node.promotion_obstacle(check::promotion_awaits_reload(&cfg))).await?;
        (self.progress)(Step::SwitchingOver(old.name.clone()))?;
        let wait = Wait::new(READY.min(self.plan.limit));
        while let Err(reason) = self.plan.has_successor().await {
            wait.again(reason).await?;
        }
        let request = Request { kind: Kind::Switchover, leader: Some(old.name.to_string()), candidate: None, site: None, at: None };
        let moved = session.hand_over(request, Latitude::None).await.map_err(|error| failed("switchover", &old, error))?;
        self.has_begun = true;
        self.plan.leader = session.member(moved.new_leader.as_str()).await?;
        let now = self.catch_up().await?;
        // A standby leader steps down without a restart.
        let started = |responses: &Responses| responses.of(&old.name).map(|status| status["postmaster_start_time"].clone());
        if started(&now) == started(before) { self.restart(&old).await } else { Ok(now) }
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
    fn is_due(&self, now: &Responses, member: &Member) -> bool {
        now.of(&member.name).map(Status).is_some_and(|status| {
            let is_old = self.older_than.is_none_or(|version| status.server_version().is_none_or(|running| running < version));
            is_old && (!self.restart.pending || status.flag("pending_restart"))
        })
    }

    async fn has_successor(&self) -> Result<(), String> {
        let (view, now) = self.observe().await?;
        let eligible = forecast_from(&view, &config_of(&view), &self.session.cluster.name, &now.reports()).eligible();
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
            let status = |member: &Member| observed.as_ref().ok().and_then(|(_, now)| now.of(&member.name)).map(Status);
            if let Some(member) = self.members.iter().find(|member| status(member).is_some_and(Status::has_failed_to_start)) {
                let error = Error::new(ErrorKind::Failed, format!("{} is in the state `start failed`", member.name));
                return Err(self.session.explained(member, error).await);
            }
            let settled = observed.and_then(|(_, now)| {
                let goal = *goal.get_or_insert(running(&now, &self.leader.name)?.received());
                let positions =
                    self.standbys().filter_map(|standby| now.of(&standby.name)).map(|status| Status(status).replayed().min(goal));
                let total = Some(positions.map(u128::from).sum::<u128>());
                if self.session.limit.is_none() && total > replayed {
                    replayed = total;
                    wait = Wait::new(limit);
                }
                self.standbys().try_for_each(|standby| has_caught_up(standby, running(&now, &standby.name)?, goal))?;
                Ok(now)
            });
            match settled {
                Ok(now) => return Ok(now),
                Err(reason) => wait.again(reason).await?,
            }
        }
    }

    /// What ends the run at once.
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
        let view = self.session.cluster.view().await.map_err(|error| error.message)?;
        let now = check::statuses(&targets(&view), |url| get(self.session.agents, url)).await;
        Ok((view, now))
    }
}

fn failed(action: &str, member: &Member, error: Error) -> Error {
    Error { message: format!("the {action} of {} failed: {}", member.name, error.message), ..error }
}

fn running<'a>(now: &'a Responses, member: &MemberName) -> Result<Status<'a>, String> {
    let status = now.of(member).map(Status).ok_or_else(|| format!("{member} does not respond"))?;
    if status.is_running() { Ok(status) } else { Err(format!("{member} is in the state `{}`", status.state())) }
}

fn has_caught_up(standby: &Member, status: Status<'_>, goal: u64) -> Result<(), String> {
    let (name, tags) = (&standby.name, &standby.record.tags);
    // A standby that restores from the archive is always behind. One that never leads may delay its replay, and stream only afterwards.
    match tags.nostream() || tags.nofailover() {
        false if !status.is_streaming() => Err(format!("{name} does not stream")),
        false if status.replayed() < goal => Err(format!("{name} has not caught up")),
        _ => Ok(()),
    }
}

/// For each change that `member` waits for, whether it lowers a parameter that standbys must match.
fn lowerings(now: &Responses, member: &Member) -> Vec<bool> {
    let lowers = |(name, old, new)| {
        let numbers = values::int(new, None).zip(values::int(old, None));
        AT_LEAST_THE_PRIMARYS.iter().any(|(known, _)| *known == name) && numbers.is_some_and(|(new, old)| new < old)
    };
    now.of(&member.name).into_iter().flat_map(|status| Status(status).pending()).map(lowers).collect()
}
