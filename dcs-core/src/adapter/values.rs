//! The permanent keys.

use std::sync::PoisonError;

use serde_json::{Map, Value};

use super::KeyValueDcs;
use crate::codec::{self, sites};
use crate::keys::Key;
use crate::model::{Announcement, Revision, Status};
use crate::{Deadline, Deletion, Error, Expect, InitializeWrite, KeyValueStore, Write};

/// How to interpret a failed condition after an attempt without a response, when the stored value equals the one being written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OnEqualValue {
    /// The writer does not matter: the intended value is stored.
    Success,
    /// The writer matters, and cannot be identified.
    Undecided,
}

impl KeyValueDcs {
    /// Writes a permanent key: compare-and-set if `expected` is given, otherwise unconditional.
    pub(super) async fn set(
        &self,
        key: Key<'_>,
        value: &str,
        expected: Option<&Revision>,
        operation: &'static str,
        deadline: Deadline,
    ) -> Result<Write, Error> {
        let expect = expected.map_or(Expect::Any, Expect::Revision);
        self.put(self.key(key), value, expect, OnEqualValue::Success, operation, deadline).await
    }

    /// Writes the synchronous state. Unlike other keys it has no unconditional write: without `expected`, the key must be absent.
    pub(super) async fn write_sync(&self, value: &str, expected: Option<&Revision>, deadline: Deadline) -> Result<Write, Error> {
        let expect = expected.map_or(Expect::Absent, Expect::Revision);
        self.put(self.key(Key::Sync), value, expect, OnEqualValue::Success, "write the synchronous state", deadline).await
    }

    pub(super) async fn write_operation(&self, value: &str, expected: Option<&Revision>, deadline: Deadline) -> Result<Write, Error> {
        let expect = expected.map_or(Expect::Absent, Expect::Revision);
        self.put(self.path.operation_key(), value, expect, OnEqualValue::Success, "write the operation record", deadline).await
    }

    pub(super) async fn write_initialize(&self, how: InitializeWrite, system_id: &str, deadline: Deadline) -> Result<Write, Error> {
        let expect = match how {
            InitializeWrite::CreateOnly => Expect::Absent,
            InitializeWrite::Overwrite => Expect::Any,
        };
        // Every bootstrapping member writes the same empty value, so reading it back does not identify the writer. Two members that both
        // claimed it would create two clusters.
        let on_equal = if system_id.is_empty() { OnEqualValue::Undecided } else { OnEqualValue::Success };
        self.put(self.key(Key::Initialize), system_id, expect, on_equal, "write the initialize key", deadline).await
    }

    /// Deletes the current `initialize` key, but not one that another member creates meanwhile.
    pub(super) async fn delete_initialize(&self, deadline: Deadline) -> Result<(), Error> {
        let key = self.key(Key::Initialize);
        let mut tries = self.tries("cancel the initialization", deadline);
        let mut found: Option<Revision> = None;
        loop {
            let attempt = async {
                if found.is_none() {
                    found = self.store.get(&key, deadline).await?.map(|entry| entry.revision);
                }
                match &found {
                    Some(revision) => self.store.delete(&key, Expect::Revision(revision), deadline).await,
                    None => Ok(Deletion::Absent),
                }
            };
            match tries.run(attempt).await {
                Ok(deletion) => {
                    if let Deletion::Deleted(revision) = deletion {
                        self.cache().record_deletion(&key, revision.as_ref());
                    }
                    return Ok(());
                }
                Err(error) => tries.after(error).await?,
            }
        }
    }

    pub(super) async fn clear_sync(&self, expected: Option<&Revision>, deadline: Deadline) -> Result<bool, Error> {
        let operation = "clear the synchronous state";
        let expect = expected.map_or(Expect::Any, Expect::Revision);
        if self.store.capabilities().empties_sync {
            let write = self.put(self.key(Key::Sync), "{}", expect, OnEqualValue::Success, operation, deadline).await?;
            return Ok(write.is_applied());
        }
        let key = self.key(Key::Sync);
        let mut tries = self.tries(operation, deadline);
        self.cache().invalidate(&key);
        loop {
            match tries.run(self.store.delete(&key, expect, deadline)).await {
                Ok(Deletion::Deleted(revision)) => {
                    self.cache().record_deletion(&key, revision.as_ref());
                    return Ok(true);
                }
                Ok(Deletion::Absent) => return Ok(expected.is_none() || tries.may_have_been_applied()),
                Ok(Deletion::Refused) => return Ok(false),
                Err(error) => tries.after(error).await?,
            }
        }
    }

    /// Writes `status`, and the legacy position if requested, unless the cache shows that the value is already stored.
    pub(super) async fn write_changed_status(&self, status: &Status, legacy_optime: bool, deadline: Deadline) -> Result<bool, Error> {
        let operation = "write the status";
        let site = self.site.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let text = sites::add(codec::encode_status(status), sites::CURRENT, site.as_deref());
        let mut wrote = false;
        if !self.is_cached(Key::Status, |stored| same_json(stored, text.as_bytes())) {
            self.set(Key::Status, &text, None, operation, deadline).await?;
            wrote = true;
        }
        if legacy_optime {
            let text = status.last_lsn.0.to_string();
            if !self.is_cached(Key::LegacyOptime, |stored| stored == text.as_bytes()) {
                self.set(Key::LegacyOptime, &text, None, operation, deadline).await?;
                wrote = true;
            }
        }
        Ok(wrote)
    }

    pub(super) async fn write_changed_failsafe(&self, members: &Map<String, Value>, deadline: Deadline) -> Result<bool, Error> {
        let text = Value::Object(members.clone()).to_string();
        if self.is_cached(Key::Failsafe, |stored| same_json(stored, text.as_bytes())) {
            return Ok(false);
        }
        self.set(Key::Failsafe, &text, None, "write the failsafe members", deadline).await?;
        Ok(true)
    }

    pub(super) async fn write_announcement(&self, announcement: &Announcement, update: bool, deadline: Deadline) -> Result<bool, Error> {
        let (key, text) = (self.path.announcement_key(), announcement.encode());
        let mut tries = self.tries("announce the leadership", deadline);
        loop {
            let attempt = async {
                let stored = self.store.get(&key, deadline).await?;
                let value = stored.as_ref().map(|entry| entry.value.as_slice());
                let is_own = value.and_then(Announcement::decode).is_some_and(|stored| announcement.is_same_leadership(&stored));
                if !(update && is_own || announcement.supersedes(value, self.store.name(), &key)?) {
                    return Ok(None);
                }
                let expect = stored.as_ref().map_or(Expect::Absent, |entry| Expect::Revision(&entry.revision));
                self.store.put(&key, text.as_bytes(), expect, deadline).await.map(Some)
            };
            match tries.run(attempt).await {
                Ok(None) => return Ok(false),
                Ok(Some(Write::Applied(revision))) => {
                    self.cache().record_write(&key, text.as_bytes(), &revision, None);
                    return Ok(true);
                }
                // The key changed after it was read.
                Ok(Some(Write::Refused)) => {}
                Err(error) => tries.after(error).await?,
            }
        }
    }

    fn is_cached(&self, key: Key<'_>, same: impl FnOnce(&[u8]) -> bool) -> bool {
        self.cache().entry(&self.key(key)).is_some_and(|entry| same(&entry.value))
    }

    async fn put(
        &self,
        key: String,
        value: &str,
        expect: Expect<'_>,
        on_equal: OnEqualValue,
        operation: &'static str,
        deadline: Deadline,
    ) -> Result<Write, Error> {
        let mut tries = self.tries(operation, deadline);
        self.cache().invalidate(&key);
        loop {
            match tries.run(self.store.put(&key, value.as_bytes(), expect, deadline)).await {
                Ok(Write::Applied(revision)) => {
                    self.cache().record_write(&key, value.as_bytes(), &revision, None);
                    return Ok(Write::Applied(revision));
                }
                Ok(Write::Refused) if !tries.may_have_been_applied() => return Ok(Write::Refused),
                Ok(Write::Refused) => {
                    // The condition may have failed because an earlier attempt of ours was applied, so read the value back.
                    let stored = tries.run(self.store.get(&key, deadline)).await.map_err(|_| tries.undecided())?;
                    return match stored.filter(|entry| entry.value == value.as_bytes()) {
                        None => Ok(Write::Refused),
                        Some(_) if on_equal == OnEqualValue::Undecided => Err(tries.undecided()),
                        Some(entry) => Ok(Write::Applied(entry.revision)),
                    };
                }
                Err(error) => tries.after(error).await?,
            }
        }
    }
}

/// Whether two byte strings are equal as JSON, comparing scalars by their text form. Invalid JSON is never equal.
pub(super) fn same_json(stored: &[u8], new: &[u8]) -> bool {
    let parse = |text| serde_json::from_slice::<Value>(text).ok();
    match (parse(stored), parse(new)) {
        (Some(stored), Some(new)) => codec::same_value(&stored, &new),
        _ => false,
    }
}
