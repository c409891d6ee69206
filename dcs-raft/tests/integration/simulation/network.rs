//! The simulated network between the nodes. It delays, drops, duplicates and reorders frames, and can be partitioned.

use std::collections::BTreeSet;

use fastrand::Rng;

/// The fault rates, the maximum delay and the current partition.
#[derive(Clone, Debug)]
pub(crate) struct Network {
    drop: f64,
    duplicate: f64,
    slowest_ms: u64,
    /// The `(from, to)` pairs between which all frames are dropped.
    cut: BTreeSet<(usize, usize)>,
}

impl Network {
    pub(crate) fn new(rng: &mut Rng) -> Self {
        let drop = [0.0, 0.0, 0.01, 0.05, 0.2];
        let duplicate = [0.0, 0.0, 0.05, 0.2];
        let slowest = [2, 10, 30, 120];
        Self {
            drop: drop[rng.usize(..drop.len())],
            duplicate: duplicate[rng.usize(..duplicate.len())],
            slowest_ms: slowest[rng.usize(..slowest.len())],
            cut: BTreeSet::new(),
        }
    }

    /// The delivery delays of a frame that is sent now, in milliseconds: none if it is dropped, two if it is duplicated.
    pub(crate) fn arrivals(&self, from: usize, to: usize, rng: &mut Rng) -> Vec<u64> {
        if self.cut.contains(&(from, to)) || rng.f64() < self.drop {
            return Vec::new();
        }
        let mut arrivals = vec![rng.u64(0..=self.slowest_ms)];
        if rng.f64() < self.duplicate {
            arrivals.push(rng.u64(0..=self.slowest_ms * 4));
        }
        arrivals
    }

    /// Partitions the nodes into two groups, or cuts some links in one direction only.
    pub(crate) fn part(&mut self, nodes: usize, rng: &mut Rng) {
        self.cut.clear();
        if rng.u8(..4) == 0 {
            for _ in 0..rng.usize(1..=nodes) {
                self.cut.insert((rng.usize(..nodes), rng.usize(..nodes)));
            }
            return;
        }
        let side: Vec<bool> = (0..nodes).map(|_| rng.bool()).collect();
        for (from, a) in side.iter().enumerate() {
            for (to, b) in side.iter().enumerate() {
                if a != b {
                    self.cut.insert((from, to));
                }
            }
        }
    }

    pub(crate) fn heal(&mut self) {
        self.cut.clear();
    }

    /// Stops all faults: from now on, every frame arrives once, within 5 ms.
    pub(crate) fn stop_faults(&mut self) {
        self.heal();
        (self.drop, self.duplicate, self.slowest_ms) = (0.0, 0.0, 5);
    }
}
