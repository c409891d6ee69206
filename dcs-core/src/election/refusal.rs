//! Configuration errors that end a campaign, because retrying cannot help.
//!
//! A mismatch of the TLS settings or the Raft password counts only until the first successful read. Later it may be a certificate rotation.

use crate::model::{ClusterView, MemberName};
use crate::registry::Store;
use crate::{Dcs, Deadline, Error, ErrorKind, Fate};

pub(super) const DATABASE: &str = "the election has the name of a PostgreSQL cluster; give the election another name or namespace";

/// The rustls messages for a handshake that the TLS settings rule out. The client libraries expose only the error text.
const TLS_REJECTIONS: [&str; 8] = [
    "invalid peer certificate",
    "peer is incompatible",
    "InvalidContentType",
    "fatal alert: BadCertificate",
    "fatal alert: Certificate",
    "fatal alert: HandshakeFailure",
    "fatal alert: ProtocolVersion",
    "fatal alert: UnknownCA",
];

pub(super) fn of_name(dcs: &dyn Dcs, me: &MemberName) -> Option<String> {
    let other = dcs.member_name().filter(|name| *name != me)?;
    Some(format!("the `Dcs` was created for `{other}`, not for `{me}`; create one for each candidate"))
}

/// Returns the reason, if any, why `me` must not take the lock of `view`.
pub(super) fn to_campaign(dcs: &dyn Dcs, me: &MemberName, view: &ClusterView) -> Option<Error> {
    let problem = of_name(dcs, me).or_else(|| view.is_database().then(|| DATABASE.to_owned()))?;
    Some(Error::new(dcs.store_name(), "campaign", ErrorKind::Misconfigured, Fate::NotApplied).because(problem))
}

/// Makes the failure of a first read permanent if mismatched settings cause it. Later failures may be a certificate rotation.
pub(super) async fn explain(error: Error, store: Option<&Store>, deadline: Deadline) -> Error {
    if error.is_permanent() {
        return error;
    }
    let cause = error.source.as_deref().map(|source| crate::chain(source)).unwrap_or_default();
    let mismatch = match store {
        _ if TLS_REJECTIONS.iter().any(|text| cause.contains(text)) => Some(format!("{cause}; check the store's TLS settings")),
        Some(store) => store.mismatch(deadline).await,
        None => None,
    };
    match mismatch {
        Some(problem) => Error { kind: ErrorKind::Misconfigured, ..error }.because(problem),
        None => error,
    }
}
