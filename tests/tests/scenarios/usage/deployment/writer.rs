//! An application that writes throughout a test, and remembers the commits that were acknowledged.

use anyhow::{Result, ensure};
use tests::hosts::Hosts;

use super::sql;

/// It reads its connection string from a file, because the hosts change.
const WRITE: &str = r#"
cp main/app.pgpass main/ca.crt .; touch acknowledged
{ n=0; until [ -e stop ]; do
    n=$((n + 1))
    if timeout 20 psql -XAtqw "$(cat connection)" -c "INSERT INTO rows VALUES ($n)"; then echo $n >> acknowledged; fi
    sleep 0.5
  done; touch stopped; } > /dev/null 2>> failures &
"#;

pub(super) struct Writer<'a> {
    hosts: &'a Hosts,
}

impl<'a> Writer<'a> {
    pub(super) async fn start(hosts: &'a Hosts, connection: &str) -> Result<Self> {
        sql(hosts, connection, "CREATE TABLE rows (n int PRIMARY KEY)").await?;
        let writer = Self { hosts };
        writer.connect_to(connection).await?;
        hosts.run(WRITE).await?;
        writer.await_commit().await?;
        Ok(writer)
    }

    pub(super) async fn connect_to(&self, connection: &str) -> Result<()> {
        self.hosts.run(&format!("echo '{connection}' > connection.new; mv connection.new connection")).await.map(drop)
    }

    pub(super) async fn await_commit(&self) -> Result<()> {
        let count = self.hosts.run("wc -l < acknowledged").await?;
        self.hosts.until(&format!("[ $(wc -l < acknowledged) -gt $(({count} + 1)) ]")).await.map(drop)
    }

    /// The errors so far.
    pub(super) async fn failures(&self) -> Result<String> {
        self.hosts.run("cat failures").await
    }

    /// Stops writing, and checks that every acknowledged row is there.
    pub(super) async fn finish(self) -> Result<()> {
        self.await_commit().await?;
        self.hosts.until("touch stop; [ -e stopped ]").await?;
        self.hosts.until(r#"psql -XAtqw "$(cat connection)" -c 'TABLE rows' > stored"#).await?;
        let lost = self.hosts.run("comm -23 <(sort acknowledged) <(sort stored)").await?;
        ensure!(lost.is_empty(), "these acknowledged rows are lost: {lost}");
        Ok(())
    }
}
