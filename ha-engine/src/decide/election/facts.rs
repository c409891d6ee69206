//! The inputs of one election.

use dcs_core::model::{ClusterView, FailoverRequest, Lsn, MemberName, SystemId, Timeline};

use super::history::published;
use super::lineage::{History, Lineage};
use super::stray::forked_members;
use crate::decide::state::member_key::withheld_settings;
use crate::decide::state::reason::Reason;
use crate::decide::state::sites::SiteState;
use crate::decide::state::standing::PeerReport;
use crate::decide::sync::electorate::Electorate;
use crate::settings::{GlobalConfig, SyncMode};
use crate::types::observation::PeerStatus;

pub(crate) fn exceeds_lag(cfg: &GlobalConfig, bytes: u64) -> bool {
    i64::try_from(bytes).unwrap_or(i64::MAX) > cfg.maximum_lag_on_failover
}

/// A member's state in an election.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub(crate) name: MemberName,
    /// The WAL position. Zero if it is unknown or withheld.
    pub(crate) position: Lsn,
    pub(crate) timeline: Option<Timeline>,
    pub(crate) history: History,
    /// The preference rank of the member's site. Higher is better.
    pub(crate) site: u8,
    pub(crate) priority: i64,
    /// Whether the member has no member key, or reports that it cannot reach the store.
    pub(crate) lacks_store: bool,
    pub(crate) lag_exempt: bool,
    pub(crate) withheld_settings: usize,
    /// The reasons for ineligibility that follow from the member's own response and its member key.
    pub(crate) objections: Vec<Reason>,
}

impl Node {
    pub(crate) fn has(&self, reason: Reason) -> bool {
        self.objections.contains(&reason)
    }

    pub(crate) fn is_forked(&self) -> bool {
        matches!(self.history, History::Forked(_))
    }

    /// Whether all WAL of both nodes is on the same timeline of the leader's history, so that one is a prefix of the other.
    pub(crate) fn shares_timeline_with(&self, other: &Self) -> bool {
        let is_within_history = |node: &Self| node.history == History::Shared { upto: node.position };
        self.timeline.is_some() && self.timeline == other.timeline && is_within_history(self) && is_within_history(other)
    }

    /// Returns the position up to which the node has the leader's WAL. `None` for a fork whose branch point is unknown.
    pub(crate) fn shared_position(&self) -> Option<Lsn> {
        match self.history {
            History::Shared { upto } => Some(upto),
            History::Forked(fork) => fork.at,
            History::Unknown => Some(self.position),
        }
    }
}

/// Everything that a verdict depends on.
#[derive(Clone, Debug)]
pub(crate) struct Election<'a> {
    pub(crate) view: &'a ClusterView,
    pub(crate) cfg: &'a GlobalConfig,
    scope: &'a str,
    pub(crate) system_id: Option<SystemId>,
    pub(crate) nodes: Vec<Node>,
    pub(crate) lineage: Lineage,
    /// The nodes that `/sync` allows to win. `None` allows any node.
    pub(crate) electorate: Option<Electorate>,
    pub(crate) sites: SiteState,
    /// The operator's request. Empty in an automatic failover.
    pub(crate) request: FailoverRequest,
    /// The last leader, whose priority is ignored.
    pub(crate) former_leader: Option<MemberName>,
    /// The last known WAL position of the last leader.
    pub(crate) last_lsn: Lsn,
    /// The timeline on which the leader of a switchover was last a primary.
    pub(crate) final_timeline: Option<Timeline>,
    /// Whether the leader of a switchover has stepped down and may still take the lock back.
    pub(crate) is_handover: bool,
    /// Whether the leader of a switchover has lost the lock without publishing its stop. Its last published position may then be outdated,
    /// and it may still run in failsafe mode.
    pub(crate) leader_has_failed: bool,
    /// Whether the lock has been free for less than one `ttl`.
    pub(crate) is_recent: bool,
    /// Whether the lock has only just become free. A member may still report a failure that has ended since its last cycle.
    pub(crate) is_first_round: bool,
    /// Whether a leader may be running in failsafe mode.
    pub(crate) failsafe: bool,
    /// Whether the store was rolled back, so that a winner must have at least as much WAL as every member.
    pub(crate) after_rollback: bool,
    /// Whether standbys may still withhold their positions, because synchronous mode has just been turned off.
    pub(crate) awaits_positions: bool,
    /// Whether a store outage has just ended, so that members may not have reconnected yet.
    pub(crate) awaits_reconnections: bool,
    /// Whether a node still waits for a better outcome that no commit depends on. This wait is short, because the other nodes may in turn
    /// be waiting for this one.
    pub(crate) awaits_catch_up: bool,
    /// Whether standbys can still fetch WAL from each other. A forecast treats the positions as fixed.
    pub(crate) positions_can_change: bool,
    /// Whether the node that hands over will vote for its successor.
    pub(crate) leader_votes: bool,
    /// Reasons to wait that only the deciding agent knows.
    pub(crate) delays: Vec<Reason>,
}

impl<'a> Election<'a> {
    /// Creates an automatic failover with no nodes, from the contents of the store.
    pub(crate) fn new(view: &'a ClusterView, cfg: &'a GlobalConfig, scope: &'a str) -> Self {
        Self {
            view,
            cfg,
            scope,
            system_id: view.system_id(),
            nodes: Vec::new(),
            lineage: Lineage::of(view, forked_members(view).unwrap_or_default()),
            electorate: Electorate::of(view, cfg),
            sites: SiteState::default(),
            request: FailoverRequest::default(),
            former_leader: None,
            last_lsn: view.status.last_lsn,
            final_timeline: None,
            is_handover: false,
            leader_has_failed: false,
            is_recent: true,
            is_first_round: false,
            failsafe: cfg.failsafe_mode,
            after_rollback: false,
            awaits_positions: false,
            awaits_reconnections: true,
            awaits_catch_up: true,
            positions_can_change: false,
            leader_votes: false,
            delays: Vec::new(),
        }
    }

    /// Stops relying on `/history` and, unless a switchover was requested since the rollback, on `/sync`.
    pub(crate) fn distrust_store(&mut self) {
        self.lineage = Lineage::default();
        if self.cfg.synchronous_mode != SyncMode::Off && self.request.leader.is_none() {
            self.electorate = None;
            self.after_rollback = true;
        }
    }

    /// Returns the candidate of a switchover, if `/sync` does not allow it to win.
    pub(crate) fn unlisted_candidate(&self) -> Option<&MemberName> {
        let (Some(_), Some(candidate), Some(electorate)) = (&self.request.leader, &self.request.candidate, &self.electorate) else {
            return None;
        };
        (!electorate.includes(candidate)).then_some(candidate)
    }

    /// Assumes that the leader lists the unlisted candidate once it has caught up. Returns the candidate, unless it is tagged `nosync`.
    pub(crate) fn admit_candidate(&mut self) -> Option<MemberName> {
        let member = self.view.member(self.unlisted_candidate()?).filter(|member| !member.record.tags.nosync())?;
        self.electorate = self.electorate.take().map(|electorate| electorate.with_only(&member.name));
        self.last_lsn = Lsn::ZERO;
        Some(member.name.clone())
    }

    /// Builds a node from a member's response.
    pub(crate) fn node(&self, report: &PeerReport) -> Node {
        // The timelines of a standby cluster are the remote cluster's, once its last primary has stepped down.
        let has_timelines = self.cfg.standby_cluster.is_none() || self.lineage.ceiling.is_some();
        let site = self.view.member(&report.name).and_then(|member| member.record.site());
        let mut node = Node {
            name: report.name.clone(),
            position: Lsn::ZERO,
            timeline: None,
            history: History::Unknown,
            site: self.sites.rank(site),
            priority: 0,
            lag_exempt: report.standing.lag_exempt,
            lacks_store: report.standing.store_lost || self.view.member(&report.name).is_none(),
            withheld_settings: self.view.member(&report.name).filter(|_| self.awaits_catch_up).map_or(0, withheld_settings),
            objections: vec![Reason::Unreachable],
        };
        if let Some(status) = &report.status
            && status.is_of(self.scope, self.system_id.as_ref())
        {
            node.position = status.position;
            node.timeline = if has_timelines { status.timeline } else { None };
            node.priority = status.tags.failover_priority();
            node.objections = self.objections(report, status, node.timeline);
        }
        let fork = if has_timelines { report.standing.fork } else { None };
        node.history = self.lineage.classify(&node.name, node.timeline, node.position, fork);
        node
    }

    fn objections(&self, report: &PeerReport, status: &PeerStatus, timeline: Option<Timeline>) -> Vec<Reason> {
        if !status.in_recovery || report.standing.barred == Some(Reason::Primary) {
            return vec![Reason::Primary];
        }
        let mut objections = Vec::new();
        if let Some(member) = self.view.member(&report.name)
            && member.record.tags.nofailover()
        {
            objections.push(Reason::NoFailover);
        }
        match (report.standing.barred, timeline) {
            // An agent that sends no `Standing` also reports `nofailover` on an old timeline, so that Patroni does not defer to its LSN.
            (Some(Reason::Withdrawn), Some(timeline)) if timeline < published(self.view) => {}
            (barred, _) => objections.extend(barred),
        }
        if status.watchdog_failed {
            objections.push(Reason::Watchdog);
        }
        if status.position.is_zero() {
            objections.push(Reason::NoPosition);
        }
        objections
    }

    pub(crate) fn add<'r>(&mut self, reports: impl IntoIterator<Item = &'r PeerReport>) {
        for report in reports {
            self.nodes.push(self.node(report));
        }
        // The order of arrival must not change a verdict.
        self.nodes.sort_by(|one, other| one.name.cmp(&other.name));
    }
}
