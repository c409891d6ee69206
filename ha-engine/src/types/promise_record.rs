//! The record in which an agent passes its failsafe promises to the next agent of the node.
//!
//! Patroni and earlier releases make promises without updating the record. It is therefore trusted only with evidence that no such agent
//! has run since: the member key still has the record's ID, or the server is unchanged since the last agent stopped it.

use std::time::Duration;

use dcs_core::Moment;
use dcs_core::model::Member;

use super::exclusion::Term;
use super::server::ControlData;

/// The member key field that holds the record's ID.
pub(crate) const PROMISE_RECORD: &str = "promise_record";

const MAGIC: [u8; 8] = *b"QPROMIS1";
const LENGTH: usize = 48;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PromiseRecord {
    /// The record's ID. It stays the same for as long as every agent of the node has maintained the record.
    pub(crate) id: u64,
    /// The period of the last promise. `None` if no promise has been made.
    pub(crate) term: Option<Term>,
    /// The [fingerprint] of the server that an exiting agent has stopped.
    pub(crate) stopped_server: Option<u64>,
}

impl PromiseRecord {
    pub(crate) fn published_id(&self) -> String {
        format!("{:016x}", self.id)
    }

    /// Whether the record has every promise of this node. `key` is the node's member key, and `control` its control file.
    pub(crate) fn is_complete(&self, key: Option<&Member>, control: Option<&ControlData>) -> bool {
        // On Kubernetes a pod is a member before its agent has published anything.
        match key.filter(|key| key.record.api_url.is_some()) {
            Some(key) => key.record.other.get(PROMISE_RECORD).is_some_and(|id| *id == self.published_id()),
            None => self.stopped_server.is_some() && self.stopped_server == control.and_then(fingerprint),
        }
    }

    pub(crate) fn to_bytes(self) -> [u8; LENGTH] {
        let nanoseconds = |moment: Moment| u64::try_from(moment.since_origin().as_nanos()).unwrap_or(u64::MAX);
        let (made_at, until) = self.term.map_or((0, 0), |term| (nanoseconds(term.made_at), nanoseconds(term.until)));
        let fields = [u64::from_le_bytes(MAGIC), self.id, made_at, until, self.stopped_server.unwrap_or(0)];
        let mut bytes = [0; LENGTH];
        let (content, sum) = bytes.split_at_mut(LENGTH - 8);
        content.copy_from_slice(fields.map(u64::to_le_bytes).as_flattened());
        sum.copy_from_slice(&u64::from(crc32fast::hash(content)).to_le_bytes());
        bytes
    }

    /// Returns `None` for a damaged record, and for one whose promise was made after `now`, which means that it used another clock.
    pub(crate) fn parse(bytes: &[u8], now: Moment) -> Option<Self> {
        let (fields, []) = bytes.as_chunks::<8>() else { return None };
        let [magic, id, made_at, until, stopped_server, sum] = <[[u8; 8]; 6]>::try_from(fields).ok()?.map(u64::from_le_bytes);
        if magic != u64::from_le_bytes(MAGIC) || sum != u64::from(crc32fast::hash(&bytes[..LENGTH - 8])) {
            return None;
        }
        let moment = |nanoseconds| Moment::from_origin(Duration::from_nanos(nanoseconds));
        if moment(made_at) > now {
            return None;
        }
        let term = (until != 0).then(|| Term { made_at: moment(made_at), until: moment(until) });
        Some(Self { id, term, stopped_server: (stopped_server != 0).then_some(stopped_server) })
    }
}

/// Identifies the control file of a server that has shut down cleanly. Every start changes that file.
pub(crate) fn fingerprint(control: &ControlData) -> Option<u64> {
    let is_shut_down = control.cluster_state.starts_with("shut down");
    is_shut_down.then(|| u64::from(crc32fast::hash(format!("{control:?}").as_bytes())) + 1)
}

#[cfg(test)]
mod tests {
    use dcs_core::model::{Lsn, MemberRecord, Revision};
    use proptest::prelude::*;

    use super::*;

    fn at(seconds: u64) -> Moment {
        Moment::from_origin(Duration::from_secs(seconds))
    }

    const RECORD: PromiseRecord = PromiseRecord { id: 0x2a, term: None, stopped_server: None };

    #[test]
    fn record_is_read_and_written_in_format_1() {
        let record = PromiseRecord { term: Some(Term { made_at: at(1), until: at(5) }), stopped_server: Some(7), ..RECORD };
        let fields = [0x2a, 1_000_000_000, 5_000_000_000, 7, 0x84b5_5835].map(u64::to_le_bytes);
        let bytes = [b"QPROMIS1", fields.as_flattened()].concat();
        assert_eq!((PromiseRecord::parse(&bytes, at(1)), record.to_bytes().as_slice()), (Some(record), bytes.as_slice()));
        assert_eq!(PromiseRecord::parse(&bytes, at(0)), None, "the record was written under another clock");
        assert_eq!(PromiseRecord::parse(&RECORD.to_bytes(), at(0)), Some(RECORD));
    }

    proptest! {
        #[test]
        fn damaged_record_is_refused(index in 0..LENGTH, bit in 0..8_u32) {
            let mut bytes = RECORD.to_bytes();
            prop_assert_eq!(PromiseRecord::parse(&bytes[..index], at(9)), None);
            bytes[index] ^= 1_u8 << bit;
            prop_assert_eq!(PromiseRecord::parse(&bytes, at(9)), None);
        }
    }

    #[test]
    fn record_is_complete_only_if_no_other_agent_has_run() {
        let key = |id: Option<&str>| {
            let mut record = MemberRecord { api_url: Some("http://a".to_owned()), ..MemberRecord::default() };
            record.other.extend(id.map(|id| (PROMISE_RECORD.to_owned(), id.into())));
            Some(Member { name: "a".into(), revision: Revision::from(1_i64), handle: None, record })
        };
        let control = |state: &str, modified: &str| {
            let lines = vec![("pg_control last modified".to_owned(), modified.to_owned())];
            ControlData {
                lines,
                cluster_state: state.to_owned(),
                checkpoint: Lsn(100),
                checkpoint_timeline: None,
                minimum_recovery_end: Lsn::ZERO,
                minimum_recovery_timeline: None,
                rewindable: true,
            }
        };
        let (stopped, running) = (control("shut down in recovery", "10:00"), control("in archive recovery", "10:00"));
        for (case, key, at_exit, now, is_complete) in [
            ("the key has the record's ID", key(Some("000000000000002a")), &running, &running, true),
            ("the key of an agent on another host", key(Some("0000000000000001")), &stopped, &stopped, false),
            ("Patroni's key", key(None), &stopped, &stopped, false),
            ("an untouched server", None, &stopped, &stopped, true),
            ("a server that was started and stopped", None, &stopped, &control("shut down in recovery", "10:05"), false),
            ("a server that any agent can adopt", None, &running, &running, false),
        ] {
            let record = PromiseRecord { stopped_server: fingerprint(at_exit), ..RECORD };
            assert_eq!(record.is_complete(key.as_ref(), Some(now)), is_complete, "{case}");
        }
    }
}
