//! The physical slot with which a node keeps WAL that the primary has not archived.

use dcs_core::model::Lsn;

use super::desired::{Desired, Wanted};
use super::permanent::Kind;
use crate::decide::cycle::Cycle;
use crate::types::observation::SlotObservation;
use crate::types::wal::ARCHIVE_SLOT;

/// Adds the slot to `wanted` on a standby that may be promoted, and on a new primary until it has archived that WAL.
pub(super) fn add(c: &Cycle<'_>, seen: &[SlotObservation], wanted: &mut Wanted) {
    let (archive, keep) = (&c.state.archive, c.cfg.wal().archive_keep_size);
    let Some(progress) = archive.progress.as_ref().filter(|_| c.obs.use_slots && keep > 0) else { return };
    let exists = seen.iter().any(|slot| slot.name == ARCHIVE_SLOT);
    let others =
        wanted.slots.len() + seen.iter().filter(|slot| slot.name != ARCHIVE_SLOT && !wanted.slots.contains_key(&slot.name)).count();
    // All other slots take precedence, and one more stays free for a base backup.
    let has_room = archive.slot_capacity.map_or(exists, |capacity| others + 2 <= capacity);
    let (is_needed, oldest) = match c.is_primary() {
        true => (exists && !(progress.handed_over && archive.pending.is_some()), Lsn::ZERO),
        false => (!c.obs.tags.nofailover(), Lsn(c.obs.server.monitor.lsn().unwrap_or_default().0.saturating_sub(keep))),
    };
    if is_needed && has_room {
        let desired = Desired { kind: Kind::Physical, active: Some(false), feedback: Some(progress.next.max(oldest)) };
        wanted.slots.entry(ARCHIVE_SLOT.to_owned()).or_insert(desired);
    }
}
