//! The leader lock, stored in the annotations of one object. In Endpoints mode, the same write sets the leader Service's address.
//!
//! Every write carries the resource version that the writer saw, and the server rejects it if the object is newer. So only one candidate
//! acquires a free lock, and a leader notices a takeover. A conflict can also come from an earlier attempt of the same call whose response
//! was lost; this module distinguishes the two.
//!
//! After a rejected renewal, the client reads the object. The lock is lost if the object names another member or still has the rejected
//! version. The renewal succeeded if the object matches our write. Otherwise it is tried once more on the current version. Server errors,
//! denials and timeouts never count as a lost lock.

use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use dcs_core::model::{Announcement, Leader, Lsn, MemberName};
use dcs_core::{Acquisition, Deadline, Error, ErrorKind, Fate, LeaderLease, Moment, Renewal};
use jiff::Timestamp;
use serde_json::Value;

use crate::cache::{Kind, Lock};
use crate::client::ApiRequest;
use crate::error::{Class, Failure, STORE};
use crate::object::{Annotations, Object, annotation};
use crate::store::{Kubernetes, try_again, undecided};
use crate::subsets::{self, Wanted};

const ACQUIRE: &str = "acquire the leader lock";
const RENEW: &str = "renew the leader lock";
const RELEASE: &str = "release the leader lock";
const ANNOUNCE: &str = "announce the leadership";
const EVICT: &str = "delete a stale leader lock";

/// The minimum remaining time needed to read the object back after a rejected write.
const MIN_TIME_TO_READ: Duration = Duration::from_secs(1);
/// The minimum remaining time needed to retry the write after that read.
const MIN_TIME_TO_WRITE: Duration = Duration::from_millis(500);

impl Kubernetes {
    pub(crate) async fn acquire(&self, deadline: Deadline) -> Result<Acquisition, Error> {
        let acquisition = self.write_claim(deadline).await?;
        if matches!(acquisition, Acquisition::Won(_)) {
            // A rollback may have changed other objects without changing the lock's version, so list them again.
            let mut tries = self.tries(ACQUIRE, deadline);
            while let Err(failure) = self.verify(Kind::Objects, deadline).await {
                let pause = failure.pause;
                tries.again(Failure { fate: Fate::Unknown, ..failure }.into_error(ACQUIRE), pause).await?;
            }
        }
        Ok(acquisition)
    }

    async fn write_claim(&self, deadline: Deadline) -> Result<Acquisition, Error> {
        let Some(lock) = self.free_lock(deadline).await? else { return Ok(self.resolve_held_lock()) };
        // Read the ttl once, so that the annotations and the lease agree even if a reload changes it.
        let ttl = self.shared.timing().ttl;
        let annotations = self.claim(lock.object.as_deref(), ttl);
        let version = lock.object.as_ref().map(|object| object.metadata.resource_version.clone());
        let request = self.lock_write(lock.object.as_deref(), &annotations);
        let first_sent_at = self.shared.clock.now();
        *self.claimed() = Some((annotations.clone(), lease(first_sent_at, ttl)));
        let mut tries = self.tries(ACQUIRE, deadline);
        loop {
            let sent_at = self.shared.clock.now();
            let failure = match self.write(&self.shared.names.leader, &annotations, &request, deadline).await {
                Ok(_) => {
                    let lease = lease(sent_at, ttl);
                    *self.claimed() = Some((annotations, lease));
                    return Ok(Acquisition::Won(lease));
                }
                Err(failure) => failure,
            };
            match failure.class {
                Class::Conflict => {
                    if version.is_some() {
                        // The cache was stale, or another member was faster.
                        self.restart_watches();
                    }
                    let may_be_ours = tries.may_have_been_applied();
                    if deadline.remaining() < MIN_TIME_TO_READ {
                        return if may_be_ours { Err(tries.undecided()) } else { Ok(Acquisition::Lost(None)) };
                    }
                    return match self.read_lock_object(deadline, ACQUIRE).await {
                        // A new version with our name and our exact timestamp can only be our own write.
                        Ok(Some(object)) if Some(&object.metadata.resource_version) != version.as_ref() && object.has(&annotations) => {
                            self.record_own_write(&object, &annotations);
                            Ok(Acquisition::Won(lease(first_sent_at, ttl)))
                        }
                        Ok(_) => Ok(Acquisition::Lost(self.holder())),
                        Err(_) if may_be_ours => Err(tries.undecided()),
                        Err(_) => Ok(Acquisition::Lost(None)),
                    };
                }
                // The object was deleted after it was read. The next cycle recreates it.
                Class::Absent if !tries.may_have_been_applied() => return Ok(Acquisition::Lost(None)),
                _ => try_again(&mut tries, failure, ACQUIRE).await?,
            }
        }
    }

    /// Decides the outcome when the lock is already held, usually by another member or an earlier process with our name. The lock is ours
    /// only if it exactly matches an earlier write of this process whose response was lost, and that write's lease is still valid.
    fn resolve_held_lock(&self) -> Acquisition {
        let Lock { object, holder, .. } = self.shared.cache.lock();
        let claimed = self.claimed().clone();
        match (object, claimed) {
            (Some(object), Some((annotations, lease))) if object.has(&annotations) && lease.is_valid(self.shared.clock.now()) => {
                self.record_own_write(&object, &annotations);
                Acquisition::Won(lease)
            }
            _ => Acquisition::Lost(holder.map(MemberName::from)),
        }
    }

    /// The annotations of the last acquisition attempt, and the lease that applies if that write succeeded.
    fn claimed(&self) -> MutexGuard<'_, Option<(Annotations, LeaderLease)>> {
        self.claimed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the lock if it is free. Rereads the leader object before reporting the lock as held.
    async fn free_lock(&self, deadline: Deadline) -> Result<Option<Lock>, Error> {
        let mut tries = self.tries(ACQUIRE, deadline);
        loop {
            match self.ensure_listed(deadline).await {
                Ok(()) => break,
                Err(failure) => try_again(&mut tries, failure, ACQUIRE).await?,
            }
        }
        let lock = self.shared.cache.lock();
        if lock.holder.is_none() {
            return Ok(Some(lock));
        }
        // The holder may have released the lock since the cache was updated.
        match self.read_lock_object(deadline, ACQUIRE).await {
            Ok(_) => {}
            // No write has been sent yet, so the lock was certainly not acquired.
            Err(error) => return Err(Error { fate: Fate::NotApplied, ..error }),
        }
        let lock = self.shared.cache.lock();
        Ok(lock.holder.is_none().then_some(lock))
    }

    /// Builds the annotations that acquire the lock.
    fn claim(&self, current: Option<&Object>, ttl: Duration) -> Annotations {
        let now = time_text(self.shared.clock.wall());
        let text = |name: &str| current.and_then(|object| object.annotation(name)).map(str::to_owned);
        let observed = [annotation::LEADER, annotation::TTL, annotation::RENEW_TIME, annotation::ACQUIRE_TIME, annotation::TRANSITIONS];
        let was_held_before = observed.iter().any(|name| text(name).is_some());
        let was_ours = text(annotation::LEADER).as_deref() == Some(self.shared.name.as_str());
        let before: i64 = text(annotation::TRANSITIONS).and_then(|text| text.trim().parse().ok()).unwrap_or(0);
        let transitions = if was_held_before && !was_ours { before.saturating_add(1) } else { before };
        let acquired = text(annotation::ACQUIRE_TIME).filter(|_| was_ours).unwrap_or_else(|| now.clone());
        self.lock_annotations(ttl, now, acquired, transitions.to_string())
    }

    fn lock_annotations(&self, ttl: Duration, now: String, acquired: String, transitions: String) -> Annotations {
        vec![
            (annotation::LEADER, Some(self.shared.name.to_string())),
            (annotation::TTL, Some(whole_seconds(ttl).as_secs().to_string())),
            (annotation::RENEW_TIME, Some(now)),
            (annotation::ACQUIRE_TIME, Some(acquired)),
            (annotation::TRANSITIONS, Some(transitions)),
        ]
    }

    /// Builds a conditional write of the lock: a patch on the observed version, or a create if the object did not exist.
    fn lock_write(&self, current: Option<&Object>, annotations: &Annotations) -> ApiRequest {
        let name = &self.shared.names.leader;
        let subsets = self.subsets_for_us(current).map(|subsets| ("subsets", subsets));
        match current {
            Some(object) => self.patch(name, current, annotations, Some(&object.metadata.resource_version), subsets),
            None => self.create(name, annotations, subsets),
        }
    }

    fn subsets_for_us(&self, current: Option<&Object>) -> Option<Value> {
        if !self.shared.paths.use_endpoints {
            return None;
        }
        let pod = self.shared.cache.get(Kind::Pods, self.shared.name.as_str());
        let config = self.shared.config.lock().unwrap_or_else(PoisonError::into_inner);
        let wanted = Wanted {
            ip: config.pod_ip.as_deref(),
            ports: &config.ports,
            pod: pod.as_deref(),
            namespace: &self.shared.paths.namespace,
            name: self.shared.name.as_str(),
        };
        subsets::pointing_to_us(current, &wanted).and_then(|subsets| serde_json::to_value(subsets).ok())
    }

    fn holder(&self) -> Option<MemberName> {
        self.shared.cache.lock().holder.map(MemberName::from)
    }

    pub(crate) async fn renew(&self, deadline: Deadline) -> Result<Renewal, Error> {
        let mut tries = self.tries(RENEW, deadline);
        loop {
            match self.ensure_listed(deadline).await {
                Ok(()) => break,
                Err(failure) => try_again(&mut tries, failure, RENEW).await?,
            }
        }
        let mut current = self.shared.cache.get(Kind::Objects, &self.shared.names.leader);
        if current.as_deref().is_some_and(|object| !self.is_ours(object)) {
            return Ok(Renewal::Lost);
        }
        // As in `write_claim`, the annotations and the lease must use the same ttl.
        let ttl = self.shared.timing().ttl;
        let annotations = self.renewal(current.as_deref(), ttl);
        // If a later attempt finds the renewal already applied, the lease starts at the first attempt.
        let first_sent_at = self.shared.clock.now();
        loop {
            let request = self.lock_write(current.as_deref(), &annotations);
            let sent_at = self.shared.clock.now();
            let failure = match self.write(&self.shared.names.leader, &annotations, &request, deadline).await {
                Ok(_) => return Ok(Renewal::Renewed(lease(sent_at, ttl))),
                Err(failure) => failure,
            };
            match failure.class {
                Class::Conflict | Class::Absent => {}
                // Permissions can be revoked briefly while RBAC roles are replaced. Retry; the lease limits how long the leader continues.
                Class::Denied | Class::Unauthenticated => {
                    let pause = failure.pause;
                    tries.again(failure.into_error(RENEW), pause).await?;
                    continue;
                }
                _ => {
                    try_again(&mut tries, failure, RENEW).await?;
                    continue;
                }
            }
            tracing::info!(object = self.shared.names.leader, "another client modified the leader object concurrently");
            if deadline.remaining() < MIN_TIME_TO_READ {
                return Err(undecided(
                    RENEW,
                    "another client modified the leader object, and the deadline expired before it could be read again",
                ));
            }
            let reread = self.read_lock_object(deadline, RENEW).await?;
            if let Some(object) = reread.as_deref() {
                if !self.is_ours(object) {
                    return Ok(Renewal::Lost);
                }
                let refused = current.as_ref().map(|current| &current.metadata.resource_version);
                if refused == Some(&object.metadata.resource_version) {
                    if failure.class == Class::Conflict {
                        // The server had another version when it rejected the write, so the version read now cannot prove ownership.
                        return Ok(Renewal::Lost);
                    }
                    // The write reported the object as missing, but the read found it unchanged. One response is wrong, so retry.
                    tries.again(failure.into_error(RENEW), None).await?;
                    continue;
                }
                if object.has(&annotations) {
                    self.record_own_write(object, &annotations);
                    return Ok(Renewal::Renewed(lease(first_sent_at, ttl)));
                }
            } else if current.is_none() {
                // The create failed because the object existed, but the object has since been deleted.
                try_again(&mut tries, failure, RENEW).await?;
            }
            if deadline.remaining() < MIN_TIME_TO_WRITE {
                return Err(undecided(
                    RENEW,
                    "another client modified the leader object, and the deadline expired before the lock could be renewed",
                ));
            }
            current = reread;
        }
    }

    /// Builds the annotations that renew the lock. Keeps `acquireTime` and `transitions`.
    fn renewal(&self, current: Option<&Object>, ttl: Duration) -> Annotations {
        let now = time_text(self.shared.clock.wall());
        let kept = |name: &str| current.and_then(|object| object.annotation(name)).filter(|text| !text.is_empty()).map(str::to_owned);
        let acquired = kept(annotation::ACQUIRE_TIME).unwrap_or_else(|| now.clone());
        let transitions = kept(annotation::TRANSITIONS).unwrap_or_else(|| "0".to_owned());
        self.lock_annotations(ttl, now, acquired, transitions)
    }

    fn is_ours(&self, object: &Object) -> bool {
        object.annotation(annotation::LEADER) == Some(self.shared.name.as_str())
    }

    pub(crate) async fn release(&self, last_lsn: Option<Lsn>, deadline: Deadline) -> Result<bool, Error> {
        let mut tries = self.tries(RELEASE, deadline);
        loop {
            // A node that does not hold the lock must not touch anything.
            let current = match self.read_lock_object(deadline, RELEASE).await {
                // Without read permission, use the cache. The write's resource version verifies it.
                Err(error) if error.kind == ErrorKind::Denied => self.shared.cache.get(Kind::Objects, &self.shared.names.leader),
                current => current?,
            };
            let Some(object) = current.filter(|object| self.is_ours(object)) else { return Ok(false) };
            // A release whose response is lost may still be applied later. From here on, only a renewal can confirm the lock as ours,
            // because a renewal changes the version and so invalidates the delayed release.
            *self.claimed() = None;
            let (request, annotations) = self.release_request(&object, last_lsn);
            match self.write(&self.shared.names.leader, &annotations, &request, deadline).await {
                Ok(_) => return Ok(true),
                // The object changed after the read, so read it again. The next read also detects an earlier release that was applied.
                Err(failure) if matches!(failure.class, Class::Conflict | Class::Absent) && !tries.may_have_been_applied() => {
                    tries.again(failure.into_error(RELEASE), None).await?;
                }
                Err(failure) if matches!(failure.class, Class::Conflict | Class::Absent) => return self.is_released(deadline).await,
                Err(failure) => {
                    try_again(&mut tries, failure, RELEASE).await?;
                    if tries.may_have_been_applied() && self.is_released(deadline).await? {
                        return Ok(true);
                    }
                }
            }
        }
    }

    /// Removes the leader's name from the lock's object, if the object still has the version in `seen`.
    pub(crate) async fn evict(&self, seen: &Leader, deadline: Deadline) -> Result<bool, Error> {
        let mut tries = self.tries(EVICT, deadline);
        loop {
            let current = self.read_lock_object(deadline, EVICT).await?;
            let Some(object) = current.filter(|object| object.annotation(annotation::LEADER).is_some()) else {
                return Ok(tries.may_have_been_applied());
            };
            if object.revision() != seen.revision || object.annotation(annotation::LEADER) != Some(seen.name.as_str()) {
                return Ok(false);
            }
            let (request, annotations) = self.release_request(&object, None);
            match self.write(&self.shared.names.leader, &annotations, &request, deadline).await {
                Ok(_) => return Ok(true),
                Err(failure) if matches!(failure.class, Class::Conflict | Class::Absent) && !tries.may_have_been_applied() => {
                    return Ok(false);
                }
                Err(failure) => try_again(&mut tries, failure, EVICT).await?,
            }
        }
    }

    /// Writes the announcement into the leader object, conditional on that object's version.
    pub(crate) async fn write_announcement(&self, announcement: &Announcement, update: bool, deadline: Deadline) -> Result<bool, Error> {
        let (name, annotations) = (&self.shared.names.leader, vec![(annotation::TERM, Some(announcement.encode()))]);
        let mut tries = self.tries(ANNOUNCE, deadline);
        loop {
            let Some(object) = self.read_lock_object(deadline, ANNOUNCE).await? else { return Ok(false) };
            let stored = object.annotation(annotation::TERM).map(str::as_bytes);
            let is_own = stored.and_then(Announcement::decode).is_some_and(|stored| announcement.is_same_leadership(&stored));
            if !(update && is_own || announcement.supersedes(stored, STORE, &format!("the annotation `term` of {name}"))?) {
                return Ok(false);
            }
            let request = self.patch(name, Some(&object), &annotations, Some(&object.metadata.resource_version), None);
            match self.write(name, &annotations, &request, deadline).await {
                Ok(_) => return Ok(true),
                Err(failure) if matches!(failure.class, Class::Conflict | Class::Absent) => {
                    tries.again(failure.into_error(ANNOUNCE), None).await?;
                }
                Err(failure) => try_again(&mut tries, failure, ANNOUNCE).await?,
            }
        }
    }

    /// Returns whether a release whose response was lost took effect. No other member removes our name.
    async fn is_released(&self, deadline: Deadline) -> Result<bool, Error> {
        let current = self.read_lock_object(deadline, RELEASE).await?;
        Ok(current.is_none_or(|object| !self.is_ours(&object)))
    }

    fn release_request(&self, current: &Object, last_lsn: Option<Lsn>) -> (ApiRequest, Annotations) {
        let mut annotations: Annotations = vec![(annotation::LEADER, None)];
        if let Some(lsn) = last_lsn {
            annotations.push((annotation::OPTIME, Some(lsn.0.to_string())));
        }
        let subsets = subsets::cleared(current).filter(|_| self.shared.paths.use_endpoints);
        let more = subsets.map(|_| ("subsets", Value::Array(Vec::new())));
        let request = self.patch(&self.shared.names.leader, Some(current), &annotations, Some(&current.metadata.resource_version), more);
        (request, annotations)
    }

    /// Reads the leader object from the server, retrying until the deadline.
    async fn read_lock_object(&self, deadline: Deadline, operation: &'static str) -> Result<Option<Arc<Object>>, Error> {
        let mut tries = self.tries(operation, deadline);
        loop {
            match self.read(&self.shared.names.leader, deadline).await {
                Ok(object) => return Ok(object),
                Err(failure) => {
                    // The read has no effect, but a preceding write of the same operation may have been applied.
                    let failure = Failure { fate: Fate::Unknown, ..failure };
                    try_again(&mut tries, failure, operation).await?;
                }
            }
        }
    }
}

/// Rounds the ttl down to whole seconds (at least one), as stored in the annotation that other members read.
fn whole_seconds(ttl: Duration) -> Duration {
    Duration::from_secs(ttl.as_secs().max(1))
}

/// Returns the lease for a lock write that was sent at `sent_at` with this ttl.
fn lease(sent_at: Moment, ttl: Duration) -> LeaderLease {
    LeaderLease::granted(sent_at, whole_seconds(ttl).min(ttl))
}

/// Formats a timestamp as existing agents do: with microseconds and a numeric UTC offset.
fn time_text(time: Timestamp) -> String {
    time.strftime("%Y-%m-%dT%H:%M:%S.%6f+00:00").to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_have_microseconds_and_numeric_offset() {
        let time: Timestamp = "2026-11-21T19:00:01.5Z".parse().unwrap();
        assert_eq!(time_text(time), "2026-11-21T19:00:01.500000+00:00");
        assert_eq!(time_text(Timestamp::UNIX_EPOCH), "1970-01-01T00:00:00.000000+00:00");
    }
}
