//! Keeps histories reproducible despite the real threads of `spawn_blocking`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, ThreadId};

/// Delays an agent's blocking work until all of its tasks are idle, so that the work always completes at the same point.
///
/// A paused clock does not advance while blocking work runs.
#[derive(Clone, Debug)]
pub struct IdleGate {
    is_open: Arc<AtomicBool>,
    runtime_thread: ThreadId,
}

impl IdleGate {
    /// Creates a closed gate for a runtime on the calling thread.
    pub(crate) fn closed() -> Self {
        Self { is_open: Arc::default(), runtime_thread: thread::current().id() }
    }

    pub(crate) fn set(&self, is_open: bool) {
        self.is_open.store(is_open, Ordering::SeqCst);
    }

    /// Waits for the gate to open. Spins, because a condition variable would cost a system call in every step of every agent.
    pub(crate) fn wait(&self) {
        while !self.is_open.load(Ordering::SeqCst) && thread::current().id() != self.runtime_thread {
            thread::yield_now();
        }
    }
}
