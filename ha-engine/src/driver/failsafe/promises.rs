//! Records this node's failsafe promises, so that its next agent knows them. See [`PromiseRecord`].

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::{ClusterView, MemberRecord};

use crate::decide::events::Event;
use crate::driver::Engine;
use crate::ports::LeaseGuard;
use crate::types::exclusion::Term;
use crate::types::promise_record::{self, PROMISE_RECORD, PromiseRecord};
use crate::types::server::ControlData;

/// Timeout for reading the control file.
const CONTROL_FILE_TIMEOUT: Duration = Duration::from_secs(2);

/// Stores the promise record. The loop shares it with the request handlers. It does nothing before the engine has started.
#[derive(Clone, Debug, Default)]
pub(crate) struct Recorder(Arc<Mutex<Option<Recording>>>);

#[derive(Debug)]
struct Recording {
    guard: Arc<dyn LeaseGuard>,
    record: PromiseRecord,
    /// Whether the guard has a record with this ID, which the next agent may trust.
    is_stored: bool,
}

impl Recording {
    fn store(&mut self) -> bool {
        let is_stored = self.guard.record_promises(&self.record.to_bytes());
        self.is_stored |= is_stored;
        is_stored
    }
}

impl Recorder {
    fn lock(&self) -> MutexGuard<'_, Option<Recording>> {
        // Every operation leaves the value consistent.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a promise before it is sent. Returns `false` if the next agent could miss the promise, which must then not be sent.
    pub(in crate::driver) fn add(&self, term: Term) -> bool {
        let mut recording = self.lock();
        let Some(recording) = recording.as_mut() else { return true };
        recording.record.term = Some(term.covering(recording.record.term));
        recording.store() || !recording.is_stored
    }
}

impl Engine {
    /// Adopts the previous agent's record at startup. Without a complete record, assumes that the previous agent has just made a promise.
    pub(in crate::driver) async fn take_over_promises(&mut self, view: &ClusterView) {
        let (guard, key) = (self.guards.fence.lease_guard(), view.member(&self.me));
        let mut found = guard.recorded_promises().and_then(|bytes| PromiseRecord::parse(&bytes, self.schedule.started_at));
        let control = if found.is_some_and(|record| record.stopped_server.is_some()) { self.control_file().await } else { None };
        found.take_if(|record| !record.is_complete(key, control.as_ref()));

        let assumed = Term::new(self.schedule.started_at, self.settings.global.ttl);
        let record = found.unwrap_or_else(|| PromiseRecord { id: fastrand::u64(..), term: Some(assumed), stopped_server: None });
        if found.is_some() {
            self.report(Event::PromisesRead(record.term));
        }
        *self.guards.promises.lock() = Some(Recording { guard, record, is_stored: found.is_some() });
    }

    /// Adds the record's ID to the member key. Any other agent removes it again, because it rewrites the key.
    pub(in crate::driver) fn publish_promise_record(&self, key: &mut MemberRecord) {
        let mut recording = self.guards.promises.lock();
        let Some(recording) = recording.as_mut().filter(|_| self.settings.global.failsafe_mode) else { return };
        if recording.is_stored || recording.store() {
            key.other.insert(PROMISE_RECORD.to_owned(), recording.record.published_id().into());
        }
    }

    /// Records the stopped server's fingerprint before the agent exits, so that the record stays valid after the member key expires.
    pub(in crate::driver) async fn record_stopped_server(&self) {
        if !self.guards.promises.lock().as_ref().is_some_and(|recording| recording.is_stored) {
            return;
        }
        let stopped_server = self.control_file().await.as_ref().and_then(promise_record::fingerprint);
        if let Some(recording) = self.guards.promises.lock().as_mut() {
            recording.record.stopped_server = stopped_server;
            recording.store();
        }
    }

    async fn control_file(&self) -> Option<ControlData> {
        let deadline = Deadline::after(CONTROL_FILE_TIMEOUT);
        deadline.bound("read the control file", self.postgres.control_data(deadline)).await.ok()?.ok()
    }
}
