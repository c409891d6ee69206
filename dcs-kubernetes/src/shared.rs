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

/// What the watches need as well.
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
    /// Changes when the watches shall list again, because what they told turned out to be wrong.
    pub(crate) distrust: watch::Sender<u64>,
    pub(crate) detector: Detector,
    pub(crate) own_writes: OwnWrites,
    pub(crate) once: Once,
}

impl Shared {
    pub(crate) fn timing(&self) -> Timing {
        *self.timing.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Says each thing once.
#[derive(Default)]
pub(crate) struct Once(Mutex<HashSet<&'static str>>);

impl Once {
    pub(crate) fn say(&self, what: &'static str, say: impl FnOnce()) {
        if self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(what) {
            say();
        }
    }
}
