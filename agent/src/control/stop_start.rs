//! Stops and starts a whole cluster, so that the same primary returns on the same timeline.
//!
//! ```text
//!   stop:   check ─► pause and record the leader ─► stop the leader ─► stop the standbys
//!   start:  check ─► start the leader ─► await its lock ─► start the standbys ─► resume and remove the record
//! ```
//!
//! Maintenance mode prevents elections in between, also across reboots. Each step skips what is already done, so a repeated command
//! finishes an interrupted one. The checks are in [`rules`].

mod rules;

use std::collections::BTreeSet;
use std::time::Duration;

use dcs_core::model::Member;
use futures::future::join_all;
use http::Method;
use serde_json::{Map, Value, json};
use tokio::time::sleep;

use self::rules::Observed;
use super::client::Client;
use super::config::Config;
use super::error::{Error, ErrorKind};
use super::members::Restart;
use super::requests::{Wait, loop_wait};
use crate::format::stop_record::StopRecord;

/// How long a start waits for the store and the leader's agent, and later for the standbys to stream.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(300);
/// How much longer a start waits for the standbys' agents.
const STANDBY_AGENT_TIMEOUT: Duration = Duration::from_secs(60);
/// The time that an agent may take to react, in addition to two HA cycles.
const GRACE_PERIOD: Duration = Duration::from_secs(30);
/// The timeout of a request that changes nothing.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval between two progress lines of a slow shutdown.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

impl Client {
    /// Stops PostgreSQL on every member, and passes a line for each step to `progress`. The agents keep running.
    pub(crate) async fn stop(&self, progress: &mut dyn FnMut(&str)) -> Result<(), Error> {
        Run::new(self, progress).stop().await
    }

    /// Starts a cluster that [`Client::stop`] has stopped.
    pub(crate) async fn start(&self, progress: &mut dyn FnMut(&str)) -> Result<(), Error> {
        Run::new(self, progress).start().await
    }
}

/// One stop or start.
struct Run<'a> {
    client: &'a Client,
    print: &'a mut dyn FnMut(&str),
    last_line: String,
}

impl<'a> Run<'a> {
    fn new(client: &'a Client, print: &'a mut dyn FnMut(&str)) -> Self {
        Self { client, print, last_line: String::new() }
    }

    async fn stop(&mut self) -> Result<(), Error> {
        let cluster = &self.client.name;
        let checked = self.check_stop().await;
        let (before, record) = checked.map_err(|error| reworded(error, |why| format!("cannot stop cluster {cluster}: {why}")))?;
        let remedy = format!("Repeat the command, or undo it with `quoratectl start {cluster}`");
        let stopped = self.stop_servers(&before, &record).await;
        stopped.map_err(|error| reworded(error, |why| format!("the stop is incomplete: {why}. {remedy}")))?;
        self.report(format!("Cluster {cluster} is stopped; `quoratectl start {cluster}` starts it again"));
        Ok(())
    }

    async fn check_stop(&self) -> Result<(Observed, StopRecord), Error> {
        let observed = self.observe().await?;
        let body = json!({ "check": true });
        let client = self.client.at_most(CHECK_TIMEOUT);
        let checks = observed.members().map(|member| client.send(member, Method::POST, "stop", Some(&body)));
        for (member, checked) in observed.members().zip(join_all(checks).await) {
            match checked {
                Err(error) if error.kind == ErrorKind::Unsupported => {
                    return Err(reworded(error, |_| format!("{} runs Patroni; replace it with Quorate first", member.name)));
                }
                Err(error) if error.kind == ErrorKind::Unreachable => {
                    let remedy = "Start its agent, or wait until `quoratectl list` no longer shows it";
                    return Err(reworded(error, |why| format!("{} does not respond: {why}. {remedy}", member.name)));
                }
                Err(error) => return Err(reworded(error, |why| format!("{}: {why}", member.name))),
                Ok(_) => {}
            }
        }
        let record = observed.plan_stop()?;
        Ok((observed, record))
    }

    async fn stop_servers(&mut self, before: &Observed, record: &StopRecord) -> Result<(), Error> {
        self.report("Entering maintenance mode".to_owned());
        self.change_config(before, |document| record.enter(document)).await?;
        let observed = self.await_agents(before, |observed| observed.all_have_mode(true)).await?;
        // The leader may have changed before the agents applied the mode.
        let record = observed.plan_stop()?;
        self.change_config(&observed, |document| record.enter(document)).await?;

        // The standbys must be running to receive the shutdown checkpoint.
        let (leader, standbys): (Vec<&Member>, Vec<&Member>) = observed.members().partition(|member| member.name == record.leader.as_str());
        self.stop_members(&leader).await?;
        self.stop_members(&standbys).await?;
        let observed = self.await_agents(&observed, Observed::all_have_stopped).await?;
        match observed.absent(record.standbys.iter().chain([&record.leader])).as_slice() {
            [] => Ok(()),
            absent => {
                Err(Error::new(ErrorKind::Unreachable, format!("PostgreSQL may be running on {}, without an agent", absent.join(", "))))
            }
        }
    }

    /// Stops the servers of `members`. A shutdown has no time limit, so the requests end early only if an agent stops responding.
    async fn stop_members(&mut self, members: &[&Member]) -> Result<(), Error> {
        let client = self.client;
        for member in members {
            self.report(format!("Stopping {}", member.name));
        }
        let requests = join_all(members.iter().map(|member| client.send(member, Method::POST, "stop", None)));
        let outcomes = tokio::select! {
            biased;
            outcomes = requests => outcomes,
            never = self.report_shutdowns(members) => match never {},
        };
        for (member, outcome) in members.iter().zip(outcomes) {
            outcome.map_err(|error| reworded(error, |why| format!("{}: {why}", member.name)))?;
        }
        Ok(())
    }

    async fn report_shutdowns(&mut self, members: &[&Member]) -> std::convert::Infallible {
        loop {
            sleep(REPORT_INTERVAL).await;
            for member in members {
                let Ok(status) = self.client.status(member).await else { continue };
                if status.has_task() {
                    let work = status.preparing_stop().unwrap_or("PostgreSQL is shutting down");
                    (self.print)(&format!("Still stopping {}: {work}", member.name));
                }
            }
        }
    }

    /// Starts the recorded leader, and then the standbys.
    async fn start(&mut self) -> Result<(), Error> {
        let cluster = &self.client.name;
        let observed =
            self.await_members().await.map_err(|error| reworded(error, |why| format!("cannot start cluster {cluster}: {why}")))?;
        let (leader, standbys) = match observed.record() {
            Some(record) => {
                let started = self.start_servers(&observed, &record).await;
                started.map_err(|error| reworded(error, |why| format!("the start is incomplete: {why}. Correct that and run it again")))?;
                (record.leader, record.standbys)
            }
            None => {
                let leader = observed.leader_without_record()?;
                self.report(format!("Cluster {cluster} is not stopped"));
                let standbys = observed.expected_standbys(&leader);
                (leader, standbys)
            }
        };
        let streaming = self.await_standbys(&standbys).await;
        streaming.map_err(|error| reworded(error, |why| format!("{leader} is the leader, but {why}")))?;
        self.report(format!("Cluster {cluster} is running; {leader} is the leader"));
        Ok(())
    }

    /// Waits for the store and the recorded members. The returned state has either no stop record, or one whose leader may safely start.
    async fn await_members(&mut self) -> Result<Observed, Error> {
        let wait = Wait::new(STARTUP_TIMEOUT);
        let mut standby_wait = None;
        loop {
            let observed = match self.observe().await {
                Err(error) if error.kind == ErrorKind::Store => {
                    self.report("Waiting for the store".to_owned());
                    wait.sleep_or_fail(error).await?;
                    continue;
                }
                observed => observed?,
            };
            let Some(record) = observed.record() else { return Ok(observed) };
            observed.check_start(&record)?;
            if let Err(reason) = observed.is_idle(&record.leader) {
                self.report(format!("Waiting for the former leader: {reason}"));
                let remedy = "If it is lost, `quoratectl resume` elects another leader";
                wait.sleep_or_fail(reason).await.map_err(|error| reworded(error, |why| format!("{why}. {remedy}")))?;
                continue;
            }
            let absent = observed.absent(&record.standbys).join(", ");
            if absent.is_empty() {
                return Ok(observed);
            }
            self.report(format!("Waiting up to {} s for {absent}", STANDBY_AGENT_TIMEOUT.as_secs()));
            if standby_wait.get_or_insert_with(|| Wait::new(STANDBY_AGENT_TIMEOUT)).sleep_or_fail("").await.is_err() {
                return Ok(observed);
            }
        }
    }

    async fn start_servers(&mut self, before: &Observed, record: &StopRecord) -> Result<(), Error> {
        let client = self.client;
        let restart = Restart::default();
        // In maintenance mode, a restart starts the server in its previous role, without a promotion.
        if let Some(leader) = before.member_if_down(&record.leader) {
            self.report(format!("Starting {}", leader.name));
            if let Err(error) = client.restart_member(leader, &restart).await {
                return Err(reworded(client.with_start_failure(leader, error).await, |why| format!("{}: {why}", leader.name)));
            }
        }
        let observed = self.await_lock(before, record).await?;

        let standbys = observed.standbys_to_start(record);
        for standby in &standbys {
            self.report(format!("Starting {}", standby.name));
        }
        for (standby, started) in
            standbys.iter().zip(join_all(standbys.iter().map(|standby| client.restart_member(standby, &restart))).await)
        {
            // Outside maintenance mode the standby's agent retries, so only the final check can fail the command.
            if let Err(error) = started {
                self.report(format!("{} has not started: {}", standby.name, error.message));
            }
        }

        self.report(
            if record.was_paused { "Staying in maintenance mode, as before the stop" } else { "Leaving maintenance mode" }.to_owned(),
        );
        let observed = self.observe().await?;
        if observed.record().as_ref() != Some(record) {
            return Err(Error::new(ErrorKind::Conflict, "another command has resumed or stopped the cluster meanwhile"));
        }
        self.change_config(&observed, |document| record.leave(document)).await?;
        self.await_agents(&observed, |observed| observed.responding_have_mode(record.was_paused)).await.map(drop)
    }

    /// Waits until the recorded leader holds the lock. A primary takes the free lock by itself. In maintenance mode, a standby leader
    /// takes it only as the candidate of a failover.
    async fn await_lock(&self, before: &Observed, record: &StopRecord) -> Result<Observed, Error> {
        let wait = Wait::new(reaction_timeout(before));
        loop {
            let observed = self.observe().await?;
            if observed.running_leader() == Some(&record.leader) {
                return Ok(observed);
            }
            observed.check_start(record)?;
            let mut reason = format!("{} has not taken the leader lock; `quoratectl why` shows the reason", record.leader);
            if let Some(candidate) = observed.standby_leader_without_lock(record) {
                let body = json!({ "candidate": record.leader });
                match self.client.send(candidate, Method::POST, "failover", Some(&body)).await {
                    Ok(_) => {}
                    Err(error) => reason = format!("{} has not become the standby leader: {error}", record.leader),
                }
            }
            wait.sleep_or_fail(reason).await?;
        }
    }

    /// Waits until the standbys stream. A standby whose agent is down causes an error, without a second wait for that agent.
    async fn await_standbys(&mut self, standbys: &BTreeSet<String>) -> Result<(), Error> {
        let absent = self.observe().await?.absent(standbys);
        let present: Vec<&String> = standbys.iter().filter(|name| !absent.contains(&name.as_str())).collect();
        self.await_condition(STARTUP_TIMEOUT, |observed| present.iter().try_for_each(|name| observed.is_following(name))).await?;
        if absent.is_empty() {
            return Ok(());
        }
        let remedy = "Outside maintenance mode, a standby rejoins when its agent starts";
        Err(Error::new(ErrorKind::Unreachable, format!("no agent responds on {}. {remedy}", absent.join(", "))))
    }

    async fn await_agents(&self, before: &Observed, condition: impl Fn(&Observed) -> Result<(), String>) -> Result<Observed, Error> {
        self.await_condition(reaction_timeout(before), condition).await
    }

    async fn await_condition(&self, limit: Duration, condition: impl Fn(&Observed) -> Result<(), String>) -> Result<Observed, Error> {
        let wait = Wait::new(limit);
        loop {
            match self.observe().await.map_err(|error| error.message).and_then(|observed| condition(&observed).map(|()| observed)) {
                Ok(observed) => return Ok(observed),
                Err(reason) => wait.sleep_or_fail(reason).await?,
            }
        }
    }

    /// Applies `change` to the dynamic configuration. Fails if the configuration has changed since `seen`, on which the change is based.
    async fn change_config(&self, seen: &Observed, change: impl FnOnce(&mut Map<String, Value>)) -> Result<(), Error> {
        let stored = seen.view.config.as_ref().and_then(|config| Some((config.data.clone()?, config.revision.clone())));
        let (document, revision) =
            stored.ok_or_else(|| Error::new(ErrorKind::NoCluster, "the store has no valid dynamic configuration"))?;
        let mut changed = document.clone();
        change(&mut changed);
        if changed == document {
            return Ok(());
        }
        self.client.replace_config(&Config { document, revision }, changed).await.map(drop)
    }

    async fn observe(&self) -> Result<Observed, Error> {
        let (view, operation) = self.client.view_and_operation().await?;
        self.client.check_exists(&view)?;
        let responses = join_all(view.members.iter().map(|member| self.client.status(member))).await;
        let statuses =
            view.members.iter().zip(responses).filter_map(|(member, status)| Some((member.name.to_string(), status.ok()?))).collect();
        let operation = operation.filter(|operation| !operation.phase.has_ended()).map(|operation| operation.request.to_string());
        Ok(Observed { view, statuses, operation })
    }

    /// Prints `line`, unless it repeats the last one.
    fn report(&mut self, line: String) {
        if line != self.last_line {
            (self.print)(&line);
            self.last_line = line;
        }
    }
}

fn reaction_timeout(observed: &Observed) -> Duration {
    GRACE_PERIOD + 2 * Duration::from_secs(loop_wait(&observed.view).into())
}

fn reworded(error: Error, message: impl FnOnce(&str) -> String) -> Error {
    Error { message: message(&error.message), ..error }
}
