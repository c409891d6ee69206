//! Gives the rehearsal's copy the transaction, multixact and object counters of the real cluster.
//!
//! The copied schema records the real cluster's frozen IDs, and `pg_upgrade` compares those IDs with the control file.

use std::fs::File;
use std::path::Path;

use anyhow::{Context as _, Result};

use crate::admin::local::login::Login;
use crate::admin::local::room::ensure_room;
use crate::admin::local::server::Server;
use crate::cancel::Cancel;
use crate::postgres::blocking;

/// Reads the live next IDs: the control file has only those of the last checkpoint, and a table may have been frozen since.
const COUNTERS: &str = "SELECT txid_snapshot_xmax(txid_current_snapshot()), oldest_xid, mxid_age('1'), oldest_multi_xid, next_oid, \
    datfrozenxid, datminmxid, current_setting('block_size') FROM pg_control_checkpoint(), pg_database WHERE datname = 'template0'";

const PAGES_PER_SEGMENT: u32 = 32;

/// The first release whose `pg_resetwal` can set the oldest transaction ID.
const SETS_OLDEST_XID: u32 = 130_004;

/// The first version that uses 8 bytes instead of 4 for each multixact offset.
const WIDE_OFFSETS: u32 = 19;

#[derive(Clone, Copy, Debug)]
pub(super) struct Counters {
    epoch: u64,
    next_xid: u32,
    oldest_xid: u32,
    next_multixact: u32,
    oldest_multixact: u32,
    next_oid: u32,
    /// The frozen transaction and multixact IDs of `template0`, which no dump contains.
    template: (u32, u32),
    block_size: u32,
}

impl Counters {
    /// Reads the counters. Call it before dumping the schema, so that the oldest IDs precede every ID in the dump.
    pub(super) async fn of(login: &Login) -> Result<Self> {
        let rows = login.query(None, COUNTERS).await?;
        let parse = || {
            let row = rows.first()?;
            let (full_xid, multixact_age): (u64, i32) = (row.value(0)?, row.value(2)?);
            Some(Self {
                epoch: full_xid >> 32,
                next_xid: u32::try_from(full_xid & u64::from(u32::MAX)).ok()?,
                oldest_xid: row.value(1)?,
                next_multixact: multixact_age.cast_unsigned().wrapping_add(1).max(1),
                oldest_multixact: row.value(3)?,
                next_oid: row.value(4)?,
                template: (row.value(5)?, row.value(6)?),
                block_size: row.value(7)?,
            })
        };
        parse().context("cannot read the transaction counters")
    }

    /// Starts `copy`, which `initdb` has just created, with these counters. The copy will be upgraded to the version `to`.
    pub(super) async fn start(self, copy: &Server, to: u32, cancel: &Cancel) -> Result<()> {
        if copy.programs.major() < WIDE_OFFSETS && to >= WIDE_OFFSETS {
            let (data, count) = (copy.data.clone(), self.next_multixact.wrapping_sub(self.oldest_multixact));
            let room = blocking(move || ensure_room(&data, u64::from(count) * 8)).await;
            room.with_context(|| format!("pg_upgrade writes all {count} multixacts again"))?;
        }
        // The last rows that `initdb` writes are not frozen, and could appear to come from the future.
        copy.start_for_upgrade(cancel).await?;
        copy.login().query(None, "VACUUM FREEZE").await?;
        copy.stop(cancel).await?;

        let reset = copy.programs.program("pg_resetwal").args(self.options(copy.programs.version)).arg(&copy.data);
        copy.scratch.run("pg_resetwal", reset, cancel).await?;
        let (data, major) = (copy.data.clone(), copy.programs.major());
        blocking(move || self.create_segments(&data, major)).await?;

        copy.start_for_upgrade(cancel).await?;
        let (xid, multixact) = self.template;
        copy.login().query(None, &format!("UPDATE pg_database SET datfrozenxid = '{xid}', datminmxid = '{multixact}'")).await.map(drop)
    }

    fn options(self, version: u32) -> Vec<String> {
        let mut options = vec![
            format!("--epoch={}", self.epoch),
            format!("--next-transaction-id={}", self.next_xid),
            format!("--multixact-ids={},{}", self.next_multixact, self.oldest_multixact),
            format!("--next-oid={}", self.next_oid.max(1)),
        ];
        options.extend((version >= SETS_OLDEST_XID).then(|| format!("--oldest-transaction-id={}", self.oldest_xid)));
        options
    }

    /// Creates the files that the server and `pg_upgrade` read for these IDs. The files are sparse, so no multixact has members. Blocks.
    fn create_segments(self, data: &Path, major: u32) -> Result<()> {
        let bytes = self.block_size * PAGES_PER_SEGMENT;
        let create = |directory: &str, number: u32| {
            let path = data.join(directory).join(format!("{number:04X}"));
            let created = File::options().create(true).append(true).open(&path).and_then(|file| file.set_len(bytes.into()));
            created.with_context(|| format!("cannot create {}", path.display()))
        };
        // A transaction's status takes two bits.
        create("pg_xact", self.next_xid / (bytes * 4))?;
        let per_segment = bytes / if major >= WIDE_OFFSETS { 8 } else { 4 };
        segments(self.oldest_multixact, self.next_multixact, per_segment).try_for_each(|number| create("pg_multixact/offsets", number))
    }
}

/// Returns the numbers of the segments from the ID `oldest` to the ID `next`, which may have wrapped around.
fn segments(oldest: u32, next: u32, per_segment: u32) -> impl Iterator<Item = u32> {
    let count = u32::MAX / per_segment + 1;
    let (first, last) = (oldest / per_segment, next / per_segment);
    (first..=if last < first { last + count } else { last }).map(move |number| number % count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_range_handles_id_wraparound() {
        for (oldest, next, expected) in [(1, 1, &[0][..]), (70_000, 200_000, &[1, 2, 3]), (u32::MAX - 70_000, 5, &[0xFFFE, 0xFFFF, 0])] {
            assert_eq!(Vec::from_iter(segments(oldest, next, 65_536)), expected);
        }
    }
}
