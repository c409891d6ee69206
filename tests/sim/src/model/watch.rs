//! A watched value whose subscribers wake in a fixed order.
//!
//! Tokio spreads the receivers of one `watch` channel over shards at random, and its stable API cannot seed that choice.

use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::watch::{Receiver, Sender, channel};

/// The value, and one channel for each subscriber.
#[derive(Debug)]
pub struct Watched<T>(Mutex<(T, Vec<Sender<T>>)>);

impl<T: Clone> Watched<T> {
    pub(crate) fn new(value: T) -> Self {
        Self(Mutex::new((value, Vec::new())))
    }

    fn lock(&self) -> MutexGuard<'_, (T, Vec<Sender<T>>)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn get(&self) -> T {
        self.lock().0.clone()
    }

    pub(crate) fn subscribe(&self) -> Receiver<T> {
        let (value, senders) = &mut *self.lock();
        let (sender, receiver) = channel(value.clone());
        senders.retain(|sender| !sender.is_closed());
        senders.push(sender);
        receiver
    }

    /// Changes the value and wakes the subscribers, oldest first.
    pub(crate) fn update(&self, change: impl FnOnce(&mut T)) {
        let (value, senders) = &mut *self.lock();
        change(value);
        senders.retain(|sender| sender.send(value.clone()).is_ok());
    }
}
