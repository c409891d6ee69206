//! Checks each response against what earlier responses proved about the etcd cluster.
//!
//! Every response carries the cluster id, the Raft term and the revision. A server with an older term or revision than already seen has
//! lost contact with its cluster, and its response alone is not trusted.

use dcs_core::Cursor;

/// The server state reported in a response. A term of zero means unknown, as in error responses of the v2 API.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) cluster: u64,
    pub(crate) term: u64,
    pub(crate) revision: u64,
}

impl From<&etcd_client::ResponseHeader> for Header {
    fn from(header: &etcd_client::ResponseHeader) -> Self {
        Self { cluster: header.cluster_id(), term: header.raft_term(), revision: u64::try_from(header.revision()).unwrap_or_default() }
    }
}

/// Whether a response was confirmed by a quorum or came from a single server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The request went through the Raft log or was a linearizable read. `floor` was the newest revision seen when the request was
    /// sent.
    Majority {
        /// See [`Tracker::floor`].
        floor: u64,
    },
    /// A single server responded. Its revision must be at least `floor`.
    OneServer {
        /// See [`Tracker::floor`]; zero if the revision does not matter.
        floor: u64,
    },
}

/// Whether a response is recent enough to be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Recency {
    /// The response is at least as recent as earlier ones.
    Current,
    /// The server's term or revision is older than one already seen.
    Behind,
}

/// Tracks the cluster ID and the newest term and revision seen, and maps revisions to cursors.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tracker {
    newest: Header,
    /// The offset from revisions to cursors. It keeps cursors monotonic when the store is rolled back.
    base: u64,
}

impl Tracker {
    /// Returns the newest revision seen. Call this *before* sending a request.
    pub(crate) const fn floor(&self) -> u64 {
        self.newest.revision
    }

    /// Returns the newest Raft term seen.
    pub(crate) const fn term(&self) -> u64 {
        self.newest.term
    }

    /// Describes why `header` proves a rollback, if it does. A lower revision counts only if a majority confirms it.
    pub(crate) fn contradiction(&self, header: Header, origin: Origin) -> Option<String> {
        let (old, new) = (self.newest.cluster, header.cluster);
        match origin {
            _ if old == 0 || new == 0 => None,
            _ if old != new => Some(format!("the cluster id changed from {old:x} to {new:x}")),
            Origin::Majority { floor } if header.revision < floor => {
                Some(format!("the revision went back from {floor} to {}", header.revision))
            }
            Origin::Majority { .. } | Origin::OneServer { .. } => None,
        }
    }

    /// Records a header that is not a [contradiction](Self::contradiction), and returns whether it is current.
    pub(crate) fn observe(&mut self, header: Header, origin: Origin) -> Recency {
        if header == Header::default() {
            // Some proxies omit the header, so staleness cannot be checked.
            return Recency::Current;
        }
        if self.newest.cluster == 0 {
            self.newest = header;
            return Recency::Current;
        }
        match origin {
            Origin::OneServer { floor } if self.is_older(header.term) || header.revision < floor => {
                tracing::debug!(?header, newest = ?self.newest, "an etcd server is behind");
                Recency::Behind
            }
            // A quorum may also lower the term: the higher one came from a partitioned server.
            Origin::Majority { .. } | Origin::OneServer { .. } => {
                if header.term != 0 {
                    self.newest.term = header.term;
                }
                self.newest.revision = self.newest.revision.max(header.revision);
                Recency::Current
            }
        }
    }

    const fn is_older(&self, term: u64) -> bool {
        term != 0 && term < self.newest.term
    }

    /// Continues from `header` after a rollback. All earlier cursors become invalid.
    pub(crate) fn restart_from(&mut self, header: Header) {
        self.base = self.cursor(self.newest.revision).0 + 1;
        self.newest = header;
    }

    /// Converts a revision to a cursor.
    pub(crate) const fn cursor(&self, revision: u64) -> Cursor {
        Cursor(self.base + revision)
    }

    /// Converts a cursor to a revision. Returns `None` if the cursor predates the last rollback.
    pub(crate) const fn revision(&self, cursor: Cursor) -> Option<u64> {
        cursor.0.checked_sub(self.base)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: Origin = Origin::OneServer { floor: 0 };

    fn header(cluster: u64, term: u64, revision: u64) -> Header {
        Header { cluster, term, revision }
    }

    /// Must hold: case 10
    #[test]
    fn server_with_older_term_is_stale() {
        let mut tracker = Tracker::default();
        assert_eq!(tracker.observe(header(1, 5, 10), ONE), Recency::Current);
        assert_eq!(tracker.observe(header(1, 6, 10), ONE), Recency::Current);
        assert_eq!(tracker.observe(header(1, 5, 99), ONE), Recency::Behind);
        assert_eq!(tracker.floor(), 10, "what it says does not count");
    }

    #[test]
    fn serializable_read_below_known_revision_is_stale() {
        let mut tracker = Tracker::default();
        tracker.observe(header(1, 5, 10), Origin::Majority { floor: 0 });
        let floor = tracker.floor();
        assert_eq!(tracker.observe(header(1, 5, 9), Origin::OneServer { floor }), Recency::Behind);
        assert_eq!(tracker.observe(header(1, 5, 9), ONE), Recency::Current, "a keepalive may come from a slower server");
    }

    #[test]
    fn quorum_overrides_term_of_a_partitioned_server() {
        let mut tracker = Tracker::default();
        tracker.observe(header(1, 5, 10), ONE);
        tracker.observe(header(1, 50, 10), ONE);
        assert_eq!(tracker.observe(header(1, 5, 11), Origin::Majority { floor: 10 }), Recency::Current);
        assert_eq!(tracker.observe(header(1, 5, 12), ONE), Recency::Current);
    }

    /// Must hold: case 10
    #[test]
    fn cursors_stay_monotonic_across_rollbacks() {
        let mut tracker = Tracker::default();
        tracker.observe(header(1, 5, 100), ONE);
        let old = tracker.cursor(100);
        // A restore with the same cluster ID: term and revision are lower, and a quorum confirms them.
        assert_eq!(tracker.contradiction(header(1, 2, 7), Origin::OneServer { floor: 100 }), None, "it may only lag");
        assert!(tracker.contradiction(header(1, 2, 7), Origin::Majority { floor: 100 }).is_some());
        tracker.restart_from(header(1, 2, 7));
        assert!(tracker.cursor(7) > old);
        assert_eq!(tracker.revision(old), None);
        assert_eq!(tracker.revision(tracker.cursor(7)), Some(7));
        // A different cluster now runs at the same addresses.
        let old = tracker.cursor(7);
        assert!(tracker.contradiction(header(2, 2, 3), ONE).is_some());
        tracker.restart_from(header(2, 2, 3));
        assert!(tracker.cursor(3) > old);
    }

    #[test]
    fn response_without_term_is_checked_by_revision() {
        let mut tracker = Tracker::default();
        tracker.observe(header(1, 5, 10), ONE);
        assert_eq!(tracker.observe(header(1, 0, 10), Origin::OneServer { floor: 10 }), Recency::Current);
        assert_eq!(tracker.observe(header(1, 0, 9), Origin::OneServer { floor: 10 }), Recency::Behind);
        assert_eq!(tracker.observe(header(1, 4, 11), ONE), Recency::Behind, "the term is still known");
    }

    #[test]
    fn reordered_responses_are_not_a_rollback() {
        let mut tracker = Tracker::default();
        let floor = tracker.floor();
        tracker.observe(header(1, 5, 11), Origin::Majority { floor });
        assert_eq!(tracker.contradiction(header(1, 5, 10), Origin::Majority { floor }), None);
        assert_eq!(tracker.observe(header(1, 5, 10), Origin::Majority { floor }), Recency::Current);
        assert_eq!(tracker.floor(), 11);
    }
}
