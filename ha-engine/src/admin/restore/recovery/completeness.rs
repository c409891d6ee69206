//! Detects commits that a recovery has silently missed, when there is no running cluster to supply the history.

use anyhow::{Context as _, Result, ensure};
use dcs_core::model::{HistoryLine, Lsn, Timeline};

use super::{Backup, FETCHED, Recovery, Replayed, Stop};
use crate::admin::local::tree;
use crate::postgres::blocking;
use crate::postgres::datadir::wal::Segments;

/// `restore_command` cannot list the archive, so the agent probes for segments after a missing one: this many consecutive segments, and
/// those at the distances in `FAR_PROBES`.
const NEAR_PROBES: u64 = 32;
const FAR_PROBES: [u64; 12] = [48, 64, 96, 128, 192, 256, 384, 512, 768, 1024, 2048, 4096];

/// The reason that a history file records for the promotion of a standby. Any other reason is the target of a restore.
const PROMOTION: &str = "no recovery target specified";

impl Recovery<'_> {
    /// Fails if the archive has a gap. PostgreSQL treats the first missing segment as the end, and would silently drop the later commits.
    pub(super) async fn ensure_no_gap(&self, backup: &Backup, replayed: &Replayed) -> Result<()> {
        let segments = Segments::of(&backup.control).context("the control file has no segment size")?;
        let numbers = replayed.segments.iter().filter_map(|name| Some(segments.parse(name)?.1));
        let missing = numbers.max().context("the recovery has read no WAL from the archive")? + 1;
        let (lineage, _) = self.recovered_lineage().await?;
        let timeline_starts = lineage.timelines().iter().map(|(_, begin)| segments.number(*begin));
        let candidates = (1..=NEAR_PROBES)
            .chain(FAR_PROBES)
            .map(|distance| missing + distance)
            .chain(timeline_starts.filter(|number| *number > missing));
        for number in Vec::from_iter(candidates) {
            let later = lineage.file(segments, number);
            if !self.try_fetch(backup, &later).await? {
                continue;
            }
            // If the cluster is still running, it may have archived both files since the replay ended.
            let missing = lineage.file(segments, missing);
            ensure!(
                self.try_fetch(backup, &missing).await?,
                "the archive lacks {missing} but has {later}, so the replay ended early, with {}. Add the missing WAL, or accept the \
                 loss by recovering to a time before that commit",
                replayed.last_commit()
            );
            break;
        }
        let fetched = self.server.data.join(FETCHED);
        Ok(blocking(move || tree::remove(&fetched)).await?)
    }

    /// Returns an earlier timeline to follow, if a restore began the current timeline only after the target time.
    ///
    /// PostgreSQL switches timelines at the restore's branch point, and stops at the first commit after it. It reports the target as
    /// reached, although it has skipped the commits that the restore discarded.
    pub(super) async fn timeline_at_target(&self, backup: &Backup, replayed: &Replayed) -> Result<Option<Timeline>> {
        let (_, history) = self.history().await?;
        let end_of_backup = replayed.end_of_backup.context("the server has not logged the end of the backup")?;
        let Some(earlier) = timeline_before_restore(&history, end_of_backup) else { return Ok(None) };
        Ok(match self.last_transaction(backup, replayed).await? {
            Stop::Before(after_last_transaction) => timeline_before_restore(&history, after_last_transaction),
            _ => Some(earlier),
        })
    }
}

/// Finds the first restore whose branch point the replay has passed since `start`, and returns the timeline that was the latest before that
/// restore. The last line of `history` is the end of the replay.
fn timeline_before_restore(history: &[HistoryLine], start: Lsn) -> Option<Timeline> {
    let replayed = start..=history.last()?.lsn;
    for (ended, next) in history.iter().zip(history.iter().skip(1)) {
        let is_restore = !ended.reason.starts_with(PROMOTION);
        if is_restore && replayed.contains(&ended.lsn) {
            return next.timeline.checked_sub(1).map(Timeline);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::postgres::timeline::history;

    #[test]
    fn only_restore_after_last_commit_selects_earlier_timeline() {
        let last_commit = Lsn(0x20);
        for (line, expected) in [
            ("1\t0/30\tbefore 2027-01-03 10:00:00+00", Some(Timeline(3))),
            ("1\t0/30\tno recovery target specified", None),
            ("1\t0/10\tat restore point \"a\"", None),
            ("1\t0/50\tat restore point \"a\"", None),
        ] {
            let history = history::parse(&format!("{line}\n4\t0/40\tbefore 2027-01-03 15:00:00+00\n"));
            assert_eq!(timeline_before_restore(&history, last_commit), expected, "{line}");
        }
    }
}
