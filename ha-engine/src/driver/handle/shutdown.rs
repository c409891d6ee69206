//! Prepares the shutdown of the agent, while the HA loop and the host's listeners still run.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::model::{Role, ServerState};

use super::EngineHandle;
use crate::decide::operator::catch_up::CatchUpPolicy;
use crate::decide::sync::handoff;
use crate::driver::step_down::{Consumers, Destination, Preparer, Status};
use crate::routers::Drained;
use crate::settings::GlobalConfig;

/// A checkpointer that makes no progress for this long may be hung. The preparation stops waiting, and the shutdown handles the hang.
const CHECKPOINT_STALL_TIMEOUT: Duration = Duration::from_secs(4);

impl EngineHandle {
    /// Describes the work that a planned stop is waiting for, once that has taken a few seconds. The server still serves clients meanwhile.
    pub fn stop_preparation(&self) -> Option<String> {
        self.preparation.borrow().clone()
    }

    /// Shortens the outage that [`Command::Shutdown`](super::Command::Shutdown) will cause. For at most `ttl`, the primary writes its dirty
    /// buffers and lets the archiver and the replication consumers catch up. Routers then hold their clients until the result is dropped.
    ///
    /// # Cancel safety
    ///
    /// A checkpoint that has begun continues in the server.
    pub async fn prepare_shutdown(&self) -> Option<Drained> {
        let snapshot = self.snapshot();
        // In maintenance mode PostgreSQL keeps running. A failed server would not finish its transactions.
        if snapshot.is_paused() || self.health().is_failed() {
            return None;
        }
        let global = &snapshot.settings.global;
        let limit = global.ttl.saturating_sub(self.routers.drain_time(global));
        let mut local = self.postgres.subscribe();
        tokio::select! {
            biased;
            _ = local.wait_for(|local| local.state != ServerState::Running) => {}
            () = tokio::time::sleep(limit) => tracing::warn!("the preparation has not ended within `ttl`: shutting down"),
            () = self.reduce_backlog(global) => {}
        }
        self.routers.drain(&*self.postgres, global).await
    }

    async fn reduce_backlog(&self, global: &GlobalConfig) {
        if self.health().is_unresponsive() {
            return;
        }
        let Some(view) = self.last_view() else { return };
        let others = view.members.iter().filter(|member| member.name != self.me && !member.record.tags.nofailover());
        let consumers = Consumers {
            postgres: Arc::clone(&self.postgres),
            settings: Arc::clone(&self.snapshot().settings),
            destination: Destination::Successors(others.map(|member| member.name.clone()).collect()),
            view: Some(Arc::clone(&view)),
        };
        let mut preparer = Preparer::new(consumers, CatchUpPolicy { awaits_archiver: true, may_refuse: false }, CHECKPOINT_STALL_TIMEOUT);
        let mut status = Status::new(self.preparation.clone());
        match self.postgres.local().role {
            // With `may_refuse: false`, the preparation cannot fail.
            Role::Primary | Role::StandbyLeader => drop(preparer.run(&mut status).await),
            // This standby stays in the synchronous set, so commits wait until it is back.
            Role::Replica if handoff::is_synchronous_standby(&view, &self.me) && handoff::stays_listed(global, &view, &self.me) => {
                preparer.flush(&mut status).await;
            }
            _ => {}
        }
    }
}
