//! `restart --rolling`: restarts one member at a time, and waits for the cluster to recover after each.
//!
//! The standbys restart first, and the primary then moves by a switchover. If a parameter that standbys must match is being lowered, a
//! promoted standby would keep the old value. The primary then restarts in place, and the standbys after it.

use std::cmp::Ordering;
use std::time::Duration;

use dcs_core::model::{ClusterView, Member, MemberName};
use ha_engine::decide::forecast::{forecast_from, targets};
use ha_engine::settings::cluster_wide::AT_LEAST_THE_PRIMARYS;
use ha_engine::settings::values;
use http::Method;
use serde_json::{Value, json};

use super::await_condition;
use super::restart::{self, Options};
use crate::check::{self, Responses};
use crate::console::failure::Failure;
use crate::ctl::context::{Cluster, Context};
use crate::format::status_json::{Status, config_of};

/// How long the cluster may take to be ready before the first step.
const READY: Duration = Duration::from_secs(30);
/// How long a restart or a switchover may take, and the standbys to catch up afterwards.
const STEP: Duration = Duration::from_secs(600);

pub(crate) async fn run(context: &mut Context, options: Options) -> Result<(), Failure> {
    let older_than = options.pg_version.as_deref().map(restart::version_number).transpose()?;
    let cluster = context.open_one(&options.target).await?;
    let view = cluster.load().await?;
    context.show_members(&cluster, &cluster.seen(&view))?;
    let leader = view.leader_member().cloned().ok_or_else(|| Failure::error(format!("cluster {} has no leader", cluster.name)))?;
    let question = format!("Are you sure you want to restart all members of {}, one at a time?", cluster.name);
    if !options.force && !context.console.confirm(&question).await? {
        return Err(Failure::error("Aborted restart"));
    }
    let mut run = Run { context, cluster, members: view.members, leader, older_than, options };
    let outcome = run.restart_all().await;
    outcome.map_err(|failure| match failure {
        Failure::Error(reason) => Failure::error(format!("the rolling restart stopped: {reason}. Correct that and run it again")),
        other => other,
    })
}

struct Run<'a> {
    context: &'a mut Context,
    cluster: Cluster,
    /// The members at the start. All of them must come back.
    members: Vec<Member>,
    leader: Member,
    older_than: Option<u64>,
    options: Options,
}

impl Run<'_> {
    async fn restart_all(&mut self) -> Result<(), Failure> {
        let mut now = self.settle(READY).await?;
        let raises = self.standbys().any(|standby| changes(&now, standby, Ordering::Greater));
        if raises || !changes(&now, &self.leader, Ordering::Less) {
            now = self.restart_standbys(now).await?;
        }
        // Read again: the leader may have noticed a new configuration only now.
        let leader = self.leader.clone();
        if changes(&now, &leader, Ordering::Less) && self.is_due(&now, &leader) {
            self.progress("A parameter is being lowered, so the leader restarts in place, before the standbys")?;
            now = self.restart(&leader).await?;
            now = self.restart_standbys(now).await?;
        } else if self.is_due(&now, &leader) {
            now = self.move_leader(&now).await?;
        }
        let is_pending = |member: &&Member| now.of(&member.name).is_some_and(|status| Status(status).flag("pending_restart"));
        match self.members.iter().filter(is_pending).find(|member| self.is_due(&now, member)) {
            Some(member) => Err(Failure::error(format!("{} still has a pending restart", member.name))),
            None => self.progress(&format!("Rolling restart finished; {} is the leader", self.leader.name)),
        }
    }

    fn standbys(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.name != self.leader.name)
    }

    /// Whether `member` meets the conditions on the command line.
    fn is_due(&self, now: &Responses, member: &Member) -> bool {
        now.of(&member.name).map(Status).is_some_and(|status| {
            let is_old = self.older_than.is_none_or(|version| status.server_version().is_none_or(|running| running < version));
            is_old && (!self.options.pending || status.flag("pending_restart"))
        })
    }

    async fn restart_standbys(&mut self, mut now: Responses) -> Result<Responses, Failure> {
        for standby in self.standbys().cloned().collect::<Vec<_>>() {
            if self.is_due(&now, &standby) {
                now = self.restart(&standby).await?;
            }
        }
        Ok(now)
    }

    async fn restart(&mut self, member: &Member) -> Result<Responses, Failure> {
        self.progress(&format!("Restarting {}", member.name))?;
        let body = self.options.timeout.as_ref().map_or_else(|| json!({}), |timeout| json!({"timeout": timeout}));
        self.request(member, "restart", &body).await?;
        self.catch_up().await
    }

    /// Restarts the leader's server as a standby, or in place if no other member may lead.
    async fn move_leader(&mut self, before: &Responses) -> Result<Responses, Failure> {
        let old = self.leader.clone();
        if self.standbys().all(|standby| standby.record.tags.nofailover()) {
            return self.restart(&old).await;
        }
        self.progress(&format!("Switching over from {}", old.name))?;
        await_condition(READY, async || self.has_successor().await).await.map_err(Failure::error)?;
        self.request(&old, "switchover", &json!({"leader": old.name})).await?;
        let view = self.cluster.load().await?;
        let new = view.leader_member().filter(|new| new.name != old.name);
        self.leader = new.cloned().ok_or_else(|| Failure::error("the switchover left no new leader"))?;
        let now = self.catch_up().await?;
        // A standby leader steps down without a restart.
        let started = |responses: &Responses| responses.of(&old.name).map(|status| status["postmaster_start_time"].clone());
        if started(&now) == started(before) { self.restart(&old).await } else { Ok(now) }
    }

    async fn has_successor(&self) -> Result<(), String> {
        let (view, now) = self.observe().await?;
        let eligible = forecast_from(&view, &config_of(&view), &self.cluster.name, &now.reports()).eligible();
        if eligible > 0 { Ok(()) } else { Err("no standby can take over; `quoratectl check` shows why".to_owned()) }
    }

    async fn request(&self, member: &Member, action: &str, body: &Value) -> Result<(), Failure> {
        let reason = match tokio::time::timeout(STEP, self.context.call(member, Method::POST, Some(action), Some(body))).await {
            Ok(Ok(answer)) if answer.status == 200 => return Ok(()),
            Ok(Ok(answer)) => format!("{} (status {})", answer.text, answer.status),
            Ok(Err(unreachable)) => unreachable.to_string(),
            Err(_) => format!("no response within {} s; it may still be in progress", STEP.as_secs()),
        };
        Err(Failure::error(format!("the {action} of {} failed: {reason}", member.name)))
    }

    async fn catch_up(&mut self) -> Result<Responses, Failure> {
        self.progress("Waiting for the standbys to catch up")?;
        self.settle(STEP).await
    }

    /// Waits until every standby has reached the position that the leader had when the wait began.
    async fn settle(&self, limit: Duration) -> Result<Responses, Failure> {
        let mut goal = None;
        let outcome = await_condition(limit, async || {
            let (view, now) = self.observe().await?;
            if let Some(reason) = self.obstacle(&view) {
                return Ok(Err(reason));
            }
            let end = running(&now, &self.leader.name)?.received();
            let goal = *goal.get_or_insert(end);
            self.standbys().try_for_each(|standby| has_caught_up(standby, running(&now, &standby.name)?, goal))?;
            Ok(Ok(now))
        });
        outcome.await.flatten().map_err(Failure::error)
    }

    /// What ends the run at once.
    fn obstacle(&self, view: &ClusterView) -> Option<String> {
        if config_of(view).pause {
            return Some("the cluster is in maintenance mode".to_owned());
        }
        if view.failover.as_ref().is_some_and(|key| key.request.scheduled_at.is_some()) {
            return Some("a switchover is scheduled".to_owned());
        }
        (view.leader_name() != Some(&self.leader.name)).then(|| format!("{} is no longer the leader", self.leader.name))
    }

    async fn observe(&self) -> Result<(ClusterView, Responses), String> {
        let view = self.cluster.load().await.map_err(|failure| failure.to_string())?;
        let now = check::statuses(&targets(&view), |url| self.context.get(url)).await;
        Ok((view, now))
    }

    fn progress(&mut self, line: &str) -> Result<(), Failure> {
        let now = self.context.time.event();
        self.context.console.line(format!("{now} {line}"))
    }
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

/// Whether `member` waits to change a parameter that standbys must match, in this direction.
fn changes(now: &Responses, member: &Member, direction: Ordering) -> bool {
    let mut pending = now.of(&member.name).into_iter().flat_map(|status| Status(status).pending());
    pending.any(|(name, old, new)| {
        let numbers = values::int(new, None).zip(values::int(old, None));
        AT_LEAST_THE_PRIMARYS.iter().any(|(known, _)| *known == name) && numbers.is_some_and(|(new, old)| new.cmp(&old) == direction)
    })
}
