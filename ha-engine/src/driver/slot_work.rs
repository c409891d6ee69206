//! Runs logical slot work in the background. Advancing a slot decodes WAL, and creating one waits for running transactions; both can be
//! slow.

use std::sync::Arc;

use tokio::task::{JoinError, JoinHandle};

use super::Engine;
use crate::cancel::CancelSource;
use crate::decide::events::Event;
use crate::ports::Postgres;
use crate::types::observation::LogicalReport;
use crate::types::slots::LogicalWork;

/// The work in progress and the last report.
#[derive(Debug, Default)]
pub(super) struct SlotWork {
    running: Option<(JoinHandle<LogicalReport>, CancelSource)>,
    report: Option<LogicalReport>,
}

impl SlotWork {
    /// Starts `work` unless other work is in progress. The cycle after that work ends requests what remains.
    pub(super) fn begin(&mut self, postgres: &Arc<dyn Postgres>, work: LogicalWork) {
        if self.running.is_some() {
            return;
        }
        let source = CancelSource::new();
        let (postgres, cancel) = (Arc::clone(postgres), source.token());
        self.running = Some((tokio::spawn(async move { postgres.tend_logical_slots(&work, &cancel).await }), source));
    }

    /// Stops before the next slot.
    pub(super) fn stop(&self) {
        if let Some((_, cancel)) = &self.running {
            cancel.cancel();
        }
    }

    /// Waits for the work in progress, if any. Safe to cancel.
    pub(super) async fn ended(&mut self) -> Result<LogicalReport, JoinError> {
        super::joined(self.running.as_mut().map(|(running, _)| running)).await
    }

    /// Stores the report of finished work. Returns whether a cycle should run immediately, to publish a new slot or to copy a broken one.
    pub(super) fn keep(&mut self, report: Result<LogicalReport, JoinError>) -> bool {
        self.running = None;
        match report {
            Ok(report) => {
                let news = !(report.created.is_empty() && report.broken.is_empty());
                self.report = Some(report);
                news
            }
            Err(error) => {
                tracing::error!("the work on logical slots ended unexpectedly: {error}");
                false
            }
        }
    }

    /// Takes the last report.
    pub(super) fn take_report(&mut self) -> Option<LogicalReport> {
        self.report.take()
    }
}

impl Engine {
    /// Starts or stops forcing `hot_standby_feedback` on. The next cycle retries after a failure.
    pub(super) async fn enforce_feedback(&mut self, on: bool) {
        let patience = self.deadline_before_renewal(self.clock.now());
        let outcome = match patience.bound("a new hot_standby_feedback", self.postgres.enforce_feedback(on)).await {
            Ok(outcome) => outcome.map_err(|error| error.to_string()),
            Err(late) => Err(late.to_string()),
        };
        if let Err(error) = outcome {
            tracing::warn!("hot_standby_feedback could not be changed: {error}");
            self.report(Event::FeedbackUnchanged);
        }
    }
}
