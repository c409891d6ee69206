//! Decides whether a task may discard diverged data.

use super::rewind::{Verdict, end_is_unknown, verdict};
use crate::decide::state::rollback::Witness;
use crate::settings::PostgresSettings;
use crate::types::server::DivergenceFacts;

/// How a task repairs diverged data.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Discard {
    Rewind,
    Removal,
}

impl Discard {
    /// Whether `facts` justify this repair. They come from a comparison with the server stopped.
    pub(crate) fn is_justified_by(self, facts: &DivergenceFacts, witness: Witness) -> bool {
        match (self, verdict(facts)) {
            _ if witness.distrusts(facts) => false,
            (Self::Rewind, Verdict::Need) | (Self::Removal, Verdict::Rebuild) => true,
            // Only `pg_rewind` compares the histories itself.
            (Self::Removal, Verdict::Need) => !end_is_unknown(facts),
            // `pg_rewind` would leave a different timeline with the same ID unchanged.
            (Self::Rewind, Verdict::Rebuild) => false,
            (_, Verdict::NotNeed | Verdict::Inconclusive) => false,
        }
    }
}

/// Returns the setting that requests the removal of the data directory after a failed rewind.
pub(crate) const fn removal_setting(settings: &PostgresSettings) -> Option<&'static str> {
    if settings.remove_data_directory_on_rewind_failure {
        Some("remove_data_directory_on_rewind_failure")
    } else if settings.remove_data_directory_on_diverged_timelines {
        Some("remove_data_directory_on_diverged_timelines")
    } else {
        None
    }
}
