//! Asks the running server what an operation must reproduce, refuse or report.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use dcs_core::Deadline;

use crate::postgres::LocalPostgres;
use crate::postgres::client::connection::{Connection, PATIENT_OPTIONS, Row, Target, text_array};
use crate::types::request::Assessment;
use crate::types::wal::ARCHIVE_SLOT;

/// The time limit of a query.
pub(super) const QUERY: Duration = Duration::from_secs(60);

/// The parameters that the data, the control file or the extensions depend on.
const INHERITED: &str = "max_connections max_locks_per_transaction max_prepared_transactions max_replication_slots max_wal_senders \
    max_worker_processes shared_preload_libraries track_commit_timestamp wal_keep_size wal_level wal_log_hints dynamic_library_path";

const ORIGIN: &str = "SELECT rolname, rolcanlogin, pg_encoding_to_char(encoding), datcollate, datctype, \
    current_setting('data_checksums')::boolean, pg_size_bytes(current_setting('wal_segment_size')) >> 20, \
    current_setting('data_directory_mode') = '0750', current_setting('archive_mode') <> 'off' \
    FROM pg_roles r, pg_database WHERE r.oid = 10 AND datname = 'template0'";

const LOGICAL_SLOTS: &str = "SELECT slot_name FROM pg_replication_slots WHERE slot_type = 'logical' AND NOT temporary";

/// A query for the names of what a rehearsal does not show, and the refusal.
const UPGRADE_OBSTACLES: [(&str, &str); 3] = [
    ("SELECT gid FROM pg_prepared_xacts WHERE prepared < now() - interval '1 s'", "commit or roll back these prepared transactions"),
    (
        "SELECT datname FROM pg_database WHERE datallowconn = (datname = 'template0') OR datconnlimit = -2",
        "pg_upgrade needs connections to every database except template0; change ALLOW_CONNECTIONS of these, or drop them",
    ),
    (
        "SELECT last_failed_wal FROM pg_stat_archiver JOIN pg_ls_archive_statusdir() ON name = last_failed_wal || '.ready'",
        "the old version's WAL must be archived first; repair `archive_command`, which fails for",
    ),
];

/// How the running cluster was created and is configured.
#[derive(Clone, Debug)]
pub(super) struct Survey {
    /// The user that ran `initdb`.
    pub(super) user: String,
    pub(super) parameters: Vec<(String, String)>,
    pub(super) archives: bool,
    has_checksums: bool,
    options: Vec<String>,
}

impl Survey {
    pub(super) async fn of(postgres: &LocalPostgres) -> Result<Self> {
        let rows = query(postgres, None, ORIGIN).await?;
        let origin = rows.first().context("the cluster has no template0")?;
        let user = text(origin, 0);
        ensure!(origin.flag(1), "the role {user}, which created the cluster, cannot log in; give it LOGIN for the operation");
        let options = [("username", 0), ("encoding", 2), ("lc-collate", 3), ("lc-ctype", 4), ("wal-segsize", 6)];
        let options = options.map(|(name, column)| format!("--{name}={}", text(origin, column))).into_iter();
        let sql = format!(
            "SELECT name, setting FROM pg_settings WHERE name = ANY({}) OR name LIKE '%.%' AND source = 'configuration file'",
            text_array(INHERITED.split(' '))
        );
        Ok(Self {
            user,
            parameters: query(postgres, None, &sql).await?.iter().map(|row| (text(row, 0), text(row, 1))).collect(),
            archives: origin.flag(8),
            has_checksums: origin.flag(5),
            options: options.chain(origin.flag(7).then(|| "--allow-group-access".to_owned())).collect(),
        })
    }

    /// The options with which `initdb` of version `major` makes a matching cluster.
    pub(super) fn initdb_options(&self, major: u32) -> Vec<&str> {
        let checksums = if self.has_checksums { Some("--data-checksums") } else { (major >= 18).then_some("--no-data-checksums") };
        self.options.iter().map(String::as_str).chain(checksums).chain(["--locale=C", "--no-sync"]).collect()
    }
}

fn text(row: &Row, column: usize) -> String {
    row.text(column).unwrap_or_default().to_owned()
}

pub(super) async fn connect(postgres: &LocalPostgres, database: Option<&str>) -> Result<Connection> {
    let usual = postgres.target();
    let target = Target { dbname: database.unwrap_or(&usual.dbname).to_owned(), ..usual };
    Ok(Connection::open(&target, "Patroni", PATIENT_OPTIONS, Deadline::after(QUERY)).await?)
}

pub(super) async fn query(postgres: &LocalPostgres, database: Option<&str>, sql: &str) -> Result<Vec<Row>> {
    Ok(connect(postgres, database).await?.query(sql, Deadline::after(QUERY)).await?)
}

async fn names(postgres: &LocalPostgres, database: Option<&str>, sql: &str) -> Result<Vec<String>> {
    Ok(query(postgres, database, sql).await?.iter().map(|row| text(row, 0)).collect())
}

pub(super) async fn databases(postgres: &LocalPostgres) -> Result<Vec<String>> {
    names(postgres, None, "SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2 ORDER BY datistemplate").await
}

/// The names that `sql` returns in any database.
pub(super) async fn everywhere(postgres: &LocalPostgres, sql: &str) -> Result<Vec<String>> {
    let mut found = BTreeSet::new();
    for database in databases(postgres).await? {
        found.extend(names(postgres, Some(&database), sql).await.with_context(|| format!("the superuser needs access to {database}"))?);
    }
    Ok(found.into_iter().collect())
}

/// `what` and the first of `names`, if there are any.
pub(super) fn listing(what: &str, names: &[String]) -> Option<String> {
    const MOST: usize = 10;
    let rest = if names.len() > MOST { format!(" and {} more", names.len() - MOST) } else { String::new() };
    (!names.is_empty()).then(|| format!("{what}: {}{rest}", names[..names.len().min(MOST)].join(", ")))
}

/// The slots that a cutover loses. The agents recreate only their own and the permanent ones.
pub(super) async fn lost_slots(postgres: &LocalPostgres, members: &[String], logical: bool) -> Result<Vec<String>> {
    let own = members.iter().map(|name| dcs_core::keys::slot_name_from_member(name));
    let sql = format!(
        "SELECT slot_name FROM pg_replication_slots WHERE slot_type = 'physical' AND NOT temporary AND slot_name <> ALL({})",
        text_array(own.chain([ARCHIVE_SLOT.to_owned()]))
    );
    let physical = listing("these physical replication slots, whose consumers need a new base backup", &names(postgres, None, &sql).await?);
    let what = "these logical replication slots, with any changes that their consumers have not received";
    Ok(physical.into_iter().chain(listing(what, &names(postgres, None, LOGICAL_SLOTS).await?).filter(|_| logical)).collect())
}

pub(super) async fn assess_standby(postgres: &LocalPostgres) -> Result<Assessment> {
    let delays = names(postgres, None, "SELECT delay FROM current_setting('recovery_min_apply_delay') delay WHERE delay <> '0'").await?;
    let losses = delays.iter().map(|delay| format!("the past data of the standby that is delayed by {delay}, because it is cloned"));
    Ok(Assessment { losses: losses.collect(), ..Assessment::default() })
}

/// What the primary's catalogs say about an upgrade between these major versions.
pub(super) async fn assess_upgrade(postgres: &LocalPostgres, (from, to): (u32, u32), members: &[String]) -> Result<Assessment> {
    let mut found = Assessment { losses: lost_slots(postgres, members, from < 17).await?, ..Assessment::default() };
    for (sql, what) in UPGRADE_OBSTACLES {
        found.problems.extend(listing(what, &names(postgres, None, sql).await?));
    }
    let subscriptions = names(postgres, None, "SELECT subname FROM pg_subscription").await?;
    if from >= 17 {
        let idle = names(postgres, None, &format!("{LOGICAL_SLOTS} AND NOT active")).await?;
        found
            .problems
            .extend(listing("pg_upgrade refuses a logical slot with unread changes; connect a consumer to these, or drop them", &idle));
    } else {
        found.losses.extend(listing("the positions and table lists of these subscriptions, which are disabled afterwards", &subscriptions));
    }
    let statistics = if to >= 18 { "extended statistics" } else { "planner statistics" };
    found.losses.push(format!("the counters in the pg_stat views, and the {statistics} until the final ANALYZE"));
    let timestamps = names(postgres, None, "SELECT 'commit timestamps' WHERE current_setting('track_commit_timestamp')::boolean").await?;
    found.losses.extend(timestamps);
    let crowded = everywhere(postgres, "SELECT current_database() FROM pg_largeobject_metadata OFFSET 10000 LIMIT 1").await?;
    found.notes.extend(listing("the estimate omits large objects, and these databases have more than 10,000", &crowded));
    Ok(found)
}
