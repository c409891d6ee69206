//! Bookkeeping for backends whose clients derive further clients.

use std::sync::{Arc, Mutex, PoisonError, Weak};

/// Tracks a client's live [forks](crate::KeyValueStore::fork) and the configuration for new ones, so that new credentials reach them all.
pub struct Forks<S, C>(Mutex<(C, Vec<Weak<S>>)>);

impl<S, C: Clone> Forks<S, C> {
    /// Creates an empty set of forks.
    pub fn new(config: C) -> Self {
        Self(Mutex::new((config, Vec::new())))
    }

    /// Creates a fork from the current configuration.
    pub fn add(&self, make: impl FnOnce(C) -> S) -> Arc<S> {
        let (config, forks) = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let fork = Arc::new(make(config.clone()));
        forks.retain(|fork| fork.strong_count() > 0);
        forks.push(Arc::downgrade(&fork));
        fork
    }

    /// Changes the configuration for later forks, and returns the live ones for the caller to update.
    pub fn reconfigure(&self, change: impl FnOnce(&mut C)) -> Vec<Arc<S>> {
        let (config, forks) = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        change(config);
        forks.iter().filter_map(Weak::upgrade).collect()
    }
}

impl<S, C> std::fmt::Debug for Forks<S, C> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Forks").finish_non_exhaustive()
    }
}
