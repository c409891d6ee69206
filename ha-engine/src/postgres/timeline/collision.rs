//! Detects two different timelines with the same number.
//!
//! Two nodes that are promoted independently can choose the same timeline number at the same position. Their history files are then
//! identical, and both streaming and `pg_rewind` would mix the two. A promotion begins its timeline with a record that contains the time,
//! so the checksum in that record's header distinguishes them.

use std::io::{Read, Seek, SeekFrom};

use dcs_core::Deadline;
use dcs_core::model::{HistoryLine, Lsn, Timeline};

use crate::postgres::client::connection::{CONNECT_TIMEOUT, SHORT_OPTIONS};
use crate::postgres::datadir::control_data::LocalPosition;
use crate::postgres::{LocalPostgres, blocking};
use crate::types::observation::Upstream;
use crate::types::server::TimelineCollision;

/// The size of a record's header, which ends with the checksum.
const RECORD_HEADER: u64 = 24;
/// The size of the header of a file's first page.
const FIRST_PAGE_HEADER: u64 = 40;
/// The size of the header of any other page.
const PAGE_HEADER: u64 = 24;

/// The location of a record's header: a file in `pg_wal`, and the offset in it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct RecordLocation {
    file: String,
    offset: u64,
}

impl RecordLocation {
    /// Returns the location of the first record on `timeline`, which begins at `switch`, or `None` if the sizes are invalid.
    fn of_first_record(timeline: Timeline, switch: Lsn, segment: u64, page: u64) -> Option<Self> {
        let switch = checksum_page_position(switch, page)?;
        let in_segment = switch.0.checked_rem(segment)?;
        let offset = match (in_segment, in_segment.checked_rem(page)?) {
            (0, _) => FIRST_PAGE_HEADER,
            (_, 0) => in_segment + PAGE_HEADER,
            _ => in_segment,
        };
        let number = switch.0 / segment;
        let per_group = (1 << 32) / segment;
        let file = format!("{:08X}{:08X}{:08X}", timeline.0, number.checked_div(per_group)?, number.checked_rem(per_group)?);
        Some(Self { file, offset })
    }
}

/// Returns the position of `record`, or the start of the next page if the record's header, and thus its checksum, ends there.
fn checksum_page_position(record: Lsn, page: u64) -> Option<Lsn> {
    let left = page - record.0.checked_rem(page)?;
    if left < RECORD_HEADER { record.0.checked_add(left).map(Lsn) } else { Some(record) }
}

/// One timeline of a server's history.
#[derive(Clone, Copy, Debug)]
struct Span {
    timeline: Timeline,
    begin: Lsn,
    /// The end of the server's WAL on this timeline, or `None` for the timeline that a primary is writing.
    end: Option<Lsn>,
}

impl Span {
    /// Returns all timelines of a server that is on `current`, oldest first.
    fn all(history: &[HistoryLine], current: Timeline, end: Option<Lsn>) -> Vec<Self> {
        let ends = history.iter().map(|line| (Timeline(line.timeline), Some(line.lsn))).chain([(current, end)]);
        let begins = [Lsn(0)].into_iter().chain(history.iter().map(|line| line.lsn));
        ends.zip(begins).map(|((timeline, end), begin)| Self { timeline, begin, end }).collect()
    }

    fn has_first_record(&self) -> bool {
        self.end.is_none_or(|end| end.0.saturating_sub(self.begin.0) >= FIRST_PAGE_HEADER + RECORD_HEADER)
    }

    /// Returns the location of this timeline's first record on a server with `history`. A later timeline that begins in the same segment
    /// has a copy of the record, and the original file may have been renamed or removed.
    fn location_in(&self, history: &[Self], segment: u64, page: u64) -> Option<RecordLocation> {
        let number = checksum_page_position(self.begin, page)?.0.checked_div(segment)?;
        let last = history.iter().rfind(|span| span.begin.0 / segment <= number)?;
        RecordLocation::of_first_record(last.timeline, self.begin, segment, page)
    }
}

impl LocalPostgres {
    /// Detects a timeline ID collision on the local timeline, or on the ancestor from which `pg_rewind` would start. Returns `None` if
    /// there is none or it cannot be determined.
    pub(crate) async fn detect_timeline_collision(
        &self,
        leader: &Upstream,
        local: LocalPosition,
        leader_timeline: Timeline,
        leader_history: &[HistoryLine],
        deadline: Deadline,
    ) -> Option<TimelineCollision> {
        if leader_history.is_empty() {
            return None;
        }
        let own = Span::all(&self.read_history_file(local.timeline).await?.0, local.timeline, local.in_recovery.then_some(local.lsn));
        let theirs = Span::all(leader_history, leader_timeline, None);
        let common: Vec<(&Span, &Span)> =
            own.iter().zip(&theirs).take_while(|(own, theirs)| (own.timeline, own.begin) == (theirs.timeline, theirs.begin)).collect();
        // Skip the first timeline, which no promotion created. If the newest common timeline is identical, so are its ancestors.
        let newest = common.iter().skip(1).rfind(|(own, theirs)| own.has_first_record() && theirs.has_first_record());
        if let Some((span, _)) = newest
            && self.first_records_differ(span, &own, (leader, &theirs), deadline).await == Some(true)
        {
            return Some(TimelineCollision::BeganOtherwise);
        }
        theirs.iter().skip(common.len()).any(|span| span.timeline == local.timeline).then_some(TimelineCollision::BeganElsewhere)
    }

    async fn first_records_differ(
        &self,
        span: &Span,
        own: &[Span],
        (leader, theirs): (&Upstream, &[Span]),
        deadline: Deadline,
    ) -> Option<bool> {
        let control = self.read_control_data(deadline).await.ok()?;
        let number = |label| control.value(label).and_then(|value| value.parse().ok());
        let (segment, page) = (number("Bytes per WAL segment")?, number("WAL block size")?);
        let own = self.read_local_header(&span.location_in(own, segment, page)?).await?;
        Some(own != self.read_remote_header(leader, &span.location_in(theirs, segment, page)?, deadline).await?)
    }

    /// Reads the record header at `location` from the local WAL, as hexadecimal digits.
    async fn read_local_header(&self, location: &RecordLocation) -> Option<String> {
        let (path, offset) = (self.data_dir().join("pg_wal").join(&location.file), location.offset);
        blocking(move || {
            let mut header = [0; RECORD_HEADER as usize];
            let mut file = std::fs::File::open(path).ok()?;
            file.seek(SeekFrom::Start(offset)).ok()?;
            file.read_exact(&mut header).ok()?;
            Some(header.iter().map(|byte| format!("{byte:02x}")).collect())
        })
        .await
    }

    /// Reads the record header at `location` from the leader's WAL, as hexadecimal digits. The rewind user has the required privilege.
    async fn read_remote_header(&self, leader: &Upstream, location: &RecordLocation, deadline: Deadline) -> Option<String> {
        let sql = format!(
            "SELECT pg_catalog.encode(pg_catalog.pg_read_binary_file('pg_wal/{}', {}, {RECORD_HEADER}, true), 'hex')",
            location.file, location.offset
        );
        let request = async {
            let deadline = deadline.at_most(CONNECT_TIMEOUT * 2);
            let mut connection = self.connect_to_leader(leader, SHORT_OPTIONS, deadline).await?;
            connection.query(&sql, deadline).await
        };
        match request.await {
            Ok(rows) => rows.first().and_then(|row| row.text(0).map(str::to_owned)),
            Err(error) => {
                tracing::info!("could not read WAL file {} on {} to compare timelines: {error}", location.file, leader.name);
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_record_location_skips_page_headers() {
        let location = |switch: &str| {
            let found = RecordLocation::of_first_record(Timeline(2), switch.parse().expect("a position"), 16 << 20, 8192);
            found.map(|location| (location.file, location.offset))
        };
        let file = |name: &str, offset| Some((name.to_owned(), offset));
        assert_eq!(location("0/50000A0"), file("000000020000000000000005", 0xA0));
        assert_eq!(location("0/5000000"), file("000000020000000000000005", 40));
        assert_eq!(location("1/FF002000"), file("0000000200000001000000FF", 0x2000 + 24));
        assert_eq!(location("0/5001FE8"), file("000000020000000000000005", 0x1FE8));
        assert_eq!(location("0/5001FF0"), file("000000020000000000000005", 0x2000 + 24), "the checksum is on the next page");
        assert_eq!(location("0/5FFFFF8"), file("000000020000000000000006", 40));
        assert_eq!(RecordLocation::of_first_record(Timeline(2), Lsn(1), 0, 0), None);
    }
}
