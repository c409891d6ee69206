//! `quorate apply --session`: serves the requests of one `quorate deploy`, and holds the host's lock until the session ends.
//!
//! Each request and response is one line of JSON, so secrets never appear in a command line or a temporary file.

use std::io::{BufRead as _, Read as _, Write as _};
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use super::installation::{Installation, Report, installed_retention, service_of};
use crate::install::bundle::Bundle;
use crate::install::bundle::pgbackrest::Retention;
use crate::install::cluster::{Identity, Kind};

/// The version of the requests and responses.
pub(in crate::install) const PROTOCOL: u32 = 2;
/// The prefix of each response. Login scripts and `sudo` may print other lines.
pub(in crate::install) const RESPONSE_PREFIX: &str = "quorate-session: ";
/// How often `deploy` sends an empty line.
pub(in crate::install) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// The time without input after which the session assumes that `deploy` has disconnected, and releases the lock.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The maximum size of a request, in bytes.
const MAX_REQUEST: u64 = 64 << 20;

#[derive(Deserialize, Serialize)]
pub(in crate::install) enum Request {
    /// Reports the changes without making them, like `apply --dry-run`.
    Inspect(Bundle),
    PrepareRepository(Bundle),
    Apply(Bundle),
    /// Checks whether the member is running on this host, or would start at boot.
    Find(TargetMember),
    /// Reads the backup retention configured on the host, if it has the backup scripts of an earlier version.
    Retention,
    Restart(TargetMember),
    /// Stops the member permanently. Keeps its files and data.
    Retire(TargetMember),
}

/// A member, and the CA certificate of its cluster.
#[derive(Deserialize, Serialize)]
pub(in crate::install) struct TargetMember {
    pub(in crate::install) member: Identity,
    pub(in crate::install) ca: String,
}

#[derive(Debug, Deserialize, Serialize)]
pub(in crate::install) enum Response {
    /// The first line of a session.
    Ready {
        protocol: u32,
    },
    Report(Report),
    Found(bool),
    Retention(Option<Retention>),
    Done,
    Failed(String),
}

pub(super) async fn serve(kind: Kind) -> Result<()> {
    let _lock = match super::lock(kind).await {
        Ok(lock) => lock,
        Err(error) => return respond(&Response::Failed(format!("{error:#}"))),
    };
    respond(&Response::Ready { protocol: PROTOCOL })?;
    let mut lines = read_lines();
    while let Ok(Some(line)) = tokio::time::timeout(IDLE_TIMEOUT, lines.recv()).await {
        if line.trim().is_empty() {
            continue;
        }
        // The parser's error is dropped, because it could quote a secret.
        let request = serde_json::from_str(&line).ok().context("the request is invalid; install the same version of Quorate everywhere");
        let response = async { execute(request?).await }.await;
        respond(&response.unwrap_or_else(|error| Response::Failed(format!("{error:#}"))))?;
    }
    Ok(())
}

async fn execute(request: Request) -> Result<Response> {
    match request {
        Request::Inspect(bundle) => return Ok(Response::Report(Installation::prepare(&bundle).await?.report)),
        Request::Apply(bundle) => return Ok(Response::Report(Installation::prepare(&bundle).await?.install().await?)),
        Request::Find(TargetMember { member, ca }) => {
            return Ok(Response::Found(service_of(&member, &ca).await?.is_some_and(|service| service.is_running || service.is_enabled)));
        }
        Request::Retention => return Ok(Response::Retention(installed_retention()?)),
        Request::PrepareRepository(bundle) => Installation::prepare(&bundle).await?.prepare_repository().await?,
        Request::Restart(TargetMember { member, ca }) => {
            service_of(&member, &ca).await?.with_context(|| format!("{} is not installed here", member.name))?.restart().await?;
        }
        Request::Retire(TargetMember { member, ca }) => {
            if let Some(service) = service_of(&member, &ca).await? {
                service.disable().await?;
            }
        }
    }
    Ok(Response::Done)
}

fn respond(response: &Response) -> Result<()> {
    Ok(writeln!(std::io::stdout(), "\n{RESPONSE_PREFIX}{}", serde_json::to_string(response)?)?)
}

fn read_lines() -> mpsc::Receiver<String> {
    let (sender, receiver) = mpsc::channel(1);
    std::thread::spawn(move || {
        let mut input = std::io::stdin().lock();
        loop {
            let mut line = String::new();
            let is_complete = input.by_ref().take(MAX_REQUEST).read_line(&mut line).is_ok() && line.ends_with('\n');
            if !is_complete || sender.blocking_send(line).is_err() {
                return;
            }
        }
    });
    receiver
}
