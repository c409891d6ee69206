//! The send queue for one peer, and its delivery reports.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

use super::lock;
use crate::command::{Condition, Done, Operation, Reply, StoredKey, Transaction};
use crate::message::{PeerFrame, Request, Response};

/// The maximum number of queued frames.
pub(super) const MAX_FRAMES: usize = 1024;
/// The maximum size of the queue, in bytes. A single frame may exceed it.
const MAX_BYTES: usize = 64 << 20;
/// The maximum age of a queued frame. Raft retransmits, and the client has timed out by then.
const MAX_AGE: Duration = Duration::from_secs(5);

/// A delivery report that the Raft protocol needs for its retransmissions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkReport {
    /// Frames were lost, or may have been.
    FramesLost,
    /// A snapshot was written to the connection. It may still be lost in transit; the response to the next entries shows that.
    SnapshotSent,
    /// A snapshot was lost, or may have been.
    SnapshotLost,
}

/// Frames for one node, oldest first. Pushing never blocks: a full queue drops its oldest frame.
#[derive(Debug, Default)]
pub(super) struct Queue {
    inner: Mutex<Inner>,
    filled: Notify,
}

#[derive(Debug, Default)]
struct Inner {
    frames: VecDeque<Queued>,
    bytes: usize,
    lost: bool,
    snapshot: Option<LinkReport>,
}

#[derive(Debug)]
struct Queued {
    frame: PeerFrame,
    bytes: usize,
    since: Instant,
}

impl Queue {
    /// Appends a frame, dropping old frames if the queue is full.
    pub(super) fn push(&self, frame: PeerFrame) {
        let bytes = size(&frame);
        let mut inner = lock(&self.inner);
        while !inner.frames.is_empty() && (inner.frames.len() >= MAX_FRAMES || inner.bytes + bytes > MAX_BYTES) {
            inner.drop_one();
        }
        inner.bytes += bytes;
        inner.frames.push_back(Queued { frame, bytes, since: Instant::now() });
        drop(inner);
        self.filled.notify_one();
    }

    /// Waits for a frame and takes the oldest.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future leaves the queue's frames in place.
    pub(super) async fn next(&self) -> PeerFrame {
        loop {
            if let Some(frame) = self.take() {
                return frame;
            }
            self.filled.notified().await;
        }
    }

    /// Takes the oldest frame, if there is one.
    pub(super) fn take(&self) -> Option<PeerFrame> {
        let mut inner = lock(&self.inner);
        inner.drop_old();
        let Queued { frame, bytes, .. } = inner.frames.pop_front()?;
        inner.bytes -= bytes;
        Some(frame)
    }

    /// Records that the connection failed: drops expired frames and reports a loss.
    pub(super) fn failed(&self) {
        let mut inner = lock(&self.inner);
        inner.drop_old();
        inner.lost = true;
    }

    /// Takes the delivery reports since the last call.
    pub(super) fn reports(&self) -> impl Iterator<Item = LinkReport> {
        let mut inner = lock(&self.inner);
        let lost = std::mem::take(&mut inner.lost).then_some(LinkReport::FramesLost);
        lost.into_iter().chain(inner.snapshot.take())
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        lock(&self.inner).frames.len()
    }
}

impl Inner {
    /// Drops the oldest Raft frame, because Raft retransmits it. If there is none, drops the oldest frame.
    fn drop_one(&mut self) {
        let oldest = self.frames.iter().position(|queued| matches!(queued.frame, PeerFrame::Raft(_))).unwrap_or(0);
        if let Some(queued) = self.frames.remove(oldest) {
            self.dropped(&queued);
        }
    }

    fn drop_old(&mut self) {
        while self.frames.front().is_some_and(|oldest| oldest.since.elapsed() > MAX_AGE) {
            if let Some(queued) = self.frames.pop_front() {
                self.dropped(&queued);
            }
        }
    }

    fn dropped(&mut self, queued: &Queued) {
        self.bytes -= queued.bytes;
        self.lost = true;
        if is_snapshot(&queued.frame) {
            self.snapshot = Some(LinkReport::SnapshotLost);
        }
    }
}

/// Tracks frames between the queue and the socket. Dropping a batch before it is marked as sent reports its frames as lost, which
/// also covers a sending task that is aborted.
#[derive(Debug)]
pub(super) struct Batch {
    queue: Arc<Queue>,
    has_snapshot: bool,
    sent: bool,
}

impl Batch {
    /// Creates an empty batch.
    pub(super) const fn new(queue: Arc<Queue>) -> Self {
        Self { queue, has_snapshot: false, sent: false }
    }

    /// Adds a frame to the batch.
    pub(super) fn add(&mut self, frame: &PeerFrame) {
        self.has_snapshot |= is_snapshot(frame);
    }

    /// Marks all frames of the batch as sent.
    pub(super) fn sent(mut self) {
        self.sent = true;
    }
}

impl Drop for Batch {
    fn drop(&mut self) {
        let mut inner = lock(&self.queue.inner);
        inner.lost |= !self.sent;
        if self.has_snapshot {
            inner.snapshot = Some(if self.sent { LinkReport::SnapshotSent } else { LinkReport::SnapshotLost });
        }
    }
}

fn is_snapshot(frame: &PeerFrame) -> bool {
    matches!(frame, PeerFrame::Raft(message) if message.snapshot.is_some())
}

/// Estimates a frame's memory use, in bytes. Only the fields that can be large are counted.
fn size(frame: &PeerFrame) -> usize {
    size_of::<PeerFrame>()
        + match frame {
            PeerFrame::Raft(message) => {
                let entries = message.entries.iter().map(|entry| size_of_val(entry) + entry.data.len() + entry.context.len());
                let snapshot = message.snapshot.as_ref().map_or(0, |snapshot| snapshot.state.len());
                entries.sum::<usize>() + snapshot + message.context.len()
            }
            PeerFrame::Forward { request: Request::Propose { transaction, .. }, .. } => {
                let Transaction { conditions, then, otherwise } = transaction;
                let compared = conditions.iter().map(|condition| match condition {
                    Condition::Value { value, .. } => value.len(),
                    _ => size_of_val(condition),
                });
                let written = then.iter().chain(otherwise).map(|operation| match operation {
                    Operation::Put { value, .. } => value.len(),
                    _ => size_of_val(operation),
                });
                compared.sum::<usize>() + written.sum::<usize>()
            }
            PeerFrame::Answer { response: Response::Keys { keys, .. }, .. } => keys.iter().map(stored).sum(),
            PeerFrame::Answer { response: Response::Applied(Reply { done, .. }), .. } => done
                .iter()
                .map(|done| match done {
                    Done::Found(Some(key)) => stored(key),
                    _ => size_of_val(done),
                })
                .sum(),
            PeerFrame::Forward { .. } | PeerFrame::Answer { .. } => 0,
        }
}

fn stored(key: &StoredKey) -> usize {
    size_of_val(key) + key.key.len() + key.value.len()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::{LogEntry, RaftMessage, SnapshotData};

    fn raft(index: u64) -> PeerFrame {
        PeerFrame::Raft(RaftMessage { index, ..RaftMessage::default() })
    }

    fn entry(bytes: usize) -> PeerFrame {
        let entries = vec![LogEntry { data: vec![0; bytes], ..LogEntry::default() }];
        PeerFrame::Raft(RaftMessage { entries, ..RaftMessage::default() })
    }

    fn snapshot() -> PeerFrame {
        PeerFrame::Raft(RaftMessage { snapshot: Some(SnapshotData::default()), ..RaftMessage::default() })
    }

    fn reports(queue: &Queue) -> Vec<LinkReport> {
        queue.reports().collect()
    }

    #[test]
    fn full_queue_drops_and_reports_oldest_raft_frame() {
        let queue = Queue::default();
        let request = PeerFrame::Forward { token: 1, request: Request::Status };
        queue.push(request.clone());
        for index in 0..=MAX_FRAMES as u64 {
            queue.push(raft(index));
        }
        assert_eq!(queue.len(), MAX_FRAMES);
        assert_eq!(queue.take(), Some(request));
        assert_eq!(queue.take(), Some(raft(2)));
        assert_eq!(reports(&queue), [LinkReport::FramesLost]);
        assert_eq!(reports(&queue), []);
    }

    #[test]
    fn frame_limit_also_applies_to_requests() {
        let queue = Queue::default();
        for token in 0..2 * MAX_FRAMES as u64 {
            queue.push(PeerFrame::Forward { token, request: Request::Status });
        }
        assert_eq!(queue.len(), MAX_FRAMES);
    }

    #[test]
    fn byte_limit_evicts_large_frames() {
        let queue = Queue::default();
        for _ in 0..4 {
            queue.push(entry(MAX_BYTES / 3));
        }
        assert_eq!(queue.len(), 2);
        queue.push(entry(2 * MAX_BYTES));
        assert_eq!(queue.len(), 1, "a frame that is too large for the queue waits alone");
        queue.push(raft(1));
        assert_eq!(queue.take(), Some(raft(1)));
        assert_eq!(lock(&queue.inner).bytes, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn expired_frames_are_dropped() {
        let queue = Queue::default();
        queue.push(raft(1));
        tokio::time::advance(MAX_AGE + Duration::from_millis(1)).await;
        queue.push(raft(2));
        assert_eq!(queue.next().await, raft(2));
        assert_eq!(reports(&queue), [LinkReport::FramesLost]);
    }

    #[test]
    fn snapshot_is_reported_as_sent_or_lost() {
        let queue = Arc::new(Queue::default());
        let batch = |frame: &PeerFrame| {
            let mut batch = Batch::new(Arc::clone(&queue));
            batch.add(frame);
            batch
        };
        batch(&snapshot()).sent();
        assert_eq!(reports(&queue), [LinkReport::SnapshotSent]);
        drop(batch(&snapshot()));
        assert_eq!(reports(&queue), [LinkReport::FramesLost, LinkReport::SnapshotLost]);
        batch(&raft(1)).sent();
        assert_eq!(reports(&queue), []);
        queue.push(snapshot());
        for index in 0..MAX_FRAMES as u64 {
            queue.push(raft(index));
        }
        assert_eq!(reports(&queue), [LinkReport::FramesLost, LinkReport::SnapshotLost]);
    }

    #[tokio::test]
    async fn push_wakes_the_waiting_reader() {
        let queue = Queue::default();
        let mut next = Box::pin(queue.next());
        assert!(futures::poll!(&mut next).is_pending());
        queue.push(raft(1));
        assert_eq!(next.await, raft(1));
    }
}
