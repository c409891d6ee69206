//! Shorthand constructors for the table-driven tests of the synchronous modes.

use dcs_core::model::{Lsn, MemberName};

pub(crate) use crate::decide::tests::member;
use crate::types::sync_names::Names;
use crate::types::sync_sample::{SyncSample, SyncWord, Walsender};

/// Parses `"b c"` into a set. `"-"` is the empty set.
pub(crate) fn names(list: &str) -> Names {
    list.split_whitespace().filter(|name| *name != "-").map(MemberName::from).collect()
}

/// Parses `"bc"` into a set of one-letter names. `"-"` is the empty set.
pub(crate) fn letters(list: &str) -> Names {
    list.chars().filter(|letter| *letter != '-').map(|letter| MemberName::from(letter.to_string())).collect()
}

/// Returns the WAL sender of a standby that has written, flushed and replayed everything up to `position`.
pub(crate) fn sender(name: &str, sync: SyncWord, position: u64) -> Walsender {
    let position = Some(Lsn(position));
    Walsender { application_name: name.to_owned(), sync, written: position, flushed: position, replayed: position }
}

/// Returns a sample of a primary at LSN 1000 whose `synchronous_standby_names` is `text`. `senders` has the name, `sync_state` and position
/// of each streaming standby.
pub(crate) fn sample(text: &str, senders: &[(&str, SyncWord, u64)]) -> SyncSample {
    SyncSample {
        names: text.to_owned(),
        settled: true,
        flushed: Lsn(1000),
        walsenders: senders.iter().map(|(name, sync, position)| sender(name, *sync, *position)).collect(),
        ..SyncSample::default()
    }
}
