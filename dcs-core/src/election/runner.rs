//! The background task of an election. Only this task accesses the store.
//!
//! Each cycle reads the store and then acquires, renews or releases the lock. Between cycles the task waits for a change in the store, the
//! end of its term, or a request.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{oneshot, watch};

use super::Seen;
use super::inbox::{Inbox, Stop};
use super::refusal;
use super::term::{Leadership, Term, Update, Updates};
use crate::model::{Announcement, ClusterView, Leader, MemberName};
use crate::registry::Store;
use crate::{Acquisition, Clock, Dcs, Deadline, Error, ErrorKind, Fate, Interest, Moment, Renewal, Timing};

/// How long a candidate that has just released the lock waits before it tries to acquire it again, so that others can go first.
const REACQUIRE_DELAY: Duration = Duration::from_secs(1);
/// The maximum pause after a failure.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(1);
/// The minimum pause between two requests of one kind, so that no store response can cause a busy loop.
const MIN_PAUSE: Duration = Duration::from_millis(20);

/// The settings that an election is started with.
pub(super) struct Settings {
    pub(super) me: MemberName,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) timing: Timing,
    /// The value to announce with each leadership; `None` disables announcements.
    pub(super) value: Option<String>,
    /// The store that the `Dcs` came from, which the election keeps open.
    pub(super) store: Option<Store>,
}

/// The current leadership, kept until its lock has been released.
struct ActiveTerm {
    term: Arc<Term>,
    announcement: Option<Announcement>,
    updates: Updates,
    /// Written after the next renewal, so that frequent updates cannot starve the renewals.
    update: Option<Update>,
    released: oneshot::Sender<Result<(), Error>>,
}

/// The step that follows a cycle.
enum Next {
    /// Wait this long, or for an event.
    Wait(Duration),
    /// Try to take the lock, with this margin.
    Acquire(Duration),
}

pub(super) struct Runner {
    dcs: Arc<dyn Dcs>,
    me: MemberName,
    clock: Arc<dyn Clock>,
    timing: Timing,
    store: Option<Store>,
    inbox: Inbox,
    active: Option<ActiveTerm>,
    seen: watch::Sender<Seen>,
    value: Option<String>,
    announced: watch::Sender<Option<Announcement>>,
    /// The highest token seen. It survives a store that is restored or wiped.
    last_token: u64,
    /// When the store was last read.
    seen_at: Option<Moment>,
    /// The lock may be ours: an acquisition was confirmed or got no response, and no release has been confirmed since.
    may_hold_lock: bool,
    /// The released lock is left to other candidates until this time. The former holder would otherwise always win the race.
    reacquire_after: Moment,
    /// When a failure was last logged, unless an operation has succeeded since.
    warned_at: Option<Moment>,
}

impl Runner {
    pub(super) fn new(dcs: Arc<dyn Dcs>, settings: Settings, inbox: Inbox) -> Self {
        let Settings { me, clock, timing, value, store } = settings;
        Self {
            reacquire_after: clock.now(),
            dcs,
            me,
            clock,
            timing,
            store,
            inbox,
            active: None,
            seen: watch::Sender::new(Seen::Unknown),
            value,
            announced: watch::Sender::new(None),
            last_token: 0,
            seen_at: None,
            may_hold_lock: false,
            warned_at: None,
        }
    }

    pub(super) fn subscribe(&self) -> (watch::Receiver<Seen>, watch::Receiver<Option<Announcement>>) {
        (self.seen.subscribe(), self.announced.subscribe())
    }

    /// Runs until `stop`, or until no further request can arrive. An earlier election with the same names holds `task_lock` until it ends.
    pub(super) async fn run(mut self, task_lock: Arc<tokio::sync::Mutex<()>>, mut stop: Stop) {
        let _task_guard = tokio::select! {
            biased;
            () = stop.requested() => return,
            task_lock = task_lock.lock() => task_lock,
            never = self.inbox.defer() => match never {},
        };
        let mut next = stop.or(self.cycle()).await;
        while let Some(step) = next {
            next = match step {
                // Not cancelled: an acquisition in flight could arrive after the final release.
                Next::Acquire(margin) => Some(Next::Wait(self.attempt(margin).await)),
                Next::Wait(pause) if stop.or(self.wait_for_event(pause)).await == Some(true) => stop.or(self.cycle()).await,
                Next::Wait(_) => None,
            };
        }
        self.finish(stop).await;
    }

    /// Ends the campaigns, the observers and the leadership, and releases the lock once no work relies on it.
    async fn finish(&mut self, stop: Stop) {
        self.inbox.close();
        (self.seen, self.announced) = (watch::Sender::new(Seen::Unknown), watch::Sender::new(None));
        let active = self.active.take().map(|active| (active.term, active.released));
        if let Some((term, _)) = active.as_ref().filter(|(term, _)| !term.is_vacant()) {
            term.revoke();
            // A closing store does not wait for the lease.
            drop(stop);
            term.vacant().await;
        }
        if self.may_hold_lock {
            let outcome = self.release().await;
            if let Some((_, released)) = active {
                let _ = released.send(outcome);
            }
        }
    }

    /// Reads the store, and renews or releases the lock if that is due.
    async fn cycle(&mut self) -> Next {
        if let Some(term) = self.active.as_ref().map(|active| Arc::clone(&active.term)) {
            return Next::Wait(self.lead(&term).await.unwrap_or_else(|error| self.failed(&error)));
        }
        let view = match self.load(self.request_deadline()).await {
            Ok(view) => view,
            Err(error) if self.seen_at.is_none() => {
                let error = refusal::explain(error, self.store.as_ref(), self.request_deadline()).await;
                return Next::Wait(self.campaign_failed(error));
            }
            Err(error) => return Next::Wait(self.campaign_failed(error)),
        };
        let is_mine = self.own_lock(&view).is_some();
        let Some((margin, once)) = self.inbox.current().map(|campaign| (campaign.margin, campaign.once)) else {
            if !(self.may_hold_lock && is_mine) {
                return Next::Wait(self.timing.loop_wait);
            }
            return Next::Wait(if self.release().await.is_ok() { Duration::ZERO } else { self.short_pause() });
        };
        let reacquire_delay = self.reacquire_after.saturating_since(self.clock.now());
        if let Some(error) = refusal::to_campaign(&*self.dcs, &self.me, &view) {
            Next::Wait(self.campaign_failed(error))
        } else if once {
            // The view may still show a lock that was just released. A campaign is woken by that change, but a single attempt is not.
            Next::Acquire(margin)
        } else if view.is_unlocked() && !reacquire_delay.is_zero() {
            Next::Wait(reacquire_delay)
        } else if view.is_unlocked() || is_mine {
            // A lock with this name may belong to an earlier process. The attempt then loses, and the lock expires.
            Next::Acquire(margin)
        } else {
            Next::Wait(self.timing.loop_wait)
        }
    }

    /// Tries to take the lock for the current campaign. Returns the pause before the next cycle.
    async fn attempt(&mut self, margin: Duration) -> Duration {
        let lease = match self.dcs.attempt_to_acquire_leader(self.request_deadline()).await {
            Ok(Acquisition::Won(lease)) => lease,
            Ok(Acquisition::Lost(_)) => {
                self.succeeded();
                self.inbox.lost();
                return self.timing.loop_wait;
            }
            Err(error) => {
                // Without a response we may hold the lock, but must not act on it. The next cycle reads it back.
                self.may_hold_lock |= error.fate == Fate::Unknown;
                return self.campaign_failed(error);
            }
        };
        self.succeeded();
        self.may_hold_lock = true;
        let Some(term) = Term::begin(Arc::clone(&self.clock), lease, margin) else {
            let error = Error::new(self.dcs.store_name(), "acquire the leader lock", ErrorKind::Unavailable, Fate::Unknown);
            return self.campaign_failed(error.because("the response took as long as the lease"));
        };
        let announcement = match self.announce(&term).await {
            Ok(announcement) => announcement,
            Err(error) => {
                // Release the lock, because another candidate may be able to announce. If that fails too, the next cycle finds the lock.
                let _ = self.release().await;
                return self.campaign_failed(error);
            }
        };
        let (released, outcome) = oneshot::channel();
        let (leadership, updates) = Leadership::new(Arc::clone(&term), announcement.as_ref().map(|announced| announced.token), outcome);
        self.inbox.respond(Ok(Some(leadership)));
        self.notify_observers(Seen::Leader(self.me.clone()), announcement.clone());
        let pause = self.until_renewal(&term);
        self.active = Some(ActiveTerm { term, announcement, updates, update: None, released });
        pause
    }

    /// Takes the next fencing token for `term`, if this election announces its leaders.
    ///
    /// The token is one above the last token seen while no other candidate held the lock, and the store refuses it if a later leader has
    /// taken it. A candidate that stalls here can therefore never get a higher token than its successor.
    async fn announce(&mut self, term: &Term) -> Result<Option<Announcement>, Error> {
        let Some(value) = self.value.clone() else { return Ok(None) };
        loop {
            let announcement = Announcement::new(self.last_token.saturating_add(1), self.me.clone(), &value);
            if self.dcs.announce(&announcement, self.term_deadline(term)).await? {
                self.last_token = announcement.token;
                return Ok(Some(announcement));
            }
            tokio::time::sleep(MIN_PAUSE).await;
            let view = self.load(self.term_deadline(term)).await?;
            if self.own_lock(&view).is_none() || term.is_over() {
                let error = Error::new(self.dcs.store_name(), "announce the leadership", ErrorKind::Unavailable, Fate::NotApplied);
                return Err(error.because("the lock was lost first"));
            }
        }
    }

    /// Renews the lock during the term, and releases it once no work relies on it. Returns the pause before the next cycle.
    async fn lead(&mut self, term: &Term) -> Result<Duration, Error> {
        if term.is_vacant() {
            let outcome = self.release().await;
            // A failed release is retried while no campaign runs.
            let pause = if outcome.is_ok() { Duration::ZERO } else { self.short_pause() };
            if let Some(active) = self.active.take() {
                let _ = active.released.send(outcome);
            }
            return Ok(pause);
        }
        let view = self.load(self.term_deadline(term)).await?;
        if term.is_over() {
            return Ok(self.timing.loop_wait);
        }
        let loss = match self.own_lock(&view) {
            _ if view.is_database() => refusal::DATABASE,
            // Do not retake it even if it is free: another candidate may have led meanwhile.
            None => "the leader lock was taken over or deleted",
            Some(leader) => match self.dcs.renew_leader(leader, self.term_deadline(term)).await {
                // A renewal recreates a lock that was deleted after the load.
                _ if self.is_superseded() => "another candidate has taken a newer fencing token",
                Ok(Renewal::Lost) => "the leader lock was lost",
                Ok(Renewal::Renewed(lease)) => {
                    self.succeeded();
                    term.extend(lease);
                    self.publish(self.term_deadline(term).at_most(self.timing.loop_wait)).await;
                    return Ok(self.until_renewal(term));
                }
                Err(error) => return Err(error),
            },
        };
        tracing::warn!("the leadership of {} has ended: {loss}", self.me);
        term.revoke();
        Ok(Duration::ZERO)
    }

    /// Whether a later leadership has begun. A lower stored token is only a stale read or a restored store.
    fn is_superseded(&self) -> bool {
        let own = self.active.as_ref().and_then(|active| active.announcement.as_ref());
        own.zip(self.dcs.announcement()).is_some_and(|(own, stored)| stored.token >= own.token && !own.is_same_leadership(&stored))
    }

    /// Restores an announcement that the store has lost, and writes a new value.
    async fn publish(&mut self, deadline: Deadline) {
        let Some(ActiveTerm { announcement: Some(own), update, .. }) = &mut self.active else { return };
        if self.dcs.announcement().is_none_or(|stored| stored.token < own.token)
            && let Err(error) = self.dcs.announce(own, deadline).await
        {
            tracing::warn!("cannot restore the fencing token of {}: {}", self.me, error.chain());
        }
        let Some(Update { value, reply }) = update.take() else { return };
        let updated = Announcement { value, ..own.clone() };
        let outcome = self.dcs.update_announcement(&updated, deadline).await;
        if matches!(outcome, Ok(true)) {
            own.clone_from(&updated);
            self.value = Some(updated.value.clone());
            self.notify_observers(Seen::Leader(self.me.clone()), Some(updated));
        }
        let _ = reply.send(outcome);
    }

    /// Waits for the next event, at most for `pause`. Returns `false` once no further request can arrive.
    async fn wait_for_event(&mut self, pause: Duration) -> bool {
        let change = self.dcs.wait(Interest::LOCK, pause);
        let Some(ActiveTerm { term, updates, update, .. }) = &mut self.active else {
            return tokio::select! {
                biased;
                is_open = self.inbox.changed() => is_open,
                _ = change => true,
            };
        };
        let ends = async { if term.is_over() { term.vacant().await } else { term.over().await } };
        tokio::select! {
            biased;
            () = ends => {}
            never = self.inbox.defer() => match never {},
            Some(next) = updates.recv(), if update.is_none() => *update = Some(next),
            _ = change => {}
        }
        true
    }

    async fn load(&mut self, deadline: Deadline) -> Result<ClusterView, Error> {
        let view = self.dcs.load(deadline).await?;
        self.succeeded();
        self.seen_at = Some(self.clock.now());
        let announcement = self.dcs.announcement();
        self.last_token = self.last_token.max(announcement.as_ref().map_or(0, |announcement| announcement.token));
        let current = announcement.filter(|announcement| view.leader_name() == Some(&announcement.leader));
        self.notify_observers(view.leader_name().cloned().map_or(Seen::Nobody, Seen::Leader), current);
        Ok(view)
    }

    /// Releases the lock, if it is ours.
    async fn release(&mut self) -> Result<(), Error> {
        match self.dcs.release_leader(None, self.request_deadline()).await {
            Ok(released) => {
                self.may_hold_lock = false;
                if released {
                    self.reacquire_after = self.clock.now() + REACQUIRE_DELAY.min(self.timing.loop_wait);
                }
                self.succeeded();
                Ok(())
            }
            Err(error) => {
                self.failed(&error);
                Err(error)
            }
        }
    }

    /// Ends a single attempt, or a campaign that cannot succeed, with `error`. Returns the pause before the next cycle.
    fn campaign_failed(&mut self, error: Error) -> Duration {
        let pause = self.failed(&error);
        if self.inbox.current().is_some_and(|campaign| campaign.once || error.is_permanent()) {
            self.inbox.respond(Err(error));
        }
        pause
    }

    /// Logs a failure, at most once per ttl while it lasts. Returns the pause before the next cycle.
    fn failed(&mut self, error: &Error) -> Duration {
        let now = self.clock.now();
        if self.warned_at.is_none_or(|at| now >= at + self.timing.ttl) {
            tracing::warn!(error = error.chain(), "the election of {} cannot use its store", self.me);
            self.warned_at = Some(now);
        }
        if self.seen_at.is_some_and(|at| now >= at + self.timing.ttl) {
            self.notify_observers(Seen::Unknown, None);
        }
        self.short_pause()
    }

    fn succeeded(&mut self) {
        self.warned_at = None;
    }

    fn notify_observers(&self, seen: Seen, announcement: Option<Announcement>) {
        self.seen.send_if_modified(|shown| std::mem::replace(shown, seen) != *shown);
        self.announced.send_if_modified(|shown| std::mem::replace(shown, announcement) != *shown);
    }

    /// The loaded lock, if it holds our name.
    fn own_lock<'a>(&self, view: &'a ClusterView) -> Option<&'a Leader> {
        view.leader.as_ref().filter(|leader| leader.name == self.me)
    }

    fn request_deadline(&self) -> Deadline {
        Deadline::after(self.timing.retry_timeout)
    }

    /// The deadline for a request that is useful only while the term lasts.
    fn term_deadline(&self, term: &Term) -> Deadline {
        if term.is_over() { self.request_deadline() } else { self.request_deadline().at_most(term.remaining()) }
    }

    /// The time until the next renewal is due.
    fn until_renewal(&self, term: &Term) -> Duration {
        // A store may grant less than the ttl.
        let due = (term.proved_at() + self.timing.loop_wait).saturating_since(self.clock.now());
        (if due < term.remaining() { due } else { term.remaining() / 2 }).max(MIN_PAUSE)
    }

    fn short_pause(&self) -> Duration {
        PAUSE_AFTER_FAILURE.min(self.timing.loop_wait)
    }
}
