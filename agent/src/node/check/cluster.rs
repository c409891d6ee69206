//! Evaluates a survey of the cluster and builds the report.

use std::collections::BTreeMap;

use dcs_core::keys::slot_name_from_member;
use dcs_core::model::{ClusterView, Member, MemberName};
use ha_engine::admin::{Backup, FORMER_DATA};
use ha_engine::decide::forecast::{Forecast, Prospect, forecast};
use ha_engine::decide::journal::Rule;
use ha_engine::ports::{PeerReport, SYNC_EXCLUDED};
use ha_engine::settings::{GlobalConfig, SyncMode};
use serde::{Deserialize, Serialize};
use serde_json::Map;

use super::backups;
use super::finding::Finding;
use super::finding::Severity::{self, Critical, Info, Warning};
use super::node::{ALARM, EMPTY, EXPIRY, MISSING_WAL, is_about_full_disk};
use super::preflight::{RECOVERY, SKIPPED, promotion_awaits_reload, skipped};
use super::routers::{self, Route};
use super::service;
use super::survey::Survey;
use super::tolerance::{self, Tolerance};
use crate::certificates;
use crate::config::review;
use crate::format::status::{Status, config_of};
use crate::format::stop_record::StopRecord;
use ha_engine::size;

/// The oldest PostgreSQL version that Quorate supports, as a `server_version_num`.
const OLDEST_SERVER: u64 = 130_000;
/// The code of the finding that the survey could not read the store.
const NO_STORE: &str = "store.unreachable";

/// The result of a check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Report {
    /// The name of the cluster.
    pub scope: String,
    /// When the check ended, in ISO 8601.
    pub time: String,
    /// `ok`, or the highest severity.
    pub(crate) status: String,
    /// The holder of the leader lock.
    pub leader: Option<String>,
    /// The expected outcome if the leader failed.
    pub failover: Failover,
    /// The number of hosts that may fail. `None` without a leader, or in the report of an earlier version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tolerance: Option<Tolerance>,
    /// The findings, most severe first.
    pub findings: Vec<Finding>,
    /// The route of each router.
    #[serde(default)]
    pub routers: Vec<Route>,
    /// The last successful backup that the agents have taken.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_backup: Option<Backup>,
}

/// The expected outcome if the leader's machine failed now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Failover {
    /// The member that would take over.
    pub successor: Option<String>,
    /// The successor and all members that rank equal to it.
    #[serde(default)]
    pub(crate) candidates: Vec<String>,
    /// The longest wait for the leader lock to expire. Also `None` if the successor must then replay a backlog, which takes an unknown
    /// time.
    pub within_seconds: Option<u64>,
    /// Whether commits would be lost.
    pub loss: Loss,
    /// The bytes of WAL that the successor has not received.
    pub lag_bytes: Option<u64>,
    /// A summary of the other fields, in prose.
    pub summary: String,
}

/// Whether a failover would lose acknowledged commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Loss {
    /// No synchronous commit would be lost.
    None,
    /// Commits do not wait for the successor.
    Possible,
    /// There is no successor, or the leader does not report its position.
    Unknown,
}

impl Failover {
    fn none(summary: &str) -> Self {
        let summary = summary.to_owned();
        Self { successor: None, candidates: Vec::new(), within_seconds: None, loss: Loss::Unknown, lag_bytes: None, summary }
    }
}

impl Report {
    /// Creates a report for a caller's tests, with the current time and without a leader or a successor. Assign fields to change that.
    pub fn new(scope: impl Into<String>, findings: impl IntoIterator<Item = Finding>) -> Self {
        let mut findings: Vec<Finding> = findings.into_iter().collect();
        findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
        Self {
            scope: scope.into(),
            time: format!("{:.3}", jiff::Timestamp::now()),
            status: status_of(&findings),
            leader: None,
            failover: Failover::none("the cluster has no leader"),
            tolerance: None,
            findings,
            routers: Vec::new(),
            last_backup: None,
        }
    }

    /// Returns the highest severity of the findings; [`Severity::Info`] for a healthy cluster.
    pub fn severity(&self) -> Severity {
        self.findings.iter().map(|finding| finding.severity).max().unwrap_or(Info)
    }

    /// Whether the survey could read the store. A member's own failure to reach the store does not count here.
    pub(crate) fn has_read_the_store(&self) -> bool {
        !self.findings.iter().any(|finding| finding.code == NO_STORE && finding.member.is_none())
    }

    /// Adds the write errors of Raft nodes, each with its address. Without the store, the survey may know no member that could report them.
    #[cfg(feature = "raft")]
    pub(crate) fn add_storage_errors(&mut self, errors: &[(String, String)]) {
        for (address, error) in errors {
            if !self.findings.iter().any(|finding| finding.code == ALARM && finding.cause.contains(error)) {
                self.findings.insert(0, super::node::alarm(&format!("the Raft node {address} cannot write: {error}")));
            }
        }
        advise_freeing_space(&mut self.findings);
    }
}

/// Evaluates `survey` and returns the report. `extra` holds the caller's own findings.
pub(crate) fn assess(survey: &Survey, extra: Vec<Finding>, now: jiff::Timestamp) -> Report {
    let is_reported = |own: &Finding| survey.diagnostics.iter().flat_map(|node| &node.findings).any(|other| other.cause == own.cause);
    // A caller that uses a node's configuration file checks the same certificates as that node, so drop the duplicates.
    let mut findings: Vec<Finding> = extra.into_iter().filter(|own| !is_reported(own)).collect();
    findings.extend(survey.statuses.0.iter().flat_map(|(name, status)| member_findings(survey, name, status)));
    // A member that is down has one finding, not one from each of its peers.
    let is_up = |peer: &String| survey.statuses.of(&peer.as_str().into()).is_some_and(|status| status.is_running());
    let probed = survey.diagnostics.iter().flat_map(|diagnostics| &diagnostics.findings);
    let never_leads = |peer: &String| {
        survey.view.as_ref().is_ok_and(|view| view.member(&peer.as_str().into()).is_some_and(|member| member.record.tags.nofailover()))
    };
    let is_relevant = |finding: &Finding, peer: &String| is_up(peer) && !(finding.code.starts_with("login.") && never_leads(peer));
    findings.extend(probed.filter(|finding| finding.peer.as_ref().is_none_or(|peer| is_relevant(finding, peer))).cloned());
    let mut tolerance = None;
    let failover = match &survey.view {
        Ok(view) => {
            let cfg = config_of(view);
            let forecast = |awaits_reload| forecast(view, &cfg, &survey.scope, &expected_reports(survey, awaits_reload));
            let mut election = forecast(promotion_awaits_reload(&cfg));
            // Outside strict mode, a winner stops waiting if no other member can take over.
            if election.eligible() == 0 && !cfg.synchronous_mode_strict {
                election = forecast(false);
            }
            tolerance = tolerance::assess(survey, view, &cfg, &election, &mut findings);
            Cluster { survey, view, cfg, election }.assess(&mut findings)
        }
        Err(error) => {
            findings.push(Critical.finding(NO_STORE, error, "restore a majority of the store's servers, or correct its address"));
            Failover::none("The store does not respond, so no member could take over.")
        }
    };
    let routers = survey.view.as_ref().map(|view| routers::assess(view, &survey.diagnostics, &mut findings)).unwrap_or_default();
    // Waiting does not help a standby whose WAL has been removed, so its other findings would give the wrong advice.
    drop_symptoms(&mut findings, MISSING_WAL, &["replication.stopped", "failover.excluded"]);
    drop_symptoms(&mut findings, EMPTY, &["member.down"]);
    // The members wait for the recovery, and the usual remedies would start an empty database.
    if backups::awaits_recovery(&findings) {
        findings.retain(|finding| ![EMPTY, "member.down", "leader.none", "rewind.unavailable"].contains(&finding.code.as_str()));
    }
    backups::drop_overdue_of_standbys(&mut findings, &survey.diagnostics);
    advise_renewal(&mut findings, &survey.scope);
    advise_freeing_space(&mut findings);
    merge_skipped(&mut findings, survey.diagnostics.len());
    findings.sort_by(|one, other| other.severity.cmp(&one.severity).then_with(|| one.member.cmp(&other.member)));
    let leader = survey.view.as_ref().ok().and_then(ClusterView::leader_name).map(ToString::to_string);
    let last_backup = survey.diagnostics.iter().filter_map(|node| node.last_backup.clone()).max_by_key(|backup| backup.id);
    let time = format!("{now:.3}");
    Report { scope: survey.scope.clone(), time, status: status_of(&findings), leader, failover, tolerance, findings, routers, last_backup }
}

/// Returns the highest severity above [`Severity::Info`], or `ok` if there is none.
fn status_of(findings: &[Finding]) -> String {
    let highest = findings.iter().map(|finding| finding.severity).max();
    highest.filter(|severity| *severity > Info).map_or("ok", Severity::as_str).to_owned()
}

/// Removes the findings with a code in `symptoms` from each member that has the finding `cause`.
fn drop_symptoms(findings: &mut Vec<Finding>, cause: &str, symptoms: &[&str]) {
    let affected: Vec<_> = findings.iter().filter(|finding| finding.code == cause).map(|finding| finding.member.clone()).collect();
    findings.retain(|finding| !(affected.contains(&finding.member) && symptoms.contains(&finding.code.as_str())));
}

/// Replaces the usual fix with the advice to renew, if a certificate has expired. An expired certificate makes a healthy store or agent
/// appear unreachable.
fn advise_renewal(findings: &mut [Finding], scope: &str) {
    let is_refusal = |finding: &Finding| certificates::is_expiry_error(&finding.cause);
    let is_expired_file = |finding: &Finding| finding.code == EXPIRY && finding.severity == Critical;
    if !findings.iter().any(|finding| is_refusal(finding) || is_expired_file(finding)) {
        return;
    }
    // A store that has lost its majority to expired certificates does not report the cause.
    for finding in findings.iter_mut().filter(|finding| finding.code == NO_STORE || is_refusal(finding)) {
        finding.fix = format!("a certificate has expired, so first {}", certificates::renewal_instructions(Some(scope)));
    }
}

/// Replaces the usual fix for an unreachable store if its disks are full. A Raft node on a full disk stops voting, so the store's servers
/// appear to be down.
fn advise_freeing_space(findings: &mut [Finding]) {
    if !findings.iter().any(|finding| finding.code == ALARM && is_about_full_disk(&finding.cause)) {
        return;
    }
    for finding in findings.iter_mut().filter(|finding| finding.code == NO_STORE) {
        "the store's disks are full, so first free space there".clone_into(&mut finding.fix);
    }
}

/// Returns the members' reports as they would be in an election. Omits a standby whose recovery fails, which would be down by then.
fn expected_reports(survey: &Survey, awaits_reload: bool) -> Vec<PeerReport> {
    let obstacle = |name| survey.diagnostics_of(name)?.promotion_obstacle(awaits_reload);
    let reports = survey.statuses.0.iter().zip(survey.statuses.reports());
    let expected = reports.filter_map(|((name, _), report)| match obstacle(name) {
        Some(obstacle) if obstacle.code == RECOVERY => None,
        Some(_) => Some(report.with_failed_promotion()),
        None => Some(report),
    });
    expected.collect()
}

/// Merges the findings about a check that every member has skipped into one finding, if there are several members.
fn merge_skipped(findings: &mut Vec<Finding>, members: usize) {
    let mut counts = BTreeMap::<String, usize>::new();
    findings.iter().filter(|finding| finding.code == SKIPPED).for_each(|finding| *counts.entry(finding.cause.clone()).or_default() += 1);
    for (cause, _) in counts.into_iter().filter(|(_, count)| *count == members && members > 1) {
        findings.retain(|finding| finding.cause != cause);
        findings.push(Finding { cause: format!("on every member, {cause}"), ..skipped("") });
    }
}

/// Returns the findings from a member's own status.
fn member_findings(survey: &Survey, name: &MemberName, status: &Result<Status, String>) -> Vec<Finding> {
    let leads = survey.view.as_ref().is_ok_and(|view| view.leader_name() == Some(name));
    let outage = if leads { Critical } else { Warning };
    let status = match status {
        Ok(status) => status,
        Err(error) => {
            let cause = format!("its agent does not respond: {error}");
            return vec![outage.finding("member.unreachable", cause, "start its agent, or check the network").on(name.as_str())];
        }
    };
    let why = format!("run `quoratectl why --member {name}` and read its log");
    let mut found = Vec::new();
    if survey.view.iter().filter_map(|view| view.member(name)).any(|member| member.record.other.contains_key(FORMER_DATA)) {
        let remedy = format!("when you no longer need them, run `quoratectl reinit {} {name}`", survey.scope);
        found.push(Warning.finding("member.down", "it stays stopped, with data from before the last upgrade or restore", remedy));
    } else if !status.is_running() {
        found.push(outage.finding("member.down", format!("its PostgreSQL is in the state `{}`", status.state()), why));
    } else if let Some((level, evidence)) = status.health_problem() {
        let severity = if level == "failed" { outage } else { Warning };
        found.push(severity.finding("member.unhealthy", format!("its PostgreSQL is {level}: {evidence}"), why));
    }
    if status.pending_restart {
        let parameters: Vec<&str> = status.pending().map(|(name, ..)| name).collect();
        let cause = format!("changed parameters wait for a restart: {}", parameters.join(", "));
        found.push(Warning.finding("restart.pending", cause, format!("run `quoratectl restart {} --rolling --pending`", survey.scope)));
    }
    if status.failsafe_mode_is_active {
        found.push(Critical.finding("failsafe.active", "the leader runs without the store", "restore the leader's access to the store"));
    }
    if survey.diagnostics_of(name).is_none() {
        found.extend(findings_without_diagnostics(status));
    }
    found.into_iter().map(|finding| finding.on(name.as_str())).collect()
}

/// Returns the findings for a member that sent no diagnostics.
fn findings_without_diagnostics(status: &Status) -> Vec<Finding> {
    const UNCHECKED: &str = "so its configuration, programs, logins, disks, slots, certificates and fencing were not checked";
    if status.quorate.is_some() {
        let cause = format!("its agent sent no diagnostics, {UNCHECKED}");
        return vec![Warning.finding("member.unchecked", cause, "upgrade its agent, or run the check again")];
    }
    let cause = format!("it runs Patroni {}, {UNCHECKED}", status.patroni_version().unwrap_or("of an unknown version"));
    let fix = "before a move to Quorate, run `quorate --validate-config -i` on its configuration file";
    let old = status.server_version.filter(|version| *version < OLDEST_SERVER).map(|version| {
        let cause = format!("Quorate does not support its PostgreSQL {}", version / 10_000);
        Info.finding("migration.blocked", cause, format!("upgrade to PostgreSQL {} or later first", OLDEST_SERVER / 10_000))
    });
    old.into_iter().chain([Info.finding("member.patroni", cause, fix)]).collect()
}

/// A survey that could read the store, with the forecast of the next election.
struct Cluster<'a> {
    survey: &'a Survey,
    view: &'a ClusterView,
    cfg: GlobalConfig,
    election: Forecast,
}

impl Cluster<'_> {
    fn assess(&self, findings: &mut Vec<Finding>) -> Failover {
        findings.extend(self.key_findings());
        findings.extend(self.missing_members());
        findings.extend(self.view.members.iter().filter_map(|member| self.replication(member)));
        let Some(leader) = self.view.leader_name() else {
            let dynamic = self.view.config.as_ref().and_then(|config| config.data.as_ref());
            let fix = match dynamic.and_then(StopRecord::read) {
                Some(_) => "`quoratectl stop` has stopped the cluster; run `quoratectl start`",
                None => "run `quoratectl why` to see each reason",
            };
            findings.push(Critical.finding("leader.none", "no member holds the leader lock", fix));
            findings.extend(self.excluded().filter(|_| !self.cfg.pause));
            return Failover::none("The cluster has no leader.");
        };
        let summary_prefix = self.summary_prefix(leader);
        if self.cfg.pause {
            findings.push(Critical.finding("cluster.paused", "maintenance mode turns automatic failover off", "run `quoratectl resume`"));
            return Failover::none(&format!("{summary_prefix}, no member would take over: the cluster is in maintenance mode."));
        }
        findings.extend(self.differences(leader));
        findings.extend(self.excluded());
        findings.extend(self.synchronous_standbys());
        let quorum = self.quorum(leader);
        let store_survives = quorum.as_ref().is_none_or(|finding| finding.severity < Critical);
        findings.extend(quorum);
        if self.election.eligible() == 0 {
            let fix = "correct the findings about the standbys, or add a standby";
            findings.push(Critical.finding("failover.none", "no member could win an election", fix));
            return Failover::none(&format!("{summary_prefix}, no member would take over."));
        }
        findings.extend(self.fencing(leader));
        findings.extend(self.strict_mode());
        match store_survives {
            true => self.failover(leader),
            false => {
                Failover::none(&format!("If the machine of {leader} failed now, no member would take over: the store would stop too."))
            }
        }
    }

    fn status(&self, member: &MemberName) -> Option<&Status> {
        self.survey.statuses.of(member).filter(|status| status.is_running())
    }

    /// Returns the opening clause of the failover summary.
    fn summary_prefix(&self, leader: &MemberName) -> String {
        match self.survey.statuses.of(leader) {
            Some(_) => format!("If {leader} failed now"),
            None => format!("The leader {leader} does not respond. If it has failed"),
        }
    }

    fn failover(&self, leader: &MemberName) -> Failover {
        let candidates: Vec<String> = self.election.winners().map(ToString::to_string).collect();
        let successor = self.election.winners().next();
        let received = |member| self.status(member).map(Status::received);
        let lag_bytes = received(leader).zip(successor.and_then(received)).map(|(end, received)| end.saturating_sub(received));
        let commits_wait =
            !self.survey.diagnostics.iter().flat_map(|node| &node.findings).any(|finding| finding.code == "sync.local_commit");
        let (loss, effect) = match lag_bytes {
            _ if self.election.synchronous && commits_wait => (Loss::None, "No synchronous commit would be lost.".to_owned()),
            Some(0) => (Loss::Possible, "It has all WAL now, but commits do not wait for it.".to_owned()),
            Some(bytes) => (Loss::Possible, format!("The commits in the last {} of WAL would be lost.", size(bytes))),
            None => (Loss::Unknown, "The loss is unknown, because the leader does not report its position.".to_owned()),
        };
        let (names, seconds) = (candidates.join(" or "), self.election.wait.as_secs());
        let backlogs = self.survey.backlogs.iter().filter(|(name, _)| self.election.winners().any(|winner| winner == name));
        let backlog = backlogs.map(|(_, bytes)| *bytes).max();
        let when = match backlog {
            None => format!("within {seconds} s"),
            Some(bytes) => format!("only after replaying a backlog of {} of WAL, which takes an unknown time", size(bytes)),
        };
        let summary = format!("{}, {names} would take over {when}. {effect}", self.summary_prefix(leader));
        let within_seconds = backlog.is_none().then_some(seconds);
        Failover { successor: successor.map(ToString::to_string), candidates, within_seconds, loss, lag_bytes, summary }
    }

    /// Returns the findings about how the standbys differ from the leader.
    fn differences(&self, leader: &MemberName) -> Vec<Finding> {
        let offer = |name| self.survey.diagnostics_of(name)?.offer.as_ref();
        let mut found = Vec::new();
        for member in &self.view.members {
            let Some((leader, standby)) = offer(leader).zip(offer(&member.name)) else { continue };
            let differences = match member.record.tags.nofailover() {
                true => Vec::from_iter(service::collation(leader, standby)),
                false => service::differences(leader, standby),
            };
            found.extend(differences.into_iter().map(|finding| finding.on(member.name.as_str())));
        }
        found
    }

    /// Returns the findings about the dynamic configuration and about damaged keys.
    fn key_findings(&self) -> Vec<Finding> {
        let empty = Map::new();
        let document = self.view.config.as_ref().and_then(|config| config.data.as_ref()).unwrap_or(&empty);
        let mistake =
            |mistake: review::Mistake| Warning.finding("config.invalid", mistake.text, "correct it with `quoratectl edit-config`");
        let damages = self.view.damages.iter().map(|damage| {
            let cause = format!("the key `{}` is damaged: {}", damage.key, damage.problem);
            Warning.finding("store.damaged", cause, "while a leader runs, delete the key from the store; the leader writes it again")
        });
        let accepted: Vec<_> = self.survey.diagnostics.iter().map(|node| &node.uncatalogued).collect();
        review::mistakes_with_accepted_parameters(document, &accepted).into_iter().map(mistake).chain(damages).collect()
    }

    /// Returns a finding for each dead member. Such a member has no key, but `/status` lists it for `member_slots_ttl`.
    fn missing_members(&self) -> impl Iterator<Item = Finding> {
        let is_member = |slot: &String| self.view.members.iter().any(|member| slot_name_from_member(member.name.as_str()) == *slot);
        self.view.status.retain_slots.iter().filter(move |slot| !is_member(slot)).map(|slot| {
            let fix = "start its agent; if you removed it, this finding ends after `member_slots_ttl`";
            Warning.finding("member.missing", "it has left the cluster, and its slot still keeps WAL", fix).on(slot)
        })
    }

    fn replication(&self, member: &Member) -> Option<Finding> {
        let name = &member.name;
        let status = self.status(name).filter(|_| self.view.leader_name() != Some(name))?;
        // The published position is older than the response, so a standby that keeps up is never behind it.
        let lag = self.view.status.last_lsn.0.saturating_sub(status.replayed());
        let finding = if status.is_primary() {
            Critical.finding("leader.split", "it accepts writes without the leader lock", "stop it, unless it is the intended primary")
        } else if self.view.is_unlocked() {
            return None;
        } else if !status.is_streaming() && !member.record.tags.nostream() {
            Warning.finding("replication.stopped", "it does not stream WAL", "see its PostgreSQL log for the WAL receiver's error")
        } else if status.replayed() > 0 && i64::try_from(lag).unwrap_or(i64::MAX) > self.cfg.maximum_lag_on_failover {
            let cause = format!("its replay is {} behind, more than `maximum_lag_on_failover`", size(lag));
            // Delayed standbys have this tag.
            let severity = if member.record.tags.nofailover() { Info } else { Warning };
            severity.finding("replication.lag", cause, "check its disk, the network, and queries that block replay")
        } else {
            return None;
        };
        Some(finding.on(name.as_str()))
    }

    /// Returns the findings about running standbys that would be excluded from the election.
    fn excluded(&self) -> impl Iterator<Item = Finding> {
        self.election.standbys.iter().filter_map(|(name, prospect)| {
            let Prospect::Excluded { rule, reason } = prospect else { return None };
            let member = self.view.member(name)?;
            let has_name_problem = matches!(self.sync_exclusion(name), Some("name_in_use" | "name_unusable"));
            let is_intended = member.record.tags.nofailover() || (*rule == Some(Rule::RaceNotSynchronous) && !has_name_problem);
            let has_own_finding =
                self.survey.diagnostics_of(name).is_some_and(|node| node.promotion_obstacle(promotion_awaits_reload(&self.cfg)).is_some());
            // Intended exclusions would be noise on every healthy cluster.
            if self.status(name)?.is_primary() || has_own_finding || (is_intended && self.election.eligible() > 0) {
                return None;
            }
            let fix = match rule {
                _ if self.view.is_unlocked() => "start the members that are down, or accept a loss with `quoratectl failover`",
                Some(Rule::RaceLag) => "let it catch up, or raise `maximum_lag_on_failover`",
                Some(Rule::RaceNoFailover) if is_intended => "remove the tag if it should be able to lead",
                Some(Rule::RaceNotSynchronous) => self.sync_remedy(member),
                Some(Rule::RaceNotInFailsafe) => "wait until the leader lists it, or check the leader's access to the store",
                Some(Rule::RaceOldTimeline) => "if it cannot follow the leader, run `quoratectl reinit` for it",
                Some(Rule::RaceNoQuorum) => "start the other standbys",
                _ => "read its agent's log",
            };
            let severity = if is_intended { Info } else { Warning };
            Some(severity.finding("failover.excluded", format!("it could not take over: {reason}"), fix).on(name.as_str()))
        })
    }

    /// Returns the leader's reason code for not choosing `name` as a synchronous standby.
    fn sync_exclusion(&self, name: &MemberName) -> Option<&str> {
        self.view.leader_member()?.record.other.get(SYNC_EXCLUDED)?[name.as_str()].as_str()
    }

    fn sync_remedy(&self, member: &Member) -> &'static str {
        let tags = &member.record.tags;
        match self.sync_exclusion(&member.name) {
            Some("name_in_use") => "another replication connection to the leader uses its name: give that one its own `application_name`",
            Some("name_unusable") => "give it a `name` of at most 63 printable ASCII characters",
            Some("stalled") => "it stopped acknowledging commits: check its disk and its network, and let it catch up",
            Some("site") => "with `quorate.sync_second_site`, it needs another `site` than the leader",
            _ if tags.nosync() => "remove its tag `nosync`, or its `sync_priority` of 0",
            _ if tags.nostream() => "remove its tag `nostream`",
            _ if tags.replicatefrom().is_some() => "remove its tag `replicatefrom`, so that it streams from the leader",
            _ if self.view.sync.lists(&member.name) => "let it catch up",
            _ if self.view.sync.record.standbys.len() >= self.cfg.synchronous_node_count as usize => {
                "repair the standbys that `/sync` lists, or raise `synchronous_node_count`"
            }
            _ => "let it stream from the leader and catch up",
        }
    }

    fn synchronous_standbys(&self) -> Option<Finding> {
        let (listed, wanted) = (self.view.sync.record.standbys.len(), self.cfg.synchronous_node_count as usize);
        (self.cfg.synchronous_mode != SyncMode::Off && self.cfg.standby_cluster.is_none() && listed < wanted).then(|| {
            let cause = format!("`/sync` lists {listed} of {wanted} synchronous standbys");
            Warning.finding("sync.degraded", cause, "start more standbys, or lower `synchronous_node_count`")
        })
    }

    fn strict_mode(&self) -> Option<Finding> {
        let is_strict = self.election.synchronous && self.cfg.synchronous_mode_strict;
        let standbys = self.election.standbys.iter().filter_map(|(name, _)| self.view.member(name));
        let sync_capable = standbys.filter(|member| !member.record.tags.nosync() && self.status(&member.name).is_some());
        (is_strict && sync_capable.count() < 2).then(|| {
            let cause = "in strict mode, commits on the new primary would wait until another standby returns";
            Warning.finding("sync.no_spare", cause, "add a standby that can be synchronous")
        })
    }

    /// Returns a finding if voters of the embedded store do not respond, or if the store would lose its majority with the leader's machine.
    fn quorum(&self, leader: &MemberName) -> Option<Finding> {
        let voters = self.survey.voters()?;
        let leader_votes = self.survey.diagnostics_of(leader).and_then(|node| node.raft.as_ref()).is_some_and(|own| own.votes);
        let severity = if voters.have_majority(leader_votes) { Warning } else { Critical };
        let (total, unreachable) = (voters.total, voters.unreachable.join(", "));
        let (cause, fix) = match severity {
            _ if !unreachable.is_empty() => (format!("of {total} Raft voters, these do not respond: {unreachable}"), "start them"),
            Critical => (format!("a Raft cluster of {total} cannot lose a voter"), "add a node or a witness (`quorate raft-controller`)"),
            _ => return None,
        };
        Some(severity.finding("store.quorum", cause, fix))
    }

    fn fencing(&self, leader: &MemberName) -> Option<Finding> {
        let node = self.survey.diagnostics_of(leader)?;
        (!node.fenced && self.status(leader)?.is_primary()).then(|| {
            let cause = "nothing would stop its primary if its agent hung, which would cause a split brain";
            Warning.finding("fencing.none", cause, "set `quorate.lease_guard: automatic`, or configure a watchdog").on(leader.as_str())
        })
    }
}
