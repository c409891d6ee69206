//! The list of indexes that were built under rules that a major upgrade has changed.
//!
//! The upgrade writes the list once, and every copy of the data inherits it. A rebuild changes an index's filenode, which voids its entry.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::Marker;
use crate::postgres::datadir::durable::error_with_path;

/// The marker's file name in the data directory.
pub(crate) const FILE: &str = "quorate.indexes";

const FORMAT: u32 = 1;

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Entry {
    /// The database in which the upgrade found the index. It may have been renamed or copied since.
    pub(crate) database: String,
    /// The filenode that identifies the index. Its OID cannot, because `ALTER COLUMN ... TYPE` changes that even without a rebuild.
    pub(crate) filenode: u32,
    /// The number of a stored column whose values are also outdated, or 0. An index has one entry per such column.
    pub(crate) column: i16,
    /// A description of the change, as a sentence without a full stop.
    pub(crate) reason: String,
}

#[derive(Deserialize, Serialize)]
struct Content {
    format: u32,
    indexes: Vec<Entry>,
}

pub(crate) fn write(data_dir: &Path, indexes: Vec<Entry>) -> io::Result<()> {
    Marker::Indexes.write(data_dir, &serde_json::to_string(&Content { format: FORMAT, indexes })?)
}

/// Reads the list. Returns no entries if the file does not exist.
pub(crate) fn read(data_dir: &Path) -> io::Result<Vec<Entry>> {
    let parsed = match Marker::Indexes.read(data_dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        text => text.and_then(|text| parse(&text)),
    };
    parsed.map_err(|error| error_with_path(&Marker::Indexes.path(data_dir), &error))
}

fn parse(text: &str) -> io::Result<Vec<Entry>> {
    let content: Content = serde_json::from_str(text)?;
    if content.format != FORMAT {
        return Err(io::Error::other(format!("it has format {}, which needs a newer agent", content.format)));
    }
    Ok(content.indexes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_round_trips_and_damage_is_reported_with_path() {
        let data = tempfile::tempdir().unwrap();
        assert_eq!(read(data.path()).unwrap(), []);
        let entries = vec![Entry { database: "app".to_owned(), filenode: 16500, column: 0, reason: "why".to_owned() }];
        write(data.path(), entries.clone()).unwrap();
        assert_eq!(read(data.path()).unwrap(), entries);

        let text = std::fs::read_to_string(data.path().join(FILE)).unwrap();
        assert_eq!(text, r#"{"format":1,"indexes":[{"database":"app","filenode":16500,"column":0,"reason":"why"}]}"#);
        for damaged in (0..text.len()).map(|length| text[..length].to_owned()).chain([text.replace(":1,", ":2,")]) {
            std::fs::write(data.path().join(FILE), &damaged).unwrap();
            assert!(read(data.path()).unwrap_err().to_string().contains(FILE), "{damaged}");
        }
    }
}
