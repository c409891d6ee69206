//! The bootstrap marker, which lets the next agent detect an interrupted bootstrap. Without it, a partial cluster would be mistaken for a
//! complete one, and the bootstrap claim would remain in the store.
//!
//! ```text
//!   marker ─► claim in the store ─┬─► initdb, start, users ─► remove the marker, store the system identifier
//!                                 ├─► base backup of a remote cluster ─► remove the marker, start
//!                                 └─► remove the marker, run the custom method (it may outlive the agent unobserved)
//! ```

use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use dcs_core::model::SystemId;

use super::{Marker, modified};
use crate::postgres::datadir::layout;

/// The file's content, for operators who find it.
const TEXT: &str = "A new PostgreSQL cluster is being made in the directory of this name. This file goes away when it is complete.\n";

/// Data written this long after the marker is no longer a partial cluster: it is being restored or used, for example by Patroni.
const IN_USE_AFTER: Duration = Duration::from_secs(60 * 60);

pub(crate) fn begin(data_dir: &Path) -> io::Result<()> {
    Marker::Bootstrap.write(data_dir, TEXT)
}

/// Whether the marker exists and refers to the cluster in the data directory, if there is one.
pub(crate) fn is_unfinished(data_dir: &Path, system_id: Option<&SystemId>) -> bool {
    let Some(marked_at) = modified(&Marker::Bootstrap.path(data_dir)) else { return false };
    if layout::is_empty(data_dir).unwrap_or(false) {
        return true;
    }
    let (is_new, written) = if layout::lacks_control_file(data_dir) {
        (true, modified(data_dir))
    } else {
        // A cluster that was moved into the directory is older than the marker.
        let created = system_id.and_then(creation_time);
        (created.is_some_and(|created| created + Duration::from_secs(1) > marked_at), modified(&data_dir.join("global/pg_control")))
    };
    is_new && written.is_some_and(|written| written < marked_at + IN_USE_AFTER)
}

/// Returns the creation time of a cluster, which is the upper half of its system identifier.
fn creation_time(system_id: &SystemId) -> Option<SystemTime> {
    let identifier: u64 = system_id.as_str().parse().ok()?;
    Some(UNIX_EPOCH + Duration::from_secs(identifier >> 32))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn system_id_at(at: SystemTime) -> SystemId {
        let seconds = at.duration_since(UNIX_EPOCH).expect("a time after the epoch").as_secs();
        SystemId::parse(&(seconds << 32).to_string()).expect("enough digits")
    }

    /// A cluster that predates the marker, or is written to long after it, is not the result of the interrupted bootstrap.
    #[test]
    fn marker_applies_only_to_new_unused_cluster() {
        let root = tempfile::tempdir().expect("a directory");
        let data_dir = root.path().join("data");
        assert!(!is_unfinished(&data_dir, None), "there is no marker");
        begin(&data_dir).expect("written");
        assert!(is_unfinished(&data_dir, None), "initdb has not written anything yet");

        fs::create_dir_all(data_dir.join("global")).expect("a directory");
        let control = fs::File::create(data_dir.join("global/pg_control")).expect("a file");
        assert!(is_unfinished(&data_dir, None), "a power loss has left an empty control file");
        control.set_len(8192).expect("some content");
        let now = SystemTime::now();
        let ours = system_id_at(now);
        assert!(is_unfinished(&data_dir, Some(&ours)));
        assert!(
            !is_unfinished(&data_dir, Some(&system_id_at(now - Duration::from_secs(60)))),
            "an older cluster was moved into the directory"
        );
        assert!(!is_unfinished(&data_dir, None), "the system identifier is unknown");
        control.set_modified(now + IN_USE_AFTER + Duration::from_secs(60)).expect("a later checkpoint");
        assert!(!is_unfinished(&data_dir, Some(&ours)), "the cluster is in use");

        fs::remove_dir_all(&data_dir).expect("removed");
        Marker::Bootstrap.remove(&data_dir).expect("removed");
        assert!(!is_unfinished(&data_dir, None));
        Marker::Bootstrap.remove(&data_dir).expect("nothing to do");
    }
}
