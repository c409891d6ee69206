//! The versions of the collations that a database uses. An index is valid only under the version with which it was built.

use dcs_core::Deadline;

use crate::postgres::client::connection::{Connection, Row, SqlError, as_hex, identifier};
use crate::types::preflight::{Rebuild, RebuildKind};

/// The OID by which a column refers to its database's collation.
pub(crate) const DEFAULT: u32 = 100;

/// The first version that records the version of a database's collation.
const DATABASE_COLLATION_VERSION_SINCE: u32 = 150_000;

/// PostgreSQL records no dependency on a predefined collation, such as `unicode`.
const IS_IN_USE: &str = "oid IN (SELECT refobjid FROM pg_depend WHERE refclassid = 'pg_collation'::regclass \
    UNION SELECT unnest(indcollation) FROM pg_index)";

/// Matches the collation that has the database's locale. `initdb` creates a collation for each locale, and records its version.
const HAS_DATABASES_LOCALE: &str =
    "lower(collname) = (SELECT lower(replace(datcollate, '-', '')) FROM pg_database WHERE datname = current_database())";

const DATABASE_VERSIONS: &str = "SELECT datname, datcollversion, pg_database_collation_actual_version(oid) FROM pg_database";

#[derive(Clone, Debug)]
pub(crate) struct Collation {
    pub(crate) oid: u32,
    pub(crate) name: String,
    /// The quoted name, or `None` for the database's default collation.
    sql_name: Option<String>,
    /// Whether the collation has the locale of the database.
    pub(crate) is_default: bool,
    /// The version with which the indexes were built.
    recorded: Option<String>,
    /// The version that the system provides.
    pub(crate) actual: Option<String>,
}

impl Collation {
    /// Returns a key that identifies the collation in every major version. `None` stands for the database's default collation, which has a
    /// name only before version 15.
    pub(crate) fn key(&self) -> Option<String> {
        self.sql_name.clone().filter(|_| !self.is_default)
    }

    /// Returns the version under which the existing indexes are valid.
    pub(crate) fn built_with(&self) -> Option<&str> {
        self.recorded.as_deref().or(self.actual.as_deref())
    }

    /// Returns the rebuild that a version mismatch requires. The database's default collation is left to [`mismatched_databases`].
    pub(super) fn mismatch(&self, database: &str) -> Option<Rebuild> {
        let name = self.sql_name.as_ref()?;
        let subject = format!("the collation {name} in the database {database}");
        mismatch(database, &subject, &format!("ALTER COLLATION {name} REFRESH VERSION"), self.recorded.as_deref(), self.actual.as_deref())
    }
}

/// Returns the collations that the session's database uses.
pub(crate) async fn in_use(session: &mut Connection, deadline: Deadline) -> Result<Vec<Collation>, SqlError> {
    let has_own_version = session.server_version >= DATABASE_COLLATION_VERSION_SINCE;
    let is_default = if has_own_version { "false" } else { HAS_DATABASES_LOCALE };
    let sql = format!(
        "SELECT oid, {}, {}, {is_default}, collversion, pg_collation_actual_version(oid) FROM pg_collation \
         WHERE collprovider <> 'd' AND ({IS_IN_USE} OR {is_default})",
        as_hex("collname"),
        as_hex("collnamespace::regnamespace || '.' || quote_ident(collname)"),
    );
    let version = |row: &Row, column| row.text(column).map(str::to_owned);
    let named = |row: &Row| Collation {
        oid: row.value(0).unwrap_or_default(),
        name: row.hex_text(1).unwrap_or_default(),
        sql_name: row.hex_text(2),
        is_default: row.flag(3),
        recorded: version(row, 4),
        actual: version(row, 5),
    };
    let mut found = Vec::from_iter(session.query(&sql, deadline).await?.iter().map(named));
    if has_own_version {
        for row in session.query(&format!("{DATABASE_VERSIONS} WHERE datname = current_database()"), deadline).await? {
            let name = format!("the default of {}", row.text(0).unwrap_or_default());
            let (recorded, actual) = (version(&row, 1), version(&row, 2));
            found.push(Collation { oid: DEFAULT, name, sql_name: None, is_default: true, recorded, actual });
        }
    }
    Ok(found)
}

/// Returns a rebuild for each database whose default collation has changed. A mismatch in a template makes `CREATE DATABASE` fail.
pub(super) async fn mismatched_databases(session: &mut Connection, deadline: Deadline) -> Result<Vec<Rebuild>, SqlError> {
    if session.server_version < DATABASE_COLLATION_VERSION_SINCE {
        return Ok(Vec::new());
    }
    let sql = format!("{DATABASE_VERSIONS} WHERE datcollversion IS NOT NULL AND datallowconn AND datconnlimit <> -2 ORDER BY datname");
    let of_row = |row: &Row| {
        let database = row.text(0)?;
        let subject = format!("the collation of the database {database}");
        let refresh = format!("ALTER DATABASE {} REFRESH COLLATION VERSION", identifier(database));
        mismatch(database, &subject, &refresh, row.text(1), row.text(2))
    };
    Ok(session.query(&sql, deadline).await?.iter().filter_map(of_row).collect())
}

/// Returns a rebuild if the `recorded` version of `subject` differs from the `actual` one. The statement `refresh` records the actual one.
fn mismatch(database: &str, subject: &str, refresh: &str, recorded: Option<&str>, actual: Option<&str>) -> Option<Rebuild> {
    let recorded = recorded.filter(|recorded| Some(*recorded) != actual)?;
    let reindex = format!("REINDEX DATABASE {}", identifier(database));
    let remedy = match actual {
        Some(_) => format!("in the database {database}, rebuild the indexes on text, as with `{reindex}`, and then run `{refresh}`"),
        // PostgreSQL refuses to refresh the version if the system provides none.
        None => format!("return to the former C library, or move the database {database} to a new one with pg_dump"),
    };
    let actual = actual.unwrap_or("none");
    let cause = format!("{subject} had version {recorded}, and the system provides {actual}, so indexes on text may give wrong results");
    Some(Rebuild { kind: RebuildKind::Collation, cause, remedy })
}
