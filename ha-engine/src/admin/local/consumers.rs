//! Handles logical replication across a cutover: a consumer receives either every change or an error.
//!
//! `pg_upgrade` keeps logical slots only from version 17 on. For an older version, the agent does that itself: it verifies that a slot's
//! consumer has read everything, and creates the slot in the new data before any client can write there.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use dcs_core::Deadline;
use dcs_core::model::Lsn;
use nix::sys::signal::Signal;
use tokio::time::{Instant, sleep};

use super::checkpoint;
use super::installation::Installation;
use super::login::{Login, QUERY_TIMEOUT, text};
use super::output::listing;
use super::progress::Progress;
use super::scratch::{POLL_INTERVAL, Scratch};
use super::tree;
use crate::admin::until_cancelled;
use crate::cancel::Cancel;
use crate::postgres::LocalPostgres;
use crate::postgres::client::connection::{Connection, identifier, literal};
use crate::postgres::datadir::wal::Segments;
use crate::postgres::server::last_commit::TERMINATE_WRITERS;
use crate::stall::Stall;

/// The first version whose slots `pg_upgrade` keeps.
pub(in crate::admin) const KEEPS_SLOTS: u32 = 17;

/// How long a consumer may make no progress while clients are held. `pg_recvlogical` confirms its position every 10 s.
const STALL_TIMEOUT_DURING_HOLD: Duration = Duration::from_secs(15);

/// How long a consumer may make no progress while clients are still served. A subscriber reports nothing during a transaction, or while it
/// has received more than it has applied.
const STALL_TIMEOUT_BEFORE_HOLD: Duration = Duration::from_secs(60);

/// Lists the logical slots, except the short-lived ones of a subscription's initial copy. Older versions lack some of the columns.
const SLOTS: &str = "SELECT slot_name, database, plugin, active, confirmed_flush_lsn, to_json(s) ->> 'two_phase' = 'true', \
    to_json(s) ->> 'failover' = 'true', (SELECT sent_lsn FROM pg_stat_replication WHERE pid = active_pid) \
    FROM pg_replication_slots s \
    WHERE slot_type = 'logical' AND NOT temporary AND slot_name !~ '^pg_[0-9]+_sync_' ORDER BY 1";

/// A nominal timeout. A stuck checkpoint is detected by its lack of progress instead.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

pub(in crate::admin) const SUBSCRIPTIONS: &str = "SELECT subname, datname FROM pg_subscription JOIN pg_database d ON d.oid = subdbid \
    WHERE subenabled AND datallowconn AND datconnlimit <> -2 ORDER BY 1";

#[derive(Clone, Debug)]
pub(in crate::admin) struct Slot {
    pub(in crate::admin) name: String,
    database: String,
    plugin: String,
    pub(in crate::admin) is_active: bool,
    confirmed: Lsn,
    /// The position up to which the slot's WAL sender has sent. The consumer may not have applied that WAL yet.
    sent: Lsn,
    is_two_phase: bool,
    is_failover: bool,
}

pub(in crate::admin) async fn slots(connection: &mut Connection) -> Result<Vec<Slot>> {
    let rows = connection.query(SLOTS, Deadline::after(QUERY_TIMEOUT)).await?;
    let slots = rows.iter().map(|row| Slot {
        name: text(row, 0),
        database: text(row, 1),
        plugin: text(row, 2),
        is_active: row.flag(3),
        confirmed: row.value(4).unwrap_or(Lsn::ZERO),
        sent: row.value(7).unwrap_or(Lsn::ZERO),
        is_two_phase: row.flag(5),
        is_failover: row.flag(6),
    });
    Ok(slots.collect())
}

pub(in crate::admin) fn names<'a>(slots: impl IntoIterator<Item = &'a Slot>) -> Vec<String> {
    slots.into_iter().map(|slot| slot.name.clone()).collect()
}

pub(in crate::admin) async fn create(login: &Login, slots: &[Slot]) -> Result<()> {
    for slot in slots {
        let mut arguments = format!("{}, {}", literal(&slot.name), literal(&slot.plugin));
        arguments.extend(slot.is_two_phase.then_some(", twophase => true"));
        arguments.extend(slot.is_failover.then_some(", failover => true"));
        let sql = format!("SELECT pg_create_logical_replication_slot({arguments})");
        login.query(Some(&slot.database), &sql).await.with_context(|| format!("cannot create the logical slot {}", slot.name))?;
    }
    Ok(())
}

/// Stops all writes on the primary, and waits for the consumers of the active `slots`. Updates the positions in `slots`, because an older
/// version does not save them at shutdown. Afterwards, the server accepts no new sessions and must be stopped.
pub(in crate::admin) async fn catch_up(
    postgres: &LocalPostgres,
    connection: &mut Connection,
    slots: &mut Vec<Slot>,
    progress: &Progress,
    cancel: &Cancel,
) -> Result<()> {
    let postmaster = postgres.postmaster().await.context("PostgreSQL is not running")?;
    postgres.list_wal_senders(&postmaster).await;
    // A smart shutdown keeps the WAL senders running for as long as `connection` is open.
    postmaster.signal(Signal::SIGTERM);
    let wait = async {
        // The second pass catches a session that was still logging in when the signal arrived.
        for pass in 0..2 {
            if !end_writers(connection).await? && pass > 0 {
                break;
            }
            // The checkpoint flushes asynchronous commits.
            let flush = connection.checkpoint(Deadline::after(CHECKPOINT_TIMEOUT));
            checkpoint::while_progressing(postgres, |text| progress.set_text(text), flush).await??;
            await_confirmations(connection, slots, STALL_TIMEOUT_DURING_HOLD, progress).await?;
        }
        Ok(())
    };
    until_cancelled(cancel, wait).await?
}

/// Terminates the sessions that could write, and returns whether there were any. The commits of a session that survives later count as
/// unread changes.
async fn end_writers(connection: &mut Connection) -> Result<bool> {
    let limit = Deadline::after(STALL_TIMEOUT_DURING_HOLD);
    let mut has_found_any = false;
    while !limit.has_passed() && !connection.query(TERMINATE_WRITERS, Deadline::after(QUERY_TIMEOUT)).await?.is_empty() {
        has_found_any = true;
        sleep(POLL_INTERVAL).await;
    }
    Ok(has_found_any)
}

/// Lets the consumers of `slots` catch up while the primary serves clients. Returns the slots whose consumers stall, or are too slow for
/// [`catch_up`].
pub(in crate::admin) async fn slow_consumers(connection: &mut Connection, mut slots: Vec<Slot>, progress: &Progress) -> Result<Vec<Slot>> {
    let began = Instant::now();
    let slow = await_confirmations(connection, &mut slots, STALL_TIMEOUT_BEFORE_HOLD, progress).await?;
    if !slow.is_empty() || began.elapsed() < STALL_TIMEOUT_DURING_HOLD {
        return Ok(slow);
    }
    await_confirmations(connection, &mut slots, STALL_TIMEOUT_DURING_HOLD, progress).await
}

pub(in crate::admin) async fn flushed(connection: &mut Connection) -> Result<Lsn> {
    let rows = connection.query("SELECT pg_current_wal_flush_lsn()", Deadline::after(QUERY_TIMEOUT)).await?;
    rows.first().and_then(|row| row.value(0)).context("the primary reports no WAL position")
}

/// Waits until the consumers of the active `slots` have confirmed the current position, or have made no progress for `limit`. Updates
/// `slots`, and returns those that are behind. A slot whose consumer disconnects during the wait still counts as active.
async fn await_confirmations(
    connection: &mut Connection,
    slots: &mut Vec<Slot>,
    limit: Duration,
    progress: &Progress,
) -> Result<Vec<Slot>> {
    let goal = flushed(connection).await?;
    let mut stall = Stall::default();
    loop {
        update_positions(slots, &self::slots(connection).await?);
        let behind: Vec<Slot> = slots.iter().filter(|slot| slot.is_active && slot.confirmed < goal).cloned().collect();
        if behind.is_empty() || stall.unchanged_for(positions(&behind, goal)) >= limit {
            return Ok(behind);
        }
        let bytes = behind.iter().map(|slot| goal.saturating_sub(slot.confirmed)).max().unwrap_or_default();
        progress.set_text(format!("waiting for the consumers of the logical slots {}: {bytes} bytes left", names(&behind).join(", ")));
        sleep(POLL_INTERVAL).await;
    }
}

/// Updates `slots` from `now`, and removes dropped slots. `sent` never decreases: a consumer that fails and reconnects receives the same
/// changes again, which is not progress.
fn update_positions(slots: &mut Vec<Slot>, now: &[Slot]) {
    slots.retain_mut(|slot| {
        let Some(found) = now.iter().find(|found| found.name == slot.name) else { return false };
        slot.confirmed = found.confirmed;
        slot.sent = slot.sent.max(found.sent);
        true
    });
}

/// Returns the positions that show progress toward `goal`. `sent` is capped, because a sender advances even if nothing is confirmed.
fn positions(slots: &[Slot], goal: Lsn) -> Vec<[Lsn; 2]> {
    slots.iter().map(|slot| [slot.confirmed, slot.sent.min(goal)]).collect()
}

/// The primary's WAL up to `end`.
#[derive(Clone, Copy, Debug)]
pub(in crate::admin) struct FinalWal<'a> {
    pub(in crate::admin) programs: &'a Installation,
    pub(in crate::admin) directory: &'a Path,
    pub(in crate::admin) segments: Segments,
    pub(in crate::admin) timeline: u32,
    pub(in crate::admin) end: Lsn,
}

/// Splits `slots` into those whose consumers have read everything, and the others.
pub(in crate::admin) async fn split_by_progress(
    slots: &[Slot],
    wal: FinalWal<'_>,
    scratch: &Scratch,
    cancel: &Cancel,
) -> (Vec<Slot>, Vec<Slot>) {
    let mut read = Vec::new();
    let mut unread = Vec::new();
    for slot in slots {
        let list = if has_no_changes_after(slot.confirmed, wal, scratch, cancel).await { &mut read } else { &mut unread };
        list.push(slot.clone());
    }
    (read, unread)
}

/// Fails if there are `late` slots, whose unread changes the upgrade would lose.
pub(in crate::admin) fn ensure_none_late<'a>(late: impl IntoIterator<Item = &'a Slot>) -> Result<()> {
    if let Some(problem) = listing("the consumers of these logical slots have not confirmed the last changes", &names(late)) {
        bail!("{problem}; stop the writes until they have, or drop the slots");
    }
    Ok(())
}

/// Whether the WAL after `start` has no transactions or logical messages. WAL that cannot be read counts as having changes.
async fn has_no_changes_after(start: Lsn, wal: FinalWal<'_>, scratch: &Scratch, cancel: &Cancel) -> bool {
    if start == wal.end {
        return true;
    }
    // Pass the file names. Without them, `pg_waldump` takes the segment size from an arbitrary file, which may still be empty.
    let files = [start, Lsn(wal.end.0.saturating_sub(1))].map(|lsn| wal.segments.name(wal.timeline, wal.segments.number(lsn)));
    for kind in ["Transaction", "LogicalMessage"] {
        let dump = wal.programs.program("pg_waldump").args(["-n", "1", "-r", kind, "-s", &start.to_string(), "-e", &wal.end.to_string()]);
        let dump = dump.arg("-p").arg(wal.directory).args(&files);
        if !scratch.run("pg_waldump", dump.in_english(), cancel).await.is_ok_and(|done| !done.stdout.contains("rmgr:")) {
            return false;
        }
    }
    true
}

/// Removes the slots of stopped `data` from an earlier point in time. Their consumers are ahead of them, and would skip changes. Blocks.
pub(in crate::admin) fn remove_slots(data: &Path) -> Result<()> {
    Ok(tree::entries(&data.join("pg_replslot"))?.iter().try_for_each(|slot| tree::remove(slot))?)
}

/// Disables the subscriptions in data from an earlier point in time, and returns a note about them. Their publishers would resume at a
/// later position, and silently skip the changes in between.
pub(in crate::admin) async fn disable_subscriptions(login: &Login) -> Result<Option<String>> {
    let mut disabled = Vec::new();
    for row in login.query(None, SUBSCRIPTIONS).await? {
        let name = text(&row, 0);
        let sql = format!("SET synchronous_commit = local; ALTER SUBSCRIPTION {} DISABLE", identifier(&name));
        login.query(row.text(1), &sql).await.with_context(|| format!("cannot disable the subscription {name}"))?;
        disabled.push(name);
    }
    Ok(listing("these subscriptions are disabled, because they would skip changes; create them again with a new copy", &disabled))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slot(confirmed: u64, sent: u64) -> Slot {
        Slot {
            name: "feed".to_owned(),
            database: String::new(),
            plugin: String::new(),
            is_active: true,
            confirmed: Lsn(confirmed),
            sent: Lsn(sent),
            is_two_phase: false,
            is_failover: false,
        }
    }

    #[test]
    fn resent_changes_and_changes_past_goal_are_not_progress() {
        for (before, now, is_progress) in [
            (slot(10, 50), slot(20, 50), true),
            (slot(10, 50), slot(10, 60), true),
            (slot(10, 50), slot(10, 20), false),
            (slot(10, 100), slot(10, 200), false),
        ] {
            let mut slots = vec![before.clone()];
            update_positions(&mut slots, std::slice::from_ref(&now));
            assert_eq!(positions(&slots, Lsn(100)) != positions(&[before], Lsn(100)), is_progress, "{now:?}");
        }
    }
}
