//! Two timelines with one number.
//!
//! Of two nodes that are promoted one after the other without knowing of each other, both may choose the same number for their
//! timeline: the first one died before anybody saw it. Their histories look alike then, and a standby of the one would follow the
//! other into nonsense. But a promotion begins its timeline with a record of its own, with the time in it. The checksum in the header of
//! that record tells the two apart.

use std::io::{Read, Seek, SeekFrom};

use dcs_core::Deadline;
use dcs_core::model::{HistoryLine, Lsn, Timeline};

use super::connection::{CONNECT_TIMEOUT, Connection, SHORT_OPTIONS};
use super::control_data::LocalPosition;
use super::{LocalPostgres, blocking};
use crate::decide::observation::Upstream;
use crate::ports::Namesake;

/// The size of a record's header, which ends with the checksum.
const RECORD_HEADER: u64 = 24;
/// The size of the header of a file's first page.
const FIRST_PAGE_HEADER: u64 = 40;
/// The size of the header of any other page.
const PAGE_HEADER: u64 = 24;

/// Where the header of a record lies: a file in `pg_wal`, and the offset in it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Place {
    file: String,
    offset: u64,
}

impl Place {
    /// The place of the first record on `timeline`, which begins at `switch`. Nothing if its header goes on on the next page, which
    /// is rare, or if the sizes cannot be.
    fn of_first_record(timeline: Timeline, switch: Lsn, segment: u64, page: u64) -> Option<Self> {
        let in_segment = switch.0.checked_rem(segment)?;
        let offset = match (in_segment, in_segment.checked_rem(page)?) {
            (0, _) => FIRST_PAGE_HEADER,
            (_, 0) => in_segment + PAGE_HEADER,
            _ => in_segment,
        };
        let number = switch.0 / segment;
        let per_group = (1 << 32) / segment;
        let file = format!("{:08X}{:08X}{:08X}", timeline.0, number.checked_div(per_group)?, number.checked_rem(per_group)?);
        (page - offset % page >= RECORD_HEADER).then_some(Self { file, offset })
    }
}

impl LocalPostgres {
    /// How the leader's timeline with the number of the local one differs from that. Nothing as well if it has none, or if that cannot be told.
    pub(super) async fn namesake(
        &self,
        leader: &Upstream,
        local: LocalPosition,
        leader_timeline: Timeline,
        leader_history: &[HistoryLine],
        deadline: Deadline,
    ) -> Option<Namesake> {
        let left = leader_history.iter().find(|line| line.timeline == local.timeline.0);
        if left.is_none() && leader_timeline != local.timeline {
            return None;
        }
        let theirs = leader_history.iter().rfind(|line| line.timeline < local.timeline.0)?;
        let own = self.read_history_file(local.timeline).await?.0.pop()?;
        if (own.timeline, own.lsn) != (theirs.timeline, theirs.lsn) {
            return Some(Namesake::BeganElsewhere);
        }
        // What is not there cannot be compared.
        let lacks_the_record = |end: Lsn| end.0 < own.lsn.0 + FIRST_PAGE_HEADER + RECORD_HEADER;
        if (local.in_recovery && lacks_the_record(local.lsn)) || left.is_some_and(|left| lacks_the_record(left.lsn)) {
            return None;
        }
        let control = self.read_control_data(deadline).await.ok()?;
        let number = |label| control.value(label).and_then(|value| value.parse().ok());
        let place = Place::of_first_record(local.timeline, own.lsn, number("Bytes per WAL segment")?, number("WAL block size")?)?;
        (self.read_own_wal(&place).await? != self.read_wal_of(leader, &place, deadline).await?).then_some(Namesake::BeganOtherwise)
    }

    /// The header at `place`, in hexadecimal digits.
    async fn read_own_wal(&self, place: &Place) -> Option<String> {
        let (path, offset) = (self.data_dir().join("pg_wal").join(&place.file), place.offset);
        blocking(move || {
            let mut header = [0; RECORD_HEADER as usize];
            let mut file = std::fs::File::open(path).ok()?;
            file.seek(SeekFrom::Start(offset)).ok()?;
            file.read_exact(&mut header).ok()?;
            Some(header.iter().map(|byte| format!("{byte:02x}")).collect())
        })
        .await
    }

    /// The same on another server. The user for rewinding may read it.
    async fn read_wal_of(&self, leader: &Upstream, place: &Place, deadline: Deadline) -> Option<String> {
        let sql = format!(
            "SELECT pg_catalog.encode(pg_catalog.pg_read_binary_file('pg_wal/{}', {}, {RECORD_HEADER}, true), 'hex')",
            place.file, place.offset
        );
        let ask = async {
            let deadline = deadline.at_most(CONNECT_TIMEOUT * 2);
            let mut connection = Connection::open(&self.leader_target(leader), "Patroni", SHORT_OPTIONS, deadline).await?;
            connection.query(&sql, deadline).await
        };
        match ask.await {
            Ok(rows) => rows.first().and_then(|row| row.text(0).map(str::to_owned)),
            Err(error) => {
                tracing::info!("the first record of timeline {} on {} could not be read: {error}", &place.file[..8], leader.name);
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_found_behind_the_headers_of_its_page() {
        let place = |switch: &str| {
            let found = Place::of_first_record(Timeline(2), switch.parse().expect("a position"), 16 << 20, 8192);
            found.map(|place| (place.file, place.offset))
        };
        let file = |name: &str, offset| Some((name.to_owned(), offset));
        assert_eq!(place("0/50000A0"), file("000000020000000000000005", 0xA0));
        assert_eq!(place("0/5000000"), file("000000020000000000000005", 40));
        assert_eq!(place("1/FF002000"), file("0000000200000001000000FF", 0x2000 + 24));
        assert_eq!(place("0/5001FF0"), None, "its header goes on on the next page");
        assert_eq!(Place::of_first_record(Timeline(2), Lsn(1), 0, 0), None);
    }
}
