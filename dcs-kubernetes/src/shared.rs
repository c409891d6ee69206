//! State that the store shares with its watch tasks.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, PoisonError};

use dcs_core::model::MemberName;
use dcs_core::own_writes::OwnWrites;
use dcs_core::rollback::Detector;
use dcs_core::tries::Jitter;
use dcs_core::{Clock, Timing};
use tokio::sync::watch;

use crate::cache::Cache;
use crate::client::Client;
use crate::config::Config;
use crate::object::Names;
use crate::paths::Paths;

/// The state that both the store and its watch tasks use.
pub(crate) struct Shared {
    pub(crate) config: Mutex<Config>,
    pub(crate) names: Names,
    pub(crate) paths: Paths,
    pub(crate) name: MemberName,
    pub(crate) client: Client,
    pub(crate) cache: Cache,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) jitter: Jitter,
    pub(crate) timing: Mutex<Timing>,
    /// Incremented when the cache is found stale, which makes the watch tasks list again.
    pub(crate) relist: watch::Sender<u64>,
    pub(crate) detector: Detector,
    pub(crate) own_writes: OwnWrites,
    pub(crate) once: Once,
}

impl Shared {
    pub(crate) fn timing(&self) -> Timing {
        *self.timing.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Logs each kind of message only once.
#[derive(Default)]
pub(crate) struct Once(Mutex<HashSet<&'static str>>);

impl Once {
    pub(crate) fn log(&self, key: &'static str, log: impl FnOnce()) {
        if self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(key) {
            log();
        }
    }
}
