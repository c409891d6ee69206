//! Background clients for every scenario: a writer that inserts numbered rows, and samplers that probe each node.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use futures::future::join_all;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tokio_postgres::Client;
use tokio_postgres::config::TargetSessionAttrs;

use crate::history::{Accepted, History};
use crate::node;
use crate::postgres::{self, Server};

/// Creates the writer's table and the samplers' table.
pub const TABLES: &str = "CREATE TABLE IF NOT EXISTS ledger (number bigint PRIMARY KEY, written timestamptz DEFAULT clock_timestamp()); \
     CREATE TABLE IF NOT EXISTS probes (at timestamptz DEFAULT clock_timestamp())";

/// How long a client waits for a response before it treats the request as failed.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(1500);

/// The writer's timeout for opening a session on one node.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// The addresses at which clients reach a node.
#[derive(Clone, Debug)]
pub struct Target {
    /// The node's name.
    pub name: String,
    /// The node's PostgreSQL server.
    pub postgres: Server,
    /// The address of the node's REST API.
    pub rest: SocketAddr,
}

/// The request intervals of the clients.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    /// The delay between two inserted rows.
    pub rows: Duration,
    /// The delay between two samples of a node. `None` disables sampling.
    pub samples: Option<Duration>,
}

impl Default for Pace {
    fn default() -> Self {
        Self { rows: Duration::from_millis(20), samples: Some(Duration::from_millis(150)) }
    }
}

/// The background clients. They run until this is stopped or dropped.
#[derive(Debug)]
pub struct Checker {
    history: Arc<History>,
    stop: watch::Sender<bool>,
    tasks: Vec<JoinHandle<()>>,
}

impl Checker {
    /// Starts writing and sampling. The [`TABLES`] must already exist.
    #[must_use]
    pub fn start(targets: &[Target], pace: Pace) -> Self {
        let history = Arc::new(History::default());
        let (stop, stopped) = watch::channel(false);
        let mut tasks = vec![tokio::spawn(write_rows(targets.to_vec(), history.clone(), pace.rows, stopped.clone()))];
        if let Some(period) = pace.samples {
            for target in targets {
                tasks.push(tokio::spawn(sample_health(target.clone(), history.clone(), period, stopped.clone())));
                tasks.push(tokio::spawn(sample_writes(target.clone(), history.clone(), period, stopped.clone())));
            }
        }
        Self { history, stop, tasks }
    }

    /// Returns the history recorded so far.
    #[must_use]
    pub fn history(&self) -> &History {
        &self.history
    }

    /// Stops the clients after their in-flight requests, so that the history is complete.
    pub async fn stop(&mut self) {
        self.stop.send_replace(true);
        join_all(self.tasks.drain(..)).await;
    }
}

impl Drop for Checker {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

/// Inserts rows one at a time on whichever node accepts writes, like an application with a multi-host connection string.
async fn write_rows(targets: Vec<Target>, history: Arc<History>, pace: Duration, stop: watch::Receiver<bool>) {
    let mut session: Option<(Client, String)> = None;
    let mut number = 0;
    while !*stop.borrow() {
        let Some((client, node)) = &session else {
            session = connect_read_write(&targets, &stop).await;
            continue;
        };
        // A number is never reused, because a failed insert may still have committed.
        number += 1;
        let statement = format!("INSERT INTO ledger (number) VALUES ({number})");
        match write(client, node, &statement).await {
            Ok(write) => {
                history.row(number, write);
                sleep(pace).await;
            }
            Err(_) => session = None,
        }
    }
}

/// Opens a session on the first node that accepts writes. Returns `None` if the clients are stopped first.
///
/// Each standby is polled over one persistent session. A new backend per attempt would use most of a CPU during an outage.
async fn connect_read_write(targets: &[Target], stop: &watch::Receiver<bool>) -> Option<(Client, String)> {
    let mut standbys: Vec<Option<Client>> = targets.iter().map(|_| None).collect();
    while !*stop.borrow() {
        for (target, standby) in targets.iter().zip(&mut standbys) {
            if let Ok(Ok(Some(client))) = timeout(CONNECT_TIMEOUT, try_read_write(target, standby)).await {
                return Some((client, target.name.clone()));
            }
        }
        sleep(Duration::from_millis(20)).await;
    }
    None
}

/// Returns a new session if the node accepts writes. A read-only session is kept in `standby` while the node is in recovery. On a primary
/// it is replaced, because only a new session sees a changed role or database default.
async fn try_read_write(target: &Target, standby: &mut Option<Client>) -> Result<Option<Client>> {
    if let Some(client) = standby.take()
        && is_true(&client, "SELECT pg_is_in_recovery()").await.unwrap_or(false)
    {
        *standby = Some(client);
        return Ok(None);
    }
    let client = postgres::connect(&target.postgres, TargetSessionAttrs::Any, CONNECT_TIMEOUT).await?;
    if is_true(&client, "SELECT current_setting('transaction_read_only')::bool").await? {
        *standby = Some(client);
        return Ok(None);
    }
    Ok(Some(client))
}

async fn is_true(client: &Client, query: &str) -> Result<bool> {
    Ok(postgres::first_value(&client.simple_query(query).await?) == Some("t"))
}

/// Repeatedly tries to write to one node, regardless of the role that the agents report for it.
async fn sample_writes(target: Target, history: Arc<History>, period: Duration, stop: watch::Receiver<bool>) {
    let mut session: Option<Client> = None;
    while !*stop.borrow() {
        if let Some(client) = &session {
            let statement = "INSERT INTO probes DEFAULT VALUES";
            match write(client, &target.name, statement).await {
                Ok(write) => history.probe(write),
                // Keeps the session after a standby's read-only error, and reconnects after any other error.
                Err(error) => {
                    let refused = error.downcast_ref::<tokio_postgres::Error>().and_then(tokio_postgres::Error::code);
                    if refused != Some(&tokio_postgres::error::SqlState::READ_ONLY_SQL_TRANSACTION) {
                        session = None;
                    }
                }
            }
        } else {
            session = postgres::connect(&target.postgres, TargetSessionAttrs::Any, REQUEST_TIMEOUT).await.ok();
        }
        sleep(period).await;
    }
}

async fn sample_health(target: Target, history: Arc<History>, period: Duration, stop: watch::Receiver<bool>) {
    let Ok(client) = node::client() else { return };
    let url = format!("http://{}/primary", target.rest);
    while !*stop.borrow() {
        let sent = Instant::now();
        let response = client.head(&url).timeout(REQUEST_TIMEOUT).send().await;
        history.health(&target.name, response.is_ok_and(|response| response.status() == 200), sent);
        sleep(period).await;
    }
}

/// Sends one write, and returns when and on which timeline it was accepted.
async fn write(client: &Client, node: &str, statement: &str) -> Result<Accepted> {
    let statement = format!("{statement} RETURNING pg_walfile_name(pg_current_wal_insert_lsn()) || current_setting('server_version_num')");
    let sent = Instant::now();
    let response = timeout(REQUEST_TIMEOUT, client.simple_query(&statement)).await??;
    let acknowledged = Instant::now();
    let segment = postgres::first_value(&response).context("an insert that returns nothing")?;
    let (timeline, major) = segment.get(..8).zip(segment.get(24..26)).context("a WAL file name that is too short")?;
    Ok(Accepted { node: node.to_owned(), major: major.parse()?, timeline: u32::from_str_radix(timeline, 16)?, sent, acknowledged })
}
