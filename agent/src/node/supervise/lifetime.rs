//! Ties an agent's background tasks to the values that its host holds.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::watch;

/// The agents of this process, with their data directories.
static AGENTS: Mutex<Vec<(PathBuf, Arc<Lifetime>)>> = Mutex::new(Vec::new());

/// The lifetime of an agent, which runs until it is stopped or its last owner is dropped.
#[derive(Debug, Default)]
pub(super) struct Lifetime {
    stopped: watch::Sender<bool>,
    owners: watch::Sender<()>,
    tasks: watch::Sender<()>,
}

/// Keeps a [`Lifetime`] open until it is dropped.
pub(super) type Token = watch::Receiver<()>;

/// Stops an agent when it is dropped.
#[derive(Debug)]
pub(super) struct StopOnDrop(pub(super) Arc<Lifetime>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.stopped.send_replace(true);
    }
}

impl Lifetime {
    /// Waits until the agents of `data_dir` that are shutting down have released their ports and files. Returns the new lifetime, the token
    /// for its owners, and the token for its task.
    pub(super) async fn begin(data_dir: PathBuf) -> (Arc<Self>, Token, Token) {
        let agents = || AGENTS.lock().unwrap_or_else(PoisonError::into_inner);
        let known = agents().clone();
        for (_, former) in known.iter().filter(|(directory, former)| *directory == data_dir && former.is_ending()) {
            former.tasks.closed().await;
        }
        let lifetime = Arc::new(Self::default());
        let (owner, task) = (lifetime.owners.subscribe(), lifetime.tasks.subscribe());
        let mut agents = agents();
        agents.retain(|(_, agent)| !agent.tasks.is_closed());
        agents.push((data_dir, Arc::clone(&lifetime)));
        (lifetime, owner, task)
    }

    fn is_ending(&self) -> bool {
        *self.stopped.borrow() || self.owners.is_closed()
    }

    /// Completes when the agent must shut down.
    pub(super) async fn ending(&self) {
        let mut stopped = self.stopped.subscribe();
        tokio::select! {
            biased;
            _ = stopped.wait_for(|stopped| *stopped) => {}
            () = self.owners.closed() => tracing::warn!("the agent and all its handles were dropped: shutting down"),
        }
    }
}
