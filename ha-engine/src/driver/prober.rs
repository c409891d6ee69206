//! Runs the health probes in a separate task, so that the verdict stays current while the loop waits.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dcs_core::model::{Role, ServerState};
use dcs_core::{Clock, Deadline};
use tokio::sync::{mpsc, watch};

use super::Engine;
use super::handle::Snapshot;
use crate::decide::events::Event;
use crate::decide::journal::{Record, Rule};
use crate::decide::target;
use crate::health::{Evidence, Health, Level, PERIOD, Stage};
use crate::ports::{Postgres, ProbeRound};
use crate::types::server::LocalState;

/// Timeout for one round of probes.
const ROUND_TIMEOUT: Duration = Duration::from_secs(1);

/// The handle of the probe task. The task ends when the handle is dropped.
#[derive(Debug)]
pub(super) struct Prober {
    health: watch::Receiver<Health>,
    crashes: mpsc::Sender<()>,
    /// The health level last reported to the log and the journal.
    reported: Level,
    /// The summary of the evidence last reported there.
    summary: String,
    /// Whether the loop knows that new sessions fail.
    fails_logins: bool,
}

impl Prober {
    pub(super) fn start(clock: Arc<dyn Clock>, postgres: Arc<dyn Postgres>, snapshot: watch::Receiver<Arc<Snapshot>>) -> Self {
        let (verdicts, health) = watch::channel(Health::default());
        let (crashes, crashed) = mpsc::channel(8);
        // Detached: the task ends when the crash sender is dropped.
        drop(tokio::spawn(probe(clock, postgres, snapshot, crashed, verdicts)));
        Self { health, crashes, reported: Level::Healthy, summary: String::new(), fails_logins: false }
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Health> {
        self.health.clone()
    }

    pub(super) fn health(&self) -> Health {
        self.health.borrow().clone()
    }

    /// Completes when the server has failed, and the loop has not acted on that yet. Cancel safe.
    pub(super) async fn has_failed(&self) {
        let should_wake = |health: &Health| health.is_failed() || (health.fails_logins && !self.fails_logins);
        if self.reported == Level::Failed || self.subscribe().wait_for(should_wake).await.is_err() {
            std::future::pending().await
        }
    }
}

async fn probe(
    clock: Arc<dyn Clock>,
    postgres: Arc<dyn Postgres>,
    snapshot: watch::Receiver<Arc<Snapshot>>,
    mut crashed: mpsc::Receiver<()>,
    verdicts: watch::Sender<Health>,
) {
    let (mut evidence, mut changes) = (Evidence::default(), postgres.subscribe());
    loop {
        let next_round = tokio::time::sleep(PERIOD);
        let LocalState { role, state, .. } = *changes.borrow_and_update();
        // During a task, a start or a promotion, the rules need the server's progress counters, so routine probes do not suffice.
        let is_settled = state == ServerState::Running && role != Role::Promoted && snapshot.borrow().task.is_none();
        let is_routine = is_settled && verdicts.borrow().level == Level::Healthy;
        let deadline = Deadline::after(ROUND_TIMEOUT);
        let probes = postgres.probe(if is_routine { ProbeRound::Routine } else { ProbeRound::Full }, deadline).await;
        evidence.add(probes, role, clock.now());
        let verdict = evidence.verdict(&snapshot.borrow().settings.global.health());
        // Subscribers wait for a failure. Waking the loop for each healthy round would double the cost of an idle agent.
        verdicts.send_if_modified(|last| {
            let should_wake = last.level != Level::Healthy || verdict.level != Level::Healthy || verdict.is_unresponsive();
            *last = verdict;
            should_wake
        });
        tokio::select! {
            biased;
            crash = crashed.recv() => match crash {
                Some(()) => evidence.add_crash(clock.now()),
                None => return,
            },
            Ok(()) = changes.changed() => {}
            () = next_round => {}
        }
    }
}

impl Engine {
    /// Counts a crash if a primary is about to enter `state` because its postmaster has died.
    pub(super) fn count_crash(&self, state: ServerState) {
        let local = self.postgres.local();
        if state == ServerState::Crashed && local.state != state && local.role == Role::Primary {
            // A full queue already holds more crashes than the verdict needs.
            let _ = self.prober.crashes.try_send(());
        }
    }

    /// Polls the other members' health if this leader may have to hand over.
    pub(super) async fn poll_peer_health(&mut self) {
        let (health, peers) = (self.prober.health(), Arc::clone(&self.peers));
        let verdicts = if self.lock_is_mine() && (health.is_failed() || health.storage_stalled || health.fails_logins) {
            let others = self.store.view.iter().flat_map(|view| &view.members).filter(|member| member.name != self.me);
            let targets: Vec<_> = others.filter_map(target).collect();
            let responses = self.while_renewing(peers.health(&targets, self.within_lease(Deadline::after(PERIOD)))).await;
            // An agent that does not respond may be stalled too.
            responses.map(|responses| targets.into_iter().map(|target| (target.name, Level::Degraded)).chain(responses).collect())
        } else {
            Some(BTreeMap::new())
        };
        self.report(Event::PeersProbed(verdicts));
    }

    /// Returns the current health verdict, and logs and journals it if it has changed.
    pub(super) fn report_health(&mut self) -> Health {
        let health = self.prober.health();
        self.prober.fails_logins = health.fails_logins;
        // Every start and stop is briefly "degraded" and has its own journal records. Only a shutdown that is blocked gets a warning.
        let shutdown_waits = health.stage() == Some(Stage::Stopping) && health.idle >= PERIOD;
        let is_routine = health.level == Level::Degraded && health.stage() != Some(Stage::Ready) && !shutdown_waits;
        let before = self.prober.reported;
        let has_changed = health.level != before || (shutdown_waits && health.summary() != self.prober.summary);
        if has_changed && (!is_routine || before == Level::Failed) {
            self.prober.summary = health.summary();
            self.prober.reported = if is_routine { Level::Healthy } else { health.level };
            let message = match health.level {
                Level::Healthy => "health: PostgreSQL is healthy again".to_owned(),
                level => format!("health: {} ({})", level.as_str(), health.summary()),
            };
            if health.level == Level::Healthy {
                tracing::info!("{message}")
            } else {
                tracing::warn!("{message}")
            }
            self.note(Record::new(Rule::Effect, message).fact("health", health.level.as_str()));
        }
        health
    }
}
