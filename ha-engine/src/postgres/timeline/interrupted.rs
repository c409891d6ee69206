//! Makes a rewind repeatable, and decides whether an interrupted one may be repeated.

use dcs_core::Deadline;
use dcs_core::model::{Lsn, Timeline};

use crate::postgres::datadir::wal::Segments;
use crate::postgres::datadir::{markers, rewind_undo, volumes};
use crate::postgres::{LocalPostgres, PROGRAM_TIMEOUT, blocking};
use crate::types::observation::Upstream;
use crate::types::server::RewindOutcome;

/// The maximum size of the saved WAL. It is also limited to a tenth of the free space, because the rewind itself has priority.
const MAX_SAVED_WAL: u64 = 4 << 30;

/// An upper bound on the length of a checkpoint record, which may continue in the next segment.
const LAST_RECORD_MARGIN: u64 = 8192;

impl LocalPostgres {
    /// Saves the state that is needed to repeat an interrupted rewind. A failure does not prevent the rewind.
    pub(super) async fn make_rewind_repeatable(&self) {
        let Ok(control) = self.read_control_data(Deadline::after(PROGRAM_TIMEOUT)).await else { return };
        let (data_dir, segments) = (self.data_dir(), Segments::of(&control).unwrap_or(Segments::DEFAULT));
        let end = Lsn(control.checkpoint.0.saturating_add(LAST_RECORD_MARGIN)).max(control.minimum_recovery_end);
        let saved = blocking(move || {
            let available =
                volumes::space(std::path::absolute(&data_dir)?.parent().unwrap_or(&data_dir)).map_or(0, |volume| volume.available);
            rewind_undo::save(&data_dir, segments, end, MAX_SAVED_WAL.min(available / 10))
                .inspect_err(|_| drop(rewind_undo::remove(&data_dir)))
        });
        if let Err(error) = saved.await {
            tracing::warn!("cannot save the WAL beside the data directory: {error}; an interrupted rewind may need a reinitialization");
        }
    }

    /// Undoes the changes of an interrupted rewind that would mislead `pg_rewind`. `timelines` is the history of `source`. An error holds
    /// the outcome of this attempt.
    pub(super) async fn prepare_another_rewind(&self, source: &Upstream, timelines: &[String]) -> Result<(), RewindOutcome> {
        let name = &source.name;
        if !self.was_rewound_to(timelines).await {
            tracing::error!("Can not run pg_rewind again: the data have pages of a history that {name} does not share");
            return Err(RewindOutcome::Failed);
        }
        let Ok(control) = self.read_control_data(Deadline::after(PROGRAM_TIMEOUT)).await else {
            let damaged = self.control_file_is_damaged().await;
            return Err(if damaged { RewindOutcome::Failed } else { RewindOutcome::NotYet("cannot read the control file".to_owned()) });
        };
        let local = control.checkpoint_timeline.max(control.minimum_recovery_timeline).unwrap_or(Timeline(1));
        if self.has_reused_timeline(timelines, local).await {
            tracing::error!("cannot resume pg_rewind: {name} has since started another timeline {local}; reinitialize this node");
            return Err(RewindOutcome::Failed);
        }
        let (data_dir, segments) = (self.data_dir(), Segments::of(&control).unwrap_or(Segments::DEFAULT));
        let (is_undone, marked) = blocking(move || (rewind_undo::restore(&data_dir, segments), markers::rewind::source(&data_dir))).await;
        match is_undone {
            Ok(true) => Ok(()),
            Ok(false) if marked.as_ref() == timelines.last() => Ok(()),
            Ok(false) => {
                tracing::error!("cannot resume pg_rewind: its first source may have had changes that {name} lacks; reinitialize this node");
                Err(RewindOutcome::Failed)
            }
            Err(error) => {
                tracing::error!("cannot prepare the data for another pg_rewind: {error}");
                Err(RewindOutcome::Refused(name.clone()))
            }
        }
    }

    /// Whether `timelines` includes the one from which an interrupted rewind copied pages. Pages of another history would go undetected.
    async fn was_rewound_to(&self, timelines: &[String]) -> bool {
        let path = self.data_dir();
        blocking(move || markers::rewind::source(&path)).await.is_some_and(|source| timelines.contains(&source))
    }

    /// Whether the source has started a timeline with the ID `local` since the interrupted rewind. `pg_rewind` would mistake it for the
    /// local timeline, report that there is nothing to do, and leave the mixed pages in place.
    async fn has_reused_timeline(&self, timelines: &[String], local: Timeline) -> bool {
        let path = self.data_dir();
        let marked = blocking(move || markers::rewind::source(&path)).await;
        let mut later = timelines.iter().skip_while(|timeline| Some(*timeline) != marked.as_ref()).skip(1);
        later.any(|timeline| timeline.starts_with(&format!("{} ", local.0)))
    }
}
