//! Writes verdicts to the journal, and to the log with Patroni's wording.

use std::cmp::Ordering;

use dcs_core::model::FailoverRequest;

use super::elect::Verdict;
use super::facts::{Election, Node};
use crate::decide::cycle::Cycle;
use crate::decide::journal::Candidate;
use crate::decide::state::reason::Reason;
use crate::decide::state::rollback::cluster_timeline;

/// Returns the name of the action, in lower case and capitalized.
pub(crate) fn action(request: &FailoverRequest) -> (&'static str, &'static str) {
    match (&request.leader, &request.candidate) {
        (Some(_), _) => ("switchover", "Switchover"),
        (None, Some(_)) => ("manual failover", "Manual failover"),
        (None, None) => ("failover", "Failover"),
    }
}

/// Reports this node's verdict and how it compares with each member.
pub(super) fn verdict(c: &mut Cycle<'_>, election: &Election<'_>, me: &Node, verdict: &Verdict) {
    for other in election.nodes.iter().filter(|other| other.name != me.name) {
        if election.is_named(other)
            && let Some(why) = election.bar(other)
        {
            c.warn(format!("{}: member {} {}", action(&election.request).0, other.name, limitation(why)));
        }
        if election.votes_for(other, me) {
            c.info(format!("Got quorum vote from {}", other.name));
        } else if election.wrote_sync(other) && election.rank(other) > election.rank(me) {
            c.info("Ignoring the former leader being ahead of us");
        }
        c.polled_members.push(entry(other, relation(election, other, me)));
    }
    let Some((why, other)) = verdict.refusal() else { return };
    log(c, election, me, why, election.nodes.iter().find(|node| other == Some(&node.name)).unwrap_or(me));
    let record = why.record(other).fact_if("my_timeline", me.timeline);
    let sync = &election.view.sync.record;
    let record = match why {
        Reason::Lag => record.fact("behind_bytes", election.lag(me)).fact("maximum_lag_on_failover", c.cfg.maximum_lag_on_failover),
        Reason::OldTimeline => record.fact_if("cluster_timeline", cluster_timeline(&c.view)),
        Reason::NotSynchronous | Reason::Recloned => {
            record.fact_if("sync_leader", sync.leader.as_ref()).fact("sync_standbys", sync.standbys.join(","))
        }
        Reason::ServerFailed => record.fact("evidence", c.state.fitness.health.summary()),
        _ => record.fact("my_priority", me.priority).fact_if("quorum", Some(election.quorum()).filter(|quorum| *quorum > 0)),
    };
    let record = record
        .fact_if("branch_point", me.shared_position().filter(|_| me.is_forked()))
        .fact("last_known_leader_position", election.last_lsn);
    c.note(record.fact_if("requested_candidate", election.request.candidate.as_ref()));
}

fn log(c: &mut Cycle<'_>, election: &Election<'_>, me: &Node, why: Reason, other: &Node) {
    const NOT_IN_RACE: &str = "not taking part in the leader race";
    let name = &other.name;
    let text = why.text(Some(name));
    match why {
        Reason::Paused | Reason::NoCandidate | Reason::NotNamed | Reason::NoFailover | Reason::Starting => {}
        Reason::PrimaryAlive => c.warn(format!("Primary ({name}) is still alive")),
        Reason::Watchdog => c.warn("Watchdog device is not usable"),
        Reason::Candidate => c.info(format!("{}: to {name}, i am {}", action(&election.request).0, me.name)),
        Reason::MoreWal => c.info(format!("Wal position of {name} is ahead of my wal position")),
        Reason::Priority => c.info(format!(
            "{name} has equally tolerable WAL position and priority {}, while this node has priority {}",
            other.priority, me.priority
        )),
        Reason::FetchingWal => c.info(format!("fetching WAL from {name} up to {} before the promotion", other.position)),
        Reason::Lag => c.info("My wal position exceeds maximum replication lag"),
        Reason::NoPosition => c.info("Can not figure out my WAL position"),
        Reason::NoTimeline | Reason::OldTimeline => c.info(match me.timeline.zip(cluster_timeline(election.view)) {
            Some((own, newest)) => format!("My timeline {own} is behind last known cluster timeline {newest}"),
            None => "Can not figure out my timeline".to_owned(),
        }),
        Reason::PromotionFailed => c.info("backoff: skip leader race after pre_promote script failure and releasing the lock voluntarily"),
        Reason::PromotionCrashed | Reason::PromotionStalled => c.info(format!("backoff: skip leader race because {text}")),
        Reason::NotSynchronous => c.info(format!("{NOT_IN_RACE}: {name} is not listed in the /sync key")),
        Reason::Recloned => c.info("this node was re-cloned after the /sync key listed it, and may lack acknowledged commits"),
        Reason::NotInFailsafe if c.cfg.failsafe_mode => c.info(format!("{NOT_IN_RACE}: {name} is not listed in the /failsafe key")),
        Reason::NotInFailsafe | Reason::SyncDamaged => {
            c.warn(format!("{NOT_IN_RACE}: {text}; if the leader is down, run a manual failover"))
        }
        Reason::ConfigMissing => c.warn(format!("{NOT_IN_RACE}: {text}; restore it with PUT /config, or name a leader with a failover")),
        Reason::RollbackSilent | Reason::RollbackTimeline | Reason::RollbackBehind | Reason::RollbackDiverged => {
            c.warn(format!("not taking the leader lock after a store rollback: {text}. A manual failover overrides this"));
        }
        _ => c.info(format!("{NOT_IN_RACE}: {text}")),
    }
}

/// Returns the reason why a member cannot take over, as a phrase that follows its name.
pub(super) fn limitation(why: Reason) -> String {
    match why {
        Reason::Unreachable => "is not reachable".to_owned(),
        Reason::NoFailover | Reason::Withdrawn => "is not allowed to promote".to_owned(),
        Reason::Watchdog => "is not watchdog capable".to_owned(),
        Reason::Lag => "exceeds maximum replication lag".to_owned(),
        Reason::Primary => "is a primary and still alive".to_owned(),
        _ => format!("cannot take over: {}", why.text(None)),
    }
}

fn relation(election: &Election<'_>, other: &Node, me: &Node) -> String {
    String::from(match (election.bar(other), election.rank(other).cmp(&election.rank(me))) {
        (Some(Reason::Unreachable), _) => "did not answer",
        (Some(why), _) => return limitation(why),
        _ if election.steps_down(other) => "was asked to step down",
        (_, Ordering::Greater) if election.wrote_sync(other) => "is ahead, but is the former leader: its extra WAL was never acknowledged",
        (_, Ordering::Greater) => "is ahead of this node",
        (_, Ordering::Equal) if other.priority > me.priority => "is level with this node and has a higher failover_priority",
        (_, Ordering::Equal) => "is level with this node",
        (_, Ordering::Less) if other.is_forked() => "is on a fork, which counts only up to its branch point",
        (_, Ordering::Less) => "is behind this node",
    })
}

pub(super) fn entry(node: &Node, reason: String) -> Candidate {
    Candidate { member: node.name.clone(), reason, position: Some(node.position).filter(|lsn| !lsn.is_zero()), timeline: node.timeline }
}
