//! The background task of an election. Only this task accesses the store.
//!
//! Each cycle reads the store and then acquires, renews or releases the lock. Between cycles the task waits for a change in the store, the
//! end of its term, or a request.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};

use super::Seen;
use super::term::{Leadership, Term};
use crate::model::{Announcement, ClusterView, Leader, MemberName};
use crate::{Acquisition, Clock, Dcs, Deadline, Error, ErrorKind, Fate, Interest, Moment, Renewal, Timing};

/// How long a candidate that has just let the lock go leaves it to others, unless one of them takes it.
const COURTESY: Duration = Duration::from_secs(1);
/// The longest pause after something failed.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(1);
/// The shortest pause between two requests of one kind, so that no answer of a store makes the task spin.
const MIN_PAUSE: Duration = Duration::from_millis(20);

/// What an election is started with.
pub(super) struct Settings {
    pub(super) me: MemberName,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) timing: Timing,
    /// What to announce with each leadership; `None` to announce nothing.
    pub(super) value: Option<String>,
}

/// A request to lead.
pub(super) struct Campaign {
    pub(super) margin: Duration,
    pub(super) reply: oneshot::Sender<Result<Leadership, Error>>,
}

/// A term, and who wants to hear how it ended.
struct ActiveTerm {
    term: Arc<Term>,
    released: oneshot::Sender<Result<(), Error>>,
}

/// What the task is up to.
enum Standing {
    /// No campaign is running.
    Aside,
    Candidate(Campaign),
    /// Until the lock has been released.
    Leader(ActiveTerm),
}

pub(super) struct Runner {
    dcs: Arc<dyn Dcs>,
    me: MemberName,
    clock: Arc<dyn Clock>,
    timing: Timing,
    campaigns: mpsc::Receiver<Campaign>,
    seen: watch::Sender<Seen>,
    value: Option<String>,
    announced: watch::Sender<Option<Announcement>>,
    /// The highest token seen. It survives a store that is restored or wiped.
    last_token: u64,
    /// When the store was read last.
    seen_at: Moment,
    /// The lock may be ours: an acquisition was confirmed or got no answer, and no release of it was confirmed since.
    unsettled: bool,
    /// Until then the released lock is left to the others. The former holder would otherwise always win the race.
    courtesy: Moment,
    /// The last operation failed.
    failing: bool,
}

impl Runner {
    pub(super) fn new(dcs: Arc<dyn Dcs>, settings: Settings, campaigns: mpsc::Receiver<Campaign>) -> Self {
        let Settings { me, clock, timing, value } = settings;
        let (seen, announced, seen_at) = (watch::Sender::new(Seen::Unknown), watch::Sender::new(None), clock.now());
        Self {
            dcs,
            me,
            clock,
            timing,
            campaigns,
            seen,
            value,
            announced,
            last_token: 0,
            seen_at,
            unsettled: false,
            courtesy: seen_at,
            failing: false,
        }
    }

    pub(super) fn subscribe(&self) -> (watch::Receiver<Seen>, watch::Receiver<Option<Announcement>>) {
        (self.seen.subscribe(), self.announced.subscribe())
    }

    /// Runs until no further request can arrive.
    pub(super) async fn run(mut self) {
        let mut standing = Standing::Aside;
        loop {
            let (next, pause) = self.cycle(standing).await;
            match self.rest(next, pause).await {
                Some(next) => standing = next,
                None => break,
            }
        }
        if self.unsettled {
            // The last attempt to let others in; the lock expires all the same.
            let _ = self.release().await;
        }
    }

    /// Reads the store and does what is to be done. Returns how long nothing else is.
    async fn cycle(&mut self, standing: Standing) -> (Standing, Duration) {
        if let Standing::Leader(reign) = standing {
            return self.reign(reign).await;
        }
        let view = match self.load(self.soon()).await {
            Ok(view) => view,
            Err(error) => return self.give_up_or_go_on(standing, error),
        };
        let free_or_mine = view.leader_name().is_none_or(|leader| *leader == self.me);
        let courtesy = self.courtesy.saturating_since(self.clock.now());
        match standing {
            Standing::Candidate(campaign) if view.is_unlocked() && !courtesy.is_zero() => (Standing::Candidate(campaign), courtesy),
            // A name of ours alone does not tell that the lock is: that may be an earlier process, whose lock expires.
            Standing::Candidate(campaign) if free_or_mine => self.attempt(campaign).await,
            Standing::Aside if self.unsettled && self.leads(&view).is_some() => match self.release().await {
                Ok(()) => (Standing::Aside, Duration::ZERO),
                Err(_) => (Standing::Aside, self.short_pause()),
            },
            standing => (standing, self.timing.loop_wait),
        }
    }

    /// Tries to take the lock.
    async fn attempt(&mut self, campaign: Campaign) -> (Standing, Duration) {
        let lease = match self.dcs.attempt_to_acquire_leader(self.soon()).await {
            Ok(Acquisition::Won(lease)) => lease,
            Ok(Acquisition::Lost(_)) => {
                self.succeeded();
                return (Standing::Candidate(campaign), self.timing.loop_wait);
            }
            Err(error) => {
                // Without a response we may hold the lock, but must not act on it. The next cycle finds out.
                self.unsettled |= error.fate == Fate::Unknown;
                return self.give_up_or_go_on(Standing::Candidate(campaign), error);
            }
        };
        self.succeeded();
        self.unsettled = true;
        let Some(term) = Term::begin(Arc::clone(&self.clock), lease, campaign.margin) else {
            // The answer took as long as the lease. Asking again brings a newer one.
            return (Standing::Candidate(campaign), self.short_pause());
        };
        let announcement = match self.announce(&term).await {
            Ok(announcement) => announcement,
            Err(error) => {
                // Another candidate may be able to. If this fails too, the next cycle finds the lock.
                let _ = self.release().await;
                return self.give_up_or_go_on(Standing::Candidate(campaign), error);
            }
        };
        let (released, outcome) = oneshot::channel();
        let leadership = Leadership::new(Arc::clone(&term), announcement.as_ref().map(|announcement| announcement.token), outcome);
        // A leadership that is not delivered is resigned.
        let _ = campaign.reply.send(Ok(leadership));
        self.show(Seen::Leader(self.me.clone()), announcement);
        let pause = self.until_renewal(&term);
        (Standing::Leader(ActiveTerm { term, released }), pause)
    }

    /// Takes the next fencing token for `term`, if this election announces its leaders.
    ///
    /// The token follows the last one seen while the lock was not another's, and the store refuses it if a later leader has taken it.
    /// So a candidate that stalls here can never outbid its successor.
    async fn announce(&mut self, term: &Term) -> Result<Option<Announcement>, Error> {
        let Some(value) = self.value.clone() else { return Ok(None) };
        loop {
            let announcement = Announcement::new(self.last_token.saturating_add(1), self.me.clone(), &value);
            if self.dcs.announce(&announcement, self.in_time(term)).await? {
                self.last_token = announcement.token;
                return Ok(Some(announcement));
            }
            tokio::time::sleep(MIN_PAUSE).await;
            let view = self.load(self.in_time(term)).await?;
            if self.leads(&view).is_none() || term.is_over() {
                let error = Error::new(self.dcs.store_name(), "announce the leadership", ErrorKind::Unavailable, Fate::NotApplied);
                return Err(error.because("the lock was lost first"));
            }
        }
    }

    /// Renews the lock during the term, and releases it once no work relies on it.
    async fn reign(&mut self, reign: ActiveTerm) -> (Standing, Duration) {
        if reign.term.is_vacant() {
            let outcome = self.release().await;
            let pause = if outcome.is_ok() { Duration::ZERO } else { self.short_pause() };
            // A caller that dropped the leadership is not listening. A failed release is retried while no campaign runs.
            let _ = reign.released.send(outcome);
            return (Standing::Aside, pause);
        }
        let view = match self.load(self.in_time(&reign.term)).await {
            Ok(view) => view,
            Err(error) => return self.give_up_or_go_on(Standing::Leader(reign), error),
        };
        if reign.term.is_over() {
            return (Standing::Leader(reign), self.timing.loop_wait);
        }
        let Some(leader) = self.leads(&view) else {
            // The lock was deleted or taken over. Do not retake it even if it is free: another candidate may have led meanwhile.
            tracing::warn!(leader = ?view.leader_name(), "the leader lock of {} was taken over or deleted", self.me);
            reign.term.take_away();
            return (Standing::Leader(reign), Duration::ZERO);
        };
        match self.dcs.renew_leader(leader, self.in_time(&reign.term)).await {
            Ok(Renewal::Renewed(lease)) => {
                self.succeeded();
                reign.term.extend(lease);
                let pause = self.until_renewal(&reign.term);
                (Standing::Leader(reign), pause)
            }
            Ok(Renewal::Lost) => {
                tracing::warn!("the leader lock of {} was lost", self.me);
                reign.term.take_away();
                (Standing::Leader(reign), Duration::ZERO)
            }
            Err(error) => self.give_up_or_go_on(Standing::Leader(reign), error),
        }
    }

    /// Waits for work. `None` once no further request can arrive.
    async fn rest(&mut self, standing: Standing, pause: Duration) -> Option<Standing> {
        let change = self.dcs.wait(Interest::LOCK, pause);
        match standing {
            Standing::Aside => tokio::select! {
                biased;
                campaign = self.campaigns.recv() => campaign.map(Standing::Candidate),
                _ = change => Some(Standing::Aside),
            },
            Standing::Candidate(mut campaign) => tokio::select! {
                biased;
                () = campaign.reply.closed() => Some(Standing::Aside),
                _ = change => Some(Standing::Candidate(campaign)),
            },
            Standing::Leader(reign) => {
                let ends = async { if reign.term.is_over() { reign.term.vacant().await } else { reign.term.over().await } };
                tokio::select! {
                    biased;
                    () = ends => {}
                    _ = change => {}
                }
                Some(Standing::Leader(reign))
            }
        }
    }

    async fn load(&mut self, deadline: Deadline) -> Result<ClusterView, Error> {
        let view = self.dcs.load(deadline).await?;
        self.succeeded();
        self.seen_at = self.clock.now();
        let announcement = self.dcs.announcement();
        self.last_token = self.last_token.max(announcement.as_ref().map_or(0, |announcement| announcement.token));
        let current = announcement.filter(|announcement| view.leader_name() == Some(&announcement.leader));
        self.show(view.leader_name().cloned().map_or(Seen::Nobody, Seen::Leader), current);
        Ok(view)
    }

    /// Lets the lock go, if it is ours.
    async fn release(&mut self) -> Result<(), Error> {
        match self.dcs.release_leader(None, self.soon()).await {
            Ok(released) => {
                self.unsettled = false;
                if released {
                    self.courtesy = self.clock.now() + COURTESY.min(self.timing.loop_wait);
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

    /// After an error: a campaign that cannot succeed ends with it, everything else is tried again soon.
    fn give_up_or_go_on(&mut self, standing: Standing, error: Error) -> (Standing, Duration) {
        self.failed(&error);
        match (standing, error.kind) {
            (Standing::Candidate(campaign), ErrorKind::Denied | ErrorKind::Malformed | ErrorKind::Misconfigured) => {
                // The error is logged even if the receiver is gone.
                let _ = campaign.reply.send(Err(error));
                (Standing::Aside, self.short_pause())
            }
            (standing, _) => (standing, self.short_pause()),
        }
    }

    /// Tells about a failure once, until something succeeds.
    fn failed(&mut self, error: &Error) {
        if std::mem::replace(&mut self.failing, true) {
            tracing::debug!(error = error.chain(), "the election of {} is still failing", self.me);
        } else {
            tracing::info!(error = error.chain(), "the election of {} failed; retrying", self.me);
        }
        if self.clock.now() >= self.seen_at + self.timing.ttl {
            self.show(Seen::Unknown, None);
        }
    }

    fn succeeded(&mut self) {
        self.failing = false;
    }

    fn show(&self, seen: Seen, announcement: Option<Announcement>) {
        self.seen.send_if_modified(|shown| std::mem::replace(shown, seen) != *shown);
        self.announced.send_if_modified(|shown| std::mem::replace(shown, announcement) != *shown);
    }

    /// The lock as it was loaded, if our name is on it.
    fn leads<'a>(&self, view: &'a ClusterView) -> Option<&'a Leader> {
        view.leader.as_ref().filter(|leader| leader.name == self.me)
    }

    fn soon(&self) -> Deadline {
        Deadline::after(self.timing.retry_timeout)
    }

    /// The deadline of what is only worth something while the term lasts.
    fn in_time(&self, term: &Term) -> Deadline {
        if term.is_over() { self.soon() } else { self.soon().at_most(term.remaining()) }
    }

    /// How long until the lock is to be renewed.
    fn until_renewal(&self, term: &Term) -> Duration {
        // A store may grant less than the ttl.
        let due = (term.proved_at() + self.timing.loop_wait).saturating_since(self.clock.now());
        (if due < term.remaining() { due } else { term.remaining() / 2 }).max(MIN_PAUSE)
    }

    fn short_pause(&self) -> Duration {
        PAUSE_AFTER_FAILURE.min(self.timing.loop_wait)
    }
}
