//! Parses `pg_waldump` output for the records at the end of the WAL.
//!
//! A cleanly stopped primary ends with a shutdown checkpoint. The end of that record determines whether a new primary's timeline branched
//! off after it. With archiving, PostgreSQL switches segments just before the checkpoint, so a standby may legitimately end at the switch.

use dcs_core::model::Lsn;

use crate::types::server::ShutdownPosition;

/// One WAL record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Record {
    /// The resource manager, e.g. `XLOG`.
    pub(crate) rmgr: String,
    /// The start position of the record.
    pub(crate) lsn: Lsn,
    /// The start position of the previous record.
    pub(crate) prev: Lsn,
    /// The description that `pg_waldump` prints.
    pub(crate) desc: String,
}

impl Record {
    fn is_shutdown_checkpoint(&self) -> bool {
        let desc = self.desc.trim().to_lowercase();
        self.rmgr == "XLOG" && desc.starts_with("checkpoint") && desc.ends_with("shutdown")
    }

    fn is_switch(&self) -> bool {
        // Up to PostgreSQL 9.4, the description was `xlog switch`.
        self.rmgr == "XLOG" && matches!(self.desc.trim(), "SWITCH" | "xlog switch")
    }
}

/// Parses the first line that `pg_waldump -n 1` printed. The caller must discard that output if anything was printed to stderr.
pub(crate) fn parse_record(stdout: &str) -> Option<Record> {
    let line = stdout.lines().next()?;
    let rest = line.trim_start().strip_prefix("rmgr:")?;
    let (rmgr, rest) = rest.split_once("len (rec/tot):")?;
    let (_, rest) = rest.split_once("lsn: ")?;
    let (lsn, rest) = rest.split_once(',')?;
    let (_, rest) = rest.split_once("prev ")?;
    let (prev, rest) = rest.split_once(',')?;
    let (_, desc) = rest.split_once("desc: ")?;
    Some(Record { rmgr: rmgr.trim().to_owned(), lsn: lsn.parse().ok()?, prev: prev.parse().ok()?, desc: desc.trim().to_owned() })
}

/// Returns the position of the record before the shutdown checkpoint at `checkpoint`, or `None` if `record` is not that checkpoint.
pub(crate) fn previous_to_read(checkpoint: Lsn, record: &Record) -> Option<Lsn> {
    (record.lsn == checkpoint && record.is_shutdown_checkpoint() && !record.prev.is_zero()).then_some(record.prev)
}

/// Returns the final position of a primary that shut down at `checkpoint`. `record` is the record at `checkpoint`, `previous` the one
/// before it, and `end` the end of the checkpoint record. Each is `None` if it could not be read.
pub(crate) fn shutdown_position(checkpoint: Lsn, record: Option<&Record>, previous: Option<&Record>, end: Option<Lsn>) -> ShutdownPosition {
    let switch = record
        .and_then(|record| previous_to_read(checkpoint, record))
        .filter(|lsn| previous.is_some_and(|previous| previous.lsn == *lsn && previous.is_switch()));
    ShutdownPosition { checkpoint, checkpoint_end: end.unwrap_or(checkpoint), final_lsn: switch.unwrap_or(checkpoint) }
}

/// Returns the end of the last record, the shutdown checkpoint at `checkpoint`. The output of `pg_waldump -n 2` has one line for the
/// record, and one error, because no record follows. The error contains the position at which the next record would begin:
///
/// ```text
/// up to 15:  … error in WAL record at 0/182E220: invalid record length at 0/182E298: wanted 24, got 0
/// from 16:   … error in WAL record at 0/182E220: invalid record length at 0/182E298: expected at least 24, got 0
/// ```
///
/// Returns `None` for any other output.
pub(crate) fn checkpoint_end(stdout: &str, stderr: &str, checkpoint: Lsn) -> Option<Lsn> {
    let (stdout, stderr) = (stdout.trim_end(), stderr.trim_end());
    if stdout.lines().count() != 1 || stderr.lines().count() != 1 {
        return None;
    }
    if parse_record(stdout)?.lsn != checkpoint {
        return None;
    }
    let (_, rest) = stderr.split_once("error in WAL record at ")?;
    let (at, rest) = rest.split_once(": invalid record length at ")?;
    if at.parse() != Ok(checkpoint) {
        return None;
    }
    let (end, rest) = rest.split_once(": ")?;
    let known = rest.starts_with("wanted ") || rest.starts_with("expected at least ");
    known.then(|| end.parse().ok())?.filter(|end: &Lsn| *end > checkpoint)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const CHECKPOINT: &str = "rmgr: XLOG        len (rec/tot):    114/   114, tx:          0, lsn: 0/0182E220, prev \
        0/0182E1E8, desc: CHECKPOINT_SHUTDOWN redo 0/182E220; tli 1; prev tli 1; fpw true; xid 0:730; oid 12709; multi 1; \
        offset 0; oldest xid 716 in DB 1; oldest multi 1 in DB 1; oldest/newest commit timestamp xid: 0/0; oldest running \
        xid 0; shutdown\n";
    const SWITCH: &str = "rmgr: XLOG        len (rec/tot):     24/    24, tx:          0, lsn: 0/0182E1E8, prev \
        0/0182E1B0, desc: SWITCH \n";
    const HEAP: &str = "rmgr: Heap        len (rec/tot):     54/    54, tx:        730, lsn: 0/0182E1E8, prev 0/0182E1B0, \
        desc: INSERT off 1 flags 0x00, blkref #0: rel 1663/5/1259 blk 0\n";
    const CHECKPOINT_LSN: Lsn = Lsn(0x182_E220);
    const PREVIOUS: Lsn = Lsn(0x182_E1E8);
    const END: Lsn = Lsn(0x182_E298);

    fn end_of_wal_error(wording: &str) -> String {
        format!("pg_waldump: error: error in WAL record at 0/182E220: invalid record length at 0/182E298: {wording} 24, got 0\n")
    }

    #[test]
    fn record_line_is_parsed() {
        let record = parse_record(HEAP).expect("a record");
        assert_eq!((record.rmgr.as_str(), record.lsn, record.prev), ("Heap", PREVIOUS, Lsn(0x182_E1B0)));
        assert_eq!(record.desc, "INSERT off 1 flags 0x00, blkref #0: rel 1663/5/1259 blk 0");
        for garbage in ["", "rmgr: XLOG", "rmgr: XLOG len (rec/tot): 1/1, lsn: x, prev 0/0, desc: y"] {
            assert_eq!(parse_record(garbage), None, "{garbage}");
        }
    }

    /// Must hold: case 50
    #[test]
    fn wal_switch_before_checkpoint_is_final_position() {
        let (record, previous) = (parse_record(CHECKPOINT), parse_record(SWITCH));
        assert_eq!(previous_to_read(CHECKPOINT_LSN, record.as_ref().expect("a record")), Some(PREVIOUS));
        let position = shutdown_position(CHECKPOINT_LSN, record.as_ref(), previous.as_ref(), Some(END));
        assert_eq!(position, ShutdownPosition { checkpoint: CHECKPOINT_LSN, checkpoint_end: END, final_lsn: PREVIOUS });
    }

    #[test]
    fn checkpoint_is_final_position_without_wal_switch() {
        let plain = ShutdownPosition { checkpoint: CHECKPOINT_LSN, checkpoint_end: CHECKPOINT_LSN, final_lsn: CHECKPOINT_LSN };
        let (record, previous) = (parse_record(CHECKPOINT), parse_record(HEAP));
        assert_eq!(shutdown_position(CHECKPOINT_LSN, record.as_ref(), previous.as_ref(), None), plain);
        assert_eq!(shutdown_position(CHECKPOINT_LSN, record.as_ref(), None, None), plain);
        assert_eq!(shutdown_position(CHECKPOINT_LSN, None, parse_record(SWITCH).as_ref(), None), plain);
        let online = CHECKPOINT.replace("shutdown\n", "online\n").replace("SHUTDOWN", "ONLINE");
        let (online, switch) = (parse_record(&online), parse_record(SWITCH));
        assert_eq!(shutdown_position(CHECKPOINT_LSN, online.as_ref(), switch.as_ref(), None), plain);
        let elsewhere = shutdown_position(END, record.as_ref(), switch.as_ref(), None);
        assert_eq!(elsewhere.final_lsn, END);
    }

    #[test]
    fn checkpoint_end_is_parsed_from_both_error_formats() {
        for wording in ["wanted", "expected at least"] {
            assert_eq!(checkpoint_end(CHECKPOINT, &end_of_wal_error(wording), CHECKPOINT_LSN), Some(END), "{wording}");
        }
    }

    #[test]
    fn unexpected_output_yields_no_checkpoint_end() {
        let stderr = end_of_wal_error("wanted");
        let two = format!("{CHECKPOINT}{HEAP}");
        let cases = [
            ("", stderr.as_str(), CHECKPOINT_LSN),
            (CHECKPOINT, "", CHECKPOINT_LSN),
            (two.as_str(), stderr.as_str(), CHECKPOINT_LSN),
            (CHECKPOINT, stderr.as_str(), END),
            (HEAP, stderr.as_str(), CHECKPOINT_LSN),
            (CHECKPOINT, "pg_waldump: error: could not find file", CHECKPOINT_LSN),
        ];
        for (stdout, stderr, at) in cases {
            assert_eq!(checkpoint_end(stdout, stderr, at), None, "{stdout} {stderr}");
        }
        assert_eq!(checkpoint_end(CHECKPOINT, &end_of_wal_error("surprised by"), CHECKPOINT_LSN), None);
        assert_eq!(checkpoint_end(CHECKPOINT, &format!("{stderr}more\n"), CHECKPOINT_LSN), None);
    }

    proptest! {
        #[test]
        fn garbage_never_panics(stdout in any::<String>(), stderr in any::<String>(), cut in 0usize..400) {
            let _ = parse_record(&stdout);
            let _ = checkpoint_end(&stdout, &stderr, CHECKPOINT_LSN);
            let half: String = CHECKPOINT.chars().take(cut).collect();
            let _ = parse_record(&half);
            let _ = checkpoint_end(&half, &end_of_wal_error("wanted"), CHECKPOINT_LSN);
        }
    }
}
