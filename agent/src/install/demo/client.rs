//! The demo's client application, which writes numbered rows and records which commits were acknowledged.

use std::cell::RefCell;
use std::time::Duration;

use anyhow::{Context, Error, Result, anyhow, ensure};
use futures::future::join_all;
use tokio::time::{sleep, timeout};
use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, NoTls, Row};

use super::node::{HOST, Node};

const INITIAL_ROWS: i32 = 1000;
const WRITE_INTERVAL: Duration = Duration::from_millis(20);
/// The timeout of one write. It is well below `ttl`, so that one attempt cannot span a failover.
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Writer {
    acknowledged: RefCell<Vec<i32>>,
    /// The node that acknowledged the latest row.
    latest: RefCell<Option<String>>,
}

impl Writer {
    /// Creates the table with its first rows.
    pub(super) async fn create(primary: &Node) -> Result<Self> {
        query(primary, "CREATE TABLE demo (id int PRIMARY KEY)", &[]).await?;
        query(primary, "INSERT INTO demo SELECT generate_series(1, $1::int)", &[&INITIAL_ROWS]).await?;
        Ok(Self { acknowledged: RefCell::new((1..=INITIAL_ROWS).collect()), latest: RefCell::default() })
    }

    /// Tries to insert each row on all nodes concurrently. Returns only if two of them accept the same row.
    pub(super) async fn run(&self, nodes: &[Node]) -> Error {
        let mut sessions: Vec<Option<Client>> = nodes.iter().map(|_| None).collect();
        let mut id = INITIAL_ROWS;
        loop {
            id += 1;
            let attempts = nodes.iter().zip(&mut sessions).map(async |(node, session)| {
                matches!(timeout(WRITE_TIMEOUT, insert(node, session, id)).await, Ok(Ok(true))).then_some(node.name.as_str())
            });
            match join_all(attempts).await.into_iter().flatten().collect::<Vec<_>>()[..] {
                [] => {}
                [name] => {
                    self.acknowledged.borrow_mut().push(id);
                    self.latest.replace(Some(name.to_owned()));
                }
                [one, other, ..] => return anyhow!("split brain: {one} and {other} both accepted row {id}"),
            }
            sleep(WRITE_INTERVAL).await;
        }
    }

    pub(super) fn acknowledged(&self) -> usize {
        self.acknowledged.borrow().len()
    }

    /// Fails unless `node` acknowledged the latest row.
    pub(super) fn writes_to(&self, node: &Node) -> Result<()> {
        ensure!(self.latest.borrow().as_ref() == Some(&node.name), "{} has not accepted a row", node.name);
        Ok(())
    }

    /// Fails unless `node` has every row acknowledged so far.
    pub(super) async fn verify(&self, node: &Node) -> Result<()> {
        let ids = self.acknowledged.borrow().clone();
        let missing = query(node, "SELECT unnest($1::int[]) EXCEPT SELECT id FROM demo", &[&ids]).await?.len();
        ensure!(missing == 0, "{missing} of {} acknowledged rows are missing on {}", ids.len(), node.name);
        Ok(())
    }
}

/// Inserts row `id`, or returns `false` on a standby. A session that fails or is cancelled is not reused.
async fn insert(node: &Node, session: &mut Option<Client>, id: i32) -> Result<bool> {
    let client = match session.take() {
        Some(client) => client,
        None => connect(node).await?,
    };
    let is_primary: bool = client.query_one("SELECT NOT pg_is_in_recovery()", &[]).await?.try_get(0)?;
    if is_primary {
        client.execute("INSERT INTO demo VALUES ($1)", &[&id]).await?;
    }
    *session = Some(client);
    Ok(is_primary)
}

/// Runs one statement in a new session.
pub(super) async fn query(node: &Node, statement: &str, parameters: &[&(dyn ToSql + Sync)]) -> Result<Vec<Row>> {
    let rows = async { anyhow::Ok(connect(node).await?.query(statement, parameters).await?) };
    let rows = timeout(QUERY_TIMEOUT, rows).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
    rows.with_context(|| format!("`{statement}` failed on {}", node.name))
}

async fn connect(node: &Node) -> Result<Client> {
    let mut config = tokio_postgres::Config::new();
    let (client, connection) = config.host(HOST).port(node.postgres_port).user("postgres").password(&node.password).connect(NoTls).await?;
    // The task ends when the client is dropped.
    tokio::spawn(connection);
    Ok(client)
}
