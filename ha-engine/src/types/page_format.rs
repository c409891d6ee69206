//! The fields of a control file that determine how pages and WAL are read. Two servers may exchange files only if these are equal.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::server::ControlData;

const CHECKSUMS: &str = "Data page checksum version";

/// The labels of `pg_controldata`, with the columns of `pg_control_init()`.
const FIELDS: [(&str, Option<&str>); 15] = [
    ("Catalog version number", None),
    ("Maximum data alignment", Some("max_data_alignment")),
    ("Database block size", Some("database_block_size")),
    ("Blocks per segment of large relation", Some("blocks_per_segment")),
    ("Pages per SLRU segment", None),
    ("WAL block size", Some("wal_block_size")),
    ("Bytes per WAL segment", Some("bytes_per_wal_segment")),
    ("Maximum length of identifiers", Some("max_identifier_length")),
    ("Maximum columns in an index", Some("max_index_columns")),
    ("Maximum size of a TOAST chunk", Some("max_toast_chunk_size")),
    ("Size of a large-object chunk", Some("large_object_chunk_size")),
    ("Date/time type storage", None),
    ("Float8 argument passing", Some("float8_pass_by_value")),
    (CHECKSUMS, Some("data_page_checksum_version")),
    ("Default char data signedness", Some("default_char_signedness")),
];

/// The control file's fields that affect the format of a server's files.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[non_exhaustive]
#[serde(transparent)]
pub struct PageFormat {
    fields: BTreeMap<String, String>,
}

impl PageFormat {
    /// The query whose rows [`Self::of_rows`] reads.
    pub(crate) const QUERY: &str = "SELECT key, value FROM pg_control_init() c, json_each_text(to_json(c))";
    /// The fallback query for a server on which an operator has revoked access to `pg_control_init()`.
    pub(crate) const CHECKSUM_QUERY: &str = "SELECT 'data_page_checksum_version', (current_setting('data_checksums') = 'on')::int";

    pub(crate) fn of_control(control: &ControlData) -> Self {
        Self::of_lines(&control.lines)
    }

    fn of_lines(lines: &[(String, String)]) -> Self {
        let field = |label: &str| lines.iter().find(|(found, _)| found == label).cloned();
        Self { fields: FIELDS.iter().filter_map(|(label, _)| field(label)).collect() }
    }

    pub(crate) fn of_rows<'a>(rows: impl Iterator<Item = (&'a str, &'a str)>) -> Self {
        let field = |(column, value): (&str, &str)| {
            let (label, _) = FIELDS.iter().find(|(_, known)| *known == Some(column))?;
            let printed = match (column, value) {
                ("float8_pass_by_value", "true") => "by value",
                ("float8_pass_by_value", _) => "by reference",
                ("default_char_signedness", "true") => "signed",
                ("default_char_signedness", _) => "unsigned",
                _ => value,
            };
            Some(((*label).to_owned(), printed.to_owned()))
        };
        Self { fields: rows.filter_map(field).collect() }
    }

    /// Describes how this format differs from `other`, the format of the server `name`. Only the fields that both have are compared.
    pub fn difference(&self, other: &Self, name: &str) -> Option<String> {
        let describe = |(label, own): (&String, &String)| {
            let theirs = other.fields.get(label).filter(|theirs| *theirs != own)?;
            Some(format!("\"{label}\" is {own} in its control file and {theirs} in that of {name}"))
        };
        let found: Vec<String> = self.fields.iter().filter_map(describe).collect();
        (!found.is_empty()).then(|| found.join(", and "))
    }

    /// Returns the reason why `pg_rewind` must not copy from `source`, if any. It installs the source's control file, so a source without
    /// checksums only turns them off.
    pub(crate) fn rewind_obstacle(&self, source: &Self, name: &str) -> Option<String> {
        let mut relevant = source.clone();
        relevant.fields.retain(|label, value| !(label == CHECKSUMS && value == "0"));
        self.difference(&relevant, name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stopped(checksums: u8) -> PageFormat {
        let lines = [
            ("Catalog version number", "1"),
            ("Float8 argument passing", "by value"),
            (CHECKSUMS, &checksums.to_string()),
            ("Default char data signedness", "signed"),
            ("max_connections setting", &format!("1{checksums}")),
        ];
        PageFormat::of_lines(&lines.map(|(label, value)| (label.to_owned(), value.to_owned())))
    }

    fn running(checksums: &str, is_signed: &str) -> PageFormat {
        let rows = [("float8_pass_by_value", "true"), ("data_page_checksum_version", checksums), ("default_char_signedness", is_signed)];
        PageFormat::of_rows(rows.into_iter())
    }

    /// The format of a stopped server comes from `pg_controldata`, and that of a running one from a query.
    #[test]
    fn comparison_reports_only_format_fields() {
        assert_eq!(stopped(1).difference(&running("1", "true"), "a"), None);
        assert!(stopped(1).difference(&running("1", "false"), "a").unwrap().contains("signedness"));
        let difference = stopped(0).difference(&stopped(1), "a").unwrap();
        assert_eq!(difference, "\"Data page checksum version\" is 0 in its control file and 1 in that of a");
    }

    #[test]
    fn rewind_may_turn_checksums_off_but_not_on() {
        assert!(stopped(0).rewind_obstacle(&running("1", "true"), "a").is_some());
        assert_eq!(stopped(1).rewind_obstacle(&running("0", "true"), "a"), None);
        assert_eq!(stopped(1).rewind_obstacle(&running("1", "true"), "a"), None);
    }
}
