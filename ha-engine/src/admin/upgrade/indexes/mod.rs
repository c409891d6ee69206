//! Finds the indexes that a major upgrade leaves outdated. The agent never rebuilds an index.
//!
//! The check runs on the new version's private server, because no index can be created or rebuilt between that point and the commit.

mod rules;
mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result};
use dcs_core::Deadline;

use self::usage::Catalog;
use crate::admin::local::login::{Login, QUERY_TIMEOUT};
use crate::admin::local::output::long_listing;
use crate::postgres::client::connection::{Connection, Row};
use crate::postgres::datadir::markers::indexes;
use crate::postgres::datadir::markers::indexes::Entry;
use crate::postgres::preflight::collations;
use crate::postgres::preflight::stale_indexes;
use crate::postgres::preflight::stale_indexes::StaleIndex;
use crate::postgres::{LocalPostgres, blocking};

/// The timeout for the queries whose duration grows with the number of indexes.
const INDEX_QUERY_TIMEOUT: Duration = Duration::from_secs(60 * 60);

/// The information about indexes that is available only from the old version.
#[derive(Clone, Debug, Default)]
pub(super) struct Baseline {
    /// The version of each collation in use, by database and key. `pg_upgrade` resets most of the recorded ones.
    collations: BTreeMap<(String, Option<String>), String>,
    /// The outdated indexes from an earlier upgrade. `damage` is the error if that list cannot be read.
    earlier: Vec<Entry>,
    damage: Option<String>,
}

/// The outdated indexes of all databases.
#[derive(Debug)]
pub(super) struct Outdated {
    indexes: Vec<(String, StaleIndex)>,
    damage: Option<String>,
}

impl Baseline {
    pub(super) async fn of(postgres: &LocalPostgres) -> Result<Self> {
        let (login, data_dir) = (Login::of(postgres), postgres.data_dir());
        let mut baseline = match blocking(move || indexes::read(&data_dir)).await {
            Ok(earlier) => Self { earlier, ..Self::default() },
            Err(error) => Self { damage: Some(error.to_string()), ..Self::default() },
        };
        for database in login.databases().await? {
            let read =
                async { anyhow::Ok(collations::in_use(&mut login.connect(Some(&database)).await?, Deadline::after(QUERY_TIMEOUT)).await?) };
            for collation in read.await.with_context(|| format!("cannot read the collations of {database}"))? {
                let key = (database.clone(), collation.key());
                baseline.collations.extend(collation.built_with().map(|version| (key, version.to_owned())));
            }
        }
        Ok(baseline)
    }

    /// Finds the outdated indexes on `upgraded`, the server that `pg_upgrade` has produced. `versions` holds the old and the new release.
    pub(super) async fn outdated(&self, upgraded: &Login, versions: (u32, u32)) -> Result<Outdated> {
        let mut indexes = Vec::new();
        for database in upgraded.databases().await? {
            let found = self.outdated_in(upgraded, &database, versions).await;
            let found = found.with_context(|| format!("cannot examine the indexes of {database}"))?;
            indexes.extend(found.into_iter().map(|index| (database.clone(), index)));
        }
        Ok(Outdated { indexes, damage: self.damage.clone() })
    }

    async fn outdated_in(&self, upgraded: &Login, name: &str, versions: (u32, u32)) -> Result<Vec<StaleIndex>> {
        let (session, deadline) = (&mut upgraded.connect(Some(name)).await?, Deadline::after(INDEX_QUERY_TIMEOUT));
        let changed = self.changed_collations(name, session, deadline).await?;
        // The new catalogs have no statistics, so the planner's estimates would trigger JIT compilation.
        let settings = format!("SET jit = off; SET standard_conforming_strings = on; SET quorate.every_index = {}", !changed.is_empty());
        session.query(&settings, deadline).await?;
        let parts = session.query(include_str!("usage.sql"), deadline).await?;
        let mut entries = Vec::new();
        if !parts.is_empty() {
            let catalog = Catalog::read(session, changed, deadline).await?;
            let entry = |row: &Row| {
                let reason = rules::reason(&catalog.usage(row), catalog.database, versions)?;
                Some(Entry { database: name.to_owned(), filenode: row.value(0)?, column: row.value(1)?, reason })
            };
            entries.extend(parts.iter().filter_map(entry));
        }
        entries.extend(self.earlier.iter().map(|entry| Entry { database: name.to_owned(), ..entry.clone() }));
        Ok(stale_indexes::find_stale(&entries, session, deadline).await?)
    }

    async fn changed_collations(&self, database: &str, session: &mut Connection, deadline: Deadline) -> Result<BTreeSet<u32>> {
        let mut changed = BTreeSet::new();
        for collation in collations::in_use(session, deadline).await? {
            let former = self.collations.get(&(database.to_owned(), collation.key()));
            if former.zip(collation.actual.as_ref()).is_some_and(|(former, actual)| former != actual) {
                changed.insert(collation.oid);
                changed.extend(collation.is_default.then_some(collations::DEFAULT));
            }
        }
        Ok(changed)
    }
}

impl Outdated {
    pub(super) fn entries(&self) -> Vec<Entry> {
        self.indexes.iter().flat_map(|(_, index)| index.entries.clone()).collect()
    }

    /// Returns one note for each reason, which lists the affected indexes.
    pub(super) fn notes(&self) -> Vec<String> {
        let mut names = BTreeMap::<&str, Vec<String>>::new();
        for (database, index) in &self.indexes {
            let first = if index.has_stored_values() { " (first compute its stored column again)" } else { "" };
            names.entry(index.reason()).or_default().push(format!("{} in {database}{first}", index.name));
        }
        let listed =
            names.iter().filter_map(|(reason, names)| long_listing(&format!("{reason}, so rebuild these indexes afterwards"), names));
        let damage =
            self.damage.iter().map(|error| format!("rebuild any indexes that the last upgrade has named; its list is lost: {error}"));
        listed.chain(damage).collect()
    }

    /// Returns the warning that is shown at the end of an upgrade, if any index is outdated.
    pub(super) fn reminder(&self) -> Option<String> {
        (!self.indexes.is_empty()).then(|| {
            format!(
                "searches can miss rows and unique indexes can accept duplicates until you rebuild the outdated indexes; \
                 `quoratectl check` reports each of the {} with its commands",
                self.indexes.len()
            )
        })
    }
}
