//! The fake servers of one cluster and their reachability.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use dcs_core::model::{HistoryLine, Lsn, Timeline};
use tokio::sync::watch;

use crate::driver::handle::EngineHandle;
use crate::types::server::{DivergenceFacts, ReplicationConnection};

/// The state of one fake server, and the faults that a test injects.
#[derive(Clone, Debug, Default)]
pub(super) struct Server {
    pub(super) has_data: bool,
    pub(super) cutover_marker: crate::ports::CutoverMarker,
    /// Whether this is a new cluster whose users have not been created yet.
    pub(super) unfinished: bool,
    pub(super) running: bool,
    pub(super) primary: bool,
    pub(super) timeline: u32,
    pub(super) lsn: u64,
    pub(super) following: Option<String>,
    /// Whether a shutdown is in progress. Clients are already disconnected; only the archiver is still busy.
    pub(super) stopping: bool,
    /// Whether the monitoring query hangs.
    pub(super) query_hangs: bool,
    /// Whether an agent that adopts the server fails to read its parameters.
    pub(super) parameters_unreadable: bool,
    /// Whether writes to the server's files block.
    pub(super) writes_block: bool,
    /// The applied settings in order, each identified by its `maximum_lag_on_failover`.
    pub(super) applied: Vec<i64>,
    /// Names of the physical replication slots.
    pub(super) slots: BTreeSet<String>,
    /// Positions of the logical slots by name. All use the database `postgres` and the plugin `pgoutput`.
    pub(super) logical_slots: BTreeMap<String, u64>,
    /// Whether advancing a logical slot fails.
    pub(super) slots_are_broken: bool,
    /// Whether `hot_standby_feedback` is forced on.
    pub(super) forces_feedback: bool,
    /// Number of start attempts.
    pub(super) starts: u32,
    /// Number of WAL records written for waiting standbys.
    pub(super) wal_records: u32,
    /// Whether the WAL receiver is disconnected from its upstream.
    pub(super) disconnected: bool,
    /// Number of times the startup process was woken.
    pub(super) nudges: u32,
    /// The current `synchronous_standby_names`.
    pub(super) synchronous_names: String,
    /// All earlier values of `synchronous_standby_names`.
    pub(super) former_synchronous_names: Vec<String>,
    /// Whether WAL archiving is on.
    pub(super) archives: bool,
    /// Number of times a shutdown checkpoint was archived.
    pub(super) archived: u32,
    /// Whether commits are waiting for a synchronous standby.
    pub(super) commits_wait: bool,
    /// The result of a comparison with the leader. If it is set, `pg_rewind` is available.
    pub(super) divergence: Option<DivergenceFacts>,
    /// Duration of the checkpoint before a planned stop. The checkpoint makes progress throughout.
    pub(super) flush_takes: Duration,
    /// Whether a stop reports the position of the last commit before the shutdown checkpoint.
    pub(super) flushes_commits: bool,
    /// The remaining work of the archiver and the WAL senders.
    pub(super) backlog: Option<crate::ports::Backlog>,
    /// Time that a clean stop takes to write its shutdown checkpoint.
    pub(super) stop_takes: Duration,
    /// Whether another agent with this member name responds.
    pub(super) has_duplicate_agent: bool,
    /// Whether every attempt to stop the postmaster fails.
    pub(super) unstoppable: bool,
    /// Whether the dead man's switch has called `halt`.
    pub(super) halted: bool,
    /// Whether clients keep writing until they are disconnected. A clean stop waits for them.
    pub(super) clients_keep_writing: bool,
    /// Time for which the archiver delays the postmaster's exit after a clean stop.
    pub(super) archiver_takes: Duration,
    /// Whether inspecting the data directory blocks.
    pub(super) data_dir_hangs: bool,
    /// The behaviour of the `pre_promote` script.
    pub(super) pre_promote: PrePromote,
    /// Duration of a promotion.
    pub(super) promotion_takes: Duration,
    /// Whether a query blocks WAL replay.
    pub(super) blocks_replay: bool,
    /// Whether the server crashes in every promotion, as it does when its disk is full.
    pub(super) promotion_crashes: bool,
    /// Duration of a clone to this server.
    pub(super) copy_takes: Duration,
    /// The error with which a clone to this server fails.
    pub(super) copy_fails: Option<&'static str>,
    pub(super) failed_copies: u32,
    /// Duration of a rewind.
    pub(super) rewind_takes: Duration,
    /// Whether a rewind fails before it changes anything.
    pub(super) rewind_is_refused: bool,
    /// Time that the agent takes to acknowledge a failsafe request.
    pub(super) failsafe_delay: Duration,
    /// Number of immediate stops while the server was a primary.
    pub(super) immediate_stops: u32,
    /// Whether saving divergent WAL fails for lack of space.
    pub(super) disk_full: bool,
    /// The start position of each saved copy of WAL. `None` means that all WAL was saved.
    pub(super) kept_wal: Vec<Option<(Timeline, Lsn)>>,
    /// Number of times the server was rewound or replaced by a clone.
    pub(super) rebuilt: u32,
    /// Whether the data directory is a clone that has not been claimed yet.
    pub(super) copied: bool,
    /// Whether a backend has outlived the postmaster and can still commit.
    pub(super) orphan: bool,
    /// The position that the last commits reach during the next stop.
    pub(super) late_lsn: Option<u64>,
    /// Whether every start fails.
    pub(super) start_fails: bool,
    /// The result of a comparison once the server is stopped, if it differs from `divergence`.
    pub(super) divergence_when_stopped: Option<DivergenceFacts>,
    /// The content of `quorate.store`.
    pub(super) store_marker: Option<String>,
    /// The history file of the current timeline.
    pub(super) history: Vec<HistoryLine>,
    /// The `application_name` of each receiver outside the cluster that streams from this server. They flush all WAL.
    pub(super) outside_receivers: Vec<String>,
    /// Details of the replication connections.
    pub(super) connections: Vec<ReplicationConnection>,
    /// Whether a promotion writes a history file.
    pub(super) keeps_history: bool,
}

/// The behaviour of a `pre_promote` script.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum PrePromote {
    #[default]
    Works,
    /// Succeeds after this delay.
    Takes(Duration),
    Fails,
    Hangs,
    Panics,
}

/// All servers and agents of a test, by member name.
#[derive(Debug, Default)]
pub(super) struct World {
    servers: Mutex<BTreeMap<String, Server>>,
    /// Notifies subscribers of every change to a server.
    pub(super) changed: watch::Sender<u64>,
    /// The agents, by member name.
    agents: Mutex<BTreeMap<String, EngineHandle>>,
    /// The members whose agents other agents cannot reach.
    unreachable: Mutex<BTreeSet<String>>,
}

impl World {
    pub(super) fn servers(&self) -> MutexGuard<'_, BTreeMap<String, Server>> {
        self.servers.lock().expect("the mutex is not poisoned")
    }

    pub(super) fn server(&self, name: &str) -> Server {
        self.servers().get(name).cloned().unwrap_or_default()
    }

    pub(super) fn change<T>(&self, name: &str, change: impl FnOnce(&mut Server) -> T) -> T {
        let result = change(self.servers().entry(name.to_owned()).or_default());
        self.changed.send_modify(|count| *count += 1);
        result
    }

    pub(super) fn add_agent(&self, handle: EngineHandle) {
        self.agents.lock().expect("the mutex is not poisoned").insert(handle.me.to_string(), handle);
    }

    /// Sets whether other agents can reach the agent of `name`.
    pub(super) fn set_reachable(&self, name: &str, reachable: bool) {
        let mut unreachable = self.unreachable.lock().expect("the mutex is not poisoned");
        if reachable {
            unreachable.remove(name)
        } else {
            unreachable.insert(name.to_owned())
        };
    }

    pub(super) fn agent(&self, name: &str) -> Option<EngineHandle> {
        if self.unreachable.lock().expect("the mutex is not poisoned").contains(name) {
            return None;
        }
        self.agents.lock().expect("the mutex is not poisoned").get(name).cloned()
    }

    /// Returns the names of all servers that would accept a write.
    pub(super) fn writable(&self) -> Vec<String> {
        self.servers()
            .iter()
            .filter(|(_, server)| server.orphan || (server.running && !server.stopping && server.primary))
            .map(|(name, _)| name.clone())
            .collect()
    }
}
