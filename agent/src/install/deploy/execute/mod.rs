//! Executes the steps of a plan. Reads the cluster again before it stops a member.

pub(super) mod wait;

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use dcs_core::registry::Registry;

use self::wait::{Poll, REMINDER_INTERVAL, TimedOut};
use super::access::Access;
use super::description::Description;
use super::hosts::Hosts;
use super::live::{Live, Purpose};
use super::progress::Progress;
use super::step::Step;
use super::{networks, sql};
use crate::console::prompt::Console;
use crate::control::{Finding, Restart, Severity, Switchover};
use crate::install::apply::session::Request;
use crate::install::cluster::{Cluster, Kind, Member};
use crate::install::init::render::client_rule;

/// The timeout for a state change that needs no lengthy work.
pub(super) const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a joining member may go without progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);
const MAX_SWITCHOVERS: usize = 3;

pub(super) struct Executor<'a> {
    pub(super) description: Description,
    pub(super) registry: &'a Registry,
    pub(super) hosts: Hosts,
    pub(super) access: Access,
    pub(super) console: Console,
    pub(super) earlier_findings: Vec<Finding>,
}

impl Executor<'_> {
    pub(super) async fn execute(&mut self, step: &Step) -> Result<()> {
        self.description.begin_removal([step])?;
        let description = &self.description;
        let bundle = |member: &Member| description.bundle(member).clone();
        let (member, request) = match step {
            Step::PrepareRepository(member) => (member, Request::PrepareRepository(bundle(member))),
            Step::Apply(member) | Step::Install(member) => (member, Request::Apply(bundle(member))),
            Step::Restart(member) => (member, Request::Restart(description.target_member(member)?)),
            Step::Stop(member) => (member, Request::Retire(description.target_member(member)?)),
            Step::SetPasswords => {
                sql::set_passwords(description).await?;
                self.access = Access::new(description, self.registry, false)?;
                return Ok(());
            }
            Step::CreateDatabase(name) => {
                let remark = sql::create_database(description, name).await?;
                return remark.map_or(Ok(()), |remark| Ok(self.console.line(remark)?));
            }
            Step::Configure(key, value) => return self.access.configure(key, value.clone()).await,
            Step::RemoveVoter(member) => return self.access.remove_voter(&description.cluster.raft_address(member)).await,
            Step::Backup => return self.back_up().await,
            Step::Admit(network) => return self.admit(network).await,
            Step::Reload => return self.reload().await,
            Step::RestartServers => return self.restart_servers().await,
            Step::Await(member) => return self.await_member(member).await,
            Step::Release(member, purpose) => return self.release(member, *purpose).await,
            Step::PlanAgain => return self.read_cluster().await.map(drop),
            Step::Finish => return self.description.finish(),
            Step::Check => return self.check().await,
        };
        self.hosts.request(description, member, request).await.map(drop)
    }

    /// Reads the state of the cluster, and retries until that succeeds or times out.
    pub(super) async fn read_cluster(&mut self) -> Result<Live> {
        self.wait(SETTLE_TIMEOUT, async |this, _| Ok(this.access.observe().await.map_or_else(Poll::Waiting, Poll::Done))).await
    }

    /// Reloads each node through the REST API, which unlike a signal returns a result. Success also proves that the node has the
    /// description's password.
    async fn reload(&mut self) -> Result<()> {
        let (live, cluster) = (self.read_cluster().await?, &self.description.cluster.clone());
        for member in cluster.of_kind(Kind::Node).filter(|node| cluster.predecessor_of(node).is_none()) {
            let node = &member.name;
            if live.node(cluster, member).is_none() {
                if !cluster.pending.joining.contains(node) {
                    self.console.line(format!("      not verified: {node} does not respond"))?;
                }
                continue;
            }
            let refused = |error| Poll::Waiting(format!("{node} has not accepted its files: {error:#}"));
            self.wait(SETTLE_TIMEOUT, async |this, _| Ok(this.access.reload(node).await.map_or_else(refused, Poll::Done))).await?;
        }
        Ok(())
    }

    /// Adds the access rule for `network`, and verifies it on the servers, because the nodes' own files may override the rules.
    async fn admit(&mut self, network: &str) -> Result<()> {
        let is_described = self.description.cluster.client_networks.iter().any(|described| described == network);
        ensure!(is_described, "the description has no client network `{network}`\n\nhint: add it with `quorate init --client-network`");
        let range = network.parse().with_context(|| format!("the client network {network:?} is invalid"))?;
        let live = self.read_cluster().await?;
        if let Some(rules) = networks::with_rule_for(range, &live.config) {
            self.access.configure("postgresql.pg_hba", rules.into()).await?;
        }
        let hint = format!(
            "hint: put `{}` before any rule that refuses those clients, in the nodes' own files if they set `pg_hba`",
            client_rule(network)
        );
        let refused = |error| Poll::Waiting(format!("{error:#}"));
        let admitted = self.wait(SETTLE_TIMEOUT, async |this, _| {
            Ok(sql::ensure_admitted(&this.description, range).await.map_or_else(refused, Poll::Done))
        });
        let problems = admitted.await.map_err(|error| anyhow!("{error}\n\n{hint}"))?;
        Ok(problems.iter().try_for_each(|problem| self.console.line(format!("      not verified: {problem}")))?)
    }

    async fn restart_servers(&mut self) -> Result<()> {
        let parameters = self.description.parameters();
        if self.read_cluster().await?.nodes.values().all(|node| node.pending.is_disjoint(&parameters)) {
            return Ok(());
        }
        let client = self.access.client().await?;
        let restarted =
            client.rolling_restart(Restart::default().if_pending(), |step| self.console.progress(&format!("      {step}"))).await;
        restarted.map(drop).context("the rolling restart stopped")
    }

    async fn back_up(&mut self) -> Result<()> {
        let client = self.access.client().await?;
        let backup = client.backup(|line| self.console.progress(&format!("      {line}"))).await?;
        Ok(self.console.line(format!("      {} took the backup in {:.1} s", backup.member, backup.duration().as_secs_f64()))?)
    }

    /// Waits until `member` has joined. The duration of a clone or recovery depends on the data, so only a lack of progress times out.
    async fn await_member(&mut self, member: &Member) -> Result<()> {
        let mut progress = Progress::default();
        let joined = self.wait(STALL_TIMEOUT, async |this, stalled_for| {
            let (mut reason, has_advanced) = match this.access.observe().await {
                Err(reason) => (reason, false),
                Ok(live) => match live.reason_not_joined(&this.description.cluster, member) {
                    None => return Ok(Poll::Done(())),
                    Some(reason) => (reason, progress.observe(&live, &member.name)),
                },
            };
            if progress.keeps_failing() || (!has_advanced && stalled_for >= REMINDER_INTERVAL) {
                reason += &this.findings_about(member).await;
            }
            ensure!(!progress.keeps_failing(), "{} keeps failing: {reason}", member.name);
            Ok(if has_advanced { Poll::Progressing(reason) } else { Poll::Waiting(reason) })
        });
        let hint = format!("hint: read the log of {}, and check that its ports are open; its agent keeps trying", member.name);
        joined.await.map_err(|error| anyhow!("{error}\n\n{hint}"))
    }

    /// Formats the critical findings of `quoratectl check`, and the findings about `member`.
    async fn findings_about(&mut self, member: &Member) -> String {
        let findings = self.access.check().await.map(|report| report.findings).unwrap_or_default();
        let relevant =
            findings.iter().filter(|finding| finding.severity == Severity::Critical || finding.member.as_ref() == Some(&member.name));
        relevant.map(|finding| format!("; {}", finding.cause)).collect()
    }

    /// Waits until the cluster can do without `member`, and moves the primary away from it.
    async fn release(&mut self, member: &Member, purpose: Purpose) -> Result<()> {
        let mut switchovers = 0;
        self.wait(SETTLE_TIMEOUT, async |this, _| {
            let (live, cluster) = (this.read_cluster().await?, &this.description.cluster);
            if let Some(obstacle) = live.obstacle(cluster, member, purpose) {
                return Ok(Poll::Waiting(obstacle));
            }
            let successors = live.successors(cluster, member);
            // The only node of a cluster restarts in place.
            if member.kind != Kind::Node || !live.is_led_by(cluster, member) || successors.is_empty() {
                return Ok(Poll::Done(()));
            }
            let candidate = successors[switchovers % successors.len()];
            let outcome = this.access.client().await?.switchover(Switchover::to(candidate).if_led_by(&member.name)).await;
            switchovers += 1;
            // A standby may be unable to take over, so each one is tried.
            let limit = MAX_SWITCHOVERS.max(successors.len());
            match outcome {
                Err(error) if switchovers >= limit => bail!("the primary has not moved away from {}: {error:#}", member.name),
                Err(error) => Ok(Poll::Progressing(format!("the switchover failed: {error:#}"))),
                Ok(_) if switchovers > limit => bail!("the primary keeps returning to {}", member.name),
                Ok(_) => Ok(Poll::Progressing(format!("the primary has moved to {candidate}"))),
            }
        })
        .await
    }

    /// Records the findings from before the change.
    pub(super) async fn record_findings(&mut self) {
        self.earlier_findings = self.access.check().await.map(|report| report.findings).unwrap_or_default();
    }

    /// Checks the cluster. Fails on a new critical finding, unless it clears shortly after the change.
    async fn check(&mut self) -> Result<()> {
        let mut problem = None;
        let settled = self.wait(SETTLE_TIMEOUT, async |this, _| {
            let (findings, cluster) = (this.access.check().await?.findings, &this.description.cluster);
            problem = findings.iter().find(|finding| is_new_problem(finding, &this.earlier_findings, cluster)).map(|it| it.cause.clone());
            if findings.iter().any(|finding| is_about_removed_node(finding, cluster)) {
                return Ok(Poll::Waiting("the store still lists a removed node".to_owned()));
            }
            Ok(problem.clone().map_or(Poll::Done(()), Poll::Waiting))
        });
        if let Err(error) = settled.await {
            error.downcast::<TimedOut>()?;
        }
        let report = self.access.full_check().await?;
        self.console.write(&report.to_text())?;
        problem.map_or(Ok(()), |cause| Err(anyhow!("the change is deployed, but the cluster has a critical finding: {cause}")))
    }
}

/// Whether `finding` is critical, did not exist before the change, and is not unavoidable in a cluster of this size.
pub(super) fn is_new_problem(finding: &Finding, earlier: &[Finding], cluster: &Cluster) -> bool {
    let is_inherent = match finding.code.as_str() {
        "store.quorum" => cluster.store.is_none() && cluster.tolerated_losses() == 0,
        "failover.none" => cluster.of_kind(Kind::Node).count() == 1,
        _ => false,
    };
    let is_same = |other: &Finding| (&other.code, &other.member, other.severity) == (&finding.code, &finding.member, finding.severity);
    finding.severity == Severity::Critical && !is_inherent && !earlier.iter().any(is_same)
}

/// Whether `finding` reports a removed node as unreachable. That node's key stays in the store for `ttl`.
fn is_about_removed_node(finding: &Finding, cluster: &Cluster) -> bool {
    let Some(name) = finding.member.as_ref().filter(|name| cluster.member(name).is_none()) else { return false };
    finding.code == "member.unreachable" && cluster.former_members.iter().any(|former| former.name == *name)
}
