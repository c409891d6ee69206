//! Stops the primary when the engine ends without a shutdown: its task is dropped, its own stop fails, or the process exits.
//!
//! The fence is a task and ends with the runtime, so this module depends on neither. A killed or frozen process needs the lease guard.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Once, PoisonError, mpsc};
use std::time::Duration;

use dcs_core::model::Role;
use tokio::sync::watch;

use super::Engine;
use super::handle::Snapshot;
use crate::ports::{Fencing, LeaseGuard, Postgres};

/// Timeout for a halt. A hung disk must not keep the process from exiting.
const HALT_TIMEOUT: Duration = Duration::from_secs(5);

/// The engines that are running in this process.
static RUNNING: Mutex<Vec<Arc<Node>>> = Mutex::new(Vec::new());
/// The process that installed the hooks. A forked child inherits them, and must leave the server alone.
static OWNER_PID: AtomicU32 = AtomicU32::new(0);

#[derive(Debug)]
struct Node {
    postgres: Arc<dyn Postgres>,
    guard: Arc<dyn LeaseGuard>,
    fencing: watch::Receiver<Fencing>,
    snapshot: watch::Receiver<Arc<Snapshot>>,
}

/// A dead man's switch: halts the primary unless it is [released](Switch::release).
#[derive(Debug)]
pub(super) struct Switch(Arc<Node>);

impl Switch {
    pub(super) fn arm(engine: &Engine) -> Self {
        static HOOKS: Once = Once::new();
        HOOKS.call_once(install_hooks);
        let node = Arc::new(Node {
            postgres: Arc::clone(&engine.postgres),
            guard: engine.guards.fence.lease_guard(),
            fencing: engine.published.fencing.subscribe(),
            snapshot: engine.published.snapshot.subscribe(),
        });
        running().push(Arc::clone(&node));
        Self(node)
    }

    /// Disarms the switch. The engine has exited cleanly, and has stopped the server or deliberately left it running.
    pub(super) fn release(&self) {
        running().retain(|node| !Arc::ptr_eq(node, &self.0));
    }
}

impl Drop for Switch {
    fn drop(&mut self) {
        // Release the switch only after the halt, because another thread may exit the process meanwhile.
        halt(|node| Arc::ptr_eq(node, &self.0));
        self.release();
    }
}

fn running() -> MutexGuard<'static, Vec<Arc<Node>>> {
    RUNNING.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Installs hooks for the exits that run no destructors: `process::exit` and an aborting panic.
fn install_hooks() {
    extern "C" fn at_exit() {
        halt(|_| true);
    }

    OWNER_PID.store(std::process::id(), Ordering::Relaxed);
    #[expect(unsafe_code, reason = "the standard library has no exit handlers; this one takes no arguments and is never unloaded")]
    if unsafe { nix::libc::atexit(at_exit) } != 0 {
        tracing::warn!("cannot install an exit handler: `process::exit` will not stop the primary");
    }
    if cfg!(panic = "abort") {
        let report = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            report(panic);
            // Under an armed lease guard, a restarted agent can still adopt the primary.
            halt(|node| !(node.fencing.borrow().lease_guard && node.guard.is_running()));
        }));
    }
}

/// Halts the primaries among the `selected` nodes.
fn halt(selected: impl Fn(&Arc<Node>) -> bool) {
    if OWNER_PID.load(Ordering::Relaxed) != std::process::id() {
        return;
    }
    let nodes: Vec<_> = running().iter().filter(|node| selected(node) && node.may_accept_writes()).cloned().collect();
    let (done, all_done) = mpsc::channel::<()>();
    for node in nodes {
        let (halting, done) = (Arc::clone(&node), done.clone());
        // Use a new thread: the current one may have lost its thread-local values, or have panicked while it held a lock.
        let thread = std::thread::Builder::new().name("halt".to_owned()).spawn(move || {
            halting.postgres.halt();
            tracing::error!("the agent ended without a shutdown: stopping PostgreSQL before another node can be promoted");
            drop(done);
        });
        if thread.is_err() {
            node.postgres.halt();
        }
    }
    drop(done);
    let _ = all_done.recv_timeout(HALT_TIMEOUT);
}

impl Node {
    /// Whether the server is a primary or about to be promoted, outside maintenance mode.
    fn may_accept_writes(&self) -> bool {
        let snapshot = self.snapshot.borrow();
        let is_elected = snapshot.lease.is_some() && snapshot.settings.global.standby_cluster.is_none();
        !snapshot.is_paused() && (is_elected || matches!(self.postgres.local().role, Role::Primary | Role::Promoted))
    }
}
