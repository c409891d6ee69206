//! Engine state that decisions use beside [`Memory`](super::memory::Memory), whose fields are public API and cannot grow.

use std::collections::BTreeMap;

use dcs_core::Moment;
use dcs_core::model::{Lsn, MemberName, Timeline};

use super::failsafe::Usage;
use super::fitness::Fitness;
use super::rollback::Rollback;
use super::shared_timeline::SharedTimeline;
use super::sites::SiteState;
use super::slot_inventory::SlotInventory;
use super::stray::Stray;
use super::walsenders::{Receivers, Stalls};

/// Like the memory, a decision receives the current one and returns the next.
#[derive(Clone, Debug, Default)]
pub(crate) struct Context {
    /// Whether this process won the lock that names this node, or has checked the members since it found that lock.
    pub(crate) owns_lock: bool,
    /// Since when the lock has been free. The end of maintenance mode restarts it.
    pub(crate) unlocked_since: Option<Moment>,
    /// How many promotions in a row PostgreSQL has not survived.
    pub(crate) crashed_promotions: u32,
    /// Whether the promotion task is late after a slow election or `pre_promote`, and waits for the end of this cycle.
    pub(crate) promotion_waits: bool,
    /// Whether this crashed standby was started to prepare its rewind, and has not accepted connections since.
    pub(crate) started_for_rewind: bool,
    /// When the store first answered this agent.
    pub(crate) store_reached_at: Option<Moment>,
    /// See [`Dcs::hosts`](dcs_core::Dcs::hosts). It is read only while the store has no cluster.
    pub(crate) store_hosts: usize,
    /// The last node seen to hold the lock as a standby, and the timeline that its promotion would begin.
    pub(crate) pending_promotion: Option<(MemberName, Timeline)>,
    /// Whether this server was a standby in maintenance mode, and this agent has not written `/sync` for it since. If it is a primary
    /// now, an operator has promoted it.
    pub(crate) was_paused_standby: bool,
    /// The highest timeline that any member or `/history` has shown.
    pub(crate) highest_seen: Option<Timeline>,
    /// The last leader seen as a primary, and its timeline. A member stops publishing the timeline when its server stops.
    pub(crate) last_primary: Option<(MemberName, Timeline)>,
    /// A value of `synchronous_standby_names` that was written and not seen in force. The server may still load it.
    pub(crate) pending_names: Option<String>,
    /// This standby's WAL position and when it last changed, if it has seen a leader since it became a standby.
    pub(crate) last_advance: Option<(Lsn, Moment)>,
    /// Whether new settings are still on their way to the server.
    pub(crate) settings_pending: bool,
    /// Whether a scheduled restart that was due in the last cycle waits for them.
    pub(crate) restart_deferred: bool,
    /// The failover slots that this standby has from its time as a primary.
    pub(crate) leftover_slots: Vec<String>,
    pub(crate) slot_inventory: SlotInventory,
    pub(crate) failsafe: Usage,
    pub(crate) sites: SiteState,
    pub(crate) shared_timeline: SharedTimeline,
    pub(crate) stray: Stray,
    pub(crate) rollback: Rollback,
    pub(crate) receivers: Receivers,
    pub(crate) stalls: Stalls,
    pub(crate) fitness: Fitness,
    /// The API URLs of the other members in the last view with a leader. The store marker keeps them for the next agent.
    pub(crate) addresses: BTreeMap<String, String>,
    /// Why the last request to the store failed.
    pub(crate) store_error: Option<String>,
}

impl Context {
    /// For callers that keep no context: the lock and timeline numbers are taken at face value. A failed start would not be
    /// remembered, so a crashed standby gets single-user recovery at once.
    pub(crate) fn trusting() -> Self {
        Self { owns_lock: true, started_for_rewind: true, shared_timeline: SharedTimeline::assumed(), ..Self::default() }
    }
}
