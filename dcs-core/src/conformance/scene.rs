//! Helpers that trials use to drive members and check the results.

use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::{Harness, Link, Need, Optimization, Outside, Profile, Stage, Who};
use crate::keys::ClusterPath;
use crate::model::{ClusterView, Leader, MemberName, MemberRecord};
use crate::{Acquisition, BoxError, Clock, Dcs, Deadline, Entry, Error, Interest, LeaderLease, Renewal, Timing, Touched, Wake};

/// One trial's cluster.
pub(super) struct Scene {
    pub(super) stage: Arc<dyn Stage>,
    pub(super) timing: Timing,
    pub(super) profile: Profile,
    pub(super) renews_in_one_request: bool,
    pub(super) filters_own_writes: bool,
    scope: String,
}

impl Scene {
    pub(super) async fn set(harness: &dyn Harness, trial: &str, needs: &[Need]) -> Result<Self, BoxError> {
        let number = trial.split('_').next().unwrap_or(trial);
        Ok(Self {
            stage: harness.stage(needs).await?,
            timing: harness.timing(),
            profile: harness.profile(),
            renews_in_one_request: harness.has_optimization(Optimization::SingleRequestRenewal),
            filters_own_writes: harness.has_optimization(Optimization::FilteredOwnWrites),
            // Another run may have left its keys behind.
            scope: format!("{number}-{:012x}", fastrand::u64(0..1 << 48)),
        })
    }

    /// Connects a new member, or a new process of an existing member.
    pub(super) async fn member(&self, name: &str) -> Actor {
        self.member_of("", name).await
    }

    /// Connects a member of the cluster whose name is this trial's scope plus `suffix`.
    pub(super) async fn member_of(&self, suffix: &str, name: &str) -> Actor {
        let who = self.who(suffix, name);
        let dcs = self.stage.connect(&who).await.expect("a client can be made");
        Actor { dcs, name: name.into(), timing: self.timing, clock: self.stage.clock() }
    }

    /// Connects a new member through a dedicated [`Link`].
    pub(super) async fn member_behind_link(&self, name: &str) -> (Actor, Arc<dyn Link>) {
        let who = self.who("", name);
        let (dcs, link) = self.stage.connect_through_link(&who).await.expect("a client with a link can be made");
        (Actor { dcs, name: name.into(), timing: self.timing, clock: self.stage.clock() }, link)
    }

    /// A new member whose watches the stage can silence.
    pub(super) async fn member_for_silence(&self, name: &str) -> Actor {
        let connected = self.stage.connect_for_silence(&self.who("", name)).await;
        let dcs = connected.expect("`connect_for_silence` failed; implement it, or declare `Harness::lacks_silent_watch`");
        Actor { dcs, name: name.into(), timing: self.timing, clock: self.stage.clock() }
    }

    pub(super) async fn outside(&self) -> OutsideClient {
        OutsideClient(self.stage.outside(&self.scope).await.expect("a hand outside can be had"))
    }

    /// The path of the cluster whose name is this trial's scope plus `suffix`.
    pub(super) fn path(&self, suffix: &str) -> ClusterPath {
        ClusterPath::new(None, &format!("{}{suffix}", self.scope))
    }

    /// The time after which an abandoned key must be gone.
    pub(super) fn max_key_lifetime(&self) -> Duration {
        self.timing.ttl + self.profile.expiry_granularity
    }

    fn who(&self, suffix: &str, name: &str) -> Who {
        Who { scope: format!("{}{suffix}", self.scope), name: name.to_owned(), timing: self.timing }
    }
}

/// A member of the cluster. Its methods panic on errors, which fails the trial, so calls that may fail use `dcs` directly.
#[derive(Clone)]
pub(super) struct Actor {
    pub(super) dcs: Arc<dyn Dcs>,
    pub(super) name: MemberName,
    pub(super) timing: Timing,
    pub(super) clock: Arc<dyn Clock>,
}

impl Actor {
    /// The deadline of one operation.
    pub(super) fn soon(&self) -> Deadline {
        Deadline::after(self.timing.retry_timeout)
    }

    pub(super) async fn view(&self) -> ClusterView {
        self.must("load", self.dcs.load(self.soon()).await)
    }

    pub(super) async fn leader(&self) -> Option<Leader> {
        self.view().await.leader
    }

    pub(super) async fn attempt(&self) -> Acquisition {
        self.must("acquire", self.dcs.attempt_to_acquire_leader(self.soon()).await)
    }

    pub(super) async fn acquires(&self) -> bool {
        matches!(self.attempt().await, Acquisition::Won(_))
    }

    /// Acquires the lock, which must be free.
    pub(super) async fn wins(&self) -> LeaderLease {
        let sent = self.clock.now();
        match self.attempt().await {
            Acquisition::Won(lease) => {
                self.check_lease(lease);
                assert!(lease.sent_at() <= self.clock.now() && lease.valid_until() >= sent, "{lease:?}");
                lease
            }
            Acquisition::Lost(holder) => panic!("{} lost the lock to {holder:?}", self.name),
        }
    }

    /// Renews the lock as the engine does, where `seen` is the leader from the last load.
    pub(super) async fn renews(&self, seen: &Leader) -> Option<LeaderLease> {
        match self.must("renew", self.dcs.renew_leader(seen, self.soon()).await) {
            Renewal::Renewed(lease) => {
                self.check_lease(lease);
                Some(lease)
            }
            Renewal::Lost => None,
        }
    }

    /// Runs one leader cycle: load, renew, publish. Returns the lease, or `None` if the lock is lost.
    pub(super) async fn run_leader_cycle(&self) -> Option<LeaderLease> {
        let leader = self.leader().await.filter(|leader| leader.name == self.name)?;
        let lease = self.renews(&leader).await?;
        self.touch(&self.record()).await;
        Some(lease)
    }

    pub(super) async fn releases(&self) -> bool {
        self.must("release", self.dcs.release_leader(None, self.soon()).await)
    }

    pub(super) async fn touch(&self, record: &MemberRecord) -> Touched {
        self.must("touch", self.dcs.touch_member(record, self.soon()).await)
    }

    /// The record that a running member publishes.
    pub(super) fn record(&self) -> MemberRecord {
        MemberRecord {
            conn_url: Some(format!("postgres://{}:5432/postgres", self.name)),
            api_url: Some(format!("http://{}:8008/patroni", self.name)),
            state: Some("running".to_owned()),
            role: Some("replica".to_owned()),
            version: Some("4.1.4".to_owned()),
            ..MemberRecord::default()
        }
    }

    pub(super) async fn waits(&self, interest: Interest, timeout: Duration) -> (Wake, Duration) {
        let begun = Instant::now();
        let wake = self.dcs.wait(interest, timeout).await;
        (wake, begun.elapsed())
    }

    pub(super) fn must<T>(&self, what: &str, outcome: Result<T, Error>) -> T {
        outcome.unwrap_or_else(|error| panic!("{} could not {what}: {}", self.name, error.chain()))
    }

    /// Asserts that the lease ends no later than one ttl from now, regardless of what the store granted.
    fn check_lease(&self, lease: LeaderLease) {
        let longest = self.clock.now() + self.timing.ttl;
        assert!(lease.valid_until() <= longest, "{lease:?} outlives the ttl, which ends at {longest:?}");
    }
}

impl fmt::Debug for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.name.fmt(f)
    }
}

/// A wrapper for [`Outside`] that panics on errors.
pub(super) struct OutsideClient(Arc<dyn Outside>);

impl OutsideClient {
    pub(super) async fn put(&self, key: &str, value: impl AsRef<[u8]>) {
        self.0.put(key, value.as_ref()).await.expect("a key can be written from outside");
    }

    pub(super) async fn get(&self, key: &str) -> Option<Entry> {
        self.0.get(key).await.expect("a key can be read from outside")
    }

    pub(super) async fn delete(&self, key: &str) {
        self.0.delete(key).await.expect("a key can be deleted from outside");
    }

    pub(super) async fn revoke(&self, entry: &Entry) {
        self.0.revoke(entry).await.expect("a handle can be ended from outside");
    }
}

/// Asserts that one of up to three measurements is within `limit`: a busy machine is occasionally late, but a slow store always is.
pub(super) async fn takes_at_most(what: &str, limit: Duration, mut measure: impl AsyncFnMut() -> Duration) {
    let mut took = Vec::new();
    for _ in 0..3 {
        let span = measure().await;
        if span <= limit {
            return;
        }
        took.push(span);
    }
    panic!("{what} took {took:?}, and may take {limit:?}");
}

/// Polls `condition` until it succeeds. Panics with its last error after `time_limit`.
pub(super) async fn eventually<T, F>(what: &str, time_limit: Duration, mut condition: impl FnMut() -> F) -> T
where
    F: Future<Output = Result<T, String>>,
{
    let begun = Instant::now();
    loop {
        match condition().await {
            Ok(value) => return value,
            Err(seen) => {
                assert!(begun.elapsed() < time_limit, "{what} did not happen in {time_limit:?}; last seen: {seen}")
            }
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
