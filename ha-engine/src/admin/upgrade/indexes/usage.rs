//! Reads the inputs of the [rules](super::rules) for an index from a database's catalogs.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result};
use dcs_core::Deadline;

use super::rules::{Database, Usage};
use crate::admin::local::login::text;
use crate::postgres::client::connection::{Connection, Row};
use crate::postgres::preflight::collations;

/// Reads the database's locale and encoding. Versions before 15 and 17 lack some of the columns.
const DATABASE: &str = "SELECT coalesce(to_json(d) ->> 'datlocprovider', 'c') = 'c', \
    to_json(d) ->> 'datlocprovider' = 'b' AND to_json(d) ->> 'datlocale' <> 'C', pg_encoding_max_length(encoding) > 1, \
    EXISTS (SELECT FROM pg_ts_config_map JOIN pg_ts_dict d ON d.oid = mapdict JOIN pg_ts_template t ON t.oid = dicttemplate \
    WHERE tmplname = 'unaccent') FROM pg_database d WHERE datname = current_database()";

const BUILTIN_COLLATIONS: &str = "SELECT oid FROM pg_collation c WHERE collprovider = 'b' AND to_json(c) ->> 'colllocale' <> 'C'";

/// Returns the name and the words of each function whose source is in the catalogs.
const FUNCTIONS: &str = "SELECT proname, regexp_replace(pg_get_functiondef(oid) COLLATE \"C\", '[^A-Za-z0-9_]+', ' ', 'g') FROM pg_proc \
    WHERE oid >= 16384 AND prokind = 'f' AND prolang NOT IN (12, 13) AND proname ~ '^[A-Za-z0-9_]+$'";

/// The catalog data that all indexes of a database share.
#[derive(Debug)]
pub(super) struct Catalog {
    pub(super) database: Database,
    builtin_collations: BTreeSet<u32>,
    changed_collations: BTreeSet<u32>,
    /// The words in the source of the user-defined functions, by function name.
    functions: BTreeMap<String, BTreeSet<String>>,
}

impl Catalog {
    pub(super) async fn read(session: &mut Connection, changed_collations: BTreeSet<u32>, deadline: Deadline) -> Result<Self> {
        let rows = session.query(DATABASE, deadline).await?;
        let row = rows.first().context("the database has disappeared")?;
        let database = Database {
            has_libc_provider: row.flag(0),
            has_builtin_collation: row.flag(1),
            is_multibyte: row.flag(2),
            unaccents_searches: row.flag(3),
        };
        let rows = session.query(BUILTIN_COLLATIONS, deadline).await?;
        let mut builtin_collations = BTreeSet::from_iter(rows.iter().filter_map(|row| row.value(0)));
        builtin_collations.extend(database.has_builtin_collation.then_some(collations::DEFAULT));
        let mut functions = BTreeMap::<String, BTreeSet<String>>::new();
        for row in session.query(FUNCTIONS, deadline).await? {
            functions.entry(text(&row, 0).to_ascii_lowercase()).or_default().extend(words(&text(&row, 1)));
        }
        Ok(Self { database, builtin_collations, changed_collations, functions })
    }

    /// Parses a result row of `usage.sql`.
    pub(super) fn usage(&self, row: &Row) -> Usage {
        let collations: BTreeSet<u32> = text(row, 6).split(' ').filter_map(|oid| oid.parse().ok()).collect();
        let (own, calls_user_function) = (words(&text(row, 2)), row.flag(3));
        Usage {
            words: if calls_user_function { self.with_nested_calls(own) } else { own },
            calls_user_function,
            has_only_simple_search: row.flag(4),
            has_inexact_equality: row.flag(5),
            has_builtin_collation: !collations.is_disjoint(&self.builtin_collations),
            has_changed_collation: !collations.is_disjoint(&self.changed_collations),
        }
    }

    /// Adds the words of all called functions. PostgreSQL does not record calls, so any word that names a function counts as a call.
    fn with_nested_calls(&self, mut found: BTreeSet<String>) -> BTreeSet<String> {
        let mut unvisited = Vec::from_iter(found.iter().cloned());
        while let Some(name) = unvisited.pop() {
            for word in self.functions.get(&name).into_iter().flatten() {
                if found.insert(word.clone()) {
                    unvisited.push(word.clone());
                }
            }
        }
        found
    }
}

fn words(text: &str) -> BTreeSet<String> {
    text.split(' ').map(str::to_ascii_lowercase).collect()
}
