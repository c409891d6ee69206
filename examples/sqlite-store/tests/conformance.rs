//! The conformance kit on real database files, in virtual time.

use std::sync::Arc;

use async_trait::async_trait;
use dcs_core::conformance::{self, InProcess, InVirtualTime, Profile};
use dcs_core::fault::{FaultyStore, Plan};
use dcs_core::{BoxError, Clock, Deadline, Entry, Expect, KeyValueStore, Timing};
use rusqlite::Connection;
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

impl File {
    /// Runs `sql` on the store's file, with a second file attached as `backup`.
    fn execute(&self, sql: &str) -> Result<(), BoxError> {
        let connection = Connection::open(self.directory.path().join("store.db"))?;
        connection.execute("ATTACH ?1 AS backup", [self.directory.path().join("backup.db").to_string_lossy()])?;
        Ok(connection.execute_batch(&format!("BEGIN IMMEDIATE; {sql}; COMMIT"))?)
    }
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

    fn back_up(&self) -> Result<(), BoxError> {
        self.execute("CREATE TABLE backup.keys AS SELECT * FROM main.keys; CREATE TABLE backup.counter AS SELECT * FROM main.counter")
    }

    fn restore(&self) -> Result<(), BoxError> {
        self.execute(
            "DELETE FROM main.keys; INSERT INTO main.keys SELECT * FROM backup.keys;
             UPDATE main.counter SET revision = (SELECT revision FROM backup.counter)",
        )
    }

    fn wipe(&self) -> Result<(), BoxError> {
        self.execute("DELETE FROM main.keys; UPDATE main.counter SET revision = 0")
    }
}
