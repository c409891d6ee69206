//! The indexes that were built under rules which a major upgrade has changed.
//!
//! The upgrade writes the list once, and every copy of the data inherits it. A rebuild gives an index another file, which ends its entry.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::Marker;
use crate::postgres::datadir::durable::about;

/// Its name in the data directory.
pub(crate) const FILE: &str = "quorate.indexes";

const FORMAT: u32 = 1;

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Entry {
    /// Where the upgrade has found it. The database may have been renamed or copied since.
    pub(crate) database: String,
    /// It identifies the index, whose OID changes with `ALTER COLUMN ... TYPE` even if nothing is rebuilt.
    pub(crate) filenode: u32,
    /// The number of a stored column whose values are outdated too, or 0. An index has an entry for each.
    pub(crate) column: i16,
    /// What has changed, as a sentence without its full stop.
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

/// Data without the file have no entries.
pub(crate) fn read(data_dir: &Path) -> io::Result<Vec<Entry>> {
    let parsed = match Marker::Indexes.read(data_dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        text => text.and_then(|text| parse(&text)),
    };
    parsed.map_err(|error| about(&Marker::Indexes.path(data_dir), &error))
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
    fn the_list_is_read_back_and_a_damaged_one_is_an_error_with_its_path() {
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
