//! Asks the election whether one member could take over, for callers outside the HA loop.

use dcs_core::model::{ClusterView, Lsn, Member};

use super::election::facts::{Election, Node};
use super::election::lineage::History;
use super::state::reason::Reason;
use super::state::standing::PeerReport;
use crate::settings::GlobalConfig;
use crate::types::observation::{PeerAnswer, PeerStatus};

/// Returns why a switchover or a manual failover to the member that sent `report` cannot succeed, as a phrase that follows its name.
///
/// `None` does not promise success. The leader, or the election itself, still compares WAL positions and histories.
pub fn objection(view: &ClusterView, cfg: &GlobalConfig, scope: &str, report: &PeerReport) -> Option<&'static str> {
    let mut report = report.clone();
    if let Some(status) = &mut report.status {
        // In maintenance mode, a request can give the lock to a member that already runs as a primary.
        status.in_recovery = true;
    }
    let node = Election::new(view, cfg, scope).node(&report);
    let concerns_wal = |reason: &Reason| match reason {
        Reason::Forked | Reason::NoPosition => true,
        // An agent that sends no `Standing` reports `nofailover` on a stray timeline, so that Patroni does not defer to its position.
        Reason::Withdrawn => report.standing.fork.is_some(),
        _ => false,
    };
    Some(match node.objections.into_iter().find(|reason| !concerns_wal(reason))? {
        Reason::Unreachable => "is not reachable, or its server is not running",
        Reason::NoFailover => "is tagged nofailover",
        Reason::Watchdog => "is not watchdog capable",
        _ => "has withdrawn from elections; `quoratectl check` shows why",
    })
}

/// Whether a standby could succeed a leader that shuts down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Readiness {
    /// It could win the election.
    Ready,
    /// The leader must first list it in `/sync`.
    NotSynchronous,
    /// The leader must first list it in `/failsafe`.
    NotInFailsafe,
    /// Waiting would not let it win.
    Ineligible,
}

/// Judges `member` by its member key. It assumes that the member receives all WAL during the leader's shutdown.
pub fn readiness(view: &ClusterView, cfg: &GlobalConfig, scope: &str, member: &Member) -> Readiness {
    let mut election = Election::new(view, cfg, scope);
    election.request.leader = view.leader_name().cloned();
    // A member that sets `nosync` is about to leave `/sync`, or never enters it.
    if election.electorate.is_some() && member.record.tags.nosync() {
        return Readiness::Ineligible;
    }
    let status = PeerStatus {
        in_recovery: true,
        position: Lsn(u64::MAX),
        timeline: member.record.timeline,
        tags: member.record.tags.clone(),
        watchdog_failed: false,
        scope: None,
        system_id: None,
    };
    let report = PeerReport::new(member.name.clone(), PeerAnswer::Status(status), None);
    let node = Node { history: History::Unknown, ..election.node(&report) };
    match election.bar(&node) {
        None => Readiness::Ready,
        Some(Reason::NotSynchronous | Reason::Recloned) => Readiness::NotSynchronous,
        Some(Reason::NotInFailsafe) => Readiness::NotInFailsafe,
        Some(_) => Readiness::Ineligible,
    }
}

#[cfg(test)]
mod tests {
    use dcs_core::model::{Tags, Timeline};
    use serde_json::{Value, json};

    use super::*;
    use crate::decide::state::standing::Standing;
    use crate::decide::tests::{global, member};

    #[test]
    fn request_is_refused_only_for_objections_other_than_wal() {
        const WITHDRAWN: Option<&str> = Some("has withdrawn from elections; `quoratectl check` shows why");
        let view = ClusterView { members: vec![member("b")], ..ClusterView::default() };
        let healthy = PeerStatus {
            in_recovery: true,
            position: Lsn(100),
            timeline: Some(Timeline(1)),
            tags: Tags::default(),
            watchdog_failed: false,
            scope: None,
            system_id: None,
        };
        let tagged = |tags: Value| PeerStatus { tags: Tags(tags.as_object().cloned().unwrap_or_default()), ..healthy.clone() };
        let barred = |reason| Some(Standing { barred: Some(reason), ..Standing::default() });
        for (status, standing, expected) in [
            (healthy.clone(), None, None),
            (PeerStatus { in_recovery: false, ..healthy.clone() }, None, None),
            (PeerStatus { position: Lsn::ZERO, ..healthy.clone() }, None, None),
            (tagged(json!({"nofailover": true, "stray_timeline": true})), barred(Reason::Forked), None),
            (tagged(json!({"nofailover": true, "stray_timeline": true})), None, None),
            (tagged(json!({"nofailover": true})), None, WITHDRAWN),
            (healthy.clone(), barred(Reason::PromotionFailed), WITHDRAWN),
            (healthy.clone(), barred(Reason::NoFailover), Some("is tagged nofailover")),
            (PeerStatus { watchdog_failed: true, ..healthy.clone() }, None, Some("is not watchdog capable")),
            (
                PeerStatus { scope: Some("other".to_owned()), ..healthy.clone() },
                None,
                Some("is not reachable, or its server is not running"),
            ),
        ] {
            let report = PeerReport::new("b".into(), PeerAnswer::Status(status), standing);
            assert_eq!(objection(&view, &global(json!({})), "demo", &report), expected, "{report:?}");
        }
    }
}
