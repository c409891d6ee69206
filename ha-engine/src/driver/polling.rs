//! Polls each member at its own pace during a handover, so that an unreachable one does not delay the others.

use std::time::Duration;

use dcs_core::Deadline;
use futures::stream::{self, BoxStream, SelectAll, StreamExt};

use crate::ports::{PeerReport, Peers};
use crate::types::observation::PeerTarget;

/// Timeout for a peer's response.
pub(super) const PEER_TIMEOUT: Duration = Duration::from_secs(2);
/// The initial interval between polls of a member, which then doubles up to the maximum. It is short because clients are blocked during the
/// last phase of a handover.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(4);
pub(super) const MAX_POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct Polling<'a> {
    polls: SelectAll<BoxStream<'a, Vec<PeerReport>>>,
    latest: Vec<PeerReport>,
}

impl<'a> Polling<'a> {
    pub(super) fn new(peers: &'a dyn Peers, targets: &'a [PeerTarget]) -> Self {
        let repeat = move |target: &'a [PeerTarget]| {
            stream::unfold(Duration::ZERO, move |pause| async move {
                tokio::time::sleep(pause).await;
                Some((peers.reports(target, Deadline::after(PEER_TIMEOUT)).await, (pause * 2).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)))
            })
        };
        Self { polls: targets.chunks(1).map(|target| repeat(target).boxed()).collect(), latest: Vec::new() }
    }

    /// Waits for a response, and returns the latest report of each member. Cancel safe.
    pub(super) async fn next(&mut self) -> &[PeerReport] {
        if self.polls.is_empty() {
            tokio::time::sleep(MAX_POLL_INTERVAL).await;
        }
        for report in self.polls.next().await.unwrap_or_default() {
            self.latest.retain(|known| known.name != report.name);
            self.latest.push(report);
        }
        &self.latest
    }
}
