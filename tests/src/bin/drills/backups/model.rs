//! The rows that the database must have, now and at each recorded time.

use std::ops::RangeInclusive;

use anyhow::{Context, Result, ensure};

use super::cluster::Cluster;

const ROWS_PER_WRITE: u32 = 100;

struct RecordedTime {
    time: String,
    /// How many rows existed then.
    row_count: usize,
}

pub(super) struct Model {
    /// The expected rows, in ascending order.
    rows: Vec<u32>,
    /// No number is used twice, so a row that a restore has discarded cannot pass for a later one.
    last_number: u32,
    times: Vec<RecordedTime>,
}

impl Model {
    /// Creates the table, without rows.
    pub(super) async fn create(cluster: &Cluster) -> Result<Self> {
        cluster.sql("CREATE TABLE numbers (n int PRIMARY KEY)").await?;
        Ok(Self { rows: Vec::new(), last_number: 0, times: Vec::new() })
    }

    pub(super) fn row_count(&self) -> usize {
        self.rows.len()
    }

    /// Commits a batch of new rows.
    pub(super) async fn write(&mut self, cluster: &Cluster) -> Result<()> {
        let first = self.last_number + 1;
        let last = self.last_number + ROWS_PER_WRITE;
        cluster.sql(&format!("INSERT INTO numbers SELECT generate_series({first}, {last})")).await?;
        self.rows.extend(first..=last);
        self.last_number = last;
        Ok(())
    }

    /// Records the current time as a restore target, between two commits. PostgreSQL reaches a time only if a commit follows it.
    pub(super) async fn record_time(&mut self, cluster: &Cluster) -> Result<()> {
        self.write(cluster).await?;
        let time = cluster.sql("SELECT now()").await?;
        self.times.push(RecordedTime { time, row_count: self.rows.len() });
        self.write(cluster).await
    }

    /// Drops the rows and times after the recorded time with this index, and returns that time.
    pub(super) fn rewind_to(&mut self, index: usize) -> Result<String> {
        self.times.truncate(index + 1);
        let target = self.times.get(index).context("the plan names a time that was not recorded")?;
        self.rows.truncate(target.row_count);
        Ok(target.time.clone())
    }

    pub(super) fn forget_times(&mut self) {
        self.times.clear();
    }

    /// Fails unless the primary has exactly the expected rows.
    pub(super) async fn verify(&self, cluster: &Cluster) -> Result<()> {
        let output = cluster.sql("SELECT n FROM numbers ORDER BY n").await?;
        let found: Vec<u32> = output.lines().map(str::parse).collect::<Result<_, _>>()?;
        ensure!(found == self.rows, "expected the rows {:?}, but found {:?}", ranges(&self.rows), ranges(&found));
        Ok(())
    }
}

fn ranges(numbers: &[u32]) -> Vec<RangeInclusive<u32>> {
    let runs = numbers.chunk_by(|previous, next| previous + 1 == *next);
    runs.map(|run| run[0]..=run[run.len() - 1]).collect()
}
