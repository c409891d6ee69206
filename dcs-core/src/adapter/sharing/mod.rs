//! Lets several adapters use one [`KeyValueStore`] client.
//!
//! A client has one handle with one ttl, and one watch. Adapters with the same timing and namespace form a [`Group`] on one client;
//! others get a [fork](KeyValueStore::fork). Each adapter uses its group through a [`Share`], a plain pass-through while it is alone.
//!
//! | module | purpose in a group of several adapters |
//! | --- | --- |
//! | `feed` | runs one watch and delivers each change to the affected adapters |
//! | `expiry` | expires the keys of an adapter that has stopped renewing, while others keep the handle alive |
//!
//! A group also has the client's rollback count, from the default detector in `rollbacks` if the client has no detector.

mod expiry;
mod feed;
mod rollbacks;
mod share;

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;

use self::expiry::KeyExpiry;
use self::feed::Inbox;
use self::rollbacks::Rollbacks;
pub(super) use self::share::Share;
use crate::model::MemberName;
use crate::{KeyValueStore, Timing, WatchScope};

/// The maximum number of concurrent requests per group. Servers limit the connections and the queued requests of one client.
const MAX_REQUESTS: usize = 32;

/// The groups of all live clients. It is global because callers pass a bare `Arc`, whose address is its only identity.
static GROUPS: Mutex<Vec<Arc<Group>>> = Mutex::new(Vec::new());

/// The adapters on one client.
struct Group {
    /// The client that the adapters were given.
    origin: Weak<dyn KeyValueStore>,
    /// The client that the adapters actually use: the origin or a fork of it.
    client: Weak<dyn KeyValueStore>,
    state: Mutex<State>,
    /// The common prefix of the adapters. Set once there are several, and cleared when the last one leaves.
    common_prefix: watch::Sender<Option<String>>,
    requests: Semaphore,
    rollbacks: Rollbacks,
}

struct State {
    timing: Timing,
    directory: String,
    /// One inbox per adapter, by prefix.
    inboxes: HashMap<String, Vec<Arc<Inbox>>>,
    users: usize,
    /// Key expiry state by prefix and member name. An entry outlives its adapter until the member's keys have expired.
    expiries: HashMap<(String, MemberName), Arc<KeyExpiry>>,
    /// Runs the feed and the expiry.
    task: Option<JoinHandle<()>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Group {
    /// Adds an adapter for `prefix` to a group of `origin`, and returns that group and its client.
    fn join(origin: &Arc<dyn KeyValueStore>, prefix: &str, timing: Timing, inbox: Arc<Inbox>) -> (Arc<Self>, Arc<dyn KeyValueStore>) {
        let directory = directory(origin.as_ref(), prefix);
        let mut groups = lock(&GROUPS);
        groups.retain(|group| group.client.strong_count() > 0);
        let own: Vec<_> = groups
            .iter()
            .filter(|group| std::ptr::addr_eq(group.origin.as_ptr(), Arc::as_ptr(origin)))
            .filter_map(|group| Some((Arc::clone(group), group.client.upgrade()?)))
            .collect();
        let fits = |group: &Self| {
            let state = lock(&group.state);
            state.users > 0 && state.timing == timing && state.directory == directory
        };
        let mut create = |client: Arc<dyn KeyValueStore>| {
            let group = Arc::new(Self::new(origin, &client, timing));
            groups.push(Arc::clone(&group));
            (group, client)
        };
        let found = own.iter().find(|(group, _)| fits(group)).or_else(|| own.iter().find(|(group, _)| lock(&group.state).users == 0));
        let (group, client) = match (found, own.first()) {
            (Some(found), _) => found.clone(),
            (None, None) => create(Arc::clone(origin)),
            (None, Some(first)) => origin.fork(timing).map_or_else(|| first.clone(), create),
        };
        {
            let mut state = lock(&group.state);
            if state.users == 0 {
                directory.clone_into(&mut state.directory);
            }
            state.users += 1;
            state.inboxes.entry(prefix.to_owned()).or_default().push(inbox);
        }
        group.set_timing(client.as_ref(), timing);
        (group, client)
    }

    fn new(origin: &Arc<dyn KeyValueStore>, client: &Arc<dyn KeyValueStore>, timing: Timing) -> Self {
        let state = State { timing, directory: String::new(), inboxes: HashMap::new(), users: 0, expiries: HashMap::new(), task: None };
        Self {
            origin: Arc::downgrade(origin),
            client: Arc::downgrade(client),
            state: Mutex::new(state),
            common_prefix: watch::Sender::new(None),
            requests: Semaphore::new(MAX_REQUESTS),
            rollbacks: Rollbacks::of(client.as_ref()),
        }
    }

    /// The key expiry state of `name` under `prefix`. Switches the group to shared operation if it has other users or their keys.
    fn admit(&self, prefix: &str, name: &MemberName, new: impl FnOnce() -> KeyExpiry) -> Arc<KeyExpiry> {
        let mut state = lock(&self.state);
        let expiry = Arc::clone(state.expiries.entry((prefix.to_owned(), name.clone())).or_insert_with(|| Arc::new(new())));
        if state.users > 1 || state.expiries.len() > 1 {
            self.common_prefix.send_if_modified(|common| {
                let wider = match common.as_deref() {
                    Some(common) => common_directory(common, prefix),
                    None => state.inboxes.keys().fold(prefix, |common, other| common_directory(common, other)),
                };
                let wider = Some(wider.to_owned());
                std::mem::replace(common, wider.clone()) != wider
            });
        }
        expiry
    }

    fn leave(&self, prefix: &str, inbox: &Arc<Inbox>) {
        let mut state = lock(&self.state);
        state.users -= 1;
        if let Some(inboxes) = state.inboxes.get_mut(prefix) {
            inboxes.retain(|other| !Arc::ptr_eq(other, inbox));
            if inboxes.is_empty() {
                state.inboxes.remove(prefix);
            }
        }
        if state.users == 0 {
            self.common_prefix.send_replace(None);
            state.task.take().inspect(JoinHandle::abort);
        }
    }

    /// Never shortens a shared handle's ttl: another adapter's next renewal could bind its lock to a handle that ends before its lease.
    fn set_timing(&self, client: &dyn KeyValueStore, wanted: Timing) {
        let mut state = lock(&self.state);
        state.timing = match state.users {
            1 => wanted,
            _ => Timing {
                ttl: wanted.ttl.max(state.timing.ttl),
                loop_wait: wanted.loop_wait.min(state.timing.loop_wait),
                retry_timeout: wanted.retry_timeout.min(state.timing.retry_timeout),
            },
        };
        client.set_timing(state.timing);
    }

    fn timing(&self) -> Timing {
        lock(&self.state).timing
    }

    /// Whether the group is shared. If so, ensures that its background task is running, which requires a tokio runtime.
    fn activate(self: &Arc<Self>, client: &Arc<dyn KeyValueStore>) -> bool {
        if self.common_prefix.borrow().is_none() {
            return false;
        }
        let mut state = lock(&self.state);
        if state.task.as_ref().is_none_or(JoinHandle::is_finished) {
            let (group, client) = (Arc::clone(self), Arc::clone(client));
            state.task = Some(tokio::spawn(async move {
                tokio::join!(feed::run(&group, client.as_ref()), expiry::run(&group, client.as_ref()));
            }));
        }
        true
    }
}

/// The prefix that a shared watch may cover: the parent of `prefix`, unless that is the root or the store watches single keys.
fn directory<'a>(store: &dyn KeyValueStore, prefix: &'a str) -> &'a str {
    let parent = prefix.trim_end_matches('/').trim_end_matches(|character| character != '/');
    if parent.len() > 1 && store.capabilities().watch == WatchScope::Prefix { parent } else { prefix }
}

/// The longest common prefix that ends with a slash.
fn common_directory<'a>(one: &'a str, other: &str) -> &'a str {
    directories(one).take_while(|directory| other.starts_with(directory)).last().unwrap_or("/")
}

/// Every prefix of `key` that ends with a slash, shortest first.
fn directories(key: &str) -> impl Iterator<Item = &str> {
    key.match_indices('/').map(|(at, _)| &key[..=at])
}
