//! Reports, and optionally saves, the WAL that a rewind or reinitialization discards.

use std::time::Duration;

use dcs_core::Deadline;

use super::{TaskContext, TaskEvent};
use crate::decide::journal::{Record, Rule};
use crate::decide::{Verdict, discarded_bytes, divergence_point, upstream, verdict};
use crate::types::observation::Upstream;
use crate::types::server::{DivergenceFacts, Inconclusive, StopOutcome, StopRequest, WalToKeep};

/// Timeout for comparing histories with the leader.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(10);

impl TaskContext {
    /// Reports how much WAL `operation` discards, and saves it if configured. Returns `false` if saving failed: the WAL must then not be
    /// discarded.
    pub(super) async fn account_for_wal(&self, operation: &str, source: Option<&Upstream>) -> bool {
        let keep = self.settings.global.keep_divergent_wal.clone();
        if keep.is_some() && !self.stop_cleanly().await {
            return false;
        }
        let compared = match if source.is_some() { source.cloned() } else { self.leader().await } {
            Some(source) => self.compare_with(&source).await,
            None => Err(Inconclusive("there is no leader to compare with".to_owned())),
        };
        let since = match &compared {
            // All local WAL also exists elsewhere.
            Ok(facts) if verdict(facts) == Verdict::NotNeed => return true,
            Ok(facts) => divergence_point(facts).map(|lsn| (facts.local_timeline, lsn)),
            Err(_) => None,
        };
        let message = describe_discarded_wal(operation, &compared);
        let record = match &compared {
            Ok(facts) => Record::new(Rule::WalGivenUp, message.clone())
                .fact("my_timeline", facts.local_timeline)
                .fact_if("from", divergence_point(facts))
                .fact("up_to", last_known_lsn(facts))
                .fact_if("bytes", discarded_bytes(facts)),
            Err(_) => Record::new(Rule::WalGivenUp, message.clone()),
        };
        let Some(directory) = keep else {
            tracing::warn!("{message}; it is not kept, because quorate.keep_divergent_wal is not set");
            self.send_event(TaskEvent::Note(record.fact("kept", "no"))).await;
            return true;
        };
        match self.postgres.keep_wal(&WalToKeep { directory, since, note: message.clone() }, &self.cancel).await {
            Ok(kept) => {
                let place = kept.directory.display();
                tracing::warn!("{message}; a copy of it is in {place} ({} segments)", kept.segments);
                self.send_event(TaskEvent::Note(record.fact("kept", place).fact("segments", kept.segments))).await;
                true
            }
            Err(error) => {
                let message =
                    format!("{message}; the operation is skipped because that WAL could not be saved to quorate.keep_divergent_wal");
                tracing::error!("{message}: {error}");
                self.send_event(TaskEvent::Note(Record::new(Rule::WalNotKept, message).fact("error", error))).await;
                false
            }
        }
    }

    pub(super) async fn compare_with(&self, leader: &Upstream) -> Result<DivergenceFacts, Inconclusive> {
        self.postgres.observe_divergence(leader, Deadline::after(COMPARE_TIMEOUT)).await
    }

    pub(super) async fn leader(&self) -> Option<Upstream> {
        let view = self.dcs.load(Deadline::after(self.settings.global.retry_timeout)).await.ok()?;
        view.leader_member().filter(|leader| leader.name != self.me).and_then(upstream::of_member)
    }

    /// Runs a fast shutdown, after which the control file is current and no WAL is recycled. Returns whether the server has stopped.
    pub(super) async fn stop_cleanly(&self) -> bool {
        let request = StopRequest::fast(None);
        let stopped = self.postgres.stop(request, None).await != StopOutcome::Failed;
        if !stopped {
            tracing::error!("PostgreSQL could not be stopped; its data directory is left as it is");
        }
        stopped
    }
}

/// Returns the highest known local WAL position.
fn last_known_lsn(facts: &DivergenceFacts) -> dcs_core::model::Lsn {
    facts.checkpoint_end.unwrap_or(facts.local_lsn).max(facts.local_lsn)
}

fn describe_discarded_wal(operation: &str, compared: &Result<DivergenceFacts, Inconclusive>) -> String {
    let facts = match compared {
        Ok(facts) => facts,
        Err(reason) => return format!("{operation} may discard WAL that no other node has; the amount is unknown ({reason})"),
    };
    let (timeline, end) = (facts.local_timeline, last_known_lsn(facts));
    match (divergence_point(facts), discarded_bytes(facts)) {
        (Some(from), Some(bytes)) => format!("{operation} discards {bytes} bytes of WAL on timeline {timeline}: from {from} up to {end}"),
        _ => format!("{operation} discards the WAL of timeline {timeline}, which the leader never had, up to {end}"),
    }
}

#[cfg(test)]
mod tests {
    use dcs_core::model::{HistoryLine, Lsn, Timeline};

    use super::*;

    #[test]
    fn discarded_wal_message_shows_lsn_range() {
        let line = |timeline, lsn| HistoryLine { timeline, lsn: Lsn(lsn), reason: String::new(), timestamp: None, new_leader: None };
        let facts = DivergenceFacts {
            local_timeline: Timeline(1),
            local_lsn: Lsn(1000),
            local_in_recovery: false,
            checkpoint_end: Some(Lsn(1200)),
            leader_timeline: Timeline(2),
            leader_history: Some(vec![line(1, 900)]),
            namesake: None,
        };
        let message = describe_discarded_wal("rewinding to b", &Ok(facts.clone()));
        assert_eq!(message, "rewinding to b discards 300 bytes of WAL on timeline 1: from 0/384 up to 0/4B0");
        let unknown = DivergenceFacts { local_timeline: Timeline(3), ..facts };
        assert_eq!(
            describe_discarded_wal("rewinding to b", &Ok(unknown)),
            "rewinding to b discards the WAL of timeline 3, which the leader never had, up to 0/4B0"
        );
    }
}
