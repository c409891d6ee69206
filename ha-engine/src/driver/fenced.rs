//! The proof that no process of this data directory can commit.
//!
//! Releasing the leader lock, disarming the fence and the lease guard, and closing the watchdog all take a [`Fenced`]. Only this
//! module can create one. A missing postmaster is not enough: its backends can outlive it.

use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::Role;

use super::Engine;
use crate::settings::GlobalConfig;
use crate::types::observation::{DataDir, Monitor, Postmaster, ServerObservation};
use crate::types::server::{StopEvent, StopOutcome};

/// How long killed backends may take to exit.
const KILL_ORPHANS_TIMEOUT: Duration = Duration::from_secs(2);

/// Proof that no local process can commit, or that maintenance mode has suspended fencing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fenced(());

impl Fenced {
    pub(super) fn by_stop(outcome: StopOutcome) -> Option<Self> {
        matches!(outcome, StopOutcome::Stopped(_)).then_some(Self(()))
    }

    /// Returns the proof for a stop event. Both events occur after the last client backend has exited.
    pub(super) fn by_event(event: StopEvent) -> Self {
        match event {
            StopEvent::BackendsGone | StopEvent::ShutDown(_) => Self(()),
        }
    }

    pub(super) fn by_pause(global: &GlobalConfig) -> Option<Self> {
        global.pause.then_some(Self(()))
    }
}

/// Whether `server` runs in recovery or in single-user mode. PostgreSQL starts neither while an old backend is alive.
fn accepts_no_writes(server: &ServerObservation) -> bool {
    match (server.postmaster, &server.monitor) {
        (Postmaster::SingleUser { .. }, _) | (_, Monitor::Standby(_)) => true,
        (Postmaster::None, _) | (_, Monitor::Primary(_)) => false,
        (Postmaster::Running { .. }, Monitor::NotAsked | Monitor::Failed) => {
            matches!(server.data_dir, DataDir::Present { recovery_file: true, .. })
        }
    }
}

impl Engine {
    /// Obtains the proof without stopping a running postmaster. Kills orphaned backends.
    pub(super) async fn confirm_fenced(&self, server: &ServerObservation) -> Option<Fenced> {
        if let Some(paused) = Fenced::by_pause(&self.settings.global) {
            return Some(paused);
        }
        let role = self.postgres.local().role;
        // A task may be starting or promoting the server right now.
        if matches!(role, Role::Primary | Role::Promoted) && self.tasks.job.is_some() {
            return None;
        }
        if role != Role::Promoted && accepts_no_writes(server) {
            return Some(Fenced(()));
        }
        self.postgres.kill_orphans(Deadline::after(KILL_ORPHANS_TIMEOUT)).await.then_some(Fenced(()))
    }
}
