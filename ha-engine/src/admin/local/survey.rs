//! Queries the running server for the properties that an operation must reproduce, refuse or report.

use anyhow::{Context as _, Result, ensure};

use super::consumers::KEEPS_SLOTS;
use super::login::{Login, text};
use super::output::listing;
use crate::postgres::LocalPostgres;
use crate::postgres::client::connection::text_array;
use crate::types::operation::request::Assessment;
use crate::types::wal::{ARCHIVE_SLOT, CONFLICT_SLOT};

const INITDB_SETTINGS: &str = "SELECT rolname, rolcanlogin, pg_encoding_to_char(encoding), datcollate, datctype, \
    current_setting('data_checksums')::boolean, pg_size_bytes(current_setting('wal_segment_size')) >> 20, \
    current_setting('data_directory_mode') = '0750', current_setting('archive_mode') <> 'off' \
    FROM pg_roles r, pg_database WHERE r.oid = 10 AND datname = 'template0'";

/// The obstacles that a rehearsal does not detect. Each has a query that returns the offending names, and the error message.
const UPGRADE_OBSTACLES: [(&str, &str); 3] = [
    ("SELECT gid FROM pg_prepared_xacts WHERE prepared < now() - interval '1 s'", "commit or roll back these prepared transactions"),
    (
        "SELECT datname FROM pg_database WHERE datallowconn = (datname = 'template0') OR datconnlimit = -2",
        "pg_upgrade needs connections to every database except template0; change ALLOW_CONNECTIONS of these, or drop them",
    ),
    (
        "SELECT last_failed_wal FROM pg_stat_archiver JOIN pg_ls_archive_statusdir() ON name = last_failed_wal || '.ready' \
         UNION SELECT left(name, -9) FROM pg_ls_archive_statusdir() WHERE name LIKE '%.deferred'",
        "the old version's WAL must be archived first; repair `archive_command`, which fails for",
    ),
];

/// The settings with which the running cluster was created.
#[derive(Clone, Debug)]
pub(in crate::admin) struct Survey {
    /// The user that ran `initdb`.
    pub(in crate::admin) user: String,
    pub(in crate::admin) archives: bool,
    has_checksums: bool,
    options: Vec<String>,
}

impl Survey {
    pub(in crate::admin) async fn of(postgres: &LocalPostgres) -> Result<Self> {
        let rows = Login::of(postgres).query(None, INITDB_SETTINGS).await?;
        let row = rows.first().context("the cluster has no template0")?;
        let user = text(row, 0);
        ensure!(row.flag(1), "the role {user}, which created the cluster, cannot log in; give it LOGIN for the operation");
        let options = [("username", 0), ("encoding", 2), ("lc-collate", 3), ("lc-ctype", 4), ("wal-segsize", 6)];
        let options = options.map(|(name, column)| format!("--{name}={}", text(row, column))).into_iter();
        Ok(Self {
            user,
            archives: row.flag(8),
            has_checksums: row.flag(5),
            options: options.chain(row.flag(7).then(|| "--allow-group-access".to_owned())).collect(),
        })
    }

    /// Returns the options with which `initdb` of version `major` creates a matching cluster.
    pub(in crate::admin) fn initdb_options(&self, major: u32) -> Vec<&str> {
        let checksums = if self.has_checksums { Some("--data-checksums") } else { (major >= 18).then_some("--no-data-checksums") };
        self.options.iter().map(String::as_str).chain(checksums).chain(["--locale=C", "--no-sync"]).collect()
    }
}

/// Lists the physical slots that a cutover loses. The agents recreate their own and the permanent slots, and PostgreSQL recreates its own.
pub(in crate::admin) async fn lost_physical_slots(login: &Login, members: &[String]) -> Result<Option<String>> {
    let own = members.iter().map(|name| dcs_core::keys::slot_name_from_member(name));
    let sql = format!(
        "SELECT slot_name FROM pg_replication_slots WHERE slot_type = 'physical' AND NOT temporary AND slot_name <> ALL({})",
        text_array(own.chain([ARCHIVE_SLOT, CONFLICT_SLOT].map(str::to_owned)))
    );
    Ok(listing("these physical replication slots, whose consumers need a new base backup", &login.names(&sql).await?))
}

pub(in crate::admin) async fn assess_standby(login: &Login) -> Result<Assessment> {
    let delays = login.names("SELECT delay FROM current_setting('recovery_min_apply_delay') delay WHERE delay <> '0'").await?;
    let losses = delays.iter().map(|delay| format!("the past data of the standby that is delayed by {delay}, because it is cloned"));
    Ok(Assessment { losses: losses.collect(), ..Assessment::default() })
}

/// Checks the primary's catalogs for an upgrade between these major versions.
pub(in crate::admin) async fn assess_upgrade(login: &Login, (from, to): (u32, u32), members: &[String]) -> Result<Assessment> {
    let mut found = Assessment::default();
    found.losses.extend(lost_physical_slots(login, members).await?);
    for (sql, message) in UPGRADE_OBSTACLES {
        found.problems.extend(listing(message, &login.names(sql).await?));
    }
    if from < KEEPS_SLOTS {
        let message = "the positions and table lists of these subscriptions, which are disabled and must be created again";
        found.losses.extend(listing(message, &login.names("SELECT subname FROM pg_subscription").await?));
    }
    let statistics = if to >= 18 { "extended statistics" } else { "planner statistics" };
    found.losses.push(format!("the counters in the pg_stat views, and the {statistics} until the final ANALYZE"));
    found.losses.extend(login.names("SELECT 'commit timestamps' WHERE current_setting('track_commit_timestamp')::boolean").await?);
    Ok(found)
}
