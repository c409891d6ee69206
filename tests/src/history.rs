//! Records what clients observed, and checks the safety invariants against that record.
//!
//! The write checks do not rely on the agents' reports. A node was primary at some instant between the sending of a write and its
//! acknowledgement, and a row must be durable once a client has received the acknowledgement.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Result, bail};
use tokio::time::Instant;

/// A write that a node accepted.
#[derive(Clone, Debug)]
pub struct Accepted {
    /// The name of the node.
    pub node: String,
    /// The server's major PostgreSQL version.
    pub(crate) major: u32,
    /// The timeline of the write.
    pub timeline: u32,
    /// When the client sent the write: a lower bound on the commit time.
    pub sent: Instant,
    /// When the client received the acknowledgement: an upper bound on the commit time.
    pub acknowledged: Instant,
}

impl Accepted {
    /// Orders timelines across major upgrades, which restart at timeline 1.
    fn epoch(&self) -> (u32, u32) {
        (self.major, self.timeline)
    }
}

/// A numbered row whose commit was acknowledged to the client.
#[derive(Clone, Debug)]
pub struct Row {
    /// The row number. Numbers increase over time and are never reused.
    pub number: i64,
    /// The write that inserted the row.
    pub write: Accepted,
}

/// One sample of a node's `/primary` endpoint.
#[derive(Clone, Debug)]
struct Health {
    node: String,
    is_primary: bool,
    sent: Instant,
    received: Instant,
}

/// How many acknowledged rows a scenario may lose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// No row may be lost: no primary died, or the one that died came back as primary.
    None,
    /// With asynchronous replication, the last rows that a primary acknowledged before it failed may be lost. They must be a contiguous
    /// suffix of its timeline that spans at most this duration.
    UnreplicatedTail(Duration),
}

impl Loss {
    /// The loss allowed for a crash of the primary on a machine where replication lag is milliseconds.
    pub const PRIMARY_CRASH: Self = Self::UnreplicatedTail(Duration::from_secs(2));
}

/// All writes and health samples that the clients observed.
#[derive(Debug)]
pub struct History {
    began: Instant,
    records: Mutex<Records>,
}

#[derive(Debug, Default)]
struct Records {
    rows: Vec<Row>,
    probes: Vec<Accepted>,
    health: Vec<Health>,
}

impl Default for History {
    fn default() -> Self {
        Self { began: Instant::now(), records: Mutex::default() }
    }
}

impl History {
    /// Records an acknowledged row.
    pub fn row(&self, number: i64, write: Accepted) {
        self.lock().rows.push(Row { number, write });
    }

    /// Records an accepted probe: a write sent to a specific node to test whether it accepts writes.
    pub fn probe(&self, write: Accepted) {
        self.lock().probes.push(write);
    }

    /// Records a sample of `/primary`. A failed request counts as not primary.
    pub fn health(&self, node: &str, is_primary: bool, sent: Instant) {
        let health = Health { node: node.to_owned(), is_primary, sent, received: Instant::now() };
        self.lock().health.push(health);
    }

    /// Returns the rows acknowledged so far.
    #[must_use]
    pub fn rows(&self) -> Vec<Row> {
        self.lock().rows.clone()
    }

    /// Returns a snapshot of the history that contains only the rows.
    #[must_use]
    pub fn rows_so_far(&self) -> Self {
        Self { began: self.began, records: Mutex::new(Records { rows: self.rows(), ..Records::default() }) }
    }

    /// Returns the number of rows acknowledged so far.
    #[must_use]
    pub fn count(&self) -> usize {
        self.lock().rows.len()
    }

    /// Returns the node that acknowledged the last row, and its timeline.
    #[must_use]
    pub fn last_writer(&self) -> Option<(String, u32)> {
        self.lock().rows.last().map(|row| (row.write.node.clone(), row.write.timeline))
    }

    /// Returns the number of timelines with accepted writes.
    #[must_use]
    pub fn timelines(&self) -> usize {
        let records = self.lock();
        let writes = records.rows.iter().map(|row| &row.write).chain(&records.probes);
        writes.map(|write| write.timeline).collect::<BTreeSet<_>>().len()
    }

    /// Returns the number of acknowledged rows that are not in `present`.
    #[must_use]
    pub fn missing(&self, present: &BTreeSet<i64>) -> usize {
        self.lock().rows.iter().filter(|row| !present.contains(&row.number)).count()
    }

    /// Returns the longest interval between two acknowledged rows that ended after `since`.
    #[must_use]
    pub fn longest_gap_since(&self, since: Instant) -> Duration {
        let records = self.lock();
        let acknowledged = records.rows.iter().map(|row| row.write.acknowledged);
        let mut before = None;
        let mut longest = Duration::ZERO;
        for now in acknowledged {
            if let Some(before) = before
                && now > since
            {
                longest = longest.max(now - before);
            }
            before = Some(now);
        }
        longest
    }

    /// Fails if two nodes were primary at the same time.
    ///
    /// It detects three violations: two nodes wrote the same timeline; a node accepted a write on an older timeline that was sent after a
    /// write on a newer one was acknowledged; or `/primary` returned 200 on two nodes during overlapping intervals.
    ///
    /// # Errors
    ///
    /// If there is a violation. The message describes the two conflicting events.
    pub fn assert_never_two_primaries(&self) -> Result<()> {
        let records = self.lock();
        let mut writes: Vec<&Accepted> = records.rows.iter().map(|row| &row.write).chain(&records.probes).collect();
        self.one_writer_per_timeline(&writes)?;
        writes.sort_by_key(|write| write.acknowledged);
        self.no_older_timeline_after_a_newer(&writes)?;
        self.one_primary_by_health(&records.health)
    }

    /// Fails if two nodes reported a valid lease at the same time, or wrote the same timeline. This is the subset of
    /// [`History::assert_never_two_primaries`] that holds while PostgreSQL runs without a lease under a frozen or dead agent.
    ///
    /// # Errors
    ///
    /// If there is a violation. The message describes the two conflicting events.
    pub fn assert_never_two_leases(&self) -> Result<()> {
        let records = self.lock();
        let writes: Vec<&Accepted> = records.rows.iter().map(|row| &row.write).chain(&records.probes).collect();
        self.one_writer_per_timeline(&writes)?;
        self.one_primary_by_health(&records.health)
    }

    /// Returns the numbers of the rows acknowledged on timelines after `timeline`.
    pub fn acknowledged_after(&self, timeline: u32) -> BTreeSet<i64> {
        self.lock().rows.iter().filter(|row| row.write.timeline > timeline).map(|row| row.number).collect()
    }

    fn one_writer_per_timeline(&self, writes: &[&Accepted]) -> Result<()> {
        let mut owners: BTreeMap<_, &Accepted> = BTreeMap::new();
        for write in writes {
            let owner = owners.entry(write.epoch()).or_insert(write);
            if owner.node != write.node {
                bail!("two nodes wrote the same timeline: {}, and {}", self.describe_write(owner), self.describe_write(write));
            }
        }
        Ok(())
    }

    /// `writes` must be sorted by acknowledgement time.
    fn no_older_timeline_after_a_newer(&self, writes: &[&Accepted]) -> Result<()> {
        // For each write, finds the newest timeline acknowledged before it was sent, in one pass over both orderings.
        let mut by_sending = writes.to_vec();
        by_sending.sort_by_key(|write| write.sent);
        let mut earlier = writes.iter().peekable();
        let mut newest: Option<&Accepted> = None;
        for write in by_sending {
            while let Some(done) = earlier.next_if(|done| done.acknowledged < write.sent) {
                if newest.is_none_or(|newest| done.epoch() > newest.epoch()) {
                    newest = Some(done);
                }
            }
            if let Some(newest) = newest
                && newest.epoch() > write.epoch()
            {
                bail!(
                    "a deposed primary accepted a write: {}, but before that {}",
                    self.describe_write(write),
                    self.describe_write(newest)
                );
            }
        }
        Ok(())
    }

    fn one_primary_by_health(&self, samples: &[Health]) -> Result<()> {
        let mut intervals: Vec<PrimaryInterval<'_>> = Vec::new();
        let mut current: BTreeMap<&str, PrimaryInterval<'_>> = BTreeMap::new();
        for sample in samples {
            if sample.is_primary {
                current.entry(&sample.node).and_modify(|interval| interval.until = sample.sent).or_insert(PrimaryInterval {
                    node: &sample.node,
                    from: sample.received,
                    until: sample.sent,
                });
            } else if let Some(interval) = current.remove(sample.node.as_str()) {
                intervals.push(interval);
            }
        }
        intervals.extend(current.into_values());
        // An interval from a single sample starts after it ends, so it overlaps nothing: one sample proves only one instant.
        for (index, one) in intervals.iter().enumerate() {
            for other in &intervals[index + 1..] {
                if one.node != other.node && one.from.max(other.from) < one.until.min(other.until) {
                    bail!(
                        "`/primary` was 200 on two nodes at the same time: {}, and {}",
                        self.describe_interval(one),
                        self.describe_interval(other)
                    );
                }
            }
        }
        Ok(())
    }

    /// Fails if an acknowledged row is not in `present`, unless `loss` allows it.
    ///
    /// # Errors
    ///
    /// If such a row is missing. The message describes the first one.
    pub fn assert_no_acknowledged_row_missing(&self, present: &BTreeSet<i64>, loss: Loss) -> Result<()> {
        let records = self.lock();
        // Per timeline: the last surviving row, and the time of the last acknowledgement.
        let mut kept: BTreeMap<u32, i64> = BTreeMap::new();
        let mut ends: BTreeMap<u32, Instant> = BTreeMap::new();
        for row in &records.rows {
            ends.insert(row.write.timeline, row.write.acknowledged);
            if present.contains(&row.number) {
                kept.insert(row.write.timeline, row.number);
            }
        }
        for row in records.rows.iter().filter(|row| !present.contains(&row.number)) {
            let timeline = row.write.timeline;
            let is_allowed = match loss {
                Loss::None => false,
                Loss::UnreplicatedTail(longest) => {
                    let is_tail = kept.get(&timeline).is_none_or(|last| *last < row.number);
                    is_tail && ends.get(&timeline).is_some_and(|end| *end - row.write.acknowledged <= longest)
                }
            };
            if !is_allowed {
                let missing = records.rows.iter().filter(|row| !present.contains(&row.number)).count();
                bail!(
                    "{missing} of {} acknowledged rows are missing; the first that may not be is number {}: {}",
                    records.rows.len(),
                    row.number,
                    self.describe_write(&row.write)
                );
            }
        }
        Ok(())
    }

    fn describe_write(&self, write: &Accepted) -> String {
        format!("{} wrote on timeline {} {}", write.node, write.timeline, self.between(write.sent, write.acknowledged))
    }

    fn describe_interval(&self, interval: &PrimaryInterval<'_>) -> String {
        format!("{} {}", interval.node, self.between(interval.from, interval.until))
    }

    fn between(&self, from: Instant, until: Instant) -> String {
        format!("between {:.3} s and {:.3} s", (from - self.began).as_secs_f64(), (until - self.began).as_secs_f64())
    }

    fn lock(&self) -> MutexGuard<'_, Records> {
        self.records.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// An interval during which every sample reported a node as primary.
#[derive(Clone, Copy)]
struct PrimaryInterval<'a> {
    node: &'a str,
    from: Instant,
    until: Instant,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(history: &History, node: &str, timeline: u32, sent: u64, acknowledged: u64) -> Accepted {
        Accepted {
            node: node.to_owned(),
            major: 15,
            timeline,
            sent: history.began + Duration::from_millis(sent),
            acknowledged: history.began + Duration::from_millis(acknowledged),
        }
    }

    #[test]
    fn handover_is_not_reported_as_two_primaries() {
        let history = History::default();
        history.row(1, write(&history, "a", 1, 0, 10));
        history.row(2, write(&history, "a", 1, 20, 500));
        history.row(3, write(&history, "b", 2, 400, 450));
        history.assert_never_two_primaries().expect("a's last write was sent before b's was acknowledged");
    }

    #[test]
    fn late_write_on_old_timeline_is_detected() {
        let history = History::default();
        history.row(1, write(&history, "b", 2, 0, 10));
        history.probe(write(&history, "a", 1, 20, 30));
        let error = history.assert_never_two_primaries().expect_err("a was deposed");
        assert!(error.to_string().starts_with("a deposed primary accepted a write: a wrote on timeline 1"), "{error}");
    }

    #[test]
    fn two_writers_on_one_timeline_are_detected() {
        let history = History::default();
        history.row(1, write(&history, "a", 2, 0, 10));
        history.probe(write(&history, "b", 2, 20, 30));
        assert!(history.assert_never_two_primaries().is_err());
    }

    #[test]
    fn overlapping_primary_health_checks_are_detected() {
        let history = History::default();
        let at = |millis| history.began + Duration::from_millis(millis);
        let sample =
            |node: &str, is_primary, sent, received| Health { node: node.into(), is_primary, sent: at(sent), received: at(received) };
        history.lock().health =
            vec![sample("a", true, 0, 1), sample("b", true, 10, 11), sample("a", true, 20, 21), sample("b", true, 30, 31)];
        assert!(history.assert_never_two_primaries().is_err());
        history.lock().health = vec![
            sample("a", true, 0, 1),
            sample("a", true, 20, 21),
            sample("b", true, 22, 31),
            sample("a", false, 30, 31),
            sample("b", true, 40, 41),
        ];
        history.assert_never_two_primaries().expect("one after the other");
    }

    #[test]
    fn row_loss_is_limited_to_allowed_timeline_tail() {
        let history = History::default();
        history.row(1, write(&history, "a", 1, 0, 10));
        history.row(2, write(&history, "a", 1, 20, 30));
        history.row(3, write(&history, "a", 1, 40, 50));
        history.row(4, write(&history, "b", 2, 900, 910));
        let loss = Loss::UnreplicatedTail(Duration::from_millis(100));
        let present = |numbers: &[i64]| numbers.iter().copied().collect::<BTreeSet<_>>();

        history.assert_no_acknowledged_row_missing(&present(&[1, 2, 3, 4]), Loss::None).expect("nothing is missing");
        assert!(history.assert_no_acknowledged_row_missing(&present(&[1, 2, 4]), Loss::None).is_err());
        history.assert_no_acknowledged_row_missing(&present(&[1, 4]), loss).expect("the tail of timeline 1");
        assert!(history.assert_no_acknowledged_row_missing(&present(&[1, 3, 4]), loss).is_err(), "a hole");
        let short = Loss::UnreplicatedTail(Duration::from_millis(10));
        assert!(history.assert_no_acknowledged_row_missing(&present(&[1, 4]), short).is_err(), "20 ms are too long");
    }
}
