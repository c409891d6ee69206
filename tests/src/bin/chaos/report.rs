//! The summary of a chaos run.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// The injected faults, and their effects as observed by clients.
#[derive(Clone, Debug, Default)]
pub(crate) struct Report {
    /// How long the clients were writing.
    pub(crate) span: Duration,
    pub(crate) rounds: u64,
    pub(crate) faults: BTreeMap<&'static str, u32>,
    pub(crate) promotions: usize,
    /// The longest time without an acknowledged row, including time during faults.
    pub(crate) without_writes: Duration,
    /// The longest time from the end of the faults to the next acknowledged row.
    pub(crate) until_writes: Duration,
    /// The longest time from the end of the faults until one node led and all others followed.
    pub(crate) until_complete: Duration,
    pub(crate) acknowledged: usize,
    pub(crate) lost: usize,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut line = |name: &str, value: &dyn fmt::Display| writeln!(f, "{name:<34} {value:>8}");
        for (kind, count) in &self.faults {
            line(kind, count)?;
        }
        line("faults", &self.faults.values().sum::<u32>())?;
        line("rounds", &self.rounds)?;
        line("minutes", &minutes(self.span))?;
        line("promotions", &self.promotions)?;
        line("longest time without writes", &seconds(self.without_writes))?;
        line("longest until writes after faults", &seconds(self.until_writes))?;
        line("longest until all follow", &seconds(self.until_complete))?;
        line("rows acknowledged", &self.acknowledged)?;
        line("rows lost", &self.lost)
    }
}

fn minutes(span: Duration) -> String {
    format!("{:.1}", span.as_secs_f64() / 60.0)
}

fn seconds(span: Duration) -> String {
    format!("{:.1} s", span.as_secs_f64())
}
