//! Checks a major upgrade on one node. The primary also rehearses it on a copy of everything except the rows. All of this works on scratch
//! data: it runs no hook, and writes to no archive or repository.
//!
//! `pg_upgrade --check` alone would miss, for example, a view on a removed catalog column.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use tokio::time::Instant;

use super::conversion::{Conversion, describe_changes};
use super::counters::Counters;
use super::indexes::Baseline;
use super::tables::Snapshot;
use crate::admin::Node;
use crate::admin::disk::Work;
use crate::admin::local::consumers;
use crate::admin::local::consumers::{KEEPS_SLOTS, Slot};
use crate::admin::local::login::Login;
use crate::admin::local::output::listing;
use crate::admin::local::server::Server;
use crate::admin::local::survey;
use crate::admin::until_cancelled;
use crate::cancel::Cancel;
use crate::postgres::client::conninfo;
use crate::postgres::config::parameters;
use crate::postgres::config::parameters::MAX_LOCKS;
use crate::postgres::preflight::{LIBRARIES, debian, why_unusable};
use crate::postgres::{blocking, locked};
use crate::types::operation::request::Assessment;

/// The time for which clients are held in addition to `pg_upgrade` and the transfer of its files.
const STOP_AND_START_TIME: Duration = Duration::from_secs(2);

/// PgBouncer's default `query_wait_timeout`, in seconds.
const QUERY_WAIT_TIMEOUT: u64 = 120;

/// Minor releases that were published on the same day. All supported versions also get their later minor releases together.
const RELEASED_TOGETHER: [(u32, u32); 5] = [(14, 24), (15, 19), (16, 15), (17, 11), (18, 6)];

impl Node {
    /// Checks this node, in the rehearsal's directory. `members` is set only on the primary, which also rehearses the upgrade.
    pub(in crate::admin) async fn assess_upgrade(&self, to: u32, members: Option<&[String]>, work: Work<'_>) -> Result<Assessment> {
        let old = self.installed(work).await?;
        ensure!(to > old.major(), "it runs PostgreSQL {}, and {to} is no later major version", old.major());
        let new = self.find(to, work).await?;
        self.on_disk(move |places| places.check_tablespaces(to)).await?;
        self.progress.set_text(format!("trying the configuration with PostgreSQL {to}"));
        let directory = self.places().await.rehearsal;
        let conversion = Conversion::prepare(&self.postgres, [&old, &new], &directory.join("copy"), &directory, work.cancel).await?;
        let login = Login::of(&self.postgres);
        let libraries = login.names_in_all_databases(LIBRARIES).await?;
        let Server { parameters, data, ignored, .. } = &conversion.new;
        let tried = self.postgres.try_version(new.directory.join("postgres"), parameters, data, &libraries).await;
        tried.map_err(|error| anyhow!("PostgreSQL {to} would fail: {error}; install what is missing, or remove the setting"))?;
        let mut found = match members {
            Some(members) => survey::assess_upgrade(&login, (old.major(), to), members).await?,
            None => survey::assess_standby(&login).await?,
        };
        found.losses.extend(listing(&format!("these parameters, which PostgreSQL {to} does not accept"), ignored));
        found.notes.extend(self.lock_table_note(old.major(), to));
        found.notes.extend(self.debian_notes(to).await);
        self.assess_installation(&new, &mut found).await;
        self.assess_backup_tools(&conversion, &mut found, work).await?;
        if members.is_none() {
            return Ok(found);
        }
        self.assess_slots(&login, old.major(), &mut found).await?;
        self.assess_archive(conversion.survey.archives, &mut found, work).await;
        if found.problems.is_empty() {
            self.assess_backlog(&mut found, work.cancel).await?;
        }
        if found.problems.is_empty() {
            self.rehearse(&conversion, &mut found, work.cancel).await.context("the rehearsal failed")?;
        }
        Ok(found)
    }

    async fn assess_slots(&self, login: &Login, from: u32, found: &mut Assessment) -> Result<()> {
        let mut connection = login.connect(None).await?;
        let slots = consumers::slots(&mut connection).await?;
        let idle = consumers::names(slots.iter().filter(|slot| !slot.is_active));
        if from >= KEEPS_SLOTS {
            let refusal = "pg_upgrade refuses a logical slot with unread changes; connect a consumer to these, or drop them";
            found.problems.extend(listing(refusal, &idle));
            return Ok(());
        }
        found.losses.extend(listing("these logical slots without a consumer, if they have unread changes", &idle));
        *locked(&self.expendable_slots) = idle;
        let refusal = "the consumers of these logical slots confirm too slowly for the hold; let them catch up, or stop them";
        found
            .problems
            .extend(listing(refusal, &consumers::names(&consumers::slow_consumers(&mut connection, slots, &self.progress).await?)));
        Ok(())
    }

    fn lock_table_note(&self, from: u32, to: u32) -> Option<String> {
        let settings = self.postgres.settings();
        if from >= 19 || to < 19 || parameters::has_default_lock_table(&settings) {
            return None;
        }
        let value: u64 = settings.postgresql.parameters.get(MAX_LOCKS)?.parse().ok()?;
        Some(format!(
            "PostgreSQL 19 fits half as many locks into `{MAX_LOCKS}: {value}`; set it to {} before you confirm to keep as many",
            value.saturating_mul(2)
        ))
    }

    /// Returns a note for each outdated Debian cluster whose files the node still uses. [`Node::adopt`] unregisters the others.
    async fn debian_notes(&self, to: u32) -> Vec<String> {
        let settings = self.postgres.settings();
        let name = settings.name.clone();
        let stale = blocking(move || debian::stale_clusters(&settings.postgresql, to)).await;
        stale.iter().filter(|cluster| cluster.is_in_use()).map(|cluster| format!("afterwards, on {name}: {}", cluster.warning())).collect()
    }

    async fn assess_archive(&self, archives: bool, found: &mut Assessment, work: Work<'_>) {
        let has_archive = archives || !self.postgres.restore_commands().is_empty();
        let takes = if work.settings.takes_backups() { "the primary takes" } else { "take" };
        found.notes.extend(has_archive.then(|| format!("{takes} a new backup afterwards: the existing ones hold the old version")));
        match work.settings.upgrade_hook.clone() {
            Some(hook) => {
                let unusable = blocking(move || why_unusable(&hook.program)).await;
                found.problems.extend(unusable.map(|error| format!("`quorate.upgrade_hook` cannot run: {error}")));
            }
            None if has_archive && !work.settings.switches_archive() => found.problems.push(
                "the new version reuses WAL file names, so it needs its own archive; set `quorate.upgrade_hook` to a command that \
                 switches the archive, such as `pgbackrest --stanza=NAME --no-online stanza-upgrade`, and reload"
                    .to_owned(),
            ),
            None => {}
        }
    }

    async fn assess_backlog(&self, found: &mut Assessment, cancel: &Cancel) -> Result<()> {
        match until_cancelled(cancel, self.watch_archiver()).await??.into_result() {
            Ok(None) => {}
            Ok(Some(files)) => found
                .notes
                .push(format!("the archiver has a backlog of {files} WAL files; the upgrade waits for it before it holds the clients")),
            Err(error) => found.problems.push(error.to_string()),
        }
        Ok(())
    }

    async fn rehearse(&self, conversion: &Conversion, found: &mut Assessment, cancel: &Cancel) -> Result<()> {
        let copy = &conversion.old;
        let slots = consumers::slots(&mut Login::of(&self.postgres).connect(None).await?).await?;
        let (upgraded, created): (&[Slot], &[Slot]) = if copy.programs.major() >= KEEPS_SLOTS { (&slots, &[]) } else { (&[], &slots) };
        let baseline = Baseline::of(&self.postgres).await?;
        conversion.initdb(copy, cancel).await?;
        Counters::of(&Login::of(&self.postgres)).await?.start(copy, conversion.new.programs.major(), cancel).await?;
        self.copy_schema(copy, cancel).await?;
        consumers::create(&copy.login(), upgraded).await?;
        let catalogs = BTreeSet::from_iter(copy.login().names_in_all_databases(super::tables::REWRITTEN_CATALOGS).await?);
        copy.stop(cancel).await?;

        let began = Instant::now();
        let roots = [copy.data.join("base")];
        let before = blocking({
            let roots = roots.clone();
            move || Snapshot::take(&roots, catalogs)
        });
        let before = before.await?;
        let report = conversion.run(created, &baseline, &self.progress, cancel).await.map_err(|error| {
            let error = format!("{error:#}");
            let hint = minor_release_hint(copy.programs.version, conversion.new.programs.version, &error);
            anyhow!("{error}{}", hint.unwrap_or_default())
        })?;
        found.notes.extend(report.notes);
        if let Some(changes) = describe_changes(&blocking(move || before.changes(&roots)).await?) {
            bail!("{changes}; remove the library that does so from the configuration for the upgrade");
        }

        let seconds = (began.elapsed().mul_f64(1.2) + STOP_AND_START_TIME).as_secs() + 1;
        found.estimated_hold_seconds = Some(seconds);
        if seconds > QUERY_WAIT_TIMEOUT / 2 {
            found.notes.push(format!("PgBouncer disconnects held clients after `query_wait_timeout`, by default {QUERY_WAIT_TIMEOUT} s"));
        }
        let script = tokio::fs::read_to_string(copy.scratch.directory.join("update_extensions.sql")).await.unwrap_or_default();
        let outdated = script.lines().filter_map(|line| Some(line.strip_prefix("ALTER EXTENSION ")?.strip_suffix(" UPDATE;")?.to_owned()));
        found.notes.extend(listing("afterwards, run ALTER EXTENSION ... UPDATE for", &Vec::from_iter(outdated.collect::<BTreeSet<_>>())));
        Ok(())
    }

    /// Copies the roles and databases to the running server `copy`, in the same way as `pg_upgrade`. That preserves the installed versions
    /// of the extensions, the state of the subscriptions and the list of large objects.
    async fn copy_schema(&self, copy: &Server, cancel: &Cancel) -> Result<()> {
        const DUMP: [&str; 5] = ["--binary-upgrade", "--no-tablespaces", "--no-password", "--no-sync", "--lock-wait-timeout=60s"];
        let Server { scratch, programs, .. } = copy;
        let login = self.postgres.superuser_libpq_connection().await;
        // The dump does not create the current role, which must therefore be the one that `initdb` has created.
        let dump = |name| login.apply_to(programs.program(name).args(DUMP).arg(format!("--role={}", scratch.user)));
        self.progress.set_text("copying the roles");
        let roles = ["--globals-only", "--no-role-passwords", "--file=roles.sql", "--dbname", &login.connstring];
        scratch.run("pg_dumpall", dump("pg_dumpall").args(roles), cancel).await?;
        let load = ["-Xq", "--set=ON_ERROR_STOP=1", "--file=roles.sql", "--output=/dev/null", "template1"];
        scratch.run("psql", copy.client(programs.program("psql")).args(load), cancel).await.context("cannot copy the roles")?;

        let databases = Login::of(&self.postgres).databases().await?;
        for (index, database) in databases.iter().enumerate() {
            self.progress.set_text(format!("copying the schema of {database}, database {} of {}", index + 1, databases.len()));
            let source = format!("{} dbname={}", login.connstring, conninfo::escape(database));
            let schema = dump("pg_dump").args(["--schema-only", "--format=custom", "--compress=0", "--file=schema", "--dbname", &source]);
            let exists = ["template1", "postgres"].contains(&database.as_str());
            let other = if database == "template1" { "--dbname=postgres" } else { "--dbname=template1" };
            let load = copy.client(programs.program("pg_restore")).args(["--create", "--exit-on-error", "--no-tablespaces", other]);
            let copied = async {
                scratch.run("pg_dump", schema, cancel).await?;
                scratch.run("pg_restore", load.args(exists.then_some("--clean")).arg("schema"), cancel).await
            };
            copied.await.with_context(|| format!("cannot copy the schema of the database {database}"))?;
        }
        Ok(())
    }
}

/// Returns a hint if `new` is an older minor release than `old` needs. A minor release can change the catalogs in a way that earlier minor
/// releases of a later major version reject.
pub(in crate::admin) fn minor_release_hint(old: u32, new: u32, error: &str) -> Option<String> {
    let shown = |version: u32| format!("{}.{}", version / 10_000, version % 10_000);
    let anchor = |version: u32| RELEASED_TOGETHER.iter().find(|(major, _)| *major == version / 10_000).map(|(_, minor)| *minor);
    let (source, target) = (shown(old), shown(new));
    let Some((old_anchor, new_anchor)) = anchor(old).zip(anchor(new)) else {
        let hint = format!(". PostgreSQL {target} may be an older minor release than {source} needs; install the latest one");
        return error.contains("unrecognized parameter").then_some(hint);
    };
    let needed = new - new % 10_000 + new_anchor + (old % 10_000).checked_sub(old_anchor)?;
    (new < needed)
        .then(|| format!(". PostgreSQL {target} is an older minor release than {source} needs; install {} or later", shown(needed)))
}
