//! Finds the indexes of the [last upgrade's list](crate::postgres::datadir::markers::indexes) that have not been rebuilt.

use std::collections::{BTreeMap, BTreeSet};

use dcs_core::Deadline;

use crate::postgres::client::connection::{Connection, SqlError, as_hex};
use crate::postgres::datadir::markers::indexes::Entry;
use crate::types::preflight::{Rebuild, RebuildKind};

/// Selects a column that the generated column `stored` reads, and that `UPDATE` can set.
const INPUT: &str = "SELECT quote_ident(input.attname) FROM pg_attrdef JOIN pg_attribute input ON input.attrelid = adrelid \
    WHERE adrelid = stored.attrelid AND adnum = stored.attnum AND stored.attgenerated <> '' AND input.attidentity <> 'a' \
    AND adbin::text LIKE '%:varattno ' || input.attnum || ' %' AND input.attnum > 0 ORDER BY input.attnum LIMIT 1";

/// An index that still has its file from before the upgrade.
#[derive(Clone, Debug, Default)]
pub(crate) struct StaleIndex {
    pub(crate) entries: Vec<Entry>,
    /// The index name. This name and all the others are quoted.
    pub(crate) name: String,
    table: String,
    is_exclusion: bool,
    is_on_view: bool,
    /// One input column for each generated column with outdated values. Only an update of an input recomputes a generated column.
    inputs: BTreeSet<String>,
    /// The other columns with outdated values, which a trigger or the application computes.
    columns: Vec<String>,
}

/// Returns the indexes among `entries` that are still stale in the session's database. The query locks no table.
pub(crate) async fn find_stale(entries: &[Entry], session: &mut Connection, deadline: Deadline) -> Result<Vec<StaleIndex>, SqlError> {
    if entries.is_empty() {
        return Ok(Vec::new());
    }
    let array = |field: fn(&Entry) -> String| Vec::from_iter(entries.iter().map(field)).join(",");
    let sql = format!(
        "SELECT position - 1, {}, {}, indisexclusion, {}, {}, (SELECT relkind = 'm' FROM pg_class WHERE oid = indrelid) \
         FROM unnest('{{{}}}'::oid[], '{{{}}}'::int2[]) WITH ORDINALITY entry(filenode, number, position) \
         JOIN pg_class c ON relfilenode = filenode JOIN pg_index ON indexrelid = c.oid \
         LEFT JOIN pg_attribute stored ON attrelid = indrelid AND attnum = number ORDER BY position",
        as_hex("indexrelid::regclass"),
        as_hex("indrelid::regclass"),
        as_hex("quote_ident(attname)"),
        as_hex(INPUT),
        array(|entry| entry.filenode.to_string()),
        array(|entry| entry.column.to_string()),
    );
    let mut found = BTreeMap::<u32, StaleIndex>::new();
    for row in session.query(&sql, deadline).await? {
        let Some(entry) = row.value(0).and_then(|position: usize| entries.get(position)) else { continue };
        let index = found.entry(entry.filenode).or_default();
        // Databases that were copied from one another have identical entries.
        if index.entries.iter().any(|known| known.column == entry.column) {
            continue;
        }
        index.entries.push(entry.clone());
        index.name = row.hex_text(1).unwrap_or_default();
        index.table = row.hex_text(2).unwrap_or_default();
        index.is_exclusion = row.flag(3);
        index.is_on_view = row.flag(6);
        match row.hex_text(5) {
            Some(input) => index.inputs.extend([input]),
            None => index.columns.extend(row.hex_text(4)),
        }
    }
    Ok(found.into_values().collect())
}

impl StaleIndex {
    pub(crate) fn reason(&self) -> &str {
        self.entries.first().map_or("", |entry| &entry.reason)
    }

    /// Whether the table stores outdated values too. Rebuilding only the index would then clear the finding but leave those values wrong.
    pub(crate) fn has_stored_values(&self) -> bool {
        !self.inputs.is_empty() || !self.columns.is_empty()
    }

    pub(super) fn rebuild(&self, database: &str) -> Rebuild {
        let warning = if self.has_stored_values() { "; a rebuild alone does not correct its stored values" } else { "" };
        Rebuild {
            kind: RebuildKind::Upgrade,
            cause: format!("the index {} in the database {database} may give wrong results, because {}{warning}", self.name, self.reason()),
            remedy: format!("in the database {database}, {}", self.steps().join(", and then ")),
        }
    }

    fn steps(&self) -> Vec<String> {
        let Self { name, table, .. } = self;
        if self.is_on_view && self.has_stored_values() {
            return vec![format!("correct its sources, and run `REFRESH MATERIALIZED VIEW {table}`")];
        }
        let mut steps = Vec::new();
        if !self.columns.is_empty() {
            steps.push(format!("compute the values of {} in {table} again", self.columns.join(" and ")));
        }
        if !self.inputs.is_empty() {
            let assignments = Vec::from_iter(self.inputs.iter().map(|column| format!("{column} = {column}")));
            steps.push(format!("run `UPDATE ONLY {table} SET {}`", assignments.join(", ")));
        }
        let mode = if self.is_exclusion { "" } else { "CONCURRENTLY " };
        steps.push(format!("run `REINDEX INDEX {mode}{name}`"));
        steps
    }
}
