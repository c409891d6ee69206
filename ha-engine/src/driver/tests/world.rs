//! The fake servers of one cluster and their reachability.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use dcs_core::model::{HistoryLine, Lsn, Timeline};
use tokio::sync::watch;

use crate::driver::handle::EngineHandle;
use crate::types::server::{DivergenceFacts, ReplicationConnection};

/// One server.
#[derive(Clone, Debug, Default)]
pub(super) struct Server {
    pub(super) data: bool,
    /// It is a new cluster that lacks its users.
    pub(super) unfinished: bool,
    pub(super) running: bool,
    pub(super) primary: bool,
    pub(super) timeline: u32,
    pub(super) lsn: u64,
    pub(super) following: Option<String>,
    /// Clients are already disconnected; only the archiver is still busy.
    pub(super) stopping: bool,
    /// The monitoring query never returns.
    pub(super) stuck: bool,
    /// It does not report its parameters to an agent that adopts it.
    pub(super) is_secretive: bool,
    /// Its files cannot be written for now.
    pub(super) frozen: bool,
    /// The settings that were applied, each identified by a number.
    pub(super) applied: Vec<i64>,
    /// Its replication slots.
    pub(super) slots: BTreeSet<String>,
    /// Its logical slots, of the database `postgres` and the plugin `pgoutput`, with their positions.
    pub(super) logical_slots: BTreeMap<String, u64>,
    /// Its logical slots cannot be moved forward.
    pub(super) slots_are_broken: bool,
    /// `hot_standby_feedback` is forced on.
    pub(super) feeds_back: bool,
    /// How often it was started.
    pub(super) starts: u32,
    /// How many records were written for waiting standbys.
    pub(super) records: u32,
    /// Its WAL receiver gets nothing from whom it follows.
    pub(super) disconnected: bool,
    /// How often its startup process was woken.
    pub(super) nudges: u32,
    /// Its `synchronous_standby_names`.
    pub(super) names: String,
    /// Every text it had before.
    pub(super) former_names: Vec<String>,
    /// Its WAL is archived.
    pub(super) archives: bool,
    /// How often the end of a shutdown was archived.
    pub(super) archived: u32,
    /// Its clients wait for standbys.
    pub(super) commits_wait: bool,
    /// What a comparison with the leader shows; `pg_rewind` works then.
    pub(super) divergence: Option<DivergenceFacts>,
    /// How long the checkpoint before a planned stop takes. It makes progress throughout.
    pub(super) flush_takes: Duration,
    /// A stop finds the end of its commits before the shutdown checkpoint.
    pub(super) flushes_commits: bool,
    /// What its archiver and WAL senders have left.
    pub(super) backlog: Option<crate::ports::Backlog>,
    /// How long a clean stop takes before its checkpoint is written.
    pub(super) stop_takes: Duration,
    /// Another agent of this name answers.
    pub(super) has_namesake: bool,
    /// Its postmaster does not end, whatever is tried.
    pub(super) unstoppable: bool,
    /// The dead man's switch has acted.
    pub(super) halted: bool,
    /// Its clients keep writing until they are disconnected: a clean stop waits for them.
    pub(super) clients_stay: bool,
    /// How long the archiver keeps the postmaster from ending after a clean stop.
    pub(super) archiver_takes: Duration,
    /// Inspecting its data directory blocks forever.
    pub(super) hangs: bool,
    /// What its `pre_promote` script does.
    pub(super) pre_promote: PrePromote,
    /// How long a promotion takes.
    pub(super) promotion_takes: Duration,
    /// A query holds up its replay.
    pub(super) blocks_replay: bool,
    /// The server dies in every promotion, as it does when its disk is full.
    pub(super) promotion_crashes: bool,
    /// How long copying another server to here takes.
    pub(super) copy_takes: Duration,
    /// Why cloning to this server fails.
    pub(super) copy_fails: Option<&'static str>,
    pub(super) failed_copies: u32,
    /// How long a rewind takes.
    pub(super) rewind_takes: Duration,
    /// A rewind fails before it changes anything.
    pub(super) rewind_is_refused: bool,
    /// How long its agent takes to acknowledge a failsafe request.
    pub(super) hesitates: Duration,
    /// How often its clients were disconnected while it was a primary.
    pub(super) aborted: u32,
    /// Nothing can be copied aside.
    pub(super) disk_full: bool,
    /// From where on WAL was copied aside.
    pub(super) kept: Vec<Option<(Timeline, Lsn)>>,
    /// How often it was rewound, or a copy of another one was made over it.
    pub(super) rebuilt: u32,
    /// Its data directory is a clone that has not been claimed yet.
    pub(super) copied: bool,
    /// A backend has outlived the postmaster and can still commit.
    pub(super) orphan: bool,
    /// The position that its last commits reach when it is stopped.
    pub(super) late_lsn: Option<u64>,
    /// It cannot be started.
    pub(super) broken: bool,
    /// What a comparison shows once the server is stopped, if that differs from `divergence`.
    pub(super) divergence_when_stopped: Option<DivergenceFacts>,
    /// Its `quorate.store`.
    pub(super) store_marker: Option<String>,
    /// The history file of its timeline.
    pub(super) history: Vec<HistoryLine>,
    /// Receivers outside the cluster that stream from it, by `application_name`. They flush everything.
    pub(super) outside_receivers: Vec<String>,
    /// Its replication connections in detail.
    pub(super) connections: Vec<ReplicationConnection>,
    /// It writes history files when it is promoted.
    pub(super) keeps_history: bool,
}

/// What a script does that runs before a promotion.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum PrePromote {
    #[default]
    Works,
    /// Works in the end.
    Takes(Duration),
    Fails,
    Hangs,
    Panics,
}

/// All servers, by the name of their member.
#[derive(Debug, Default)]
pub(super) struct World {
    servers: Mutex<BTreeMap<String, Server>>,
    /// Sends whenever something was changed.
    pub(super) changed: watch::Sender<u64>,
    /// The agents, by the name of their member.
    agents: Mutex<BTreeMap<String, EngineHandle>>,
    /// The agents whose requests and answers are lost.
    unreachable: Mutex<BTreeSet<String>>,
}

impl World {
    pub(super) fn servers(&self) -> MutexGuard<'_, BTreeMap<String, Server>> {
        self.servers.lock().expect("no test panics while it holds the world")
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
        self.agents.lock().expect("no test panics while it holds the world").insert(handle.me.to_string(), handle);
    }

    /// Whether the agent of `name` can be asked.
    pub(super) fn set_reachable(&self, name: &str, reachable: bool) {
        let mut unreachable = self.unreachable.lock().expect("no test panics while it holds the world");
        if reachable {
            unreachable.remove(name)
        } else {
            unreachable.insert(name.to_owned())
        };
    }

    pub(super) fn agent(&self, name: &str) -> Option<EngineHandle> {
        if self.unreachable.lock().expect("no test panics while it holds the world").contains(name) {
            return None;
        }
        self.agents.lock().expect("no test panics while it holds the world").get(name).cloned()
    }

    /// The names of all servers that would take a write.
    pub(super) fn writable(&self) -> Vec<String> {
        self.servers()
            .iter()
            .filter(|(_, server)| server.orphan || (server.running && !server.stopping && server.primary))
            .map(|(name, _)| name.clone())
            .collect()
    }
}
