//! Queries the running server about its configuration files, its archiver and its databases.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dcs_core::Deadline;
use tokio::time::Instant;

use super::{collations, stale_indexes};
use crate::postgres::client::connection::{Connection, Row, SHORT_OPTIONS, SqlError, Target};
use crate::postgres::client::session::Work;
use crate::postgres::config::parameters::Parameters;
use crate::postgres::datadir::markers::indexes::{self, Entry};
use crate::postgres::state::DatabaseDependencies;
use crate::postgres::{LocalPostgres, blocking};
use crate::settings::value::bool_word;
use crate::settings::{by_role, is_ignored_slot};
use crate::types::preflight::{Fault, HbaRule, Preflight, Rebuild, RebuildKind, Service};

/// The maximum number of databases that one preflight visits, besides those that await a rebuild. The others keep their cached results.
const MAX_VISITS: usize = 8;
/// The time after which a preflight starts no further database visit.
const VISIT_TIME_LIMIT: Duration = Duration::from_millis(700);

/// The parameter values that the next start would read. Later rows override earlier ones.
const VALUES: &str = "SELECT name, setting FROM pg_file_settings WHERE name IS NOT NULL AND setting IS NOT NULL ORDER BY seqno";

/// The first configuration error that makes a reload apply nothing. A value that merely cannot be applied affects only its own parameter,
/// and is ignored here.
const RELOAD_ERRORS: &str = "SELECT concat_ws(': ', sourcefile || ', line ' || sourceline, error) FROM pg_file_settings \
    WHERE error <> 'setting could not be applied' AND error NOT LIKE '%without restarting%' ORDER BY seqno LIMIT 1";

/// The archive backlog. It is reported if its oldest file is a minute old, and the archiver has stalled or is more than `max_wal_size`
/// behind.
const BACKLOG: &str = "SELECT count(*), min(name) FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready' \
    AND (current_setting('archive_mode') = 'always' OR current_setting('archive_mode') = 'on' AND NOT pg_is_in_recovery()) \
    HAVING min(modification) < now() - interval '1 min' \
    AND ((SELECT coalesce(last_archived_time, '-infinity') FROM pg_stat_archiver) < now() - interval '1 min' \
    OR count(*) * pg_size_bytes(current_setting('wal_segment_size')) > pg_size_bytes(current_setting('max_wal_size')))";

const HBA_RULES: &str = "SELECT line_number, concat_ws(' ', type, database, user_name, address, netmask, auth_method, \
    ARRAY(SELECT o FROM unnest(options) o WHERE o ~ '^(map|clientcert|clientname)=')), \
    CASE WHEN netmask IS NULL OR netmask LIKE '%.255' OR netmask LIKE '%:ffff' THEN address END, \
    database = '{replication}', auth_method = 'reject' FROM pg_hba_file_rules WHERE type IS NOT NULL";

/// The logical slots, except the table synchronization slots that exist only during a subscription's initial copy.
const SLOTS: &str = "SELECT slot_name, database, plugin FROM pg_replication_slots \
    WHERE slot_type = 'logical' AND NOT temporary AND slot_name !~ '^pg_[0-9]+_sync_'";

const MODES: &str =
    "SELECT current_setting('archive_mode') <> 'off', current_setting('ssl')::boolean, current_setting('shared_preload_libraries')";

const DATABASES: &str = "SELECT datname, datistemplate FROM pg_database WHERE datallowconn AND datconnlimit <> -2";

pub(crate) const LIBRARIES: &str = "SELECT DISTINCT probin FROM pg_proc WHERE oid >= 16384 AND probin IS NOT NULL";

/// The SQLSTATE that PostgreSQL returns for a locale that the system lacks.
const INVALID_PARAMETER: &str = "22023";

#[derive(Clone, Copy, Debug)]
struct Database {
    is_template: bool,
    /// Whether the last upgrade listed an outdated index in this database.
    is_listed: bool,
}

/// Returns the databases to visit. A session in a template blocks `CREATE DATABASE`, so a template is included only if it is listed.
fn databases(rows: &[Row], outdated: &[Entry]) -> BTreeMap<String, Database> {
    let listed = BTreeSet::from_iter(outdated.iter().map(|entry| &entry.database));
    let all = rows.iter().map(|row| (text(row, 0), Database { is_template: row.flag(1), is_listed: listed.contains(&text(row, 0)) }));
    all.filter(|(_, database)| database.is_listed || !database.is_template).collect()
}

impl LocalPostgres {
    /// Adds the parameters from the configuration files to `values`, and returns the libraries that the databases and slots need.
    pub(super) async fn query_catalogs(
        &self,
        values: &mut Parameters,
        found: &mut Preflight,
        deadline: Deadline,
    ) -> Result<BTreeSet<String>, SqlError> {
        let (settings, mut service, mut libraries) = (self.settings(), Service::default(), BTreeSet::new());
        let mut session = self.separate_session(Work::Short, deadline).await?;
        session.query(VALUES, deadline).await?.iter().for_each(|row| values.insert(text(row, 0), text(row, 1)));
        found.faults.extend(session.query(RELOAD_ERRORS, deadline).await?.iter().map(|row| (Fault::Reload, text(row, 0))));
        for row in session.query(BACKLOG, deadline).await? {
            let oldest = text(&row, 1).replace(".ready", "");
            found.faults.push((Fault::Archive, format!("{} WAL files wait for the archiver, {oldest} for over a minute", text(&row, 0))));
        }
        if settings.postgresql.replica_method_sections.keys().any(|key| key.starts_with("pg_hba_")) {
            found.unchecked.push("whether its access rules match the leader's, because they depend on the role".to_owned());
        } else {
            service.hba = Some(session.query(HBA_RULES, deadline).await?.iter().map(hba_rule).collect());
        }
        for row in session.query(SLOTS, deadline).await? {
            let is_ignored = is_ignored_slot(&settings.global.ignore_slots, &text(&row, 0), true, row.text(1), row.text(2));
            service.logical_slots.insert(text(&row, 0), is_ignored);
            libraries.insert(text(&row, 2));
        }
        for row in session.query(MODES, deadline).await? {
            (service.archives, service.has_tls) = (row.flag(0), row.flag(1));
            let stem = |path: &str| Some(std::path::Path::new(path.trim().trim_matches('"')).file_stem()?.to_str()?.to_owned());
            service.preloaded = text(&row, 2).split(',').filter_map(stem).collect();
        }
        service.page_format = session.page_format(deadline).await?;
        // A setting that depends on the role may change with the promotion.
        if !by_role::is_used(&settings.postgresql) {
            let is_empty = |name| values.get(name).is_none_or(str::is_empty);
            service.lacks_archive_command = is_empty("archive_command") && is_empty("archive_library");
            service.is_read_only = values.get("default_transaction_read_only").and_then(bool_word) == Some(true);
        }
        let outdated = self.outdated_indexes(found).await;
        let names = databases(&session.query(DATABASES, deadline).await?, &outdated);
        let mut skipped = names.len();
        found.rebuilds.extend(collations::mismatched_databases(&mut session, deadline).await?);
        for (name, (_, needs)) in self.visit_databases(&mut session, &names, &outdated, deadline).await {
            let Some(needs) = needs else { continue };
            skipped -= 1;
            found.faults.extend(needs.locale_error.map(|error| (Fault::Sessions, format!("database {name}: {error}"))));
            libraries.extend(needs.libraries);
            service.collations.extend(needs.collations);
            found.rebuilds.extend(needs.rebuilds);
        }
        if skipped > 0 {
            let why = format!("each check visits {MAX_VISITS}, if the agent may log in");
            found.unchecked.push(format!("the libraries, collations and indexes of {skipped} of {} databases: {why}", names.len()));
        }
        found.service = Some(service);
        // PostgreSQL 18 looks for an extension's library along `dynamic_library_path`.
        let prefix = if session.server_version >= 180_000 { "$libdir/" } else { "" };
        let searched = |path: &String| path.strip_prefix(prefix).filter(|name| !name.contains('/')).unwrap_or(path).to_owned();
        Ok(libraries.iter().map(searched).collect())
    }

    /// Reads the list of outdated indexes that the last major upgrade wrote.
    async fn outdated_indexes(&self, found: &mut Preflight) -> Vec<Entry> {
        let data_dir = self.data_dir();
        blocking(move || indexes::read(&data_dir)).await.unwrap_or_else(|error| {
            let cause = format!("the list of the indexes that the last upgrade has outdated is unreadable: {error}");
            let remedy = "copy it from another member; or rebuild the indexes that the upgrade has named, and delete it".to_owned();
            found.rebuilds.push(Rebuild { kind: RebuildKind::Upgrade, cause, remedy });
            Vec::new()
        })
    }

    /// Visits the databases in `names` that await a rebuild, and then the least recently visited ones. Returns the new and the cached
    /// results together.
    async fn visit_databases(
        &self,
        session: &mut Connection,
        names: &BTreeMap<String, Database>,
        outdated: &[Entry],
        deadline: Deadline,
    ) -> BTreeMap<String, (Instant, Option<DatabaseDependencies>)> {
        let mut known = self.cached().databases.clone();
        let (own, last_start) = (self.target(), deadline.at_most(VISIT_TIME_LIMIT));
        known.retain(|name, _| names.contains_key(name));
        let awaits_rebuild = |(name, kind): &(&String, &Database)| match known.get(*name) {
            Some((_, Some(needs))) => !needs.rebuilds.is_empty(),
            _ => kind.is_listed,
        };
        let mut by_age = Vec::from_iter(names);
        by_age.sort_by_key(|(name, _)| known.get(*name).map(|(seen_at, _)| *seen_at));
        let (urgent, others): (Vec<_>, Vec<_>) = by_age.into_iter().partition(awaits_rebuild);
        let routine = others.into_iter().filter(|(_, kind)| !kind.is_template).take(MAX_VISITS);
        for (name, _) in urgent.into_iter().chain(routine) {
            let target = Target { dbname: name.clone(), ..own.clone() };
            let in_new_session = async {
                let mut session = Connection::open(&target, "Patroni", SHORT_OPTIONS, deadline).await?;
                needs(&mut session, name, outdated, deadline).await
            };
            let needs = match if target == own { needs(session, name, outdated, deadline).await } else { in_new_session.await } {
                Err(SqlError::Connect { code: Some(code), reason: error, .. } | SqlError::Refused { code, message: error })
                    if code == INVALID_PARAMETER || error.contains("locale") =>
                {
                    Some(DatabaseDependencies { locale_error: Some(error), ..DatabaseDependencies::default() })
                }
                outcome => outcome.ok(),
            };
            known.insert(name.clone(), (Instant::now(), needs));
            if last_start.has_passed() {
                break;
            }
        }
        self.cached().databases.clone_from(&known);
        known
    }
}

async fn needs(session: &mut Connection, database: &str, outdated: &[Entry], deadline: Deadline) -> Result<DatabaseDependencies, SqlError> {
    let libraries = session.query(LIBRARIES, deadline).await?.iter().map(|row| text(row, 0)).collect();
    let in_use = collations::in_use(session, deadline).await?;
    let mut rebuilds = Vec::from_iter(in_use.iter().filter_map(|collation| collation.mismatch(database)));
    rebuilds.extend(stale_indexes::find_stale(outdated, session, deadline).await?.iter().map(|index| index.rebuild(database)));
    let collations = in_use.into_iter().filter_map(|collation| Some((collation.name, collation.actual?))).collect();
    Ok(DatabaseDependencies { libraries, collations, locale_error: None, rebuilds })
}

fn hba_rule(row: &Row) -> HbaRule {
    let (line, host) = (row.value(0).unwrap_or_default(), row.text(2).map(str::to_owned));
    HbaRule { line, text: text(row, 1), host, is_for_replication: row.flag(3), rejects: row.flag(4) }
}

fn text(row: &Row, column: usize) -> String {
    row.text(column).unwrap_or_default().to_owned()
}
