//! One run of the decision function: its inputs, the responses received so far, and the commands that it has collected.
//!
//! A rule that lacks an input interrupts the run with `?`. The driver fetches the response and restarts the run from the top. Rules
//! have no side effects, so the rerun takes the same path.

pub(crate) mod failsafe_view;
pub(crate) mod record;

use std::sync::Arc;
use std::time::Duration;

use dcs_core::model::{ClusterView, FailoverKey, FailoverRequest, Member, MemberName, Role, Timeline};
use dcs_core::{Acquisition, Moment, Renewal};
use jiff::SignedDuration;

use super::journal::{Candidate, Record, Rule};
use super::state::action::{Answer, Answers, Ask, Chores, Command, Decision, DemoteKind, Reload, Task};
use super::state::memory::{RewindState, State};
use super::state::reason::Reason;
use super::state::standing::PeerReport;
use super::state::sync_watch::SyncWatch;
use crate::settings::{GlobalConfig, SyncMode};
use crate::types::exclusion::Promise;
use crate::types::observation::{Monitor, Observation, PeerTarget, StandbyMonitor, Upstream};
use crate::types::severity::Severity;

/// The clock skew up to which a switchover that the leader has started counts as due on this node too.
const CLOCK_SKEW: SignedDuration = SignedDuration::from_secs(3);

/// The current time, passed in to keep decisions pure.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// Monotonic time, for leases and timeouts.
    pub moment: Moment,
    /// Wall-clock time, for schedules and published times only.
    pub wall: jiff::Timestamp,
}

/// Why a run was interrupted.
#[derive(Debug)]
pub(crate) enum Interrupt {
    /// The driver must serve these requests first.
    Ask(Vec<Ask>),
    /// The store failed during the cycle. The rules for a lost store take over.
    StoreFailed,
}

/// The result of a rule: the cycle's status line, or an interruption.
pub(super) type Outcome<T = String> = Result<T, Interrupt>;

/// The upstream of a standby while the lock is free.
#[derive(Debug)]
pub(crate) enum InterimUpstream {
    Current,
    Standby(Upstream),
}

/// The state of one run.
pub(crate) struct Cycle<'a> {
    pub(super) obs: &'a Observation,
    pub(super) cfg: &'a GlobalConfig,
    pub(super) now: Now,
    pub(super) answers: &'a Answers,
    /// The cluster view, as observed or as reloaded.
    pub(super) view: Arc<ClusterView>,
    /// The failsafe promise that keeps this node out of elections.
    pub(super) promise: Option<Promise>,
    /// The upstream chosen by an election that this node has not won.
    pub(super) interim_upstream: Option<InterimUpstream>,
    // The parts of the `Decision` so far.
    pub(super) state: State,
    pub(super) commands: Vec<Command>,
    pub(super) task: Option<Task>,
    pub(super) wake_at: Option<Moment>,
    pub(super) watch_members: bool,
    pub(super) sync_watch: Option<SyncWatch>,
    pub(super) journal: Vec<Record>,
    pub(super) chores: Chores,
    /// The most recently polled members. The next journal record includes them.
    pub(super) polled_members: Vec<Candidate>,
}

impl<'a> Cycle<'a> {
    pub(super) fn new(
        obs: &'a Observation,
        cfg: &'a GlobalConfig,
        state: &State,
        now: Now,
        answers: &'a Answers,
        view: Arc<ClusterView>,
    ) -> Self {
        Self {
            obs,
            cfg,
            now,
            answers,
            view,
            promise: obs.promise.clone(),
            interim_upstream: None,
            state: state.clone(),
            commands: Vec::new(),
            task: None,
            wake_at: None,
            watch_members: false,
            sync_watch: None,
            journal: Vec::new(),
            chores: Chores::default(),
            polled_members: Vec::new(),
        }
    }

    pub(super) fn finish(self, message: String) -> Decision {
        let Self { state, commands, task, wake_at, watch_members, sync_watch, journal, chores, .. } = self;
        Decision { state, commands, task, message, wake_at, watch_members, sync_watch, journal, chores }
    }

    // ---- state ---------------------------------------------------------------------------------------------------

    pub(super) fn me(&self) -> &'a MemberName {
        &self.obs.me
    }

    /// Whether `member` is this node. A member with this node's address is this node under a former name.
    pub(super) fn is_this_node(&self, member: &Member) -> bool {
        member.name == *self.me() || member.record.api_url.as_ref() == Some(&self.obs.api_url)
    }

    pub(super) fn paused(&self) -> bool {
        self.cfg.pause
    }

    /// Whether the view names this node as the lock holder.
    pub(super) fn lock_is_mine(&self) -> bool {
        self.view.leader_name() == Some(self.me())
    }

    /// Returns how long the lock has been free.
    pub(super) fn lock_free_for(&self) -> Duration {
        self.state.lock.free_since.map_or(Duration::ZERO, |since| self.now.moment.saturating_since(since))
    }

    pub(super) fn is_in_first_ttl(&self) -> bool {
        self.lock_free_for() < self.cfg.ttl
    }

    pub(super) fn is_primary(&self) -> bool {
        self.obs.server.is_primary()
    }

    pub(super) fn role(&self) -> Role {
        // A role set earlier in this run applies to the later rules.
        let decided = self.commands.iter().rev().find_map(|command| match command {
            Command::SetRole(role) => Some(*role),
            _ => None,
        });
        decided.unwrap_or(self.obs.server.role)
    }

    /// Returns the switchover or failover request, if there is one and it is due.
    pub(super) fn failover(&self) -> Option<&FailoverKey> {
        self.stored_request().filter(|key| self.is_due(&key.request))
    }

    /// Returns the request even if it is scheduled for later. Use it only to execute, replace or withdraw the request.
    pub(super) fn stored_request(&self) -> Option<&FailoverKey> {
        self.view.failover.as_ref().filter(|key| !key.request.is_empty() && self.restored_request().is_none())
    }

    fn is_due(&self, request: &FailoverRequest) -> bool {
        let Some(at) = request.scheduled_at else { return true };
        if self.paused() {
            return false;
        }
        // The leader starts a switchover by its own clock.
        let has_released = self.view.is_unlocked() && request.leader.as_ref().is_some_and(|leader| self.view.member(leader).is_some());
        let allowance = if has_released { CLOCK_SKEW } else { SignedDuration::ZERO };
        at.instant().duration_since(self.now.wall) <= allowance
    }

    /// Returns a request that a store rollback may have restored. Elections ignore it: the operator's consent to lose commits predates the
    /// later commits, and so does the `/sync` that a switchover relies on. The lock holder clears the request.
    pub(super) fn restored_request(&self) -> Option<&FailoverRequest> {
        let key = self.view.failover.as_ref().filter(|key| self.state.rollback.restored_request.as_ref() == Some(&key.revision))?;
        let may_lose_commits = key.request.leader.is_none() || self.cfg.synchronous_mode != SyncMode::Off;
        (may_lose_commits && !self.lock_is_mine()).then_some(&key.request)
    }

    // ---- commands ------------------------------------------------------------------------------------------------

    pub(super) fn push(&mut self, command: Command) {
        self.commands.push(command);
    }

    pub(super) fn info(&mut self, text: impl Into<String>) {
        self.push(Command::Log(Severity::Info, text.into()));
    }

    pub(super) fn warn(&mut self, text: impl Into<String>) {
        self.push(Command::Log(Severity::Warning, text.into()));
    }

    pub(super) fn error(&mut self, text: impl Into<String>) {
        self.push(Command::Log(Severity::Error, text.into()));
    }

    /// Adds a journal record, with the candidates polled since the previous one.
    pub(super) fn note(&mut self, record: Record) {
        let asked = std::mem::take(&mut self.polled_members);
        let record = if asked.is_empty() { record } else { record.with_candidates(asked) };
        // Two rules of one cycle may reach the same result.
        if !self.journal.iter().any(|known| known.says_the_same_as(&record)) {
            let record = record::with_common_facts(self, record);
            self.journal.push(record);
        }
    }

    /// Records the status line in the journal and returns it.
    pub(super) fn note_status(&mut self, rule: Rule, line: impl Into<String>) -> String {
        let line = line.into();
        self.note(Record::new(rule, line.clone()));
        line
    }

    /// Like [`note_status`](Self::note_status), but also logs the line as a warning.
    pub(super) fn warn_status(&mut self, rule: Rule, line: impl Into<String>) -> String {
        let line = self.note_status(rule, line);
        self.warn(line.clone());
        line
    }

    pub(super) fn set_role(&mut self, role: Role) {
        if self.role() != role {
            self.push(Command::SetRole(role));
        }
    }

    /// Starts `task` and returns its name as the status line.
    pub(super) fn start(&mut self, task: Task) -> String {
        let name = task.name();
        self.task = Some(task);
        name
    }

    /// Schedules the next cycle for `moment`, unless an earlier one is scheduled.
    pub(super) fn wake_at(&mut self, moment: Moment) {
        self.wake_at = Some(self.wake_at.map_or(moment, |earlier| earlier.min(moment)));
    }

    /// Treats the holder of a failsafe promise as the leader. If a delayed request has given this node the lock anyway, releases the lock
    /// as soon as no primary is running here.
    pub(super) fn apply_promise(&mut self) {
        let view = failsafe_view::complete(&self.view, self.obs, self.promise.as_ref());
        // The member key of the promise's holder shows when that leader has stopped.
        self.watch_members |= self.promise.is_some() && self.view.is_unlocked();
        let unwanted = self.lock_is_mine() && view.leader_name() != Some(self.me());
        self.view = view;
        let released = self.commands.iter().any(|command| matches!(command, Command::ReleaseLock(_)));
        if unwanted && !released && !self.obs.server.is_or_becomes_primary() {
            self.warn_status(
                Rule::ReleasePromised,
                "releasing the leader lock: this node has acknowledged another leader's failsafe request",
            );
            self.release_lock();
        }
    }

    /// Drops the local lease, then orders the release of the lock.
    pub(super) fn release_lock(&mut self) {
        self.state.lock.lease = None;
        self.push(Command::ReleaseLock(None));
    }

    /// Orders a demotion, after which the data may have diverged.
    pub(super) fn demote(&mut self, kind: DemoteKind) {
        self.arm_rewind_check();
        self.push(Command::Demote(kind));
    }

    /// Schedules a divergence check, if the settings allow acting on the result.
    pub(super) fn arm_rewind_check(&mut self) {
        if self.obs.rewind_policy.can_act() && self.state.repair.rewind != RewindState::Need {
            self.state.repair.rewind = RewindState::Check;
        }
    }

    // ---- requests ------------------------------------------------------------------------------------------------

    pub(super) fn response(&self, ask: &Ask) -> Option<&'a Answer> {
        self.answers.get(ask)
    }

    /// Issues all `asks` that have no response yet, in one batch.
    pub(super) fn need_all(&self, asks: &[Ask]) -> Outcome<()> {
        let missing: Vec<Ask> = asks.iter().filter(|ask| self.response(ask).is_none()).cloned().collect();
        if missing.is_empty() { Ok(()) } else { Err(Interrupt::Ask(missing)) }
    }

    /// Returns the response to `ask`, or the interruption that requests it.
    pub(super) fn need(&self, ask: Ask) -> Outcome<&'a Answer> {
        self.response(&ask).ok_or_else(|| Interrupt::Ask(vec![ask]))
    }

    /// Returns the timeline of a standby: from its WAL receiver, or else through the replication protocol.
    pub(super) fn timeline_of(&self, standby: &StandbyMonitor) -> Outcome<Option<Timeline>> {
        if standby.received_timeline.is_some() {
            return Ok(standby.received_timeline);
        }
        match self.need(Ask::OwnTimeline)? {
            Answer::OwnTimeline(timeline) => Ok(*timeline),
            _ => Ok(None),
        }
    }

    /// Returns the timeline of this standby, which may have changed since the last cycle that reached the store.
    pub(super) fn own_timeline(&self) -> Outcome<Option<Timeline>> {
        match &self.obs.server.monitor {
            Monitor::Standby(standby) => Ok(self.timeline_of(standby)?.max(self.state.timelines.own)),
            // A server that is starting cannot be queried.
            _ => Ok(self.state.timelines.own),
        }
    }

    /// Whether the deadline for `ask` has not passed, or `ask` already has a response.
    pub(super) fn has_time_for(&self, ask: &Ask, until: Moment) -> bool {
        self.now.moment < until || self.response(ask).is_some()
    }

    /// Renews this node's lock. Returns `false` if the lock is definitely lost.
    pub(super) fn renew(&mut self) -> Outcome<bool> {
        match self.need(Ask::RenewLock)? {
            Answer::Renewal(Ok(Renewal::Renewed(lease))) => {
                self.state.lock.extend(*lease);
                failsafe_view::publish(self);
                Ok(true)
            }
            Answer::Renewal(Ok(Renewal::Lost)) => {
                self.state.lock.lease = None;
                Ok(false)
            }
            _ => Err(Interrupt::StoreFailed),
        }
    }

    /// Takes the lock with `ask`. Returns `false` if another node holds it.
    pub(super) fn acquire(&mut self, ask: Ask) -> Outcome<bool> {
        match self.need(ask)? {
            Answer::Acquisition(Ok(Acquisition::Won(lease))) => {
                self.state.lock.lease = Some(*lease);
                // Restart every retention timer: the former leader may have seen members that this node has not.
                let names: Vec<String> = self.view.status.retain_slots.clone();
                for name in names {
                    self.state.retain_slots_seen.insert(name, self.now.moment);
                }
                Ok(true)
            }
            Answer::Acquisition(Ok(Acquisition::Lost(_))) => Ok(false),
            Answer::Promised(promise) => {
                self.promise = Some(promise.clone());
                self.note(Reason::Promised.record(None));
                self.apply_promise();
                Ok(false)
            }
            _ => Err(Interrupt::StoreFailed),
        }
    }

    /// Reloads the view for the later rules.
    pub(super) fn reload(&mut self, which: Reload) -> Outcome<()> {
        match self.need(Ask::Load(which))? {
            Answer::View(Ok(view)) => {
                self.view = Arc::clone(view);
                self.apply_promise();
                Ok(())
            }
            _ => Err(Interrupt::StoreFailed),
        }
    }

    /// Requests a write and returns whether it was applied.
    pub(super) fn try_write(&mut self, ask: Ask) -> Outcome<bool> {
        Ok(matches!(self.need(ask)?, Answer::Written(true)))
    }

    /// Polls members for their state. Returns the responses in order of arrival.
    pub(super) fn poll(&self, targets: &[PeerTarget]) -> Outcome<&'a [PeerReport]> {
        self.reports(Ask::Poll(targets.to_vec()))
    }

    pub(super) fn reports(&self, poll: Ask) -> Outcome<&'a [PeerReport]> {
        let is_empty = matches!(&poll, Ask::Poll(targets) | Ask::PollWithin(targets, _) if targets.is_empty());
        Ok(if !is_empty && let Answer::Peers(reports) = self.need(poll)? { reports } else { &[] })
    }

    /// Writes an empty failover request over the one in the view.
    pub(super) fn clean_failover(&mut self, conditional: bool) -> Outcome<()> {
        let expected = self.view.failover.as_ref().filter(|_| conditional).map(|key| key.revision.clone());
        self.try_write(Ask::WriteFailover(FailoverRequest::default(), expected))?;
        Ok(())
    }
}
