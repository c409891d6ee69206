//! The `quorate:` settings of the dynamic configuration for the archive and for standbys that lack WAL.

use dcs_core::model::Lsn;
use serde_json::{Map, Value};

use super::health::Reader;
use super::values;

/// The default `archive_keep_size`, equal to PostgreSQL's default `max_wal_size`.
const DEFAULT_KEEP: u64 = 1 << 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WalPolicy {
    /// How many bytes of unarchived WAL a standby keeps.
    pub(crate) archive_keep_size: u64,
    /// An archive gap that ends at or before this position is no longer reported.
    pub(crate) last_backup_lsn: Option<Lsn>,
    pub(crate) reinit_on_missing_wal: bool,
}

impl WalPolicy {
    /// Parses the policy. An invalid value is replaced by its default and produces a warning.
    pub(crate) fn read(document: &Map<String, Value>) -> (Self, Vec<String>) {
        let mut reader = Reader::new(document);
        let keep = reader.get("archive_keep_size", "a size such as 2GB, or 0", |value| u64::try_from(values::int(value, Some("MB"))?).ok());
        let policy = Self {
            archive_keep_size: keep.map_or(DEFAULT_KEEP, |megabytes| megabytes.saturating_mul(1 << 20)),
            last_backup_lsn: reader.get("last_backup_lsn", "a WAL position such as 0/3000028", |value| value.as_str()?.parse().ok()),
            reinit_on_missing_wal: reader.get("reinit_on_missing_wal", "true or false", values::bool_word).unwrap_or(false),
        };
        (policy, reader.warnings)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn wal_settings_fall_back_to_defaults_with_warnings() {
        for (section, expected, warnings) in [
            (json!(null), (1 << 30, None, false), 0),
            (json!({"archive_keep_size": "2GB", "last_backup_lsn": "0/10", "reinit_on_missing_wal": "on"}), (2 << 30, Some(16), true), 0),
            (json!({"archive_keep_size": 0}), (0, None, false), 0),
            (json!({"archive_keep_size": i64::MAX}), (u64::MAX, None, false), 0),
            (json!({"archive_keep_size": -1, "last_backup_lsn": 7, "reinit_on_missing_wal": "maybe"}), (1 << 30, None, false), 3),
        ] {
            let (read, reported) = WalPolicy::read(json!({"quorate": section}).as_object().unwrap());
            let found = (read.archive_keep_size, read.last_backup_lsn.map(|lsn| lsn.0), read.reinit_on_missing_wal);
            assert_eq!((found, reported.len()), (expected, warnings), "{section}: {reported:?}");
        }
    }
}
