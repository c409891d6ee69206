//! Reads the timestamps of the records in a WAL segment. `pg_waldump` prints none for a checkpoint or a restore point. All functions block.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::Path;

use jiff::Timestamp;

/// The sizes of a page's header, of the first page's header, and of a record's header.
const PAGE_HEADER: usize = 24;
const LONG_PAGE_HEADER: usize = 40;
const RECORD_HEADER: usize = 24;

/// The size above which a record is skipped. Only a commit with very many subtransactions or dropped files is that large.
const MAX_BODY_SIZE: u64 = 16 << 20;

/// 2000-01-01 in Unix microseconds. PostgreSQL counts its timestamps from that date.
const POSTGRESQL_EPOCH: i64 = 946_684_800_000_000;

/// The latest timestamps in a segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::admin) struct Times {
    pub(in crate::admin) commit: Option<Timestamp>,
    /// The latest time of any commit, abort, checkpoint or restore point.
    pub(in crate::admin) any: Option<Timestamp>,
}

pub(super) fn times_in(segment: &Path) -> io::Result<Times> {
    let mut times = Times::default();
    match read_records(BufReader::new(File::open(segment)?), &mut times) {
        // The last record may continue in the next segment.
        Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => Err(error),
        _ => Ok(times),
    }
}

fn read_records(mut file: impl Read, times: &mut Times) -> io::Result<()> {
    let mut first = [0; LONG_PAGE_HEADER];
    file.read_exact(&mut first)?;
    let page_size = u64::from(u32_at(&first, 36));
    if !(1 << 10..=1 << 16).contains(&page_size) {
        return Ok(());
    }
    let address = u64_at(&first, 8).unwrap_or_default();
    let mut stream = Payload { file, page_size, address, left: page_size - LONG_PAGE_HEADER as u64 };
    // The segment may begin with the remainder of an earlier record.
    skip(&mut stream, u64::from(u32_at(&first, 16)).next_multiple_of(8))?;

    let mut last_link = 0;
    loop {
        let mut header = [0; RECORD_HEADER];
        stream.read_exact(&mut header)?;
        let link = u64_at(&header, 8).unwrap_or_default();
        // Each record points to the previous one. Anything else is the unused remainder of the segment.
        let Some(length) = u64::from(u32_at(&header, 0)).checked_sub(RECORD_HEADER as u64).filter(|_| link > last_link || last_link == 0)
        else {
            return Ok(());
        };
        last_link = link;
        let Some(kind) = Kind::of(header[17], header[16]).filter(|_| length <= MAX_BODY_SIZE) else {
            skip(&mut stream, length.next_multiple_of(8))?;
            continue;
        };
        let mut body = vec![0; length.next_multiple_of(8) as usize];
        stream.read_exact(&mut body)?;
        let time = main_data(&body[..length as usize]).and_then(|data| kind.time(data));
        times.any = times.any.max(time);
        if kind == Kind::Commit {
            times.commit = times.commit.max(time);
        }
    }
}

/// The record types that have a timestamp.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Commit,
    Abort,
    RestorePoint,
    Checkpoint,
}

impl Kind {
    fn of(resource_manager: u8, info: u8) -> Option<Self> {
        const XLOG: u8 = 0;
        const TRANSACTION: u8 = 1;
        match (resource_manager, info & 0xF0, info & 0x70) {
            (XLOG, 0x00 | 0x10, _) => Some(Self::Checkpoint),
            (XLOG, 0x70, _) => Some(Self::RestorePoint),
            (TRANSACTION, _, 0x00 | 0x30) => Some(Self::Commit),
            (TRANSACTION, _, 0x20 | 0x40) => Some(Self::Abort),
            _ => None,
        }
    }

    fn time(self, data: &[u8]) -> Option<Timestamp> {
        if self == Self::Checkpoint {
            // Count from the end: the fields before the Unix time differ between versions, and those after it always take 16 bytes.
            let seconds = u64_at(data, data.len().checked_sub(24)?)?;
            return Timestamp::from_second(seconds.cast_signed()).ok();
        }
        Timestamp::from_microsecond(u64_at(data, 0)?.cast_signed().checked_add(POSTGRESQL_EPOCH)?).ok()
    }
}

/// Returns the main data of a record that has no block references.
fn main_data(body: &[u8]) -> Option<&[u8]> {
    const TOP_TRANSACTION: u8 = 252;
    const ORIGIN: u8 = 253;
    const LONG_DATA: u8 = 254;
    const SHORT_DATA: u8 = 255;
    let mut rest = body;
    loop {
        match *rest.first()? {
            TOP_TRANSACTION => rest = rest.get(5..)?,
            ORIGIN => rest = rest.get(3..)?,
            LONG_DATA => return rest.get(5..),
            SHORT_DATA => return rest.get(2..),
            _ => return None,
        }
    }
}

/// Reads the bytes of a segment without its page headers. Ends at the first page that is left from an earlier use of the file.
struct Payload<R> {
    file: R,
    page_size: u64,
    /// The position of the current page in the WAL.
    address: u64,
    left: u64,
}

impl<R: Read> Read for Payload<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.left == 0 {
            let mut header = [0; PAGE_HEADER];
            self.file.read_exact(&mut header)?;
            self.address = self.address.wrapping_add(self.page_size);
            if u64_at(&header, 8) != Some(self.address) {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            self.left = self.page_size - PAGE_HEADER as u64;
        }
        let count = self.file.by_ref().take(self.left).read(buffer)?;
        self.left -= count as u64;
        Ok(count)
    }
}

fn skip(stream: &mut impl Read, bytes: u64) -> io::Result<()> {
    io::copy(&mut stream.take(bytes), &mut io::sink()).map(drop)
}

fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    bytes.get(offset..).and_then(|rest| rest.first_chunk()).map_or(0, |word| u32::from_ne_bytes(*word))
}

fn u64_at(bytes: &[u8], offset: usize) -> Option<u64> {
    Some(u64::from_ne_bytes(*bytes.get(offset..)?.first_chunk()?))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const PAGE: usize = 1024;

    /// Builds a segment with these records. Each record is its resource manager, its info byte and its data.
    fn segment(records: &[(u8, u8, Vec<u8>)]) -> Vec<u8> {
        let mut payload = Vec::new();
        for ((manager, info, data), link) in records.iter().zip(1_u64..) {
            let length = u32::try_from(data.len()).unwrap();
            payload.extend([&(length + 29).to_ne_bytes()[..], &[0; 4], &link.to_ne_bytes(), &[*info, *manager], &[0; 6]].concat());
            payload.extend([&[254][..], &length.to_ne_bytes(), data].concat());
            payload.resize(payload.len().next_multiple_of(8), 0);
        }
        let mut file = [&[0; 36][..], &(PAGE as u32).to_ne_bytes()].concat();
        for byte in payload {
            if file.len() % PAGE == 0 {
                file.extend([&[0; 8][..], &(file.len() as u64).to_ne_bytes(), &[0; 8]].concat());
            }
            file.push(byte);
        }
        file.resize(8 * PAGE, 0);
        file
    }

    #[test]
    fn times_are_read_after_records_that_span_pages() {
        let commit = (1, 0x80, 5_000_000_i64.to_ne_bytes().to_vec());
        let checkpoint = (0, 0x10, [&[0; 64][..], &946_684_809_i64.to_ne_bytes(), &[0; 16]].concat());
        let mut times = Times::default();
        let _ = read_records(&segment(&[(10, 0, vec![1; 3000]), commit, (10, 0, vec![1; 901]), checkpoint])[..], &mut times);
        assert_eq!([times.commit, times.any].map(|time| time.unwrap().to_string()), ["2000-01-01T00:00:05Z", "2000-01-01T00:00:09Z"]);
    }

    proptest! {
        #[test]
        fn damaged_segment_never_panics(changes in prop::collection::vec((0..4 * PAGE, any::<u8>()), 0..20)) {
            let mut file = segment(&[(1, 0, vec![1; 40]), (0, 0, vec![2; 88]), (10, 0, vec![1; 2000]), (0, 0x70, vec![3; 72])]);
            changes.into_iter().for_each(|(offset, byte)| file[offset] = byte);
            let _ = read_records(&file[..], &mut Times::default());
        }
    }
}
