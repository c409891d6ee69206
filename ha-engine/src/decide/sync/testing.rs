//! Short forms for the tables of the rules.

use dcs_core::model::{Lsn, MemberName};

pub(crate) use crate::decide::tests::member;
use crate::types::sync_names::Names;
use crate::types::sync_sample::{SyncSample, SyncWord, Walsender};

/// `"b c"` as a set; `"-"` is none.
pub(crate) fn names(list: &str) -> Names {
    list.split_whitespace().filter(|name| *name != "-").map(MemberName::from).collect()
}

/// `"bc"` as a set of nodes with one letter each; `"-"` is none.
pub(crate) fn letters(list: &str) -> Names {
    list.chars().filter(|letter| *letter != '-').map(|letter| MemberName::from(letter.to_string())).collect()
}

/// A standby that has written, flushed and replayed everything up to `position`.
pub(crate) fn sender(name: &str, sync: SyncWord, position: u64) -> Walsender {
    let position = Some(Lsn(position));
    Walsender { application_name: name.to_owned(), sync, written: position, flushed: position, replayed: position }
}

/// A primary at 1000 with this text; who streams, how, and how far it is.
pub(crate) fn sample(text: &str, senders: &[(&str, SyncWord, u64)]) -> SyncSample {
    SyncSample {
        names: text.to_owned(),
        settled: true,
        flushed: Lsn(1000),
        walsenders: senders.iter().map(|(name, sync, position)| sender(name, *sync, *position)).collect(),
        ..SyncSample::default()
    }
}
