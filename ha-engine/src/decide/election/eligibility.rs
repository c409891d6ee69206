//! Steps that the election rules share.

use std::collections::BTreeMap;

use dcs_core::model::{Lsn, MemberName};

use crate::decide::cycle::{Cycle, Outcome};
use crate::decide::journal::{Record, Rule};
use crate::settings::SyncMode;
use crate::types::observation::PeerStatus;

/// Records why this node does not take the lock, and returns `false`.
pub(crate) fn stay_out(c: &mut Cycle<'_>, rule: Rule, why: &str) -> Outcome<bool> {
    let candidate = c.failover().and_then(|key| key.request.candidate.clone());
    c.note(Record::new(rule, format!("this node does not take the free leader lock: {why}")).fact_if("requested_candidate", candidate));
    Ok(false)
}

/// Whether the lock has been free for less than one `ttl`.
pub(crate) fn is_in_first_ttl(c: &Cycle<'_>) -> bool {
    c.state.lock.free_since.is_none_or(|since| c.now.moment < since + c.cfg.ttl)
}

/// Whether this node is further behind the position in `/status` than `maximum_lag_on_failover` allows.
pub(crate) fn lags(c: &Cycle<'_>, position: Lsn) -> bool {
    i64::try_from(c.view.status.last_lsn.saturating_sub(position)).unwrap_or(i64::MAX) > c.cfg.maximum_lag_on_failover
}

/// Whether a standby may withhold its position only because it has not yet seen that synchronous mode is off. It gets one cycle to do so.
pub(super) fn will_report_position(c: &Cycle<'_>, status: &PeerStatus) -> bool {
    let was_turned_off = c.cfg.synchronous_mode == SyncMode::Off && !c.view.sync.is_empty();
    let is_early = c.state.lock.free_since.is_some_and(|since| c.now.moment < since + c.cfg.loop_wait + c.cfg.retry_timeout);
    was_turned_off && is_early && status.in_recovery && status.position.is_zero()
}

/// How much each member is preferred for its site. The preference ends after one `ttl`, so that it cannot keep the cluster without a leader.
pub(crate) fn site_ranks(c: &Cycle<'_>) -> BTreeMap<MemberName, u8> {
    let request = c.failover().map(|key| &key.request).filter(|request| request.candidate.is_none());
    let asked = request.is_some_and(|request| request.scheduled_at.is_none_or(|at| at.instant() <= c.now.wall));
    let sites = c.view.members.iter().map(|member| (&member.name, member.record.site())).chain([(c.me(), c.state.sites.own.as_deref())]);
    sites.filter(|_| is_in_first_ttl(c)).map(|(name, site)| (name.clone(), c.state.sites.rank(site, asked))).collect()
}
