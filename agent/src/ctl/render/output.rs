//! The output formats shared by all commands that print rows.

use std::borrow::Cow;

use serde_json::{Map, Value};

use super::table::{Align, Column, Table};
use crate::config::yaml;
use crate::format::python;

/// The output format of a listing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Format {
    /// A table.
    #[default]
    Pretty,
    /// The same table, with the members as a tree.
    Topology,
    /// Tab-separated values.
    Tsv,
    /// One line of JSON.
    Json,
    /// YAML.
    Yaml,
}

impl Format {
    /// Whether this is a human-readable table, with a title and a footer.
    pub(crate) fn is_drawn(self) -> bool {
        matches!(self, Self::Pretty | Self::Topology)
    }
}

/// Whether empty strings appear in JSON and YAML.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EmptyValues {
    /// Empty strings are printed.
    Kept,
    /// Empty strings and their keys are omitted.
    LeftOut,
}

/// Rows of values with column headings.
#[derive(Clone, Debug, Default)]
pub(crate) struct Listing {
    /// The title of a drawn table.
    pub title: String,
    /// Headings and their alignment. If empty, no header is printed.
    pub columns: Vec<(Cow<'static, str>, Align)>,
    /// The rows, each with one value per column.
    pub rows: Vec<Vec<Value>>,
}

impl Listing {
    /// Renders the listing as text that ends in a newline.
    pub(crate) fn render(&self, format: Format, empty: EmptyValues) -> String {
        match format {
            Format::Pretty | Format::Topology => self.draw(),
            Format::Tsv => self.separated_by("\t"),
            Format::Json => format!("{}\n", python::json(&self.objects(empty))),
            Format::Yaml => format!("{}\n", yaml::block(&self.objects(empty))),
        }
    }

    fn draw(&self) -> String {
        let column = |(heading, align): &(Cow<'static, str>, Align)| Column { heading: heading.to_string(), align: *align };
        // Without headings, the columns are numbered to distinguish them.
        let numbered = |index| Column { heading: format!("Field {}", index + 1), align: Align::Left };
        let columns = match self.rows.first() {
            Some(row) if self.columns.is_empty() => (0..row.len()).map(numbered).collect(),
            _ => self.columns.iter().map(column).collect(),
        };
        Table { title: self.title.clone(), columns, rows: self.rows.iter().map(|row| row.iter().map(python::text).collect()).collect() }
            .draw()
    }

    /// Renders a heading line and one line per row, with `delimiter` between the values.
    pub(crate) fn separated_by(&self, delimiter: &str) -> String {
        let mut text = String::new();
        if !self.columns.is_empty() {
            text.push_str(&self.columns.iter().map(|(heading, _)| &**heading).collect::<Vec<_>>().join(delimiter));
            text.push('\n');
        }
        for row in &self.rows {
            text.push_str(&row.iter().map(python::text).collect::<Vec<_>>().join(delimiter));
            text.push('\n');
        }
        text
    }

    fn objects(&self, empty: EmptyValues) -> Value {
        let shown = |value: &Value| empty == EmptyValues::Kept || value.as_str() != Some("");
        let object = |row: &Vec<Value>| {
            let headings = self.columns.iter().map(|(heading, _)| heading.to_string());
            let entries = headings.zip(row.iter().cloned()).filter(|(_, value)| shown(value));
            Value::Object(entries.collect::<Map<_, _>>())
        };
        Value::Array(self.rows.iter().map(object).collect())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{EmptyValues, Format, Listing};
    use crate::ctl::render::table::Align;

    fn listing(rows: Vec<Vec<serde_json::Value>>) -> Listing {
        Listing { title: String::new(), columns: vec![("TL".into(), Align::Right), ("Reason".into(), Align::Left)], rows }
    }

    #[test]
    fn empty_listing_renders_in_every_format() {
        let empty = listing(Vec::new());
        for (format, text) in [
            (Format::Pretty, "+----+--------+\n| TL | Reason |\n+----+--------+\n+----+--------+\n"),
            (Format::Tsv, "TL\tReason\n"),
            (Format::Json, "[]\n"),
            (Format::Yaml, "[]\n\n"),
        ] {
            assert_eq!(empty.render(format, EmptyValues::Kept), text);
        }
    }

    #[test]
    fn empty_values_are_kept_or_omitted() {
        let listing = listing(vec![vec![json!(1), json!("")]]);
        assert_eq!(listing.render(Format::Json, EmptyValues::Kept), "[{\"TL\": 1, \"Reason\": \"\"}]\n");
        assert_eq!(listing.render(Format::Json, EmptyValues::LeftOut), "[{\"TL\": 1}]\n");
        assert_eq!(listing.render(Format::Tsv, EmptyValues::LeftOut), "TL\tReason\n1\t\n");
        assert_eq!(listing.render(Format::Yaml, EmptyValues::Kept), "- Reason: ''\n  TL: 1\n\n");
    }
}
