//! Startup: waits for the store, checks for a duplicate member name and adopts a running server.

use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::SystemId;

use super::Engine;
use super::step_down::{Cause, Order};
use crate::cancel::Cancel;
use crate::decide::events::Event;
use crate::decide::fencing::abandoned;
use crate::decide::plan_without_upstream;
use crate::types::observation::PeerTarget;
use crate::types::server::StopHook;
use crate::types::sync_names::PLACEHOLDER;

/// The initial backoff between attempts to read the store.
const MIN_BACKOFF: Duration = Duration::from_millis(200);
/// The maximum backoff. The backoff doubles after each attempt.
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// Timeout for the duplicate name check.
const DUPLICATE_CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for finding a running postmaster.
const ADOPT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for reading the role of a server that is already running.
const OBSERVE_TIMEOUT: Duration = Duration::from_secs(2);

impl Engine {
    /// Waits for the store, checks for a duplicate member name and adopts a running server. Returns the fatal error, if any.
    pub(super) async fn start_up(&mut self) -> Option<String> {
        if self.me == PLACEHOLDER {
            return Some(format!("the name '{PLACEHOLDER}' is reserved for strict synchronous mode: set another `name`"));
        }
        if let Err(error) = self.read_cutover_marker_without_task().await {
            return Some(error.to_string());
        }
        self.load_store_marker().await;
        let mut pause = MIN_BACKOFF;
        let lease = self.guards.fence.left_by_former_agent();
        let mut must_stop_at =
            abandoned::must_stop_at(&self.settings.global, self.source.has_dynamic_cache(), lease, self.schedule.started_at);
        let view = loop {
            let deadline = Deadline::after(self.settings.global.retry_timeout);
            let left = must_stop_at.map(|at| at.saturating_since(self.clock.now()).max(MIN_BACKOFF));
            match self.load(left.map_or(deadline, |left| deadline.at_most(left))).await {
                Ok(view) => break view,
                Err(error) => tracing::warn!("Can not get cluster from dcs, waiting on {}: {}", self.dcs.store_name(), error.chain()),
            }
            if must_stop_at.is_some_and(|at| self.clock.now() >= at) && self.stop_abandoned_primary().await {
                must_stop_at = None;
            }
            let jitter = Duration::from_millis(fastrand::u64(0..100));
            let delay = must_stop_at.map_or(pause, |at| pause.min(at.saturating_since(self.clock.now()).max(MIN_BACKOFF)));
            if self.sleep_or_shutdown(delay + jitter).await {
                self.shutting_down = true;
                return None;
            }
            pause = (pause * 2).min(MAX_BACKOFF);
        };
        if let Some(api_url) = view.member(&self.me).and_then(|member| member.record.api_url.clone())
            && self.has_duplicate(api_url, view.system_id()).await
        {
            return Some(format!("Can't start; there is already a node named '{}' running", self.me));
        }
        // Refuse a scope that an election uses, unless this node is a former member. The election ends when it sees that member's key.
        if !view.is_database()
            && !self.source.has_dynamic_cache()
            && let Some(announced) = self.dcs.announcement().filter(|announced| view.leader_name() == Some(&announced.leader))
        {
            let (scope, leader) = (&self.settings.scope, announced.leader);
            return Some(format!("`{scope}` is the name of an election, which `{leader}` leads; set another `scope` or `namespace`"));
        }
        if self.config.revision.is_none() {
            let document = self.source.initial_dynamic();
            match self.source.effective(&document) {
                Ok(settings) => {
                    self.config.dynamic = document;
                    self.dcs.set_timing(settings.global.timing());
                    self.guards.watchdog.configure(&settings);
                    self.settings = settings;
                }
                Err(error) => return Some(error.message),
            }
        }
        self.take_over_promises(&view).await;
        self.postgres.apply_settings(std::sync::Arc::clone(&self.settings), false).await;
        self.config.unapplied_settings = false;
        // The loop applies any remaining settings.
        self.config.forced_reload = !self.postgres.adopt(Deadline::after(ADOPT_TIMEOUT)).await;
        self.schedule.next_run = self.clock.now();
        None
    }

    /// Whether another agent with this node's identity runs at `api_url`.
    async fn has_duplicate(&self, api_url: String, system_id: Option<SystemId>) -> bool {
        let target = PeerTarget { name: self.me.clone(), api_url };
        self.peers
            .is_running(&target, &self.settings.scope, system_id.as_ref().map(SystemId::as_str), Deadline::after(DUPLICATE_CHECK_TIMEOUT))
            .await
    }

    /// Sleeps for `pause`. Returns `true` early if a shutdown is requested.
    async fn sleep_or_shutdown(&mut self, pause: Duration) -> bool {
        let until = tokio::time::Instant::now() + pause;
        loop {
            tokio::select! {
                biased;
                command = self.mailbox.recv() => {
                    if matches!(command, None | Some(super::handle::Command::Shutdown)) {
                        return true;
                    }
                }
                () = tokio::time::sleep_until(until) => return false,
            }
        }
    }

    /// Stops a running primary whose leader lock cannot be confirmed. It continues as a readable standby without an upstream. Returns
    /// `false` if it could not be stopped.
    async fn stop_abandoned_primary(&mut self) -> bool {
        let observe_server = async {
            self.postgres.adopt(Deadline::after(OBSERVE_TIMEOUT)).await;
            self.postgres.observe(false, Deadline::after(OBSERVE_TIMEOUT)).await
        };
        let (server, is_duplicate) = tokio::join!(observe_server, self.has_duplicate(self.settings.api_url.clone(), None));
        // For an unresponsive server, the data directory determines the role.
        if !server.is_or_becomes_primary() {
            // A dead postmaster may have left backends.
            return is_duplicate || server.postmaster.is_running() || self.confirm_fenced(&server).await.is_some();
        }
        if is_duplicate {
            tracing::error!("another agent with this node's name is running and manages PostgreSQL: this agent waits for the store");
            return true;
        }
        tracing::error!(
            "the store does not answer, and PostgreSQL runs as a primary whose leader lock cannot be confirmed: stopping it before \
             another node can be promoted"
        );
        if !self.step_down(Order { hook: StopHook::Skip, ..Cause::Abandoned.into() }).await.has_stopped() {
            return false;
        }
        self.report(Event::AbandonedPrimaryStopped);
        self.save_marker_before_task(&server).await;
        if !self.is_suspended() {
            self.postgres.follow(&plan_without_upstream(), false, None, &Cancel::never()).await;
        }
        true
    }
}
