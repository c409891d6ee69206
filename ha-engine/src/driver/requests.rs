//! Serves the requests that a decision makes.

use std::sync::Arc;

use dcs_core::model::{Revision, Role, SyncRecord};
use dcs_core::{Acquisition, Dcs, Deadline, Fate, InitializeWrite, Interest, MemberInterest, Renewal, Wake, Write};
use futures::future::join_all;

use super::Engine;
use super::failsafe::acquisition_outcome;
use super::polling::PEER_TIMEOUT;
use crate::decide::events::Event;
use crate::decide::state::action::{Answer, Ask, SyncWrite};
use crate::decide::state::shared_timeline::ComparisonOutcome;
use crate::ports::{Peers, Postgres};
use crate::types::exclusion::Wanted;
use crate::types::observation::{StoreFailed, Upstream};
use crate::types::server::DivergenceFacts;

/// Timeout for reading the control file or a history file, or for comparing histories.
const READ_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);

/// Timeout for writing `synchronous_standby_names` and waiting until the server has reloaded it.
const SET_NAMES_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);

impl Engine {
    /// Serves all requests of one step: reads concurrently, writes sequentially.
    pub(super) async fn serve_requests(&mut self, requests: Vec<Ask>) -> Vec<(Ask, Answer)> {
        let (dcs, postgres, peers) = (Arc::clone(&self.dcs), Arc::clone(&self.postgres), Arc::clone(&self.peers));
        let reads = self.while_renewing(join_all(requests.iter().map(|ask| read(&*dcs, &*postgres, &*peers, ask)))).await;
        let mut responses = Vec::new();
        for (ask, read) in requests.into_iter().zip(reads) {
            let response = if let Some(response) = read { response } else { self.write(&ask).await };
            responses.push((ask, response));
        }
        responses
    }

    /// Caps `deadline` at the next renewal. A standby leader compares with a remote cluster, and a slow response must not cost it the lock.
    fn comparison_deadline(&self, deadline: Deadline) -> Deadline {
        match self.stop_at() {
            Some(_) => deadline.at_most(self.deadline_before_renewal(self.clock.now()).remaining()),
            None => deadline,
        }
    }

    /// Compares the local history with that of `leader`. On failure, records whether `leader` refused the comparison or is unreachable.
    async fn compare_with(&mut self, leader: &Upstream) -> Option<DivergenceFacts> {
        let deadline = self.comparison_deadline(Deadline::after(READ_TIMEOUT));
        let mut facts = self.postgres.observe_divergence(leader, deadline).await;
        let probe = self.comparison_deadline(Deadline::after(PEER_TIMEOUT));
        let reachable = facts.is_err() && !leader.remote && self.postgres.accepts_connections(leader, probe).await;
        if reachable && !self.state.was_comparison_refused() {
            // The leader may have come back between the comparison and the probe.
            facts = self.postgres.observe_divergence(leader, self.comparison_deadline(Deadline::after(READ_TIMEOUT))).await;
        }
        let failure = if reachable { ComparisonOutcome::Refused } else { ComparisonOutcome::Unreachable };
        self.report(Event::Compared(&leader.name, facts.as_ref().map_err(|_| failure)));
        facts.inspect_err(|reason| tracing::info!("{reason}")).ok()
    }

    async fn write(&mut self, ask: &Ask) -> Answer {
        let (dcs, postgres) = (Arc::clone(&self.dcs), Arc::clone(&self.postgres));
        match ask {
            Ask::Word(appeal) => self.run_failsafe_check(appeal).await,
            Ask::Divergence(leader) => Answer::Divergence(self.compare_with(leader).await),
            Ask::RenewLock => {
                Answer::Renewal(if let Some(view) = self.store.view.clone() { self.renew(&view).await } else { Err(StoreFailed) })
            }
            Ask::AcquireLock | Ask::TakeLock => {
                let request = match self.begin_lock_request(Wanted::New) {
                    Ok(request) => request,
                    Err(promise) => return Answer::Promised(promise),
                };
                let deadline = self.store_deadline();
                let outcome = match ask {
                    Ask::TakeLock => self.dcs.take_leader(deadline).await,
                    _ => self.dcs.attempt_to_acquire_leader(deadline).await,
                };
                self.guards.exclusion.lock().settle(request, acquisition_outcome(&outcome));
                if let Ok(Acquisition::Won(lease)) = outcome {
                    self.store.acquired = Some(lease);
                    self.report(Event::LockAcquired);
                }
                Answer::Acquisition(outcome.map_err(|error| self.store_failed(&error)))
            }
            Ask::Load(_) => Answer::View(match self.dcs.load(self.store_deadline()).await {
                Ok(view) => Ok(self.adopt_view(view)),
                Err(error) => Err(self.store_failed(&error)),
            }),
            Ask::ClaimBootstrap => {
                // Write the marker before the claim: an agent that is killed afterwards must recognize the claim, because no other node
                // releases it.
                self.postgres.note_bootstrap(true).await;
                let outcome = self.dcs.initialize(InitializeWrite::CreateOnly, "", self.store_deadline()).await;
                let response = written("claim the bootstrap", outcome.map(|write| write.is_applied()));
                if !matches!(response, Answer::Written(true)) {
                    // Also when the owner is unknown: two nodes that both assume ownership would create two clusters.
                    self.postgres.note_bootstrap(false).await;
                }
                response
            }
            Ask::WriteFailover(request, expected) => {
                let outcome = self.write_while_renewing(dcs.set_failover(request, expected.as_ref(), self.short_write())).await;
                written("write the failover key", outcome.map(|write| write.is_applied()))
            }
            Ask::DeleteSync(expected) => {
                written("clear /sync", self.write_while_renewing(dcs.delete_sync(expected.as_ref(), self.short_write())).await)
            }
            Ask::WriteSync(..) if self.has_lease_expired() => {
                tracing::warn!("not writing the synchronous state: the lease of this cycle has expired");
                Answer::SyncWritten(SyncWrite::Refused)
            }
            Ask::WriteSync(record, expected) => {
                let deadline = Deadline::after(self.settings.global.retry_timeout);
                Answer::SyncWritten(match self.write_while_renewing(write_sync(&*dcs, record, expected.as_ref(), deadline)).await {
                    Ok(Write::Applied(revision)) => SyncWrite::Applied(revision),
                    Ok(Write::Refused) => {
                        tracing::info!("Synchronous replication key updated by someone else");
                        SyncWrite::Refused
                    }
                    Err(error) => {
                        tracing::error!("could not write the synchronous state: {}", error.chain());
                        if error.fate == Fate::NotApplied { SyncWrite::Refused } else { SyncWrite::Unknown }
                    }
                })
            }
            Ask::ClaimData => {
                let deadline = self.within_lease(Deadline::after(READ_TIMEOUT));
                let claimed = match self.while_renewing(deadline.bound("the data directory", postgres.claim_data())).await {
                    Ok(claimed) => claimed.map_err(|error| error.to_string()),
                    Err(timed_out) => Err(timed_out.to_string()),
                };
                if let Err(problem) = &claimed {
                    tracing::error!("could not remove the clone marker; the data directory still counts as a fresh copy: {problem}");
                }
                Answer::Written(claimed.is_ok())
            }
            Ask::PresetSynchronousNames(text) => {
                postgres.preset_synchronous_names(text).await;
                Answer::NamesSet { done: true, sample: None }
            }
            Ask::UseConfiguredNames => self.set_names(None).await,
            Ask::SetSynchronousNames { text, .. } => self.set_names(Some(text)).await,
            Ask::ActivateWatchdog => Answer::WatchdogActivated(self.arm_watchdog().await),
            // The remaining requests are read-only.
            _ => Answer::Waited,
        }
    }

    /// Whether the lease has expired during this cycle, for example while the machine was suspended. A dropped lease counts as expired.
    fn has_lease_expired(&self) -> bool {
        let latest = self.state.lease().into_iter().chain(self.store.acquired).max_by_key(|lease| lease.valid_until());
        latest.is_none_or(|lease| !lease.is_valid(self.clock.now()))
    }

    /// Sets `synchronous_standby_names`, or restores the configured value.
    async fn set_names(&mut self, text: Option<&str>) -> Answer {
        let (postgres, deadline) = (Arc::clone(&self.postgres), self.within_lease(Deadline::after(SET_NAMES_TIMEOUT)));
        let set = self.while_renewing(postgres.set_synchronous_names(text, deadline)).await.inspect_err(|error| match text {
            Some(text) => tracing::warn!("synchronous_standby_names could not be set to '{text}': {error}"),
            None => tracing::warn!("the configured synchronous_standby_names has not taken effect yet: {error}"),
        });
        Answer::NamesSet { done: set.is_ok(), sample: set.unwrap_or_default() }
    }

    /// Arms the watchdog. Its timeout starts now, so an older lease is renewed: otherwise the lock would expire before the watchdog fires.
    async fn arm_watchdog(&mut self) -> bool {
        let may_lead = self.guards.watchdog.activate(self.store_deadline()).await;
        let is_fresh = self.state.lease().is_some_and(|lease| self.guards.watchdog.is_covered_by(lease, self.clock.now()));
        match self.store.view.clone().filter(|view| view.leader_name() == Some(&self.me)) {
            Some(view) if self.guards.watchdog.is_running() && !is_fresh => match self.renew(&view).await {
                Ok(renewal) => matches!(renewal, Renewal::Renewed(_)),
                // The fence and the rules for an unreachable store handle a running primary.
                Err(StoreFailed) => self.postgres.local().role == Role::Primary,
            },
            _ => may_lead,
        }
    }
}

/// Converts the outcome of a write into a response. An error is logged and counts as "not written".
fn written(action: &str, outcome: Result<bool, dcs_core::Error>) -> Answer {
    Answer::Written(outcome.inspect_err(|error| tracing::error!("could not {action}: {}", error.chain())).unwrap_or(false))
}

/// Serves a read-only request. Returns `None` if `ask` has side effects.
async fn read(dcs: &dyn Dcs, postgres: &dyn Postgres, peers: &dyn Peers, ask: &Ask) -> Option<Answer> {
    let deadline = Deadline::after(READ_TIMEOUT);
    Some(match ask {
        Ask::Poll(targets) => Answer::Peers(peers.reports(targets, Deadline::after(PEER_TIMEOUT)).await),
        Ask::PollWithin(targets, limit) => Answer::Peers(peers.reports(targets, Deadline::after(*limit)).await),
        Ask::ControlData => Answer::ControlData(postgres.control_data(deadline).await.ok()),
        Ask::Position(leader) => Answer::Position(postgres.position_of(leader, Deadline::after(PEER_TIMEOUT)).await),
        Ask::RecoveryDiff(plan) => Answer::RecoveryDiff(postgres.recovery_diff(plan, deadline).await),
        Ask::OwnTimeline => Answer::OwnTimeline(postgres.own_timeline(Deadline::after(PEER_TIMEOUT)).await),
        Ask::HistoryFile(timeline) => {
            let file = postgres.history_file(*timeline).await;
            Answer::HistoryFile(file.map(|(lines, written)| (lines, dcs_core::model::ScheduledTime::from(&written).to_string())))
        }
        Ask::WaitForLock(limit) => {
            let interest = Interest { members: MemberInterest::None, ..Interest::FOLLOWER };
            let _: Wake = dcs.wait(interest, *limit).await;
            Answer::Waited
        }
        _ => return None,
    })
}

/// Writes `/sync`. A missing key is first created empty and then updated. A delayed create request succeeds whenever the key has been
/// deleted again, so that request must not list any node.
async fn write_sync(dcs: &dyn Dcs, record: &SyncRecord, expected: Option<&Revision>, deadline: Deadline) -> Result<Write, dcs_core::Error> {
    if expected.is_some() {
        return dcs.set_sync(record, expected, deadline).await;
    }
    match dcs.set_sync(&SyncRecord::default(), None, deadline).await? {
        Write::Applied(created) => dcs.set_sync(record, Some(&created), deadline).await,
        Write::Refused => Ok(Write::Refused),
    }
}
