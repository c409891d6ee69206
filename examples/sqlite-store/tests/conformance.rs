//! The conformance kit on real database files, in virtual time.

use std::sync::Arc;

use async_trait::async_trait;
use dcs_core::conformance::{self, InProcess, InVirtualTime, Profile};
use dcs_core::fault::{FaultyStore, Plan};
use dcs_core::{BoxError, Clock, Deadline, Entry, Expect, KeyValueStore, Timing};
use sqlite_store::Sqlite;
use tempfile::TempDir;

fn main() {
    let found = |clock| File { directory: TempDir::new().expect("a directory"), clock, calls: Plan::new(Timing::default().retry_timeout) };
    let harness = InVirtualTime { name: "sqlite", profile: Profile { liveness_per_key: true, ..Profile::default() }, found };
    libtest_mimic::run(&libtest_mimic::Arguments::from_args(), conformance::trials(Arc::new(harness))).exit();
}

struct File {
    directory: TempDir,
    clock: Arc<dyn Clock>,
    /// Injects nothing; it counts.
    calls: Plan,
}

#[async_trait]
impl InProcess for File {
    fn client(&self, timing: Timing) -> Arc<dyn KeyValueStore> {
        let client = Sqlite::new(self.directory.path().join("store.db"), timing, Arc::clone(&self.clock));
        FaultyStore::new(Arc::new(client), self.calls.clone())
    }

    fn requests(&self) -> u64 {
        self.calls.calls()
    }

    async fn revoke(&self, entry: &Entry) -> Result<(), BoxError> {
        let timing = Timing::default();
        self.client(timing).delete(&entry.key, Expect::Any, Deadline::after(timing.retry_timeout)).await?;
        Ok(())
    }
}
